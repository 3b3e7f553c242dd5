"""`shardkv recover` forks a group's log: the archive distinguishes both branches, and no restore mixes them."""

from pathlib import Path
from random import Random

import pytest

from shardkv.raft.protocol.membership import SKIPPED_TERMS
from shardkv.shardctrler.access.accounts import Accounts
from shardkv.shardctrler.shard_map import Change, Move
from shardkv.wire.util.text import format_time
from shardkv_addons.backup.history.account_records import AccountRecord, write_record
from shardkv_addons.backup.history.archive import Watermark, watermark_name
from shardkv_addons.backup.manifest import BackupError
from shardkv_addons.backup.restoring.restore_point import LATEST, choose_restore_point
from tests.addons.backup.archived_logs import (
    CLUSTER,
    HOUR,
    ONE,
    TWO,
    Cluster,
    Log,
    list_segments,
    made,
    puts,
    restored,
    single_group_log,
)
from tests.addons.backup.in_memory import InMemory
from tests.addons.backup.scheduled_cluster import World
from tests.helpers.runners import on_a_real_loop


@pytest.mark.costly
@pytest.mark.parametrize("kept", [6, 13, 22])
@pytest.mark.parametrize("later", [1, 40])
@on_a_real_loop
async def test_each_point_in_time_is_restored_from_its_own_branch(
    tmp_path: Path, kept: int, later: int
) -> None:
    store, cluster = InMemory(), Cluster(single_group_log())
    await made(store, cluster.log)
    puts(cluster.log, "a", 9)
    await cluster.archive(store)
    before = puts(cluster.log, "b", 11)
    await cluster.archive(store)
    lost = cluster.recover(kept)
    left = {f"{name}{n}" for name, count in (("a", 9), ("b", 11)) for n in range(count)}
    left = set(sorted(left, key=lambda key: (key[0], int(key[1:])))[: kept - 3])
    now = puts(cluster.log, "c", later, term=5)
    await cluster.archive(store)
    now = puts(cluster.log, "d", 2, term=5)
    await cluster.archive(store)
    found = await restored(store, tmp_path / "now", now)
    assert found.keys() == left | {f"c{n}" for n in range(later)} | {"d0", "d1"}
    found = await restored(store, tmp_path / "before", before)
    assert len(found) == len(lost.entries) - 3 and "b10" in found, (
        "the restore has what was acknowledged at that time"
    )
    assert len(await list_segments(store, CLUSTER)) == 2


@on_a_real_loop
async def test_a_backup_with_lost_writes_is_not_continued_by_the_new_log(tmp_path: Path) -> None:
    store, cluster = InMemory(), Cluster(single_group_log())
    puts(cluster.log, "a", 9)
    await cluster.archive(store)
    await made(store, cluster.log)
    cluster.recover(7)
    now = puts(cluster.log, "c", 30, term=5)
    await cluster.archive(store)
    with pytest.raises(BackupError, match="since `shardkv recover`: choose an older backup"):
        await restored(store, tmp_path / "now", now)


async def recover_after_a_backup(lost: int, later: int) -> tuple[World, int]:
    """The archive is behind the survivor, which lacks the last entries of backup b2. Also returns the end."""
    world = World()
    await world.run()
    puts(world.log, "a", 9)
    await world.create()
    world.recover(len(world.log.entries) - lost)
    now = puts(world.log, "c", later, term=SKIPPED_TERMS + 1)
    await world.archive(world.store)
    return world, now


@pytest.mark.parametrize("later", [1, 2, 3])
@on_a_real_loop
async def test_a_backup_with_lost_writes_is_not_continued_by_an_archive_without_a_fork(tmp_path, later) -> None:
    world, now = await recover_after_a_backup(lost=2, later=later)
    with pytest.raises(BackupError, match="since `shardkv recover`: choose an older backup"):
        await restored(world.store, tmp_path, now)
    latest = await choose_restore_point(world.store, "", LATEST)
    assert (latest.manifest.id, latest.time_ms) == ("b1", now)
    assert await world.run() == await world.run() == ["b1", "b2", "b3"]


@on_a_real_loop
async def test_a_return_to_the_old_machines_makes_only_one_backup_due() -> None:
    """The archive then has a later recovery than any new backup."""
    world = World()
    await world.run()
    old = world.recover(3)
    puts(world.log, "c", 2, term=SKIPPED_TERMS + 1)
    schedule = await world.start()
    old.now_ms, world.log = world.log.now_ms, old
    for _ in range(3):
        await schedule.run_once()
    assert await world.backups() == ["b1", "b2"]


@on_a_real_loop
async def test_a_recovery_that_keeps_all_of_a_backup_continues_it(tmp_path: Path) -> None:
    world, now = await recover_after_a_backup(lost=0, later=1)
    assert {"b2", "c0"} <= (await restored(world.store, tmp_path, now)).keys()
    latest = await choose_restore_point(world.store, "", LATEST)
    assert (latest.manifest.id, latest.time_ms) == ("b2", now)
    assert await world.run() == ["b1", "b2"]


