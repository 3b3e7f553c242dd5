"""The reads that followers serve count in the load that the balancer and the heat map see."""

import asyncio
from types import SimpleNamespace
from unittest import mock

import pytest

from shardkv.server.reports.follower_reads import FollowerReads, report_reads
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.state.ownership import ShardDescriptor, State
from shardkv.state.shard_load import ShardWork
from tests.sim.world import in_world


def machine_with(*states):
    descriptors = {n: ShardDescriptor(n, state) for n, state in enumerate(states, 1)}
    loads = {n: ShardWork() for n in descriptors}
    return SimpleNamespace(ownership=SimpleNamespace(descriptors=descriptors), loads=loads)


def test_a_follower_reports_only_the_reads_of_its_window():
    machine = machine_with(*[State.SERVING] * 3)
    machine.loads[1].count_get(b"earlier", 0)
    machine.loads[1].begin_window()
    for _ in range(3000):
        machine.loads[1].count_get(b"read", 1024)
        machine.loads[1].count_put(b"written", 0)
        machine.loads[2].count_get(b"other", 0)
        machine.loads[3].count_put(b"written", 0)
    report = report_reads(machine, 2.0, max_sampled_shards=1)
    assert report.window_ms == 2000
    assert [(load.shard, load.work, set(load.keys)) for load in report.shards] == [
        (1, 6000, {b"read"}),
        (2, 3000, set()),
    ]


def test_a_leader_spreads_a_report_over_its_length_and_counts_only_served_shards():
    machine = machine_with(State.SERVING, State.FROZEN)
    reads, load = FollowerReads(machine), machine.loads[1]
    shards = [ctl.ShardLoad(shard=n, work=400, keys=[b"first", b"second"]) for n in (1, 2, 3)]
    reads.add(ctl.LoadReport(window_ms=2000, shards=shards), 10.0)
    for now, work, keys in ((11.0, 200, {b"first"}), (13.0, 400, {b"second"}), (14.0, 400, set())):
        reads.count_until(now)
        assert (load.group_work, set(load.keys), load.read_keys()) == (work, keys, [])
        load.begin_window()
    assert load.work == machine.loads[2].group_work == 0 and not reads._pending


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, shards=1, auto="dry-run")
async def test_the_controllers_see_a_known_load_in_each_window_and_an_idle_group_stays_quiet(world):
    async def read(key, rate, consistency):
        async with asyncio.TaskGroup() as gets:
            for _ in range(14 * rate):
                gets.create_task(clerk.get(key, consistency=consistency))
                await asyncio.sleep(1 / rate)

    await world.split(1, b"m")
    await world.settle()
    clerk, balancer = world.clerk(), world.of(0)[0].controller._balancer
    config = await world.config()
    with mock.patch.object(FollowerReads, "add", autospec=True, side_effect=FollowerReads.add) as received:
        await asyncio.gather(read("hot/key", 130, "any"), read("other/key", 70, "leader"))
        for window in list(balancer._loads.windows[1])[-3:]:
            loads = [window.shards[shard.id].work for shard in config.in_order]
            assert loads == pytest.approx([130, 70], rel=0.1)
        heat = await world.controller.heat(5.0)
        assert max(zip(heat.columns[-1].work, heat.rows, strict=True))[1] == b"hot/ke"
        await asyncio.sleep(5)
        received.reset_mock()
        await clerk.put("key", "value")
        await asyncio.sleep(30)
        assert not received.called and balancer._loads.total_work(0) == 0
        assert not any((await world.controller.heat(5.0)).columns[-1].work)
