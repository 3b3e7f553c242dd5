"""A backup or an archive of a newer release asks for a newer command, and is never called corrupt or a bug."""

import asyncio

import pytest

from shardkv.raft.protocol.messages import SnapshotMeta
from shardkv.state import commands, layout
from shardkv.wire.kv.features import LEVEL
from shardkv_addons.backup.creation.ownership_replay import OwnershipReplay
from shardkv_addons.backup.history.archive import WATERMARK_FORMAT_WITH_ZSTD, ArchivedGroup, Watermark
from shardkv_addons.backup.manifest import FORMAT_WITH_ZSTD, BackupError, Damaged, Manifest
from tests.addons.backup.archived_logs import Log, made, puts, restored, single_group_log
from tests.addons.backup.in_memory import InMemory

ADVICE = f"feature level {LEVEL + 1}, .* up to {LEVEL}: use the command of a newer version"


def write_as_newer_release(log: Log) -> None:
    """Log a rise to the next level, and a command that only this level has."""
    log.machine.apply = lambda entries: []
    log.write(commands.raise_level(LEVEL + 1))
    log.write(bytes([commands.FRAME]) + b"\xff" * 60)


def expect_advice(work) -> None:
    with pytest.raises(BackupError, match=ADVICE) as raised:
        asyncio.run(work)
    assert not isinstance(raised.value, Damaged)


@pytest.mark.parametrize("more", [{}, {layout.DESCRIPTOR + b"new": b"\xff"}], ids=["known", "unknown metadata"])
def test_a_backup_of_a_newer_level_asks_for_a_newer_command(tmp_path, more):
    store, log = InMemory(), single_group_log()
    log.machine.engine.write([], {layout.LEVEL: bytes([LEVEL + 1]), **more}, log.machine.applied)
    asyncio.run(made(store, log))
    expect_advice(restored(store, tmp_path, None))


@pytest.mark.parametrize("group_count", [1, 2])
@pytest.mark.parametrize("later_puts", [0, 100])
def test_an_archive_is_restored_until_its_level_rises_too_high(tmp_path, group_count, later_puts):
    store = InMemory()
    logs = [single_group_log()] if group_count == 1 else [Log(1), Log(2)]
    log = logs[0]
    asyncio.run(made(store, *logs))
    log.write(commands.raise_level(LEVEL))
    before_ms = log.put("a")
    puts(log, "b", 100)
    write_as_newer_release(log)
    if later_puts:
        puts(log, "c", later_puts)
    for each in logs:
        asyncio.run(each.archive(store, size=50, time_ms=log.now_ms))
    assert asyncio.run(restored(store, tmp_path, before_ms)) == {"a": "x"}
    expect_advice(restored(store, tmp_path, log.now_ms))


def test_backing_up_a_group_of_a_newer_level_asks_for_a_newer_command():
    with pytest.raises(BackupError, match=ADVICE):
        OwnershipReplay(1, {layout.LEVEL: bytes([LEVEL + 1])}, SnapshotMeta(1, 1))


@pytest.mark.parametrize(("version", "is_newer"), [(3, False), (FORMAT_WITH_ZSTD + 1, True)])
def test_only_a_newer_format_of_a_manifest_asks_for_a_newer_command(version, is_newer):
    with pytest.raises(Damaged, match=f"has format {version}") as raised:
        Manifest.decode("x", Manifest("id", "c", 1, 1, format=version).encode())
    assert ("newer version" in str(raised.value)) == is_newer


@pytest.mark.parametrize(
    ("version", "advice"), [(1, "a new URL"), (WATERMARK_FORMAT_WITH_ZSTD + 1, "a newer version")]
)
def test_only_a_newer_format_of_a_watermark_asks_for_a_newer_command(version, advice):
    with pytest.raises(Damaged, match=f"has format {version}, .*{advice}"):
        Watermark.decode("x", ArchivedGroup(1, f"{7:016x}"), b'{"format": %d}' % version)
