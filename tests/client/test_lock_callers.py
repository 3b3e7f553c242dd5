"""Which acquisition of a lock object a watcher, the end of a block, or an `ExitStack` refers to."""

import asyncio
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack
from contextvars import copy_context

import pytest

from shardkv import LockLost
from shardkv.client.coordination import locks
from tests.client.one_clerk import against_one_group
from tests.helpers.waiting import until

# ---- Tasks, in virtual time


async def directly(work):
    await work


async def in_a_task(work):
    """Await `work` as `gather` does, and as `wait_for` does on Python 3.11."""
    await asyncio.create_task(work)


@against_one_group
async def test_a_task_that_watches_a_pending_lock_learns_of_its_loss(group, clerk):
    lock, rival = clerk.lock("a", ttl=2), clerk.lock("a")
    for first_holder in (rival, lock):
        await in_a_task(first_holder.acquire())
        pending = asyncio.create_task(lock.acquire())
        await asyncio.sleep(1)
        assert not await lock.acquire(blocking=False)  # Another caller's failure does not replace the event.
        releasing = asyncio.create_task(first_holder.release())
        await asyncio.sleep(0)
        assert not pending.done()
        watcher = asyncio.create_task(lock.lost.wait())
        await asyncio.gather(releasing, pending)
        assert not watcher.done()
        await clerk.delete("a")
        await asyncio.wait_for(watcher, 5)
        with pytest.raises(LockLost):
            await lock.release()
        assert lock.lost.is_set()


@against_one_group
async def test_a_released_slot_does_not_show_the_event_of_a_waiter(group, clerk):
    semaphore = clerk.semaphore("a", 2)
    async with semaphore as slot:
        event = slot.lost
    async with clerk.semaphore("a", 2), clerk.semaphore("a", 2):
        pending = asyncio.create_task(semaphore.acquire())
        await asyncio.sleep(1)
        assert slot.lost is event is not semaphore.lost
    await pending


@against_one_group
async def test_an_async_block_releases_the_lock_that_it_has_taken_again(group, clerk):
    async def without(lock):
        await lock.release()
        await lock.acquire()

    async with clerk.lock("a") as lock:
        await in_a_task(without(lock))
    assert await clerk.holder("a") is None
    for release in (directly, in_a_task):
        for acquire in (directly, in_a_task):
            async with clerk.lock("a") as outer, clerk.lock("b") as inner:
                for _ in range(2):
                    await release(outer.release())
                    await release(inner.release())
                    await acquire(outer.acquire())
                    await acquire(inner.acquire())
            assert await clerk.holder("a") is await clerk.holder("b") is None


@against_one_group
async def test_an_async_block_leaves_the_lock_of_another_caller_alone(group, clerk):
    lock = clerk.lock("a")

    async def other_caller(delay, acquire=in_a_task):
        await asyncio.sleep(delay)
        await acquire(lock.acquire())
        await asyncio.sleep(10)
        await lock.release()  # This raises RuntimeError if the block has released it.

    other = asyncio.create_task(other_caller(1))  # It was started outside the block.
    async with lock:
        await in_a_task(lock.release())
        await asyncio.sleep(2)
    await other
    async with lock:
        other = asyncio.create_task(other_caller(1))  # It was started before the release.
        await lock.release()
        await asyncio.sleep(2)
    await other
    async with lock:
        other = asyncio.create_task(other_caller(0))  # It was already waiting at the release.
        await asyncio.sleep(1)
        await in_a_task(lock.release())
        await asyncio.sleep(2)
    await other
    async with lock:
        await lock.release()
        other = asyncio.create_task(other_caller(0, directly))  # It still runs at the end of the block.
        await asyncio.sleep(2)
    await other


@against_one_group
async def test_a_task_with_its_own_lock_object_is_independent_of_a_block_that_has_released(group, clerk):
    own = clerk.lock("a")
    async with clerk.lock("a") as lock:
        await lock.release()
        await in_a_task(own.acquire())
    assert (await clerk.holder("a")).fence == own.fence
    await in_a_task(own.release())
    assert await clerk.holder("a") is None


@against_one_group
async def test_a_block_releases_only_a_slot_that_was_acquired_inside_it(group, clerk):
    semaphore = clerk.semaphore("a", 3)

    async def take():
        await semaphore.acquire()

    await take()
    async with semaphore as slot:
        await slot.release()
    assert await clerk.count(prefix="a/") == 1
    async with semaphore:
        await take()
        await semaphore.release()
    assert await clerk.count(prefix="a/") == 1


@against_one_group
async def test_ended_blocks_do_not_accumulate_in_the_context(group, clerk):
    slots = []
    for _ in range(5):
        async with clerk.semaphore("a", 2) as slot:
            slots.append(slot)
    assert len(locks._block_ids.get()) == 1


@pytest.mark.versions
@against_one_group
async def test_an_async_exit_stack_that_a_helper_has_filled_releases_its_own_slots(group, clerk):
    semaphore = clerk.semaphore("a", 3)

    async def reserve():
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(semaphore)
            return stack.pop_all()

    async def fill(stack):
        await stack.enter_async_context(semaphore)

    async with semaphore as outer, AsyncExitStack() as enclosing:
        middle = await enclosing.enter_async_context(semaphore)
        async with AsyncExitStack() as stack:
            await fill(stack)
        assert outer.held and middle.held
        async with await reserve():
            assert await clerk.count(prefix="a/") == 3
        assert outer.held and middle.held
    assert await clerk.count(prefix="a/") == 0


