"""The archiver waits once for a silent member, and `--once` fails if it has missed a group."""

import asyncio
from types import SimpleNamespace
from unittest import mock

import pytest

from shardkv.shardctrler.client import ControllerUnavailable
from shardkv_addons.backup import source
from shardkv_addons.backup.admin.archiving import ArchiveRunner
from shardkv_addons.backup.archiving import archiver as archiver_module
from shardkv_addons.backup.archiving.archiver import MAX_TRANSFERS, MEMBER_WAIT_SECONDS
from shardkv_addons.backup.source import MaybeCompacted, SourceLost
from tests.addons.backup.busy_cluster import simulated_backups
from tests.addons.backup.large_cluster import INTERVAL, LargeCluster, now
from tests.sim.environment.virtual_time import in_virtual_time

BASE_INDEX = 5
DIAL_SECONDS = 2.0  # A call to the silent member fails after this long.


@pytest.fixture(autouse=True)
def compacted(monkeypatch):
    """The groups in this set have compacted their first entries, except perhaps at a silent member."""
    gids = set()

    async def read_log(dialer, addresses, after, *arguments, **options):
        if int(addresses[0].split(":")[1]) in gids and after < BASE_INDEX:
            await asyncio.sleep(DIAL_SECONDS)
            raise MaybeCompacted(BASE_INDEX, after, ["silent:1"])
        return await source.read_log(dialer, addresses, after, *arguments, **options)

    monkeypatch.setattr(archiver_module, "read_log", read_log)
    with simulated_backups():
        yield gids


async def timed_round(archiver):
    began_at = now()
    results = await archiver.run_round()
    return now() - began_at, results


def new_runner(cluster):
    session = SimpleNamespace(controller=cluster.controller, dialer=cluster)
    return ArchiveRunner(session, cluster.store, INTERVAL, lambda: None, lambda results: None, print)


@pytest.mark.parametrize("entries_after_the_gap", [0, 1])
@in_virtual_time
async def test_only_the_first_round_waits_for_a_silent_member(compacted, caplog, entries_after_the_gap):
    cluster = LargeCluster(1)
    cluster.last[1] = BASE_INDEX + entries_after_the_gap
    compacted.add(1)
    archiver = await cluster.archiver()
    seconds, (result,) = await timed_round(archiver)
    assert MEMBER_WAIT_SECONDS < seconds < MEMBER_WAIT_SECONDS + 4 * DIAL_SECONDS
    assert (result.gap_after, result.entries) == (1, entries_after_the_gap)
    seconds, _ = await timed_round(archiver)
    assert seconds < 2 * DIAL_SECONDS
    assert caplog.text.count("only silent:1 may still have the entries after 0") == 1


@in_virtual_time
async def test_the_wait_pauses_between_its_attempts(compacted, monkeypatch):
    cluster = LargeCluster(1)
    cluster.last[1] = BASE_INDEX
    compacted.add(1)
    read_log = mock.AsyncMock(wraps=archiver_module.read_log)
    monkeypatch.setattr(archiver_module, "read_log", read_log)
    await (await cluster.archiver()).run_round()
    attempts = [call for call in read_log.await_args_list if call.args[2] == 0]
    assert 2 < len(attempts) <= 2 + MEMBER_WAIT_SECONDS / (DIAL_SECONDS + archiver_module.MEMBER_POLL_SECONDS)


@in_virtual_time
async def test_the_check_for_a_fork_does_not_wait_for_a_silent_member(compacted):
    cluster = LargeCluster(1)
    cluster.last[1] = BASE_INDEX
    archiver = await cluster.archiver()
    await archiver.run_round()
    compacted.add(1)
    seconds, (result,) = await timed_round(archiver)
    assert seconds < 2 * DIAL_SECONDS and not result.gap_after


@pytest.mark.costly
@in_virtual_time
async def test_many_groups_wait_at_the_same_time_and_do_not_delay_a_healthy_one(compacted):
    healthy = 4 * MAX_TRANSFERS + 1
    cluster = LargeCluster(healthy)
    compacted.update(range(1, healthy))
    cluster.last |= dict.fromkeys(compacted, BASE_INDEX + 1)
    times = cluster.store.watermark_times
    async with cluster.archiving():
        await asyncio.sleep(MEMBER_WAIT_SECONDS / 2)
        times.clear()
        await asyncio.sleep(MEMBER_WAIT_SECONDS / 2)
        assert len(times[healthy]) >= MEMBER_WAIT_SECONDS / 2 / INTERVAL - 1
        await asyncio.sleep(MEMBER_WAIT_SECONDS)
    assert times.keys() == cluster.last.keys()


@in_virtual_time
async def test_one_round_fails_if_it_misses_a_group_but_archives_the_others():
    cluster = LargeCluster(3)
    cluster.silent.add(2)
    runner = new_runner(cluster)
    with pytest.raises(SourceLost, match="group 2 was not archived: group:2: no reply"):
        await runner.run_once()
    assert cluster.store.watermark_times.keys() == {1, 3}

    cluster.silent.clear()
    await runner.archiver.run_round()
    assert runner.archiver.round_failure is None


@in_virtual_time
async def test_one_round_fails_if_the_controllers_do_not_name_the_groups():
    cluster = LargeCluster(1)
    cluster.controller.query_groups = mock.AsyncMock(side_effect=ControllerUnavailable("no controller replied"))
    with pytest.raises(ControllerUnavailable):
        await new_runner(cluster).run_once()


@in_virtual_time
async def test_one_round_succeeds_with_a_gap(compacted):
    cluster = LargeCluster(1)
    cluster.last[1] = BASE_INDEX + 1
    compacted.add(1)
    await new_runner(cluster).run_once()
    assert cluster.store.watermark_times.keys() == {1}
