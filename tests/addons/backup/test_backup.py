"""Backups of a cluster under writes: interrupted, corrupted, and restored into clusters of other shapes."""

import asyncio
import json
import os
import random
import shutil
import signal
import subprocess
import time
import zlib
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from bench.live import SHARDKV, Appenders, LiveCluster, attempt, free_port_base
from shardkv.client import BeingRestored
from shardkv.shardctrler.client import ControllerClient
from shardkv.wire.rpc.dialer import TcpDialer
from shardkv_addons.backup import source as source_module
from shardkv_addons.backup.admin.restore_settings import DISABLED_USERS
from shardkv_addons.backup.creation import create, log_tail
from shardkv_addons.backup.manifest import BackupError, Manifest
from shardkv_addons.backup.source import Compacted
from shardkv_addons.backup.stores.open import open_store
from shardkv_addons.backup.stores.store import ZLIB_LEVEL, chunk_name
from shardkv_ops.cli.main import main
from tests.addons.backup.object_servers import CREDENTIALS, object_server
from tests.helpers.waiting import until

pytestmark = [pytest.mark.processes, pytest.mark.timeout(180)]


# ---- Backup locations


@pytest.fixture(scope="module")
def s3() -> Iterator[str]:
    with object_server() as endpoint:
        yield endpoint


@pytest.fixture(params=["file", "s3"])
def place(request: pytest.FixtureRequest, tmp_path: Path) -> tuple[str, list[str]]:
    """The URL of the backup location, and its options."""
    if request.param == "file":
        return f"file://{tmp_path}/backups", []
    return f"s3://bucket/{tmp_path.name}", ["--endpoint", request.getfixturevalue("s3")]


@pytest.fixture(scope="module")
def source() -> Iterator[LiveCluster]:
    with LiveCluster(groups=2, replicas=3, controllers=1, shards=4) as cluster:
        yield cluster


def shardkv(cluster: LiveCluster | None, *arguments: str) -> subprocess.CompletedProcess[str]:
    return attempt(cluster, *arguments, **CREDENTIALS)


def run_json(cluster: LiveCluster | None, *arguments: str) -> Any:
    result = shardkv(cluster, *arguments, "-o", "json")
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout)


def everything(cluster: LiveCluster) -> dict[bytes, bytes]:
    with cluster.clerk() as clerk:
        return dict(clerk.scan())


