"""Every public call of a clerk ends by its timeout. A new call must be added to the tables here."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, suppress

import pytest

from shardkv.client import AsyncShardClerk, ShardClerk, requests
from shardkv.client.errors import Claim, DeadlineExceeded, ShardKVError
from shardkv.client.keys import AsyncBatch
from shardkv.client.transactions import AsyncAtomic, AsyncTransaction
from tests.cases import cases
from tests.sim.loop import world_time
from tests.sim.world import World, in_world

TIMEOUT = 1.0
TOLERANCE = 0.11  # A clerk checks its deadlines every 50 ms.
LOW, HIGH = b"\x01k", b"\xfek"  # They lie in different groups.
KEYS = [prefix + b"%d" % n for prefix in (LOW, HIGH) for n in range(5)]

Call = Callable[[AsyncShardClerk, float | None], Awaitable[object]]


async def first(items) -> object:
    return await anext(aiter(items), None)


async def enter(block: AbstractAsyncContextManager) -> None:
    await block.__aenter__()


def in_transaction(step: Callable[[AsyncTransaction], Awaitable[object]]) -> Call:
    async def call(clerk: AsyncShardClerk, timeout: float | None) -> None:
        with suppress(StopAsyncIteration):
            async with clerk.transaction(timeout=timeout) as tx:
                await step(tx)
                raise StopAsyncIteration  # The commit would be another call.

    return call


async def write_both(tx: AsyncTransaction) -> None:
    tx[LOW] = tx[HIGH] = "1"


async def commit_block(clerk: AsyncShardClerk, timeout: float | None) -> None:
    async with clerk.transaction(timeout=timeout) as tx:
        await write_both(tx)


async def batch(clerk: AsyncShardClerk, timeout: float | None) -> None:
    async with clerk.batch() as writes:
        writes.put(LOW, "1")
        writes.put(HIGH, "1")


def claim_of(clerk: AsyncShardClerk) -> Claim:
    return Claim(bytes(range(16)), 1, LOW, clerk._core.clocks.highest_ms)


async def settle_transaction(clerk: AsyncShardClerk, timeout: float | None) -> None:
    tx = clerk.transaction()
    tx._claim = claim_of(clerk)
    await tx.settle(timeout=timeout)


WITH_OWN_TIMEOUT: dict[str, Call] = {
    "clerk.put": lambda c, t: c.put(LOW, "1", timeout=t),
    "clerk.append": lambda c, t: c.append(LOW, "", timeout=t),
    "clerk.delete": lambda c, t: c.delete(LOW, timeout=t),
    "clerk.pop": lambda c, t: c.pop(LOW, timeout=t),
    "clerk.cas": lambda c, t: c.cas(LOW, "1", "2", timeout=t),
    "clerk.put_if_absent": lambda c, t: c.put_if_absent(LOW, "1", timeout=t),
    "clerk.put_if": lambda c, t: c.put_if(LOW, "1", 0, timeout=t),
    "clerk.delete_if": lambda c, t: c.delete_if(LOW, 1, timeout=t),
    "clerk.incr": lambda c, t: c.incr(LOW, timeout=t),
    "clerk.expire": lambda c, t: c.expire(LOW, 60, timeout=t),
    "clerk.delete_range": lambda c, t: c.delete_range(b"\x02", b"\xfd", timeout=t),
    "clerk.delete_prefix": lambda c, t: c.delete_prefix(b"\x02", timeout=t),
    "clerk.holder": lambda c, t: c.holder("nobody", timeout=t),
    "clerk.limits": lambda c, t: c.limits(timeout=t),
    "clerk.get": lambda c, t: c.get(LOW, timeout=t),
    "clerk.exists": lambda c, t: c.exists(LOW, timeout=t),
    "clerk.ttl": lambda c, t: c.ttl(LOW, timeout=t),
    "clerk.multi_get": lambda c, t: c.multi_get(KEYS, timeout=t),
    "clerk.get_entry": lambda c, t: c.get_entry(LOW, timeout=t),
    "clerk.get_entries": lambda c, t: c.get_entries(KEYS, timeout=t),
    "clerk.count": lambda c, t: c.count(timeout=t),
    "clerk.read_atomic": lambda c, t: c.read_atomic(KEYS, timeout=t),
    "clerk.snapshot": lambda c, t: enter(c.snapshot(timeout=t)),
    "clerk.settle": lambda c, t: c.settle(claim_of(c), timeout=t),
    "clerk.transaction": commit_block,
    "clerk.transactional": lambda c, t: c.transactional(timeout=t)(write_both)(),
    "atomic.commit": lambda c, t: c.atomic().add(LOW).add(HIGH).commit(timeout=t),
    "atomic.execute": lambda c, t: c.atomic().add(LOW).add(HIGH).execute(timeout=t),
    "tx.get": in_transaction(lambda tx: tx.get(LOW)),
    "tx.get_many": in_transaction(lambda tx: tx.get_many(KEYS)),
    "tx.multi_get": in_transaction(lambda tx: tx.multi_get(KEYS)),
    "tx.count": in_transaction(lambda tx: tx.count()),
    "tx.incr": in_transaction(lambda tx: tx.incr(LOW)),
    "tx.get_entry": in_transaction(lambda tx: tx.get_entry(LOW)),
    "tx.get_entries": in_transaction(lambda tx: tx.get_entries(KEYS)),
    "tx.scan": in_transaction(lambda tx: tx.scan()),
    "tx.settle": settle_transaction,
}
# The timeout of these calls is for each page or request, so they last longer while a slow cluster makes
# progress.
WITH_TIMEOUT_PER_PAGE: dict[str, Call] = {
    "clerk.scan": lambda c, t: first(c.scan(timeout=t)),
    "clerk.list_keys": lambda c, t: first(c.list_keys(timeout=t)),
    "clerk.scan_entries": lambda c, t: first(c.scan_entries(timeout=t)),
    "tx.list_keys": in_transaction(lambda tx: tx.list_keys()),
    "clerk.ttls": lambda c, t: first(c.ttls(timeout=t)),
    "clerk.history": lambda c, t: first(c.history(LOW, since=0, allow_gaps=True, timeout=t)),
    "clerk.undo": lambda c, t: c.undo(LOW, since=0, partial=True, timeout=t),
    "clerk.mirror": lambda c, t: c.mirror(LOW, timeout=t),
    "clerk.queue": lambda c, t: c.queue("jobs").take(timeout=t),
}
WITH_CLERKS_TIMEOUT: dict[str, Call] = {
    "clerk.lock": lambda c, t: enter(c.lock("lock")),
    "clerk.semaphore": lambda c, t: enter(c.semaphore("semaphore", 3)),
    "clerk.register": lambda c, t: enter(c.register("registration", "here")),
    "clerk.watch": lambda c, t: first(c.watch(LOW)),
    "clerk.transact": lambda c, t: c.transact(write_both),
    "batch.execute": batch,
}
CALLS = WITH_OWN_TIMEOUT | WITH_TIMEOUT_PER_PAGE | WITH_CLERKS_TIMEOUT
WITHOUT_REQUEST = {
    *(
        f"clerk.{name}"
        for name in ("answered_by_group", "atomic", "batch", "from_env", "from_url", "namespace")
    ),
    *(
        f"atomic.{name}"
        for name in (
            "add",
            "append",
            "close",
            "delete",
            "expect",
            "expect_absent",
            "expect_version",
            "expire",
            "put",
            "require",
        )
    ),
    *(f"tx.{name}" for name in ("add", "append", "delete", "expire", "put", "require")),
    *(
        f"batch.{name}"
        for name in ("append", "cas", "delete", "expire", "incr", "put", "put_if", "put_if_absent")
    ),
}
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
def test_no_server_replies(is_warm: bool) -> None:
    @in_world(replicas=1, controllers=1)
    async def scenario(world: World) -> None:
        def isolate(clerk: str) -> None:
            world.network.isolate(clerk, world.processes)

        assert not await overruns(world, CALLS, isolate, is_warm, must_fail=True)

    scenario()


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
    execute = reader.atomic().add(LOW).add(HIGH).execute(timeout=TIMEOUT)
    assert await seconds_of(execute, must_fail=True) <= TIMEOUT + TOLERANCE
    writing.cancel()
