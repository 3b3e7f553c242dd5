"""The operation router and the deadline sweeper without a core, and the core without features."""

import asyncio
from math import inf
from random import Random

import pytest

from shardkv.client import ClerkClosed, DeadlineExceeded, OutcomeUnknown
from shardkv.client.core.clerk_core import ClerkCore
from shardkv.client.core.deadlines import SWEEP_SECONDS, DeadlineSweeper
from shardkv.client.core.limits import LimitLearner
from shardkv.client.core.operation_table import OperationTable
from shardkv.client.core.operations import (
    CONTROLLER,
    LOAD_LANE,
    PARTICIPANT_TRAFFIC,
    READ_TRAFFIC,
    WRITE_TRAFFIC,
    GroupClocks,
    LoadWrite,
    Operation,
)
from shardkv.client.core.transport.operation_router import OperationRouter
from shardkv.client.core.transport.router import Router
from shardkv.client.extended_core import ExtendedCore
from shardkv.shardctrler.client import ControllerClient
from shardkv.wire.kv.frames import ABANDON, GET, PUT, Status
from tests.client.one_group import NOW_MS, OneGroup
from tests.sim.environment.virtual_time import in_virtual_time


def new_operation(kind, seconds=1.0, make=Operation):
    loop = asyncio.get_running_loop()
    return make(kind, b"key", b"value" if kind == PUT else b"", loop.time() + seconds, loop.create_future())


class Parts:
    """The parts that a put passes, in front of one group. They serve no transactions."""

    def __init__(self):
        loop, rng = asyncio.get_running_loop(), Random(0)
        group = self.group = OneGroup()
        controller = ControllerClient(["c:1"], group, rng)
        router = self.router = Router(controller)
        table = self.table = OperationTable(
            bytes(16), loop.time, lambda *each: self.operation_router.reroute(*each)
        )
        clocks, limits = GroupClocks(loop.time), LimitLearner(group, None)
        clocks.observe(CONTROLLER, NOW_MS)
        self.operation_router = OperationRouter(
            table, router, clocks, limits, None, None, group, rng, loop.call_soon
        )
        self.sweeper = DeadlineSweeper(
            table, router, self.operation_router, controller, group, rng, lambda: None
        )

    async def __aenter__(self):
        await self.router.load(1.0)
        return self

    async def __aexit__(self, *exception):
        self.sweeper.stop()
        self.operation_router.close()
        await self.router.close()

    def add(self, operation, traffic_class):
        """Make an operation outstanding without sending it, and return its waiter."""
        self.table.add(operation, traffic_class)
        return operation.waiter

    def send(self, operation, traffic_class):
        waiter = self.add(operation, traffic_class)
        self.operation_router.route(operation, traffic_class)
        return waiter


@in_virtual_time
async def test_the_operation_router_counts_the_results_of_all_lanes_of_a_group():
    async with Parts() as parts:
        await parts.send(new_operation(PUT), WRITE_TRAFFIC)
        assert await parts.send(new_operation(GET), READ_TRAFFIC) == (Status.OK, b"value")
        assert parts.operation_router.answered_by_group() == {1: 2}


@in_virtual_time
async def test_a_closed_operation_router_ignores_replies():
    async with Parts() as parts:
        waiter = parts.send(new_operation(PUT), WRITE_TRAFFIC)
        parts.operation_router.close()
        await asyncio.sleep(0.5)
        assert parts.group.value(b"key") == b"value" and not waiter.done()


@in_virtual_time
async def test_the_write_of_a_load_gets_more_time_once_its_lane_has_made_progress():
    def new_load_write():
        write = new_operation(PUT, make=LoadWrite)
        write.lane_bits, write.idle_timeout = LOAD_LANE, 1.0
        return write

    async with Parts() as parts:
        first, second = new_load_write(), new_load_write()
        second.key, deadline = b"other", second.deadline
        parts.add(second, WRITE_TRAFFIC)
        await asyncio.sleep(0.5)
        parts.operation_router.extend_deadline(second)
        assert second.deadline == deadline
        assert await parts.send(first, WRITE_TRAFFIC) == (Status.OK, b"")
        parts.operation_router.extend_deadline(second)
        assert second.deadline == pytest.approx(deadline + 0.5, abs=0.01)


@in_virtual_time
async def test_the_sweeper_times_out_a_read_and_abandons_a_write_that_was_sent():
    async with Parts() as parts:
        parts.group.gate.clear()
        put = new_operation(PUT)
        read, written = parts.add(new_operation(GET), READ_TRAFFIC), parts.send(put, WRITE_TRAFFIC)
        parts.sweeper.start()
        await asyncio.sleep(1.0 - SWEEP_SECONDS)
        assert not read.done() and not written.done()
        await asyncio.sleep(3 * SWEEP_SECONDS)
        assert type(read.exception()) is DeadlineExceeded and type(written.exception()) is OutcomeUnknown
        assert list(parts.table.outstanding) == [put] and put.kind == ABANDON


@pytest.mark.parametrize("timeouts", [(1.0, 2.0), (2.0, 1.0)])
@in_virtual_time
async def test_the_sweeper_times_out_each_part_at_its_deadline_and_then_rests(timeouts):
    async with Parts() as parts:
        waiters = {}
        for seconds in timeouts:
            part = new_operation(GET, seconds)
            waiters[seconds] = parts.add(part, PARTICIPANT_TRAFFIC)
            parts.sweeper.start(part_deadline=part.deadline)
        await asyncio.sleep(1.0 + 2 * SWEEP_SECONDS)
        assert type(waiters[1.0].exception()) is DeadlineExceeded and not waiters[2.0].done()
        await asyncio.sleep(1.0)
        assert type(waiters[2.0].exception()) is DeadlineExceeded
        assert parts.sweeper.timer is None and parts.sweeper.next_part_deadline == inf


@in_virtual_time
async def test_a_stopped_sweeper_times_out_nothing():
    async with Parts() as parts:
        waiter = parts.add(new_operation(GET), READ_TRAFFIC)
        parts.sweeper.start()
        parts.sweeper.stop()
        await asyncio.sleep(2.0)
        assert not waiter.done()


@in_virtual_time
async def test_a_core_without_features_serves_a_put_and_closes():
    group = OneGroup()
    core = ClerkCore(["c:1"], group, Random(0))
    put = new_operation(PUT)
    waiter = put.waiter
    core.submit(put, WRITE_TRAFFIC)
    await waiter
    assert group.value(b"key") == b"value"
    await core.close()
    with pytest.raises(ClerkClosed):
        core.submit(new_operation(GET), READ_TRAFFIC)


@in_virtual_time
async def test_the_features_close_in_order_and_before_the_connections(monkeypatch):
    closed = []

    def record(name, part):
        close = part.close

        def close_and_record(*arguments):
            closed.append(name)
            return close(*arguments)

        monkeypatch.setattr(part, "close", close_and_record)

    core = ExtendedCore(["c:1"], OneGroup(), Random(0))
    names = ["_watches", "wait_queue", "limits", "keep_alive", "snapshots", "_history_calls"]
    names += ["_coordinator", "operation_router", "_router", "_dialer"]
    for name in names:
        record(name, getattr(core, name))
    await core.close()
    assert closed == names
    with pytest.raises(ClerkClosed):
        await core.read_history(None, 1.0)
