"""Every object of both clerks can be shared and passed on, as "Threads and tasks" in docs/client.md says.

A case opens its object, and hands calls to other callers in one of the `WAYS`. It is written once for both
clerks: `call` awaits a result only if it is awaitable.
"""

import asyncio
import inspect
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from functools import partial

import pytest

from shardkv import JSON, AsyncShardClerk, ClaimLost, LockTimeout, TransactionClosed, TransactionMisused
from shardkv.testing import ThrowawayCluster
from tests.helpers.waiting import eventually

pytestmark = pytest.mark.processes

CALLERS = range(3)
WAYS = ["pool", "to_thread", "task", "overlap"]


async def call(function, *arguments, **options):
    result = function(*arguments, **options)
    return await result if inspect.isawaitable(result) else result


class Callers:
    """Opens the objects of one test, and makes calls on them from other threads or tasks."""

    def __init__(self, cluster, clerk, way, stack):
        self._cluster, self._way, self._stack = cluster, way, stack
        self._is_async = isinstance(clerk, AsyncShardClerk)
        self._pool = stack.enter_context(ThreadPoolExecutor(len(CALLERS)))
        self.overlaps = way == "overlap"
        self.changes_loop = self._is_async and way in ("pool", "to_thread")

    async def enter(self, manager, stack=None):
        stack = stack or self._stack
        return await call(stack.enter_async_context if self._is_async else stack.enter_context, manager)

    async def each(self, work, unblock=lambda: None):
        """Run `work(number)` for each caller, and return the results or errors.

        `unblock` provides what the calls wait for. If they overlap, it runs once all have begun.
        """
        if not self.overlaps:
            await call(unblock)
            return [await self.one(work, number) for number in CALLERS]
        begun = []

        def begin(number):
            begun.append(number)
            return work(number)

        with self._cluster.pause_leader():  # No call can end before all have begun.
            running = asyncio.gather(*(self.one(begin, number) for number in CALLERS))
            await eventually(lambda: len(begun) == len(CALLERS))
            await asyncio.sleep(0.05)
        await call(unblock)
        return await running

    async def one(self, *work):
        def on_thread():
            return asyncio.run(call(*work))

        try:
            if self._way == "task" or (self.overlaps and self._is_async):
                return await asyncio.create_task(call(*work))
            if self._way == "to_thread":
                return await asyncio.to_thread(on_thread)
            return await asyncio.wrap_future(self._pool.submit(on_thread))
        except Exception as error:
            return error


async def namespace(clerk, key, callers):
    view = clerk.namespace(key)
    assert sorted(await callers.each(lambda _: view.incr("n"))) == [1, 2, 3]


async def snapshot(clerk, key, callers):
    await call(clerk.put, key, "old")
    view = await call(clerk.snapshot, prefix=key)
    await call(clerk.put, key, "new")
    assert await callers.each(lambda _: view.get(key)) == [b"old"] * 3
    assert await callers.one(view.close) is None


async def batch(clerk, key, callers):
    writes = clerk.batch()

    async def work(_):
        writes.incr(key)
        return await call(writes.execute)

    assert sorted(number for results in await callers.each(work) for number in results) == [1, 2, 3]


async def atomic(clerk, key, callers):
    builder = clerk.atomic()
    assert await callers.each(lambda _: builder.add(key)) == [builder] * 3
    results = await callers.each(lambda _: builder.commit())
    assert sorted(type(result).__name__ for result in results) == ["TransactionClosed"] * 2 + ["bool"]
    assert isinstance(await callers.one(builder.add, key), TransactionClosed)
    assert await call(clerk.get, key) == b"3"


async def transaction(clerk, key, callers):
    async with AsyncExitStack() as block:
        tx = await callers.enter(clerk.transaction(), block)
        assert await callers.each(lambda number: tx.put(f"{key}{number}", "1")) == [None] * 3
        reads = await callers.each(lambda number: tx.get(f"{key}absent{number}"))
        errors = [str(read) for read in reads if isinstance(read, TransactionMisused)]
        assert len(errors) + reads.count(None) == 3
        if callers.overlaps:
            assert len(errors) >= 2 and all("overlap" in error for error in errors)
        else:
            assert ["another event loop" in error for error in errors] == [True] * 3 * callers.changes_loop
    assert await call(clerk.count, prefix=key) == 3


