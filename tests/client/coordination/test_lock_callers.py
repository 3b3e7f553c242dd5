"""Which acquisition of a lock object a watcher, the end of a block, or an `ExitStack` refers to."""

import asyncio
import gc
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack
from weakref import ref

import pytest

from shardkv import LockLost, LockTimeout
from tests.client.one_clerk import against_one_group
from tests.helpers.waiting import until

# ---- Tasks, in virtual time


async def directly(work):
    await work


async def in_a_task(work):
    """Await `work` as `gather` does."""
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
async def test_only_its_end_releases_what_a_block_holds(group, clerk):
    for shared in (clerk.lock("a"), clerk.semaphore("b", 2), clerk.register("c", "here")):
        async with shared as target:
            for release in (shared.release, target.release):
                for call in (directly, in_a_task):
                    with pytest.raises(RuntimeError, match="held by a `with` block"):
                        await call(release())
            assert target.held
        assert not shared.held


@against_one_group
async def test_blocks_and_calls_of_acquire_keep_their_slots_apart(group, clerk):
    semaphore = clerk.semaphore("a", 3)
    await in_a_task(semaphore.acquire())
    others = semaphore.fence
    with pytest.raises(RuntimeError, match="so call `release"):
        await semaphore.__aexit__(None, None, None)
    async with semaphore as block:
        with pytest.raises(RuntimeError, match="held by a `with` block"):
            await semaphore.release()
        await semaphore.acquire()
        own = semaphore.fence
    assert not block.held and semaphore.fence == own
    async with semaphore as block:
        await semaphore.release()
        assert block.held
    assert semaphore.fence == others
    await semaphore.release()
    assert await clerk.count(prefix="a/") == 0


@against_one_group
async def test_a_holder_can_name_its_slot(group, clerk):
    semaphore, fences = clerk.semaphore("a", 3), {0: [], 1: [], 2: []}

    async def work():
        async with semaphore as held:
            assert (await clerk.holder(f"a/{held.slot}")).fence == held.fence
            fences[held.slot].append(held.fence)
            await asyncio.sleep(1)

    await asyncio.gather(*(work() for _ in range(9)))
    assert all(each and each == sorted(set(each)) for each in fences.values())
    async with clerk.lock("b") as lock:
        assert lock.slot == 0


@against_one_group
async def test_tasks_share_a_loss_once_it_is_unknown_which_block_has_ended(group, clerk):
    semaphore = clerk.semaphore("a", 2, ttl=2)
    first, second = [await asyncio.create_task(semaphore.__aenter__()) for _ in range(2)]
    await semaphore.__aexit__(None, None, None)
    await clerk.delete(f"a/{second.slot}")
    await asyncio.wait_for(first.lost.wait(), 5)
    with pytest.raises(LockLost):
        await semaphore.__aexit__(None, None, None)
    assert await clerk.count(prefix="a/") == 0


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
def test_no_thread_releases_the_lock_of_a_block(shardkv_clerk, pool):
    with shardkv_clerk.lock("a") as lock:
        for release in (lock.release, lambda: pool.submit(lock.release).result()):
            with pytest.raises(RuntimeError, match="held by a `with` block"):
                release()
        assert shardkv_clerk.holder("a").fence == lock.fence
    assert shardkv_clerk.holder("a") is None


@pytest.mark.processes
def test_a_loss_reaches_the_block_whose_own_slot_a_pool_has_released(shardkv_clerk, pool):
    semaphore = shardkv_clerk.semaphore("a", 3, ttl=2, wait=0)
    ended, still_open = (pool.submit(semaphore.__enter__).result() for _ in range(2))
    pool.submit(semaphore.__exit__, None, None, None).result()
    shardkv_clerk.delete(f"a/{ended.slot}")
    assert still_open.lost.wait(30)
    with pytest.raises(LockTimeout, match="has not released it"), semaphore:
        pass
    with pytest.raises(LockLost):
        pool.submit(semaphore.__enter__).result()  # It would wait for a block of its own thread.
    with pytest.raises(LockLost):
        semaphore.__exit__(None, None, None)
    with semaphore as later:
        assert not later.lost.is_set()


@pytest.mark.processes
def test_a_loss_that_only_a_release_reveals_reaches_the_other_blocks(shardkv_clerk, pool):
    semaphore = shardkv_clerk.semaphore("a", 2, ttl=600)
    other = pool.submit(semaphore.__enter__).result()
    with pytest.raises(LockLost), semaphore as own:
        shardkv_clerk.delete(f"a/{own.slot}")
    assert other.lost.is_set()
    with pytest.raises(LockLost):
        pool.submit(semaphore.__exit__, None, None, None).result()


@pytest.mark.processes
def test_tasks_of_one_thread_release_their_own_slots_of_a_blocking_semaphore(shardkv_clerk):
    semaphore = shardkv_clerk.semaphore("a", 2)

    async def work(steps):
        with semaphore as held:
            for _ in range(steps):
                await asyncio.sleep(0)
            return held.held

    async def main():
        return await asyncio.gather(work(1), work(3))

    assert asyncio.run(main()) == [True, True]


@pytest.mark.processes
def test_a_lock_stays_held_although_the_program_drops_it_and_its_clerk(shardkv_cluster, shardkv_clerk):
    def take():
        clerk = shardkv_cluster.clerk()
        clerk.lock("a").acquire()
        ExitStack().enter_context(clerk.lock("b"))
        return ref(clerk)

    dropped = take()
    gc.collect()
    assert shardkv_clerk.count() == 2
    dropped().close()
    assert shardkv_clerk.count() == 0


@pytest.mark.processes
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
