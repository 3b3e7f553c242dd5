"""What 0.3 and 0.4 stored opens whole: keys, TTLs, locks, watch tokens, Redis keys, the map, users and quotas.

`stored/16576f20/make.sh` made the data. Its fencing tokens are decades ahead of the clock, so new ones are
higher only if the stored ones were read.
"""

import json
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import pytest
import redis

from shardkv import Change, Operator, Reset, ShardClerk
from shardkv_ops.local.cluster import Cluster
from shardkv_ops.local.processes import REDIS_PROXY
from shardkv_ops.process.secret_file import read_secrets
from tests.compat.stored_clusters import ONE_OF_EACH, as_bytes, attempt, expected, run, run_json, unpack, up

pytestmark = [pytest.mark.processes, pytest.mark.parametrize("commit", ["16576f20", "1c20a91f"])]
HOLDERS = (b"lock/held", b"service/api")


def operator_of(directory: Path) -> ShardClerk:
    cluster = Cluster.load(directory / "data")
    login = Operator(read_secrets(cluster.secret_file)[0], cluster.secret_file)  # A restore renews the secret.
    return ShardClerk(cluster.addresses("controller", 0), timeout=30, login=login)


def admin(directory: Path, *words: str) -> Any:
    return run_json(directory, "admin", *words, "--secret-file", "data/secret")


def check_data(
    stored: Mapping[str, Any], clerk: ShardClerk, changed: Mapping[str, Any], ignored: Collection[bytes] = ()
) -> None:
    """`changed` has the values that differ from the last state. A TTL does not run while the cluster is
    stopped.
    """
    documents = [
        {"key": json.loads(key), "value": value}
        for key, value in (stored["pairs"] | changed).items()
        if value is not None
    ]
    wanted = {key: value for key, value in as_bytes(documents).items() if key not in ignored}
    entries = {key: entry for key, entry in clerk.scan_entries() if key not in ignored}
    assert {key: entry.value for key, entry in entries.items()} == wanted
    ttls = {json.loads(key).encode(): left for key, left in stored["ttls"].items()}
    assert {key: entry.ttl for key, entry in entries.items() if entry.ttl is not None} == {
        key: pytest.approx(left, abs=600) for key, left in ttls.items() if key in wanted
    }


def check_locks(stored: Mapping[str, Any], clerk: ShardClerk) -> None:
    with pytest.raises(TimeoutError), clerk.lock("lock/held", wait=0):
        pass
    clerk.delete("lock/held")
    for name, before in stored["fences"].items():
        with clerk.lock(name, wait=30) as lock:
            assert lock.fence > before


def check_watch(stored: Mapping[str, Any], clerk: ShardClerk) -> None:
    """The stored token leads to the present state, by the changes since then or by a reset."""
    prefix = stored["watch"]["prefix"]
    known = {key.encode(): value.encode() for key, value in stored["watch"]["seen"].items()}
    wanted = dict(clerk.scan(prefix, prefix + "~"))
    assert known != wanted
    changes = clerk.watch(prefix, after=stored["watch"]["token"])
    while {key: value for key, value in known.items() if value is not None} != wanted:
        event = next(changes)
        if isinstance(event, Reset):
            known.clear()
        elif isinstance(event, Change):
            known[event.key] = event.value
    changes.close()


def check_accounts(stored: Mapping[str, Any], directory: Path) -> None:
    users = admin(directory, "user", "list")
    assert [[user["name"], user["role"], user["prefixes"]] for user in users["users"]] == stored["users"]
    for now, then in zip(admin(directory, "quota", "list")["quotas"], stored["quotas"], strict=True):
        assert now.items() >= then.items()
    login = {"SHARDKV_USER": "app", "SHARDKV_TOKEN": stored["tokens"]["app"]}
    assert [attempt(directory, "put", key, "x", **login).returncode for key in ("user/new", "other")] == [0, 1]


def test_the_data_directories_open(commit: str, tmp_path: Path) -> None:
    stored = expected(commit)
    unpack(commit, "data", tmp_path)
    with up(tmp_path), operator_of(tmp_path) as clerk:
        check_data(stored, clerk, {})
        shards = admin(tmp_path, "query")["shards"]
        assert [[shard["start"], shard["end"], shard["gid"]] for shard in shards] == stored["shards"]
        assert admin(tmp_path, "auto")["pinned"] == stored["pinned"]
        check_accounts(stored, tmp_path)
        check_locks(stored, clerk)
        check_watch(stored, clerk)

        (proxy,) = [each for each in Cluster.load(tmp_path / "data").processes if each.role == REDIS_PROXY]
        url = f"redis://root:{stored['tokens']['root']}@{proxy.address}"
        with redis.Redis.from_url(url) as first, redis.Redis.from_url(f"{url}/3") as third:
            assert first.mget("plain", b"\xff\0") == [b"through the door", b"\0\xfe"]
            assert first.incr("hits") == 42 and first.ttl("plain") == -1
            assert first.ttl("session") == pytest.approx(stored["ttls"]['"redis/0/session"'], abs=600)
            assert third.get("plain") == b"database 3"

        assert clerk.incr("counter", 10) == 200
        assert clerk.expire("ttl/put", 0.2)
        changes = clerk.watch("ttl/put")
        while clerk.get("ttl/put") is not None:
            next(changes)
        changes.close()
        admin(tmp_path, "check")


def test_the_backup_is_restored_and_put_back(commit: str, tmp_path: Path) -> None:
    stored = expected(commit)
    plain = str(unpack(commit, "backup", tmp_path) / "plain")
    with up(tmp_path / "new", "--port", "0", *ONE_OF_EACH) as new, operator_of(new) as clerk:
        run(new, "backup", "verify", plain)
        backup = run_json(new, "backup", "list", plain)[-1]
        run(new, "restore", plain, backup["id"])
        check_data(stored, clerk, stored["other_in_the_backup"])
        clerk.delete_prefix("user/0")
        run(new, "backup", "put-back", plain, "--prefix", "user/0", "--at", backup["moment"])
        # Its TTL is shorter by the age of the backup.
        check_data(stored, clerk, stored["other_in_the_backup"], ignored=[b"user/010"])
        check_locks(stored, clerk)
        check_watch(stored, clerk)
        admin(new, "user", "enable", "--all")
        check_accounts(stored, new)


def test_the_archive_is_restored(commit: str, tmp_path: Path) -> None:
    stored = expected(commit)
    plain = str(unpack(commit, "backup", tmp_path) / "plain")
    with up(tmp_path / "new", "--port", "0", *ONE_OF_EACH) as new, operator_of(new) as clerk:
        run(new, "restore", plain, "--at", stored["moment"])
        check_data(stored, clerk, stored["other_at_the_moment"])
        check_locks(stored, clerk)


def test_the_encrypted_backup_is_restored_and_the_dumps_load(commit: str, tmp_path: Path) -> None:
    stored = expected(commit)
    files = unpack(commit, "backup", tmp_path)
    with up(tmp_path / "new", "--port", "0", *ONE_OF_EACH) as new, operator_of(new) as clerk:
        run(new, "restore", str(files / "sealed"), "--key-file", str(files / "key"))
        check_data(stored, clerk, stored["other_in_the_backup"])
        for name in ("dump.jsonl", "dump.csv"):
            clerk.delete_range(b"", b"")
            run(new, "load", str(files / name))
            # A dump has no locks or registrations.
            check_data(stored, clerk, stored["other_in_the_backup"], ignored=HOLDERS)
