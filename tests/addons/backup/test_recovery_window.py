"""The reach of an archive is the latest time that a restore accepts, and the archiver recognizes its
cluster.
"""

from pathlib import Path

import pytest

from shardkv_addons.backup.history.archive import watermark_name
from shardkv_addons.backup.history.recovery_window import RecoveryWindows
from shardkv_addons.backup.manifest import BackupError, GroupBackup, Manifest, ShardDigest
from tests.addons.backup.archived_logs import CLUSTER, Cluster, Log, made, puts, restored, single_group_log
from tests.addons.backup.in_memory import InMemory
from tests.helpers.runners import on_a_real_loop


@on_a_real_loop
async def test_the_slowest_group_limits_the_recovery_window(tmp_path: Path) -> None:
    store, one, two = InMemory(), Log(1), Log(2)
    manifest = await made(store, one, two)
    end = puts(one, "a", 3)
    puts(two, "x", 9)
    await two.archive(store)
    assert await RecoveryWindows(store).end_ms(manifest) is None
    await one.archive(store)
    assert await RecoveryWindows(store).end_ms(manifest) == end
    assert len(await restored(store, tmp_path, end)) == 6
    assert await RecoveryWindows(store).end_ms(await made(store, one, two)) is None


@on_a_real_loop
async def test_a_group_that_left_before_the_backup_does_not_limit_the_recovery_window() -> None:
    """Archivers of 0.3 did not flag the watermark of such a group."""
    store, log, departed = InMemory(), single_group_log(), Log(2)
    await departed.archive(store)
    puts(log, "a", 5)
    manifest = await made(store, log)
    end = puts(log, "b", 3)
    await log.archive(store)
    assert await RecoveryWindows(store).end_ms(manifest) == end


@on_a_real_loop
async def test_a_backed_up_group_whose_archive_ends_before_the_backup_leaves_no_window() -> None:
    store, advancing, stalled = InMemory(), Log(1), Log(2)
    await stalled.archive(store)
    puts(advancing, "a", 5)
    manifest = await made(store, advancing, stalled)
    puts(advancing, "b", 3)
    await advancing.archive(store)
    assert await RecoveryWindows(store).end_ms(manifest) is None


def test_the_keys_of_a_migrating_shard_are_counted_once() -> None:
    source = GroupBackup(1, 1, "1", pairs=99, ranges=[ShardDigest(1, "", "80", 5), ShardDigest(2, "80", "", 7)])
    target = GroupBackup(1, 1, "2", pairs=99, ranges=[ShardDigest(2, "80", "", 8)])
    assert Manifest("id", CLUSTER, 1, 1, 2, {1: source, 2: target}).key_count == 13


@on_a_real_loop
async def test_the_recovery_window_ends_before_a_gap_in_the_archive(tmp_path: Path) -> None:
    store, log = InMemory(), single_group_log()
    manifest = await made(store, log)
    puts(log, "a", 20)
    await store.delete((await log.archive(store))[2])
    until = await RecoveryWindows(store).end_ms(manifest)
    assert until is not None and len(await restored(store, tmp_path / "reach", until)) == 6
    with pytest.raises(BackupError, match="has a gap"):
        await restored(store, tmp_path / "later", until + 1)


@on_a_real_loop
async def test_the_recovery_window_of_a_backup_with_lost_writes_ends_at_the_failure() -> None:
    store, cluster = InMemory(), Cluster(single_group_log())
    kept = await made(store, cluster.log)
    puts(cluster.log, "a", 9)
    lost = await made(store, cluster.log)
    before = puts(cluster.log, "b", 3)
    await cluster.archive(store)
    cluster.recover(10)
    now = puts(cluster.log, "c", 9, term=5)
    await cluster.archive(store)
    reach = RecoveryWindows(store)
    assert (await reach.end_ms(kept), await reach.end_ms(lost)) == (now, before)


@on_a_real_loop
async def test_a_corrupt_watermark_is_reported_once() -> None:
    store, log = InMemory(), single_group_log()
    manifest = await made(store, log)
    puts(log, "a", 3)
    await log.archive(store)
    await store.put(watermark_name(CLUSTER, log.name), b"{")
    reach = RecoveryWindows(store)
    assert await reach.end_ms(manifest) is await reach.end_ms(manifest) is None
    assert len(reach.damaged) == 1


@on_a_real_loop
async def test_a_group_that_the_map_has_forgotten_stops_neither_the_archiver_nor_the_recovery_window() -> None:
    store, cluster, forgotten = InMemory(), Cluster(Log(1)), Log(2)
    manifest = await made(store, cluster.log, forgotten)
    await forgotten.archive(store)
    with pytest.raises(BackupError, match="belongs to another cluster"):
        await cluster.archive(store)
    await cluster.log.archive(store)
    now = puts(cluster.log, "a", 3)
    await cluster.archive(store)
    assert await RecoveryWindows(store).end_ms(manifest) == now
