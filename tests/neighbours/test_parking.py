"""Calls that wait give up their slots, within limits."""

import asyncio
from collections import Counter

import pytest

from shardkv.gateway import open_calls
from shardkv.gateway.dispatch import OPTIONS
from shardkv.gateway.errors import CallFailed, ErrorCode
from tests.sim.loop import run

LIMITS = open_calls.CallLimits(
    calls_per_connection=2, parked_per_connection=8, parked_bytes_per_connection=100, calls_per_owner=20
)
PER_CONNECTION, PER_OWNER = 10, 40  # The running and the parked calls together.
FOREVER = 1000.0
STALL = OPTIONS.election_seconds


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(open_calls, "LIMITS", LIMITS)


class Callers:
    """Each call's task returns "ok", or the reason of its failure."""

    def __init__(self):
        self.calls, self.executing = open_calls.OpenCalls(), 0

    def start(self, count, seconds=FOREVER, **options):
        return [asyncio.create_task(self._call(seconds, **options)) for _ in range(count)]

    async def outcome(self, **options):
        """What has become of a healthy call after a short time."""
        (task,) = self.start(1, 0.001, **options)
        await asyncio.wait([task], timeout=0.1)
        return "queued" if task.cancel() else task.result()

    async def _call(self, seconds, peer="a", owner="ann", size=0, is_write=False, error=None, reply_seconds=0):
        try:
            call = await self.calls.enter(peer, owner, False) if peer else self.calls.admit(owner, False)
            with call.executing(lambda: is_write, lambda: size):
                self.executing += 1
                try:
                    await asyncio.sleep(seconds)
                finally:
                    self.executing -= 1
                if error:
                    raise CallFailed(error, "")
        except CallFailed as failure:
            return failure.code.value
        await asyncio.sleep(reply_seconds)
        return "ok"


def ended(tasks):
    return {at: task.result() for at, task in enumerate(tasks) if task.done()}


def test_a_call_is_parked_only_once_it_is_old_and_its_turn_is_needed():
    async def scenario():
        callers = Callers()
        callers.start(3)
        await asyncio.sleep(0.9 * LIMITS.park_seconds)
        assert callers.executing == 2
        await asyncio.sleep(0.3 * LIMITS.park_seconds)
        assert callers.executing == 3
        await asyncio.sleep(1)
        assert callers.calls._parked.used == 1 and callers.calls._connections["a"].timer is None

    run(scenario())


@pytest.mark.parametrize(("size", "limit"), [(0, PER_CONNECTION), (49, 5), (50, 4), (1000, 3)])
@pytest.mark.parametrize(("is_write", "reason"), [(False, "not-reachable"), (True, "outcome-unknown")])
def test_a_full_connection_outlasts_an_election_and_then_evicts_its_oldest_call(size, limit, is_write, reason):
    async def scenario():
        callers = Callers()
        await asyncio.sleep(100)
        waiting = callers.start(limit - 1, size=size, is_write=is_write)
        await asyncio.sleep(0.5)
        assert await callers.outcome() == "ok"
        waiting += callers.start(1, size=size)
        await asyncio.sleep(STALL - 0.7)
        assert await callers.outcome() == "queued" and not ended(waiting)
        assert await callers.outcome(peer="b") == "ok"
        await asyncio.sleep(0.1)
        assert await callers.outcome() == "ok" and ended(waiting) == {0: reason}

    run(scenario())


@pytest.mark.parametrize("peers", [[""] * 10, "abcdefghij"], ids=["http", "grpc"])
def test_a_full_user_is_rejected_during_an_election_and_then_loses_its_oldest_call(peers):
    async def scenario():
        callers, waiting = Callers(), []
        for peer in peers:
            waiting += callers.start(PER_OWNER // len(peers), peer=peer)
            await asyncio.sleep(0.1)
        assert callers.executing == PER_OWNER
        assert await callers.outcome(peer="z", owner="bob") == "ok"
        assert await asyncio.gather(*callers.start(3, peer=peers[0] and "z")) == ["busy"] * 3
        await asyncio.sleep(STALL)
        assert await callers.outcome(peer=peers[0] and "z") == "ok"
        assert ended(waiting) == {0: "not-reachable"}

    run(scenario())


@pytest.mark.parametrize("seconds", [0.01, 0.2, STALL - 0.1])
@pytest.mark.parametrize("error", [None, ErrorCode.NOT_FOUND])
def test_a_burst_of_calls_that_get_served_loses_none(seconds, error):
    async def scenario():
        callers = Callers()
        callers.start(1)
        outcomes = await asyncio.gather(*callers.start(15 * PER_CONNECTION, seconds, error=error))
        assert set(outcomes) == {error.value if error else "ok"}

    run(scenario())


@pytest.mark.parametrize("seconds", [1.0, FOREVER])
def test_neither_timeouts_nor_slow_healthy_calls_hide_a_stall(seconds):
    async def scenario():
        callers = Callers()

        async def keep_calling():
            while True:
                callers.start(1, seconds, error=ErrorCode.NOT_REACHABLE)
                await asyncio.sleep(0.05)

        trouble = asyncio.create_task(keep_calling())
        await asyncio.sleep(3 * STALL)
        for _ in range(30):
            assert await asyncio.wait_for(*callers.start(1, 0.15), 0.25) == "ok"
            assert callers.executing <= PER_CONNECTION
        trouble.cancel()

    run(scenario())


@pytest.mark.parametrize(("seconds", "limit"), [(0.01, 2), (1.0, PER_CONNECTION)])
def test_replies_that_are_not_read_keep_their_slots(seconds, limit):
    async def scenario():
        callers = Callers()
        tasks = callers.start(limit, seconds, reply_seconds=FOREVER)
        await asyncio.sleep(2 * STALL)
        assert await callers.outcome() == "queued" and not ended(tasks)

    run(scenario())


def test_every_slot_is_freed_once_however_its_call_ends():
    async def scenario():
        callers = Callers()
        callers.calls.begin_stop()
        await callers.calls.enter("a", "ann", is_stream=True)  # This keeps the connection.
        for _ in range(2):
            tasks = callers.start(PER_CONNECTION + 5, 2 * STALL, size=10)
            await asyncio.sleep(1)
            assert callers.executing == PER_CONNECTION
            for at in (-1, PER_CONNECTION - 1, 0):  # These are queued, running and parked.
                tasks.pop(at).cancel()
            assert Counter(await asyncio.gather(*tasks)) == {"ok": PER_CONNECTION, "not-reachable": 2}
            await asyncio.sleep(1)
            assert callers.calls._calls.used == callers.calls._parked.used == 0

    run(scenario())


def test_a_process_that_stops_waits_for_its_parked_calls():
    async def scenario():
        callers = Callers()
        callers.start(1, 2.0)
        await asyncio.gather(*callers.start(2, 0.5))
        await asyncio.sleep(0.5)
        assert callers.calls._calls.used == callers.calls.idle_seconds == 0
        await asyncio.sleep(2)
        assert 1 < callers.calls.idle_seconds < 1.1

    run(scenario())


def test_an_evicted_call_that_its_client_has_cancelled_stays_cancelled():
    async def scenario():
        call = open_calls.OpenCalls().admit("ann", False)
        with pytest.raises(asyncio.CancelledError), call.executing(lambda: False):
            call.evict()
            call.task.cancel()
            await asyncio.sleep(1)

    run(scenario())
