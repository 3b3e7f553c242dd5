"""Which cluster, backup and time a restore chooses."""

import asyncio
from dataclasses import replace

import pytest

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv_addons.backup.history.archive import watermark_name
from shardkv_addons.backup.manifest import BackupError, manifest_name
from shardkv_addons.backup.restoring.restore_point import LATEST, MAX_ROUND_MS, choose_restore_point
from shardkv_addons.backup.stores.clusters import cluster_labels
from tests.addons.backup.archived_logs import CLUSTER, Cluster, Log, made, puts, restored, single_group_log
from tests.addons.backup.in_memory import InMemory
from tests.addons.backup.restoring import add_backup
from tests.helpers.runners import on_a_real_loop


def chosen(store, id="", at=None, **options):
    return asyncio.run(choose_restore_point(store, id, at, **options)).manifest.id


@pytest.mark.parametrize("at", [None, 30, LATEST])
@pytest.mark.parametrize(
    ("name", "old", "new"), [("d", "c", "d"), ("c", "c/00000007075d1e37", "c/00000008075d1e37")]
)
def test_one_of_several_clusters_must_be_chosen(at, name, old, new):
    store = InMemory()
    lost, successor = 0x00000007_075D1E37, 0x00000008_075D1E37  # All new incarnations end alike.
    add_backup(store, 10, {1: lost})
    add_backup(store, 20, {1: lost})
    assert chosen(store, at=at) == chosen(store, at=at, own_groups={(1, 9)}) == "b20"
    add_backup(store, 30, {1: successor}, name)
    for own_groups in ((), {(1, 9)}):
        with pytest.raises(BackupError, match=rf"several.*--cluster: {old} \(2 backups.*; {new} \(1 backup"):
            chosen(store, at=at, own_groups=own_groups)
    assert chosen(store, at=at, label=old) == chosen(store, at=at, own_groups={(1, lost)}) == "b20"
    assert chosen(store, at=at, label=new, own_groups={(1, lost)}) == "b30"
    assert chosen(store, "b10", at) == chosen(store, "b10", at, label=old) == "b10"
    with pytest.raises(BackupError, match=f"is of cluster {old}, not of {new}"):
        chosen(store, "b10", at, label=new)
    with pytest.raises(BackupError, match="has no backup of cluster x"):
        chosen(store, at=at, label="x")


def test_a_time_needs_a_backup_that_is_not_later():
    store = InMemory()
    with pytest.raises(BackupError, match="there is no backup"):
        chosen(store, at=LATEST)
    add_backup(store, 10, {1: 7}, config_num=2)
    add_backup(store, 20, {1: 7})
    assert [chosen(store, at=at) for at in (10, 19, 20)] == ["b10", "b10", "b20"]
    with pytest.raises(BackupError, match="the oldest backup is later"):
        chosen(store, at=9)
    store.objects[manifest_name("b10")] = b"corrupt"
    assert chosen(store, "b20", 20) == "b20"
    with pytest.raises(BackupError, match="which is after"):
        chosen(store, "b20", 19)


@pytest.mark.parametrize(
    ("time_ms", "gid", "config_num", "config", "is_same"),
    [
        (5, 1, 9, {"claims": [{"gid": 1, "incarnation": 7}]}, True),
        (20, 2, 9, {"claims": [{"gid": 1, "incarnation": 6}], "groups": [{"joined": 4}]}, False),
        # Controllers of 0.8 export no claims.
        (20, 1, 9, {"groups": [{"joined": 4}]}, True),
        (20, 2, 9, {"groups": [{"joined": 4}, {"joined": 3}]}, False),
        (5, 2, 9, {"groups": [{"joined": 4}]}, False),
        (20, 2, 4, None, True),
        (20, 2, 3, None, False),
        (20, 1, 4, None, False),
    ],
)
def test_a_cluster_stays_the_same_when_all_groups_are_replaced(time_ms, gid, config_num, config, is_same):
    store, state = InMemory(), config and pb.ExportedState(config=config)
    before = add_backup(store, 10, {1: 7}, config_num=3)
    after = add_backup(store, time_ms, {gid: 8}, config_num=config_num, state=state)
    labels = asyncio.run(cluster_labels(store, [after, before]))
    assert (labels[before.id] == labels[after.id]) == is_same


