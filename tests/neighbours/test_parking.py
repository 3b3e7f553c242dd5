"""Calls that wait give up their slots, within limits."""

import asyncio
from collections import Counter

import pytest

from shardkv.gateway import open_calls
from shardkv.gateway.errors import CallFailed
from tests.sim.environment.virtual_time import in_virtual_time

LIMITS = open_calls.CallLimits(calls_per_connection=2, parked_bytes_per_connection=100, calls_per_owner=20)
PER_CONNECTION, PER_OWNER = 22, 40  # The running and the parked calls together.
FOREVER = 1000.0
PAUSE = 8.0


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

    async def _call(self, seconds, peer="a", owner="ann", size=0, reply_seconds=0):
        try:
            call = await self.calls.enter(peer, owner, False) if peer else self.calls.admit(owner, False)
            with call.executing(lambda: size):
                self.executing += 1
                try:
                    await asyncio.sleep(seconds)
                finally:
                    self.executing -= 1
        except CallFailed as failure:
            return failure.code.value
        await asyncio.sleep(reply_seconds)
        return "ok"


def ended(tasks):
    return {at: task.result() for at, task in enumerate(tasks) if task.done()}


@in_virtual_time
async def test_a_call_is_parked_only_once_it_is_old_and_its_slot_is_needed():
    callers = Callers()
    await asyncio.sleep(PAUSE)  # A call's age counts from its own start.
    callers.start(3)
    await asyncio.sleep(0.9 * LIMITS.park_seconds)
    assert callers.executing == 2
    await asyncio.sleep(0.3 * LIMITS.park_seconds)
    assert callers.executing == 3
    await asyncio.sleep(1)
    assert callers.calls._parked.used == 1 and callers.calls._connections["a"].timer is None


@pytest.mark.parametrize(("size", "limit"), [(0, PER_CONNECTION), (49, 5), (50, 4), (1000, 3)])
@in_virtual_time
async def test_a_full_connection_queues_new_calls_and_fails_none(size, limit):
    callers = Callers()
    waiting = callers.start(limit - 1, PAUSE, size=size)
    await asyncio.sleep(1)
    assert await callers.outcome() == "ok"
    waiting += callers.start(1, PAUSE, size=size)
    await asyncio.sleep(PAUSE - 2)
    assert await callers.outcome() == "queued" and not ended(waiting)
    assert await callers.outcome(peer="b") == "ok"
    waiting += callers.start(3 * limit, PAUSE, size=size)
    assert set(await asyncio.gather(*waiting)) == {"ok"}


@pytest.mark.parametrize("peers", [[""] * 10, "abcdefghij"], ids=["http", "grpc"])
@in_virtual_time
async def test_a_full_user_has_only_its_new_calls_rejected(peers):
    callers, waiting = Callers(), []
    for peer in peers:
        waiting += callers.start(PER_OWNER // len(peers), PAUSE, peer=peer)
        await asyncio.sleep(0.1)
    assert callers.executing == PER_OWNER
    await asyncio.sleep(PAUSE - 2)
    assert await callers.outcome(peer="z", owner="bob") == "ok"
    assert await callers.outcome(peer=peers[0] and "z") == "busy"
    assert set(await asyncio.gather(*waiting)) == {"ok"}
    assert await callers.outcome(peer=peers[0] and "z") == "ok"


@pytest.mark.parametrize(("seconds", "limit"), [(0.01, 2), (1.0, PER_CONNECTION)])
@in_virtual_time
async def test_replies_that_are_not_read_keep_their_slots(seconds, limit):
    callers = Callers()
    tasks = callers.start(limit, seconds, reply_seconds=FOREVER)
    await asyncio.sleep(PAUSE)
    assert await callers.outcome() == "queued" and not ended(tasks)


@in_virtual_time
async def test_every_slot_is_freed_once_however_its_call_ends():
    callers = Callers()
    callers.calls.begin_stop()
    await callers.calls.enter("a", "ann", is_stream=True)  # This keeps the connection.
    for _ in range(2):
        tasks = callers.start(PER_CONNECTION + 5, PAUSE, size=4)
        await asyncio.sleep(1)
        assert callers.executing == PER_CONNECTION
        for at in (-1, PER_CONNECTION - 1, 0):  # These are queued, running and parked.
            tasks.pop(at).cancel()
        assert Counter(await asyncio.gather(*tasks)) == {"ok": PER_CONNECTION + 2}
        await asyncio.sleep(1)
        assert callers.calls._calls.used == callers.calls._parked.used == 0
        assert callers.calls._connections["a"].parked_bytes == 0


@in_virtual_time
async def test_a_process_that_stops_waits_for_its_parked_calls():
    callers = Callers()
    callers.start(1, 2.0)
    await asyncio.gather(*callers.start(2, 0.5))
    await asyncio.sleep(0.5)
    assert callers.calls._calls.used == callers.calls.idle_seconds == 0
    await asyncio.sleep(2)
    assert 1 < callers.calls.idle_seconds < 1.1
