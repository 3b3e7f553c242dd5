"""The times around a recovery, in archives whose groups end at different times."""

from dataclasses import replace
from unittest import mock

import pytest

from shardkv.raft.protocol.membership import SKIPPED_TERMS
from shardkv.wire.util.text import format_time
from shardkv_addons.backup.manifest import BackupError
from shardkv_addons.backup.restoring.incident_advice import (
    NAMED_INCIDENTS,
    describe,
    explaining_rejection,
    past_incident_warnings,
)
from shardkv_addons.backup.restoring.incident_times import Timeline
from shardkv_addons.backup.restoring.restore_point import LATEST, RestorePoint, choose_restore_point, cluster_of
from tests.addons.backup.archived_logs import HOUR, Log, made, puts, restored, single_group_log
from tests.addons.backup.in_memory import InMemory
from tests.helpers.runners import on_a_real_loop

RECOVERED = SKIPPED_TERMS + 1


async def fork(store, log, recovered_ms):
    """Archive the log of a survivor without any key as the group's second series."""
    survivor = Log(log.name.gid)
    survivor.name, survivor.now_ms = replace(log.name, series=1), recovered_ms - 1000
    puts(survivor, "new" if log.name.gid == 2 else "fresh", 3, term=RECOVERED)
    await survivor.archive(store)


async def two_groups():
    """Group 1 is archived for 5 s longer than group 2."""
    store, one, two = InMemory(), Log(1), Log(2)
    manifest = await made(store, one, two)
    puts(one, "a", 15)
    puts(two, "x", 10)
    names = await one.archive(store)
    await two.archive(store)
    point = RestorePoint(await cluster_of(store, manifest), manifest, manifest.time_ms)
    return store, one, two, point, names


@pytest.mark.costly
@pytest.mark.parametrize("forked", [0, 1, 2])
@on_a_real_loop
async def test_a_rejection_names_only_the_earliest_end(tmp_path, forked):
    store, one, two, point, _ = await two_groups()
    for log in (one, two)[:forked]:
        await fork(store, log, one.now_ms + HOUR)
    point = replace(point, time_ms=one.now_ms + 1)
    with pytest.raises(BackupError, match=f"--at {format_time(two.now_ms)}") as raised:
        async with explaining_rejection(Timeline(store, point.cluster), point, lambda group: False):
            await restored(store, tmp_path / "rejected", point.time_ms)
    assert format_time(one.now_ms) not in str(raised.value)
    assert ("recover" in str(raised.value)) == bool(forked)
    assert len(await restored(store, tmp_path / "advised", two.now_ms)) == 20


@on_a_real_loop
async def test_the_latest_time_does_not_lie_between_a_failure_and_its_recovery():
    store, _, two, _, _ = await two_groups()
    await fork(store, two, two.now_ms + HOUR)
    assert (await choose_restore_point(store, "", LATEST)).time_ms == two.now_ms


@on_a_real_loop
async def test_a_recovery_counts_from_its_first_entry():
    store, one, _, point, _ = await two_groups()
    after_ms = one.now_ms + HOUR
    await fork(store, one, after_ms)
    timeline = Timeline(store, point.cluster)
    assert not await timeline.incidents(point.time_ms - 1)
    (dated,) = await timeline.incidents(point.time_ms)
    times = (one.now_ms, one.now_ms + 1, after_ms - 1, after_ms)
    assert [dated.may_surround(each) for each in times] == [False, True, True, False]
    assert [dated.precedes(replace(point, time_ms=each), ()) for each in times] == [False] * 3 + [True]
    assert not dated.is_cut_short and not dated.has_kept_all


