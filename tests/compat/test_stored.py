"""The data directories and backups of earlier releases open without loss (`docs/internals/formats.md`)."""

from base64 import b64decode
from pathlib import Path

import pytest

from tests.compat.stored_clusters import (
    ONE_OF_EACH,
    as_bytes,
    attempt,
    expected,
    pairs,
    run,
    run_json,
    unpack,
    up,
)
from tests.helpers.refusals import assert_refused

pytestmark = pytest.mark.processes

# The commits are 0.2, a later version whose groups have feature level 1, and 0.5 to 0.18.
COMMITS = (
    "0bab198",
    "5ca526b",
    "4a9a316e",
    "c269794b",
    "cb076a02",
    "cf24db20",
    "f1bc35a4",
    "3329b5ff",
    "b30707a8",
    "b8cb57b1",
    "70cce959",
    "2b66a464",
    "e72f703f",
    "106e0a49",
    "7331058d",
    "3197efc44",
)


@pytest.mark.parametrize("commit", COMMITS)
def test_the_data_of_an_earlier_version_opens(commit: str, tmp_path: Path) -> None:
    """The data has two groups, a migration, a split, a transaction, users and a quota; later also a TTL and a
    lock.
    """
    wanted = expected(commit)
    unpack(commit, "data", tmp_path)
    with up(tmp_path):
        assert pairs(tmp_path) == as_bytes(wanted["pairs"])
        shards = run_json(tmp_path, "admin", "query")["shards"]
        assert [[shard["start"], shard["end"], shard["gid"]] for shard in shards] == wanted["shards"]
        users = run_json(tmp_path, "admin", "user", "list")
        assert [[user["name"], user["role"]] for user in users["users"]] == wanted["users"]
        assert users["enabled"] == wanted["enabled"]
        assert run_json(tmp_path, "admin", "quota", "list")["quotas"]

        login = {"SHARDKV_USER": "app", "SHARDKV_TOKEN": wanted["tokens"]["app"]}
        run(tmp_path, "put", "user/new", "x", **login)
        assert_refused(attempt(tmp_path, "put", "other", "x", **login), 1, "PermissionDenied")
        assert run_json(tmp_path, "incr", "counter", "10")["value"] == 200
        run(tmp_path, "expire", "counter", "1000")  # On data of 0.2, this upgrades the feature level.
        assert 900 < run_json(tmp_path, "ttl", "counter")["ttl"] <= 1000
        if wanted.get("fence"):
            assert run_json(tmp_path, "ttl", "expires")["ttl"] > 1000
            fence = run(tmp_path, "lock", "job", "--", "sh", "-c", "echo $SHARDKV_FENCE")
            assert int(fence) > wanted["fence"], "later holders must get higher fencing tokens"
            last = shards[-1]
            run(tmp_path, "admin", "move", str(last["id"]), str(3 - last["gid"]), "--wait")
            assert run_json(tmp_path, "get", "user/new")["value"] == "x"


@pytest.mark.parametrize("commit", COMMITS)
def test_a_backup_of_an_earlier_version_is_restored(commit: str, tmp_path: Path) -> None:
    """The backup is restored alone, and with the archive that continues it."""
    wanted = expected(commit)
    url = f"file://{unpack(commit, 'backup', tmp_path)}"
    everything = as_bytes(wanted["pairs"])
    late = {key.encode() for key in wanted["not_in_the_backup"]}
    in_backup = {key: value for key, value in everything.items() if key not in late}
    moments = {"": in_backup} | ({wanted["archived"]: everything} if "archived" in wanted else {})
    for moment, there in moments.items():
        with up(tmp_path / f"new{moment}", "--port", "0", *ONE_OF_EACH) as new:
            run(new, "backup", "verify", url)
            newest_id = run_json(new, "backup", "list", url)[-1]["id"]
            run(new, "restore", url, *(["--at", moment] if moment else [newest_id]))
            assert pairs(new) == there


def of_the_first_release() -> dict[bytes, bytes]:
    return {b64decode(key): b64decode(value) for key, value in expected("f3823ff").items()}


def test_a_backup_and_an_archive_of_0_1_are_restored(tmp_path: Path) -> None:
    url = f"file://{unpack('f3823ff', 'backup', tmp_path)}"
    with up(tmp_path / "new", "--port", "0", *ONE_OF_EACH) as new:
        for made in run_json(new, "backup", "list", url):
            run(new, "backup", "verify", url, made["id"])
        run(new, "restore", url)
        assert pairs(new) == of_the_first_release()
    # This restores the earlier backup, together with the archive.
    with up(tmp_path / "later", "--port", "0", *ONE_OF_EACH) as later:
        run(later, "restore", url, "--at", "2026-12-23T12:33:58.5Z")
        assert pairs(later) == of_the_first_release()


def test_a_stopped_cluster_of_0_1_is_brought_into_a_new_one(tmp_path: Path) -> None:
    old = unpack("f3823ff", "data", tmp_path)
    before = {path: path.read_bytes() for path in old.rglob("*") if path.is_file()}
    refused = attempt(tmp_path, "up", "--detach")
    assert refused.returncode == 1 and "`shardkv upgrade DIR`" in refused.stderr
    # It must not contact the old cluster, or present the old secret to the new one.
    refused = attempt(tmp_path, "upgrade", "data")
    assert refused.returncode == 2 and "`mv data old`" in refused.stderr
    with up(tmp_path / "new", "--port", "0", *ONE_OF_EACH) as new:
        done = run_json(new, "upgrade", str(old))
        assert pairs(new) == of_the_first_release()
        users = run_json(new, "admin", "user", "list")["users"]
        assert {user["name"]: user["role"] for user in users} == {"app": "read-write", "root": "admin"}
        run(new, "admin", "access", "enable")
        login = {"SHARDKV_USER": "app", "SHARDKV_TOKEN": done["tokens"]["app"]}
        run(new, "put", "app/new", "x", **login)
        assert_refused(attempt(new, "put", "other", "x", **login), 1, "PermissionDenied")
    assert {path: path.read_bytes() for path in old.rglob("*") if path.is_file()} == before