async def latest(store, id=""):
    warnings = []
    return await choose_restore_point(store, id, LATEST, warn=warnings.append), " ".join(warnings)


@pytest.mark.parametrize(
    ("fault", "keys", "warning"),
    [("none", 20, ""), ("no archive", 0, ""), ("gap", 6, "has a gap"), ("watermark", 0, "is corrupt")],
)
@on_a_real_loop
async def test_the_latest_time_can_be_restored(tmp_path, fault, keys, warning):
    store, log = InMemory(), single_group_log()
    await made(store, log)
    puts(log, "a", 20)
    names = [] if fault == "no archive" else await log.archive(store)
    if fault == "gap":
        await store.delete(names[2])
    if fault == "watermark":
        await store.put(watermark_name(CLUSTER, log.name), b"?")
    point, warned = await latest(store)
    assert len(await restored(store, tmp_path, point.time_ms)) == keys
    assert warning in warned if warning else not warned


@pytest.mark.parametrize("lag_ms", [MAX_ROUND_MS, MAX_ROUND_MS + 1])
@on_a_real_loop
async def test_a_group_that_holds_back_the_latest_time_is_reported(lag_ms):
    store, one, two = InMemory(), Log(1), Log(2)
    await made(store, one, two)
    end_ms = puts(one, "a", 1)
    await one.archive(store)
    await two.archive(store, time_ms=end_ms + lag_ms)
    point, warned = await latest(store)
    assert point.time_ms == end_ms and bool(warned) == (lag_ms > MAX_ROUND_MS)


@pytest.mark.parametrize(
    ("lag_ms", "gap_gid", "limiting_gid"),
    [(5, None, None), (MAX_ROUND_MS + 1, None, 2), (-MAX_ROUND_MS - 1, None, 1), (5, 1, 1), (5, 2, 2)],
)
@on_a_real_loop
async def test_a_group_that_has_joined_after_the_backup_may_lag_like_any_other(lag_ms, gap_gid, limiting_gid):
    store, one, joined = InMemory(), Log(1), Log(2)
    await made(store, one)
    end_ms = max(puts(one, "a", 20), puts(joined, "x", 20)) + 2 * MAX_ROUND_MS
    names = {
        1: await one.archive(store, time_ms=end_ms),
        2: await joined.archive(store, time_ms=end_ms - lag_ms),
    }
    if gap_gid:
        await store.delete(names[gap_gid][2])
    _, warned = await latest(store)
    assert f"the log of group {limiting_gid} has a gap" in warned if limiting_gid else not warned


@on_a_real_loop
async def test_the_latest_time_comes_from_the_newest_backup_that_reaches_it():
    store, cluster = InMemory(), Cluster(single_group_log())
    older = replace(await made(store, cluster.log), id="older")
    await store.put(manifest_name(older.id), older.encode())
    puts(cluster.log, "a", 9)
    newer = await made(store, cluster.log)
    failure_ms = puts(cluster.log, "b", 3)
    await cluster.archive(store)
    assert (await latest(store))[0].manifest == newer
    cluster.recover(10)
    now_ms = puts(cluster.log, "c", 9, term=5)
    await cluster.archive(store)
    point, _ = await latest(store)
    assert (point.manifest, point.time_ms) == (older, now_ms)
    assert (await latest(store, newer.id))[0].time_ms == failure_ms


@pytest.mark.parametrize("members", [{1: 1}, {1: 1, 2: 2}, {1: 1, 2: 0}, {}])
def test_a_group_without_an_archive_limits_the_latest_time_unless_it_had_left(members):
    store, log = InMemory(), Log(1)
    groups = [{"gid": gid, "incarnation": incarnation} for gid, incarnation in members.items()]
    manifest = add_backup(store, log.now_ms, {1: 1, 2: 2}, state=pb.ExportedState(config={"groups": groups}))
    end_ms = puts(log, "a", 3)
    asyncio.run(log.archive(store))
    point, _ = asyncio.run(latest(store))
    assert point.time_ms == (end_ms if members == {1: 1} else manifest.time_ms)