# ---- Threads


@pytest.fixture
def pool():
    with ThreadPoolExecutor(1) as pool:
        yield pool


@pytest.mark.processes
def test_a_thread_that_watches_a_pending_lock_learns_of_its_loss(shardkv_clerk, pool):
    lock = shardkv_clerk.lock("a", ttl=2, wait=30)
    unused = lock.lost
    with shardkv_clerk.lock("a"):
        pending = pool.submit(lock.acquire)
        until(lambda: lock.lost is not unused)
        assert not lock.acquire(blocking=False)  # Another caller's failure does not replace the event.
        event = lock.lost
    assert pending.result() and not event.is_set()
    shardkv_clerk.delete("a")
    assert event.wait(30)
    with pytest.raises(LockLost):
        lock.release()
    assert not shardkv_clerk.holder("a") and lock.lost is event
    assert not lock._waiters


@pytest.mark.processes
def test_a_block_releases_the_lock_that_it_has_taken_again(shardkv_clerk, pool):
    def in_a_thread(call):
        """Make the call as `asyncio.to_thread` does."""
        pool.submit(copy_context().run, call).result()

    with shardkv_clerk.lock("a") as lock:
        in_a_thread(lock.release)
        in_a_thread(lock.acquire)
    assert shardkv_clerk.holder("a") is None
    with shardkv_clerk.lock("a") as outer, shardkv_clerk.lock("b") as inner:
        pool.submit(outer.release).result()
        inner.release()
        outer.acquire()
        in_a_thread(inner.acquire)
    assert shardkv_clerk.holder("a") is shardkv_clerk.holder("b") is None


@pytest.mark.processes
def test_a_generators_block_releases_its_lock_although_each_step_has_another_context(shardkv_clerk):
    def steps():
        with shardkv_clerk.lock("a") as lock:
            lock.release()
            yield True
            lock.acquire()

    generator = steps()
    while copy_context().run(next, generator, False):
        pass
    assert shardkv_clerk.holder("a") is None


@pytest.mark.processes
def test_a_block_leaves_the_lock_of_a_worker_that_it_has_started(shardkv_clerk, pool):
    lock, has_acquired, has_block_ended = shardkv_clerk.lock("a"), threading.Event(), threading.Event()

    def work():
        lock.acquire()
        has_acquired.set()
        assert has_block_ended.wait(30)
        lock.release()  # This raises RuntimeError if the block has released it.

    with lock:
        lock.release()
        worker = pool.submit(copy_context().run, work)
        assert has_acquired.wait(30)
    has_block_ended.set()
    worker.result()


@pytest.mark.processes
@pytest.mark.parametrize("has_context", [False, True], ids=["run_in_executor", "to_thread"])
def test_a_job_with_its_own_lock_object_is_independent_of_a_block_that_has_released(
    shardkv_clerk, pool, has_context
):
    def in_the_pool(call):
        return (pool.submit(copy_context().run, call) if has_context else pool.submit(call)).result()

    own = shardkv_clerk.lock("a")
    with shardkv_clerk.lock("a") as lock:
        lock.release()
        in_the_pool(own.acquire)
    assert shardkv_clerk.holder("a").fence == own.fence
    in_the_pool(own.release)
    assert shardkv_clerk.holder("a") is None


@pytest.mark.processes
def test_a_forked_child_does_not_watch_the_waiter_of_its_parent(shardkv_clerk, pool):
    lock = shardkv_clerk.lock("a", wait=30)
    unused = lock.lost
    with shardkv_clerk.lock("a"):
        pending = pool.submit(lock.acquire)
        until(lambda: lock.lost is not unused)
        if (child := os.fork()) == 0:
            os._exit(0 if lock.lost is unused else 1)
        assert os.waitpid(child, 0)[1] == 0
    assert pending.result()
    lock.release()


@pytest.mark.processes
def test_a_block_leaves_a_lock_alone_that_another_thread_has_acquired(shardkv_clerk, pool):
    lock = shardkv_clerk.lock("a")
    for release in (lock.release, lambda: pool.submit(lock.release).result()):
        with lock:
            release()
            pool.submit(lock.acquire).result()
        assert lock.held
        lock.release()
    with lock:
        other = threading.Thread(target=copy_context().run, args=(lock.acquire,))
        lock.release()
        other.start()
        other.join()
    assert lock.held
    lock.release()


@pytest.mark.processes
@pytest.mark.versions
def test_an_exit_stack_that_a_helper_has_filled_releases_its_own_slots(shardkv_clerk):
    semaphore = shardkv_clerk.semaphore("a", 3)

    def fill(stack):
        return stack.enter_context(semaphore)

    with semaphore as outer:
        with ExitStack() as stack:
            older, held = stack.enter_context(semaphore), []
            stack.callback(lambda: held.extend([older.held, newer.held]))
            newer = fill(stack)
        assert outer.held and held == [True, False]
        with ExitStack() as stack:
            fill(stack)
            moved = stack.pop_all()
        moved.close()
        assert outer.held and shardkv_clerk.count(prefix="a/") == 1