async def watch(clerk, key, callers):
    events = await callers.enter(clerk.watch(prefix=key))
    await call(events.next, 30)  # The first event is a reset.

    async def write():
        for number in CALLERS:
            await call(clerk.put, f"{key}{number}", str(number))

    delivered = await callers.each(lambda _: events.next(30), unblock=write)
    assert sorted(event.value for event in delivered) == [b"0", b"1", b"2"]


async def scan(clerk, key, callers):
    for number in range(4):
        await call(clerk.put, f"{key}{number}", str(number))
    pairs = clerk.scan(prefix=key)
    advance = partial(anext if isinstance(clerk, AsyncShardClerk) else next, pairs)
    if callers.overlaps:
        results = await callers.each(lambda _: advance())
        assert results.count((f"{key}0".encode(), b"0")) == 1
        assert sum("already" in str(result) for result in results) == 2  # Python rejects the others.
    else:
        await call(advance)  # An async generator now belongs to this event loop.
        assert [value for _, value in await callers.each(lambda _: advance())] == [b"1", b"2", b"3"]


async def mirror(clerk, key, callers):
    pairs = await call(clerk.namespace(key, codec=JSON).mirror)

    async def work(number):
        assert await call(pairs.put_if, str(number), number, 0)
        assert await call(pairs.wait, lambda: str(number) in pairs, 30)
        return dict(pairs)[str(number)]

    assert await callers.each(work) == [0, 1, 2]
    assert await callers.one(pairs.close) is None


async def queue(clerk, key, callers):
    jobs = await callers.enter(clerk.queue(key, codec=JSON))

    async def work(number):
        await call(jobs.put, number)
        (taken,) = await call(jobs.take, wait=30)
        await call(jobs.finish, taken)
        return taken.payload

    assert sorted(await callers.each(work)) == [0, 1, 2]


async def job(clerk, key, callers):
    jobs = await callers.enter(clerk.queue(key))
    await call(jobs.put, "payload")
    (taken,) = await call(jobs.take, wait=30)
    results = await callers.each(lambda _: jobs.finish(taken))
    assert results.count(None) == 1 and sum(isinstance(result, ClaimLost) for result in results) == 2
    assert not taken.held


async def share_lock(shared, capacity, callers):
    """Let the callers take turns, and then pass a held lock on."""
    inside, is_full = set(), threading.Event()

    async def work(_):
        async with AsyncExitStack() as block:
            await callers.enter(shared, block)
            fence = shared.fence
            inside.add(fence)
            assert len(inside) <= capacity
            if len(inside) == capacity or not callers.overlaps:
                is_full.set()
            await eventually(is_full.is_set)
            await asyncio.sleep(0.01)
            assert shared.fence == fence
            inside.remove(fence)
        return fence

    fences = await callers.each(work)
    assert [type(fence) for fence in fences] == [int] * 3 and len(set(fences)) == 3
    for _ in range(capacity):
        await call(shared.acquire)
    assert await callers.each(lambda _: shared.acquire(blocking=False)) == [False] * 3
    assert isinstance(await callers.one(partial(shared.acquire, timeout=0.01)), LockTimeout)
    if capacity == 1 and not callers.changes_loop:
        assert await callers.one(lambda: shared.held) is True  # It describes the lock, not the caller.
    for _ in range(capacity):
        error = await callers.one(shared.release)
        if callers.changes_loop:
            assert "another event loop" in str(error)
            error = await shared.release()
        assert error is None
    assert not shared.held


async def lock(clerk, key, callers):
    await share_lock(clerk.lock(key), 1, callers)


async def semaphore(clerk, key, callers):
    await share_lock(clerk.semaphore(key, 2), 2, callers)


async def registration(clerk, key, callers):
    await share_lock(clerk.register(key, "here"), 1, callers)


CASES = [
    namespace,
    snapshot,
    batch,
    atomic,
    transaction,
    watch,
    scan,
    mirror,
    queue,
    job,
    lock,
    semaphore,
    registration,
]


@pytest.fixture(scope="module")
def cluster():
    with ThrowawayCluster() as started:
        yield started


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("kind", ["clerk", "async_clerk"])
@pytest.mark.parametrize("case", CASES)
def test_an_object_can_be_shared_and_passed_on(cluster, case, kind, way):
    async def scenario():
        clerk = getattr(cluster, kind)()
        async with AsyncExitStack() as stack:
            stack.push_async_callback(call, clerk.close)
            await case(clerk, f"{case.__name__} {kind} {way}/", Callers(cluster, clerk, way, stack))

    asyncio.run(asyncio.wait_for(scenario(), 60))
