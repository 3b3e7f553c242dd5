"""When the ticker wakes up, and how many ticks it then delivers. A tick lasts one second."""

import asyncio

import pytest

from shardkv.raft.node import Ticker
from shardkv.raft.protocol.waits import Wait
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import Host


class TickedCore:
    """A core that can always skip the same number of ticks. It records each delivery as (time, count)."""

    def __init__(self, skippable: int, is_leader: bool = False) -> None:
        self.skippable = skippable
        self.is_leader = is_leader
        self.deliveries = []
        self.lateness = Wait()
        self.missed_ticks = 0
        self.ticker = Ticker(self, 1.0, self.tick, self.lateness)
        self.ticker.schedule()

    def on_missed_ticks(self, count):
        self.missed_ticks += count

    def skippable_ticks(self) -> int:
        return self.skippable

    def tick(self, count: int) -> None:
        self.deliveries.append((asyncio.get_running_loop().time(), count))


@pytest.mark.parametrize(("skippable", "is_leader", "count"), [(4, False, 4), (4, True, 5), (0, False, 1)])
@in_virtual_time
async def test_only_a_leader_gets_the_tick_that_acts_with_the_skipped_ones(skippable, is_leader, count):
    core = TickedCore(skippable, is_leader)
    await asyncio.sleep(2.5 * count)
    core.ticker.stop()
    await asyncio.sleep(100)
    assert core.deliveries == [(count, count), (2 * count, count)]


@in_virtual_time
async def test_the_ticks_that_have_passed_before_an_event_are_delivered_once():
    core = TickedCore(10)
    await asyncio.sleep(3.5)
    assert core.ticker.catch_up()
    assert not core.ticker.catch_up()
    await asyncio.sleep(7)
    assert core.deliveries == [(3.5, 3), (10, 7)]


@pytest.mark.parametrize(("skippable", "wakes_at"), [(9, 9), (10, 10), (15, 10), (16, 16)])
@in_virtual_time
async def test_a_sleep_is_always_shortened_but_extended_only_by_more_than_half(skippable, wakes_at):
    core = TickedCore(10)
    core.skippable = skippable
    core.ticker.reschedule()
    await asyncio.sleep(17)
    assert core.deliveries == [(wakes_at, wakes_at)]


@in_virtual_time
async def test_a_pause_of_the_process_is_measured_and_not_made_up_for():
    process = Host("paused")
    core = process.context.run(TickedCore, 4)
    process.block(20)
    await asyncio.sleep(21)
    assert core.deliveries == [(20, 4)]
    assert core.lateness.high(21) == core.missed_ticks == 16
