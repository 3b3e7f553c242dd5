"""The archiver with many groups and shards: the cost of a round, and groups that are slow or unreachable."""

import asyncio
import tracemalloc
from collections import Counter
from unittest import mock

import pytest

from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.client import ControllerUnavailable
from shardkv_addons.backup.archiving.archiver import MAX_TRANSFERS
from shardkv_addons.backup.history.account_records import AccountRecorder
from shardkv_addons.backup.history.archive import READ_AHEAD_OBJECTS
from shardkv_addons.backup.manifest import BackupError
from tests.addons.backup.large_cluster import INTERVAL, STORE_SECONDS, LargeCluster, now
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.world import in_world


@pytest.fixture(autouse=True)
def without_threads_and_accounts(monkeypatch):
    async def inline(work, *arguments):
        return work(*arguments)

    monkeypatch.setattr(asyncio, "to_thread", inline)
    monkeypatch.setattr(AccountRecorder, "poll", mock.AsyncMock())


# ---- Costs


@pytest.mark.costly
@pytest.mark.parametrize(("groups", "age"), [(15, 1), (150, 1), (15, 10)])
@in_virtual_time
async def test_a_round_costs_the_same_per_group_whatever_their_number_and_the_age_of_the_archive(groups, age):
    cluster = LargeCluster(groups)
    archiver = await cluster.archiver()
    for last in range(1, age + 2):
        cluster.last = dict.fromkeys(cluster.last, last)
        cluster.calls, cluster.store.requests, began = 0, Counter(), now()
        assert archiver.is_complete(await archiver.run_round())
    assert cluster.store.requests == {"put": 2 * groups} and cluster.calls == 1 + 3 * groups
    assert cluster.store.max_running == min(groups, MAX_TRANSFERS)
    assert now() - began < 2 * STORE_SECONDS * (groups / MAX_TRANSFERS + 1)


@in_virtual_time
async def test_ten_times_as_many_shards_cost_the_controllers_no_further_byte():
    sizes = []
    for shards in 400, 4000:
        cluster = LargeCluster(2, shards)
        async with cluster.archiving():
            await asyncio.sleep(2.5 * INTERVAL)
        assert len(cluster.reports) == 3
        sizes.append(cluster.controller_bytes)
    assert sizes[0] == sizes[1] < 1000


@pytest.mark.costly
@in_virtual_time
async def test_ten_times_as_many_groups_need_about_the_same_memory():
    peaks = []
    for groups in 15, 150:
        cluster = LargeCluster(groups, entry_bytes=200_000)
        cluster.store.keeps_data = False
        archiver = await cluster.archiver()
        tracemalloc.start()
        try:
            await archiver.run_round()
            peaks.append(tracemalloc.get_traced_memory()[1])
        finally:
            tracemalloc.stop()
    assert peaks[1] < 1.5 * peaks[0]


@in_virtual_time
async def test_a_restart_reads_the_ends_of_several_groups_at_a_time():
    cluster = LargeCluster(20)
    await (await cluster.archiver()).run_round()
    cluster.store.max_running = 0
    restarted = await cluster.archiver()
    assert cluster.store.max_running == READ_AHEAD_OBJECTS
    assert [result.entries for result in await restarted.run_round()] == [0] * 20


@in_virtual_time
async def test_controllers_that_always_send_the_shards_are_understood():
    cluster = LargeCluster(2, shards=5)
    cluster.is_controller_old = True
    assert len(await (await cluster.archiver()).run_round()) == 2


@in_world(groups=(1, 2), controllers=1, replicas=1)
async def test_the_controllers_omit_only_the_shards(world):
    await world.clerk().put("k", "v")
    request = ctl.QueryRequest(latest=True, without_shards=True)
    assert not ctl.Config.FromString(await world.controller.call("ctl.query", request, 5)).shards
    whole, part = await world.controller.query(None, 5), await world.controller.query_groups(5)
    assert whole.incarnations and (part.num, part.groups, part.incarnations) == (
        whole.num,
        whole.groups,
        whole.incarnations,
    )


# ---- Slow and unreachable groups


@pytest.mark.costly
@pytest.mark.parametrize("is_service", [False, True])
@in_virtual_time
async def test_silent_groups_do_not_delay_another_but_end_the_reports_until_they_return(is_service):
    healthy = MAX_TRANSFERS + 1
    cluster = LargeCluster(healthy)
    cluster.silent = set(range(1, healthy))
    async with cluster.archiving(is_service):
        await asyncio.sleep(5.5 * INTERVAL)
        assert cluster.periods(healthy) == pytest.approx([INTERVAL] * 5, abs=2 * STORE_SECONDS)
        assert not cluster.reports
        cluster.silent.clear()
        await asyncio.sleep(5 * INTERVAL)
        assert cluster.reports


@in_virtual_time
async def test_groups_whose_every_read_is_slow_do_not_delay_another():
    healthy = MAX_TRANSFERS + 1
    cluster = LargeCluster(healthy)
    cluster.slow = set(range(1, healthy))
    async with cluster.archiving():
        await asyncio.sleep(5.9 * INTERVAL)
    assert cluster.periods(healthy) == pytest.approx([INTERVAL] * 5, abs=2 * STORE_SECONDS)
    assert len(cluster.reports) == 1


@pytest.mark.costly
@in_virtual_time
async def test_long_backlogs_do_not_delay_another_group_and_are_copied_once():
    idle = MAX_TRANSFERS + 1
    cluster = LargeCluster(idle)
    cluster.last |= dict.fromkeys(range(1, idle), 70)
    async with cluster.archiving():
        began_ms = now() * 1000
        await asyncio.sleep(2.9 * INTERVAL)
    assert cluster.periods(idle) == pytest.approx([INTERVAL] * 2, abs=3 * STORE_SECONDS)
    watermarks = sum(map(len, cluster.store.watermark_times.values()))
    assert cluster.store.requests["put"] == sum(cluster.last.values()) + watermarks
    assert cluster.reports == [pytest.approx(began_ms, abs=100)], "the slowest group dates the report"


@in_virtual_time
async def test_a_failure_of_the_store_between_two_rounds_fails_only_the_next_one():
    cluster = LargeCluster(3)
    archiver = await cluster.archiver()
    cluster.store.is_full = True
    assert await archiver.run_round(STORE_SECONDS / 2) == []
    await asyncio.sleep(1)
    cluster.store.is_full = False
    with pytest.raises(BackupError, match="full"):
        await archiver.run_round()
    assert archiver.is_complete(await archiver.run_round())


@pytest.mark.parametrize("is_round_cancelled", [False, True])
@in_virtual_time
async def test_nothing_is_written_after_the_archiver_has_stopped(is_round_cancelled):
    cluster = LargeCluster(3)
    archiver = await cluster.archiver()
    if is_round_cancelled:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(archiver.run_round(), STORE_SECONDS / 2)
    else:
        async with archiver.retaining_logs():
            await archiver.run_round(STORE_SECONDS / 2)
    await asyncio.sleep(1)
    assert not cluster.store.watermark_times


@pytest.mark.costly
@in_virtual_time
async def test_without_controllers_the_service_continues_for_as_long_as_a_slow_group_replies():
    cluster = LargeCluster(1)
    async with cluster.archiving() as service:
        await asyncio.sleep(1)
        cluster.is_controller_down, cluster.last[1] = True, 70
        await asyncio.sleep(60)
        assert not service.done() and cluster.periods(1)
        cluster.silent = {1}
        await asyncio.wait([service], timeout=120)
        assert service.exception().subgroup(ControllerUnavailable)