@pytest.mark.parametrize("kept", [3, 7, 15])
@on_a_real_loop
async def test_the_old_series_is_used_to_its_end_if_the_survivor_has_compacted_its_log(tmp_path, kept):
    store, log, survivor = InMemory(), single_group_log(), single_group_log()
    manifest = await made(store, log)
    puts(log, "a", 20)
    await log.archive(store)
    survivor.name = replace(log.name, series=1)
    puts(survivor, "a", kept)
    survivor.now_ms += HOUR
    puts(survivor, "b", 3, term=RECOVERED)
    *compacted, _, _ = await survivor.archive(store, size=1)
    for name in compacted:
        await store.delete(name)
    (dated,) = await Timeline(store, await cluster_of(store, manifest)).incidents()
    assert (dated.before_ms, dated.is_cut_short) == (log.now_ms, False)
    assert (await choose_restore_point(store, "", LATEST)).time_ms == log.now_ms
    assert len(await restored(store, tmp_path, dated.before_ms)) == 20


@on_a_real_loop
async def test_a_gap_ends_the_time_before_a_recovery(tmp_path):
    store, one, _, point, names = await two_groups()
    await store.delete(names[2])
    (dated,) = await Timeline(store, point.cluster).incidents(terms={one.name: RECOVERED})
    assert dated.is_cut_short and len(await restored(store, tmp_path, dated.before_ms)) == 12


@pytest.mark.parametrize(("writes", "max_reads"), [(20, 9), (200, 12)])
@on_a_real_loop
async def test_a_recovery_without_a_fork_is_found_with_few_reads_despite_corruption(writes, max_reads):
    store, log = InMemory(), single_group_log()
    manifest = await made(store, log)
    puts(log, "a", writes)
    after_ms = log.put("recovered", term=RECOVERED)
    puts(log, "b", 5, term=RECOVERED)
    names = await log.archive(store, size=2)
    await store.put(names[len(names) // 2], b"corrupt")
    timeline = Timeline(store, await cluster_of(store, manifest))
    with mock.patch.object(store, "get", wraps=store.get) as get:
        (dated,) = await timeline.incidents()
    assert (dated.before_ms, dated.after_ms, dated.has_kept_all) == (after_ms - 1, after_ms, True)
    assert get.call_count <= max_reads


@on_a_real_loop
async def test_the_archive_of_a_namesake_shows_no_incident():
    store, foreign = InMemory(), Log(2)
    manifest = await made(store, single_group_log())
    foreign.put("x", term=RECOVERED)
    await foreign.archive(store)
    assert not await Timeline(store, await cluster_of(store, manifest)).incidents()


def test_a_message_counts_the_incidents_that_it_does_not_name():
    incidents = [mock.Mock(incident=mock.Mock(reason=str(n))) for n in range(NAMED_INCIDENTS + 2)]
    assert describe(incidents[:-2]) == "0; 1; 2; 3; 4"
    assert describe(incidents).endswith("4; 2 other groups were lost or recovered")


@on_a_real_loop
async def test_a_failed_search_for_incidents_neither_stops_a_restore_nor_hides_its_error():
    store, one, _, point, _ = await two_groups()
    timeline, point = Timeline(store, point.cluster), replace(point, time_ms=one.now_ms)
    store.get = mock.AsyncMock(side_effect=BackupError("access denied"))
    (warning,) = await past_incident_warnings(timeline, point, (), lambda group: False, "")
    assert "could not be checked" in warning
    with pytest.raises(BackupError, match=r"^first$"):
        async with explaining_rejection(timeline, point, lambda group: False):
            raise BackupError("first")


@on_a_real_loop
async def test_a_lost_group_is_dated_by_the_end_of_its_archive():
    store, _, two, point, _ = await two_groups()
    (dated,) = await Timeline(store, point.cluster).incidents(terms={two.name: RECOVERED})
    loss = replace(dated.incident, recovery=0)
    with mock.patch("shardkv_addons.backup.restoring.incident_times.find_incidents", return_value=[loss]):
        (dated,) = await Timeline(store, point.cluster).incidents()
    assert (dated.before_ms, dated.after_ms) == (two.now_ms, None)