@on_a_real_loop
async def test_a_fork_inside_a_gap_is_detected(tmp_path: Path) -> None:
    """The archiver was down while the log was replaced and compacted."""
    store, cluster = InMemory(), Cluster(single_group_log())
    puts(cluster.log, "a", 5)
    await cluster.archive(store)
    puts(cluster.log, "b", 20)
    await made(store, cluster.log)
    cluster.recover(7)
    now = puts(cluster.log, "c", 30, term=5)
    cluster.base = 15
    await cluster.archive(store)
    with pytest.raises(BackupError, match="since `shardkv recover`"):
        await restored(store, tmp_path / "now", now)


@on_a_real_loop
async def test_a_new_leader_is_no_fork() -> None:
    store, cluster = InMemory(), Cluster(single_group_log())
    for term in range(1, 9):
        puts(cluster.log, f"{term}-", Random(term).randrange(1, 7), term)
        await cluster.archive(store)
    assert len(await list_segments(store, CLUSTER)) == 1


# With 5, the recovered log is exactly as long as the archived one.
@pytest.mark.costly
@pytest.mark.parametrize("later", [1, 5, 9])
@on_a_real_loop
async def test_a_time_between_the_last_round_and_the_recovery_is_rejected(tmp_path: Path, later: int) -> None:
    store, cluster = InMemory(), Cluster(single_group_log())
    await made(store, cluster.log)
    archived = puts(cluster.log, "a", 9)
    await cluster.archive(store)
    cluster.recover(7)
    now = puts(cluster.log, "c", later, term=5)
    await cluster.archive(store)
    recovered = archived + HOUR + 1000
    for at_ms in (archived + 1, recovered - 1):
        with pytest.raises(
            BackupError, match=f"--at {format_time(archived)}.* {format_time(recovered)} or later"
        ):
            await restored(store, tmp_path / str(at_ms), at_ms)
    assert "a8" in await restored(store, tmp_path / "before", archived)
    assert (await restored(store, tmp_path / "after", recovered)).keys() == {"a0", "a1", "a2", "a3", "c0"}
    assert len(await restored(store, tmp_path / "now", now)) == 4 + later


@on_a_real_loop
async def test_entries_after_the_last_watermark_of_a_replaced_log_can_be_restored(tmp_path: Path) -> None:
    """The failure came in the middle of a round."""
    store, cluster = InMemory(), Cluster(single_group_log())
    await made(store, cluster.log)
    puts(cluster.log, "a", 3)
    await cluster.archive(store)
    name = watermark_name(CLUSTER, cluster.log.name)
    earlier = await store.get(name)
    last = puts(cluster.log, "b", 6)
    await cluster.archive(store)
    await store.put(name, earlier)
    cluster.recover(7)
    puts(cluster.log, "c", 2, term=5)
    await cluster.archive(store)
    assert "b5" in await restored(store, tmp_path, last)


@pytest.mark.costly
@on_a_real_loop
async def test_each_of_two_recoveries_has_its_own_rejected_interval(tmp_path: Path) -> None:
    store, cluster, ends = InMemory(), Cluster(single_group_log()), []
    await made(store, cluster.log)
    for term, name in ((1, "a"), (5, "b"), (9, "c")):
        if ends:
            cluster.recover(len(cluster.log.entries) - 2)
        ends.append(puts(cluster.log, name, 6, term))
        await cluster.archive(store)
    for end, name in zip(ends, "abc", strict=True):
        assert f"{name}5" in await restored(store, tmp_path / name, end)
        with pytest.raises(BackupError, match=f"ends at {format_time(end)}"):
            await restored(store, tmp_path / f"after-{name}", end + 5000)


@pytest.mark.parametrize("is_recorded", [False, True])
@on_a_real_loop
async def test_an_archive_with_only_other_groups_is_used_if_a_record_links_them_to_the_backup(
    tmp_path, is_recorded
):
    """Otherwise it may be the archive of another cluster with the same name."""
    store, backed_up, archived = InMemory(), Log(2, learns=False), Log(1, learns=False)
    backed_up.learn(Change(1, joined=(TWO,), moves=(Move(1, b"", b"", None, TWO),)))
    await made(store, backed_up)
    archived.learn(Change(1, joined=(ONE,)))
    archived.learn(Change(2, moves=(Move(1, b"", b"", None, ONE),)))
    now = archived.put("a")
    await archived.archive(store)
    watermark = Watermark(len(archived.entries), 1, now, now, joined=2)
    await store.put(watermark_name(CLUSTER, archived.name), watermark.encode(archived.name))
    logs = [archived, backed_up] if is_recorded else [archived]
    groups = {(log.name.gid, int(log.name.incarnation, 16)) for log in logs}
    await write_record(store, CLUSTER, AccountRecord(Accounts(), 2, now, groups))
    if not is_recorded:
        with pytest.raises(BackupError, match="another cluster that is also named 'c'"):
            await restored(store, tmp_path, now)
    else:
        assert await restored(store, tmp_path, now) == {"a": "x"}
