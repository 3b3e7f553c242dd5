"""A clerk whose time is far behind the group's never fails a write for that reason, even if a reply is lost."""

import asyncio
from unittest import mock

import pytest

from shardkv.client.core.operations import MAX_LAG_SECONDS, GroupClocks
from shardkv.client.errors import Claim
from shardkv.wire.calls import Code, Unreachable
from tests.helpers.cases import cases
from tests.sim.world import START_MS, in_world

LOW, HIGH = b"\x01", b"\xfe"  # With two shards, these keys lie in different groups.
DAY_MS = 86_400_000


def lose_replies(world, which):
    """The clerk does not get the replies to these write frames, counted from 0 for each group."""
    call, counts = world.network.call, {}

    async def lossy(source, target, method, *rest):
        reply = await call(source, target, method, *rest)
        if method == "kv.write" and reply[0] == Code.OK:
            group = target.partition("-")[0]
            counts[group] = counts.get(group, -1) + 1
            if counts[group] in which:
                raise Unreachable(f"{target}: the connection broke")
        return reply

    return mock.patch.object(world.network, "call", lossy)


async def add_once(clerk):
    await clerk.incr(LOW)
    await clerk.incr(HIGH)


async def add_in_a_transaction(clerk):
    assert await clerk.atomic().add(LOW).add(HIGH).commit()


@pytest.mark.costly
@pytest.mark.parametrize("lost", cases([{0, 1}, {0}, {1}, {0, 2}], fast=1), ids=str)
@pytest.mark.parametrize("add", [add_once, add_in_a_transaction])
@pytest.mark.parametrize("controllers_ms", [0, START_MS - DAY_MS], ids=["no time", "yesterday"])
@in_world(shards=2, controllers=1)
async def test_a_first_write_is_done_once_after_the_controllers_have_restarted(
    world, *, controllers_ms, add, lost
):
    """A restarted controller reports no time until it has applied its log, and then that of its last entry."""
    await add_once(world.clerk())
    clerk = world.clerk()
    clerk._core.clocks.wall_clock = lambda: START_MS / 1000 + asyncio.get_running_loop().time()
    controller = world.of(0)[0].raft
    with mock.patch.object(controller, "now_ms", return_value=controllers_ms), lose_replies(world, lost):
        await add(clerk)
    assert await clerk.multi_get([LOW, HIGH]) == {LOW: b"2", HIGH: b"2"}


def test_a_clerk_without_a_wall_clock_asks_for_the_time_after_an_idle_period():
    now = [0.0]
    clocks = GroupClocks(lambda: now[0])
    clocks.observe(1, START_MS, is_write=True)
    now[0] = MAX_LAG_SECONDS
    assert not clocks.lags() and not clocks.needs_probe(1) and not clocks.needs_probe(2)
    now[0] += 1
    assert clocks.lags() and clocks.needs_probe(1) and clocks.needs_probe(2)
    clocks.observe(1, START_MS, is_write=True)  # This group's time has stood still.
    assert not clocks.needs_probe(1) and clocks.needs_probe(2)
    clocks.observe(2, START_MS + 1)
    assert not clocks.lags()


@pytest.mark.costly
@in_world(shards=2, controllers=1)
async def test_a_wall_clock_that_is_far_ahead_costs_one_more_entry_per_group(world):
    clerk = world.clerk()
    await world.clerk().put(LOW, "0")
    clerk._core.clocks.wall_clock = lambda: (START_MS + 365 * DAY_MS) / 1000
    assert await clerk.get(LOW) == b"0"
    machine = (await world.leader(clerk._core._router.lookup(LOW)[1])).group.machine
    before = machine.operations
    for _ in range(5):
        await clerk.incr(LOW)
    assert machine.operations - before == 6 and await clerk.get(LOW) == b"5"
    await add_in_a_transaction(clerk)
    assert await clerk.multi_get([LOW, HIGH]) == {LOW: b"6", HIGH: b"1"}


@pytest.mark.costly
@in_world(shards=2, controllers=1)
async def test_a_new_clerk_that_distrusts_its_time_settles_a_recent_claim(world):
    """A retry keeps its own time of issue, even while new writes are sent without one."""
    first, second = world.clerk(), world.clerk()
    await first.put(LOW, "0")
    never_sent = Claim(bytes(range(16)), 1, LOW, first._core.clocks.highest_ms)
    second._core.clocks.wall_clock = lambda: (START_MS + DAY_MS) / 1000
    assert await asyncio.gather(second.settle(never_sent), second.incr(LOW + b"count")) == [False, 1]