def fill(cluster: LiveCluster, count: int, size: int = 1000, seed: int = 1) -> None:
    """Replace the keys of the cluster, so that no test backs up and restores the data of the earlier ones."""
    rng = random.Random(seed)
    cluster.clear()
    with cluster.clerk() as clerk:
        for start in range(0, count, 500):
            with clerk.batch() as batch:
                for n in range(start, min(count, start + 500)):
                    batch.put(bytes([0x21 + 90 * n // count]) + b"/key-%06d" % n, rng.randbytes(size))


def now() -> str:
    return datetime.now(UTC).isoformat()


# ---- Scenarios


def test_a_backup_goes_into_a_cluster_of_another_shape_and_the_next_one_writes_little(
    source: LiveCluster, place: tuple[str, list[str]]
) -> None:
    url, options = place
    fill(source, 8000)
    first = run_json(source, "backup", "create", url, *options)
    assert first["new_chunks"] >= 4 and first["groups"] == 2
    with source.clerk() as clerk:
        clerk.put(b"\x21/key-000000", b"changed")
        clerk.put(b"\x21/session", b"1", ttl=100_000)
        with clerk.lock("nightly") as lock:
            fence = lock.fence
    second = run_json(source, "backup", "create", url, *options)
    # It writes the changed pairs, and for both groups their own metadata and what they logged meanwhile (the
    # time, if keys expire).
    assert second["new_chunks"] <= 1 + 2 + 2 and second["written_bytes"] < first["written_bytes"] / 2
    expected = everything(source)
    assert [found["id"] for found in run_json(None, "backup", "list", url, *options)] == [
        first["id"],
        second["id"],
    ]
    assert run_json(None, "backup", "verify", url, *options)["id"] == second["id"]
    with LiveCluster(groups=3, replicas=1, controllers=1, shards=7) as other:
        restored = run_json(other, "restore", url, *options)
        assert restored["keys"] == len(expected)
        assert everything(other) == expected
        with other.clerk() as clerk:
            assert 90_000 < (clerk.ttl(b"\x21/session") or 0) <= 100_001  # A new group adds up to a second.
            with clerk.lock("nightly") as lock:
                assert lock.fence > fence, "a resource that checks fencing tokens would reject the new holders"
        again = shardkv(other, "restore", url, *options)
        assert again.returncode == 1 and "into an empty one" in again.stderr
    run_json(None, "backup", "delete", url, first["id"], *options)
    assert run_json(None, "backup", "verify", url, second["id"], *options)["id"] == second["id"]
    missing = shardkv(None, "backup", "verify", url, first["id"], *options)
    assert missing.returncode == 1 and first["id"] in missing.stderr


def test_users_quotas_and_tokens_are_restored(tmp_path: Path) -> None:
    url = f"file://{tmp_path}"
    with LiveCluster(groups=1, replicas=1, controllers=1, shards=1) as old:
        token = run_json(old, "admin", "user", "add", "app", "--role", "read-write", "--prefix", "app/")[
            "token"
        ]
        run_json(old, "admin", "user", "add", "root", "--role", "admin")
        run_json(old, "admin", "quota", "set", "--prefix", "slow/", "--operations", "1000")
        quotas = run_json(old, "admin", "quota", "list")["quotas"]
        run_json(old, "admin", "access", "enable")
        assert run_json(old, "backup", "create", url)["warnings"] == [
            "group 1: no second replica confirmed the data, because the group has only one"
        ]
    with LiveCluster(groups=1, replicas=1, controllers=1, shards=1) as new:
        restored = run_json(new, "restore", url)
        assert restored["users"] == "restored 2 users and 1 quota; access control is on"
        assert restored["warnings"] == [DISABLED_USERS.format(record="the newest backup")]
        assert run_json(new, "admin", "quota", "list")["quotas"] == quotas
        assert "needs a login" in attempt(new, "get", "app/1", SHARDKV_SECRET_FILE="").stderr
        login = {"SHARDKV_USER": "app", "SHARDKV_TOKEN": token, "SHARDKV_SECRET_FILE": ""}
        assert "PermissionDenied" in attempt(new, "put", "app/1", "x", **login).stderr
        assert run_json(new, "admin", "user", "enable", "--all")["users"] == ["app", "root"]
        assert attempt(new, "put", "app/1", "x", **login).returncode == 0
        refused = attempt(new, "put", "other", "x", **login)
        assert refused.returncode == 1 and "PermissionDenied" in refused.stderr
    with LiveCluster(groups=1, replicas=1, controllers=1, shards=1) as other:
        run_json(other, "admin", "user", "add", "someone", "--role", "admin")
        for option, names in (("--no-merge-users", ["someone"]), ("--merge-users", ["app", "root", "someone"])):
            run_json(other, "restore", url, option)
            listed = run_json(other, "admin", "user", "list")
            assert listed["enabled"] and [user["name"] for user in listed["users"]] == names


def test_a_restore_checks_its_permission_before_it_reads_the_data(tmp_path: Path) -> None:
    with LiveCluster(groups=1, replicas=1, controllers=1, shards=1) as cluster:
        run_json(cluster, "backup", "create", str(tmp_path))
        shutil.rmtree(tmp_path / "chunks")
        refused = attempt(cluster, "restore", str(tmp_path), SHARDKV_SECRET_FILE="")
    assert refused.returncode == 1 and "PermissionDenied" in refused.stderr, refused.stderr


def test_a_backup_is_a_consistent_snapshot_under_concurrent_writes(source: LiveCluster, tmp_path: Path) -> None:
    """Each writer appends to the shards in turn, so the backup must have a prefix of each writer's appends."""
    url = f"file://{tmp_path}"
    with source.clerk() as clerk:
        writers = Appenders(clerk, threads=4).start()
        try:
            run_json(source, "backup", "create", url)
        finally:
            assert writers.stop() > 0
    with LiveCluster(groups=1, replicas=1, controllers=1, shards=1) as other:
        run_json(other, "restore", url)
        found = everything(other)
    for number, appended in enumerate(writers.acknowledged):
        there = [
            any(token == part for part in found.get(key, b"").split(b";"))
            for key, token in ((key, token[:-1]) for key, token in appended)
        ]
        assert there == sorted(there, reverse=True), f"writer {number}: a later write without an earlier one"


def test_a_point_in_time_is_restored_from_the_archive(
    source: LiveCluster, place: tuple[str, list[str]]
) -> None:
    url, options = place
    with source.clerk() as clerk:
        clerk.put("clock", "0")
        for n in range(1, 4):
            clerk.delete(f"only-{n}")
        run_json(source, "backup", "create", url, *options)
        moments = []
        for n in range(1, 4):
            clerk.put("clock", str(n))
            clerk.put(f"only-{n}", "x")
            wait_past(source)
            moments.append(now())
            wait_past(source)
            assert shardkv(source, "backup", "archive", url, "--once", *options).returncode == 0
    with LiveCluster(groups=1, replicas=1, controllers=1, shards=2) as other:
        run_json(other, "restore", url, "--at", moments[1], *options)
        found = everything(other)
        assert found[b"clock"] == b"2" and b"only-2" in found and b"only-3" not in found
    late = shardkv(source, "restore", url, "--at", "2999-01-01", *options)
    assert late.returncode == 1 and "ends at" in late.stderr, late.stderr
    early = shardkv(source, "restore", url, "--at", "2001-01-01", *options)
    assert early.returncode == 1 and "the oldest backup is later than" in early.stderr


def wait_past(cluster: LiveCluster) -> None:
    """Wait until the servers' clocks, which are this machine's, show a later millisecond."""
    before = time.time()
    while time.time() < before + 0.01:
        pass


def test_shards_that_moved_since_the_backup_are_restored_to_a_point_in_time(
    source: LiveCluster, tmp_path: Path
) -> None:
    url = f"file://{tmp_path}"
    fill(source, 2000, seed=3)
    run_json(source, "backup", "create", url)
    config = run_json(source, "admin", "query")
    for shard in config["shards"]:
        run_json(source, "admin", "move", str(shard["id"]), "1" if shard["gid"] == 2 else "2", "--wait")
    with source.clerk() as clerk:
        clerk.put("after the moves", "1")
    wait_past(source)
    when = now()
    wait_past(source)
    expected = everything(source)
    assert shardkv(source, "backup", "archive", url, "--once").returncode == 0
    with LiveCluster(groups=1, replicas=1, controllers=1, shards=1) as other:
        run_json(other, "restore", url, "--at", when)
        assert everything(other) == expected


def test_a_killed_upload_is_resumed(source: LiveCluster, place: tuple[str, list[str]]) -> None:
    url, options = place
    fill(source, 12_000, seed=2)
    environment = os.environ | CREDENTIALS | source.environment
    command = [*SHARDKV, "backup", "create", url, "--rate", "2", *options]
    upload = subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    store = open_in_background(url, options)
    until(lambda: count(store, "chunks/") >= 3)
    assert upload.poll() is None, "the upload is throttled, so it cannot have finished yet"
    upload.send_signal(signal.SIGKILL)
    upload.wait()
    assert count(store, "backups/") == 0 and count(store, "pending/") == 1
    assert run_json(None, "backup", "list", url, *options) == []
    before = count(store, "chunks/")
    made = run_json(source, "backup", "create", url, *options)
    assert made["chunks"] - made["new_chunks"] >= before - 2, "existing chunks are not written again"
    assert run_json(None, "backup", "verify", url, *options)["id"] == made["id"]
    # While the marker of the killed run is recent, nothing is cleaned up, because the run might still be alive.
    assert run_json(None, "backup", "delete", url, made["id"], "--yes", *options)["postponed"]
    assert count(store, "chunks/") >= before


def open_in_background(url: str, options: list[str]) -> Any:
    os.environ.update(CREDENTIALS)
    return open_store(url, options[1] if options else "", "us-east-1")


def count(store: Any, prefix: str) -> int:
    async def run() -> int:
        return len([item async for item in store.list(prefix)])

    return asyncio.run(run())


def corruptions(file: Path) -> Iterator[None]:
    """Flip a bit of the file, truncate it, replace it and delete it, in turn. It is whole again at the end."""
    whole = file.read_bytes()
    flipped = bytearray(whole)
    flipped[len(whole) // 2] ^= 1
    for broken in (flipped, whole[:-4], zlib.compress(b"another chunk", ZLIB_LEVEL)):
        file.write_bytes(broken)
        yield
    file.unlink()
    yield
    file.write_bytes(whole)


def test_a_corrupt_backup_is_rejected_with_the_object_name_and_changes_nothing(
    source: LiveCluster, tmp_path: Path
) -> None:
    url = f"file://{tmp_path}"
    fill(source, 4000, seed=4)
    made = run_json(source, "backup", "create", url)
    manifest = tmp_path / "backups" / f"{made['id']}.json"
    saved = Manifest.decode(manifest.name, manifest.read_bytes())
    last_group = saved.groups[max(saved.groups)]
    # Whether a backup has log entries depends on timing, so this one gets a chunk with none.
    empty, packed = open_store(url).pack(b"")
    (tmp_path / chunk_name(empty)).parent.mkdir(exist_ok=True)
    (tmp_path / chunk_name(empty)).write_bytes(packed)
    last_group.log.append(empty)
    manifest.write_bytes(saved.encode())
    with LiveCluster(groups=1, replicas=1, controllers=1, shards=1) as other:
        for digest in (last_group.chunks[-1], last_group.log[-1]):
            for _ in corruptions(tmp_path / chunk_name(digest)):
                for command in (["backup", "verify", url], ["restore", url]):
                    refused = shardkv(other, *command)
                    assert refused.returncode == 1
                    assert chunk_name(digest) in refused.stderr and len(refused.stderr.splitlines()) == 1
                assert everything(other) == {}
        whole = manifest.read_bytes()
        manifest.write_bytes(whole.replace(b'"pairs"', b'"pears"'))
        refused = shardkv(other, "restore", url)
        assert refused.returncode == 1 and f"backups/{made['id']}.json is corrupt" in refused.stderr
        manifest.write_bytes(whole)

        # The keys are worth having without the users, but nobody knows whether they need access control.
        for _ in corruptions(tmp_path / chunk_name(saved.controllers)):
            refused = shardkv(other, "backup", "verify", url)
            assert refused.returncode == 1 and chunk_name(saved.controllers) in refused.stderr
        (tmp_path / chunk_name(saved.controllers)).write_bytes(b"corrupt")
        refused = shardkv(other, "restore", url)
        assert refused.returncode == 1 and "--no-merge-users" in refused.stderr and everything(other) == {}
        warning, about_rule = run_json(other, "restore", url, "--no-merge-users")["warnings"]
        assert "retention rule" in about_rule and chunk_name(saved.controllers) in about_rule
        assert "are skipped" in warning and chunk_name(saved.controllers) in warning
        assert run_json(other, "admin", "user", "list")["enabled"]
        run_json(other, "admin", "access", "disable")
        assert everything(other) == everything(source)


def test_an_interrupted_restore_can_be_repeated(
    source: LiveCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = f"file://{tmp_path}"
    fill(source, 6000, seed=5)
    run_json(source, "backup", "create", url)
    expected = everything(source)
    with LiveCluster(groups=1, replicas=1, controllers=1, shards=1) as other:
        kill_restore(other, url)
        assert is_rejected(other), "the restored data is incomplete, so clients are rejected"
        run_json(other, "admin", "abort-restore")
        assert everything(other) == {}
        kill_restore(other, url)
        with monkeypatch.context() as patch:
            patch.setattr(
                "shardkv_addons.backup.admin.restore.restore_retention",
                Mock(side_effect=BackupError("cut off")),
            )
            cut = CliRunner().invoke(main, ["restore", url], env=other.environment)
        assert cut.exit_code == 1 and "cut off" in cut.stderr, cut.output
        run_json(other, "restore", url)  # Otherwise the retention rule could not be restored.
        assert everything(other) == expected


def kill_restore(cluster: LiveCluster, url: str) -> None:
    """Kill a restore while it writes."""
    environment = os.environ | cluster.environment
    command = [*SHARDKV, "restore", url, "--rate", "1", "--scratch", str(cluster.directory)]
    cut = subprocess.Popen(command, env=environment, cwd="/")
    until(lambda: is_rejected(cluster))
    assert cut.poll() is None, "the restore is throttled, so it cannot have finished yet"
    cut.send_signal(signal.SIGKILL)
    cut.wait()


def is_rejected(cluster: LiveCluster) -> bool:
    with cluster.clerk() as clerk:
        try:
            clerk.get(b"k")
        except BeingRestored:
            return True
    return False


def test_a_backup_begins_again_if_the_log_is_compacted_meanwhile(
    source: LiveCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = 0

    async def read_log(*arguments: Any, **options: Any) -> Any:
        nonlocal asked
        asked += 1
        if asked == 2:
            raise Compacted(9, 3)
        return await source_module.read_log(*arguments, **options)

    async def run() -> Manifest:
        dialer = TcpDialer(login=source.operator)
        try:
            controller = ControllerClient(source.controllers, dialer, random.Random(1))
            return await create.Backup(
                controller, dialer, open_store(f"file://{tmp_path}"), random.Random(1)
            ).create()
        finally:
            await dialer.close()

    monkeypatch.setattr(log_tail, "read_log", read_log)
    manifest = asyncio.run(run())
    assert asked >= 4 and len(manifest.groups) == 2
    assert run_json(None, "backup", "verify", f"file://{tmp_path}")["id"] == manifest.id


def test_a_gap_in_the_archive_is_reported_and_rejected(source: LiveCluster, tmp_path: Path) -> None:
    url = f"file://{tmp_path}"
    run_json(source, "backup", "create", url)
    for n in range(3):
        with source.clerk() as clerk:
            for key in ("!a", "zz"):
                clerk.put(key, str(n))
        assert shardkv(source, "backup", "archive", url, "--once").returncode == 0
    wait_past(source)
    when = now()
    wait_past(source)
    assert shardkv(source, "backup", "archive", url, "--once").returncode == 0
    for group in tmp_path.glob("archive/*/*"):
        lost = sorted(path for path in group.iterdir() if path.name != "watermark")[-2]
        lost.unlink()
    with LiveCluster(groups=1, replicas=1, controllers=1, shards=1) as other:
        refused = shardkv(other, "restore", url, "--at", when)
        assert refused.returncode == 1 and "has a gap" in refused.stderr, refused.stderr


def test_an_unreachable_location_is_reported_in_one_line(source: LiveCluster) -> None:
    nowhere = f"http://127.0.0.1:{free_port_base(1)}"
    failed = shardkv(source, "backup", "list", "s3://bucket/x", "--endpoint", nowhere)
    assert failed.returncode == 1 and len(failed.stderr.splitlines()) == 1 and "s3://bucket/x" in failed.stderr
