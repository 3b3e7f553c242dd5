"""Every public call of a clerk ends by its timeout. The calls are in `timed_calls.py`."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable

import pytest

from shardkv.client import AsyncShardClerk, ShardClerk
from shardkv.client._async.keys import AsyncBatch
from shardkv.client._async.transactions import AsyncAtomic, AsyncTransaction
from shardkv.client.core import requests
from shardkv.client.errors import DeadlineExceeded, ShardKVError
from tests.client.timed_calls import (
    CALLS,
    HIGH,
    LOW,
    WITH_CLERKS_TIMEOUT,
    WITH_OWN_TIMEOUT,
    WITHOUT_REQUEST,
    Call,
)
from tests.client.txn.fencing import without_read_fences
from tests.helpers.cases import cases
from tests.sim.loop import world_time
from tests.sim.world import World, in_world

TIMEOUT = 1.0
TOLERANCE = 0.11  # A clerk checks its deadlines every 50 ms.


OTHERS = {
    "clerk.close",
    "tx.saw_one_moment",
}  # The first has its own test, and the second is a read-only commit.


def public_calls(cls: type) -> set[str]:
    return {name for name, _ in inspect.getmembers(cls, inspect.isroutine) if not name.startswith("_")}


def test_every_call_is_listed() -> None:
    classes = {"clerk": AsyncShardClerk, "atomic": AsyncAtomic, "tx": AsyncTransaction, "batch": AsyncBatch}
    public = {f"{label}.{name}" for label, cls in classes.items() for name in public_calls(cls)}
    assert public == CALLS.keys() | WITHOUT_REQUEST | OTHERS
    assert public_calls(ShardClerk) == public_calls(AsyncShardClerk), "it is generated from the same source"


async def seconds_of(call: Awaitable[object], must_fail: bool) -> float:
    began = world_time()
    try:
        await call
    except ShardKVError:
        pass
    else:
        assert not must_fail
    return world_time() - began


async def overruns(
    world: World, calls: dict[str, Call], break_link: Callable[[str], None], is_warm: bool, must_fail: bool
) -> dict[str, float]:
    """Make each call with a new clerk, and return those that outlast their own timeout or their clerk's."""

    async def measure(name: str, is_own: bool) -> tuple[str, float]:
        clerk = world.clerk(30.0 if is_own else TIMEOUT)
        if is_warm:
            await clerk.multi_get([LOW, HIGH], timeout=30)
        break_link(world.host_of(clerk).name)
        seconds = await seconds_of(calls[name](clerk, TIMEOUT if is_own else None), must_fail)
        assert await seconds_of(clerk.close(), False) <= 2.0, (
            "closing waits for locks and decisions for 1 s each"
        )
        return f"{name} with {'its own' if is_own else 'the default'} timeout", seconds

    cases = [(name, True) for name in calls if name not in WITH_CLERKS_TIMEOUT]
    cases += [(name, False) for name in calls if must_fail]
    measured = await asyncio.gather(*(measure(*case) for case in cases))
    return {case: seconds for case, seconds in measured if seconds > TIMEOUT + TOLERANCE}


@pytest.mark.costly
@pytest.mark.parametrize("is_warm", [False, True], ids=["before the first call", "later"])
@in_world(replicas=1, controllers=1)
async def test_every_call_fails_in_time_if_no_server_replies(world: World, *, is_warm: bool) -> None:
    def isolate(clerk: str) -> None:
        world.network.isolate(clerk, world.processes)

    assert not await overruns(world, CALLS, isolate, is_warm, must_fail=True)


@pytest.mark.costly
@pytest.mark.parametrize("rtt", cases([0.3, 0.45, 0.9], fast=2))
def test_each_request_is_slow_but_in_time(rtt: float, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "MAX_OUTSTANDING_PER_CALL", 2)

    @in_world(replicas=1, controllers=1, shards=8)
    async def scenario(world: World) -> None:
        def slow_down(clerk: str) -> None:
            world.network.slow.update({(server, clerk): rtt for server in world.processes})

        assert not await overruns(world, WITH_OWN_TIMEOUT, slow_down, is_warm=True, must_fail=False)

    scenario()


@in_world(replicas=1, controllers=1)
async def test_the_timeout_covers_all_attempts_of_a_call_that_conflicts(world: World) -> None:
    without_read_fences(world)  # With them, the atomic reads would be in time.
    writer, reader = world.clerk(), world.clerk()
    await reader.multi_get([LOW, HIGH])
    world.network.slow.update({(server, world.host_of(reader).name): 0.1 for server in world.processes})

    async def write() -> None:
        while True:
            await writer.incr(LOW)
            await asyncio.sleep(0.02)

    async def check(call: Awaitable[object]) -> None:
        began = world_time()
        with pytest.raises(DeadlineExceeded):
            await call
        assert world_time() - began <= TIMEOUT + TOLERANCE

    writing = asyncio.ensure_future(write())
    # Several callers, because those of one clerk also wait for their turn at the key.
    await asyncio.gather(*(check(reader.read_atomic([LOW, HIGH], timeout=TIMEOUT)) for _ in range(4)))
    reader._pause_reports()  # As with servers of 0.18, `execute` then reads its keys first.
    execute = reader.atomic().add(LOW).add(HIGH).execute(timeout=TIMEOUT)
    assert await seconds_of(execute, must_fail=True) <= TIMEOUT + TOLERANCE
    writing.cancel()
