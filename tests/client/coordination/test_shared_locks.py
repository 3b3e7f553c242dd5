"""Callers that share one lock object. `test_sharing.py` has the ordinary cases, for all objects."""

import asyncio
import os
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack

import pytest

from shardkv import ClerkClosed, ForkedClerk, LockLost, LockTimeout
from tests.client.one_clerk import against_one_group

# ---- Tasks, in virtual time


async def hold(shared, seconds):
    async with shared:
        fence = shared.fence
        await asyncio.sleep(seconds)
        assert shared.fence == fence and shared.held
    return fence


@against_one_group
async def test_a_waiter_that_gives_up_does_not_affect_the_holder(group, clerk):
    clock = asyncio.get_running_loop().time
    for shared in (clerk.lock("a"), clerk.semaphore("b", 1), clerk.register("c", "here")):
        holder, cancelled, last = (asyncio.create_task(hold(shared, 5)) for _ in range(3))
        await asyncio.sleep(1)
        cancelled.cancel()
        began = clock()
        assert not await shared.acquire(blocking=False) and clock() - began < 0.1
        with pytest.raises(LockTimeout):
            await shared.acquire(timeout=2)
        assert 2 <= clock() - began < 2.2
        assert await holder != await last
        assert not shared.held and not shared.lost.is_set()


@against_one_group
async def test_the_next_caller_waits_until_a_lost_lock_is_released(group, clerk):
    lock = clerk.lock("a", ttl=2)
    await lock.acquire()
    fence, waiter = lock.fence, asyncio.create_task(hold(lock, 1))
    await clerk.delete("a")
    await asyncio.sleep(10)
    assert lock.lost.is_set() and lock.fence == fence and not waiter.done()
    assert await clerk.holder("a") is None, "the waiter keeps other processes out"
    with pytest.raises(LockTimeout, match="has not released it"):
        await asyncio.create_task(lock.acquire(timeout=1))
    with pytest.raises(LockLost):
        await lock.release()
    assert await waiter > fence and not lock.lost.is_set()


@against_one_group
async def test_a_lost_slot_cancels_only_its_own_block(group, clerk):
    semaphore = clerk.semaphore("a", 2, ttl=2)
    other = asyncio.create_task(hold(semaphore, 10))
    await asyncio.sleep(0.5)
    with pytest.raises(LockLost):
        async with semaphore:
            key, _ = semaphore.pair
            await clerk.delete(key)
            await asyncio.sleep(5)
    await other


@against_one_group
async def test_the_target_of_a_block_refers_to_its_slot_in_any_task(group, clerk):
    semaphore = clerk.semaphore("a", 3)

    async def fence_of(slot):
        await asyncio.sleep(1)
        return slot.fence

    async def work():
        async with semaphore as slot:
            assert semaphore.fence == await asyncio.create_task(fence_of(slot))

    await asyncio.gather(*(work() for _ in range(7)))
    assert await clerk.count(prefix="a/") == 0


@against_one_group
async def test_the_target_of_a_block_never_refers_to_another_slot(group, clerk):
    semaphore = clerk.semaphore("a", 3)
    async with semaphore as outer:
        fence = outer.fence
        async with semaphore as inner:
            assert outer.fence == fence != inner.fence
        await asyncio.create_task(hold(inner, 1))  # A target can be used again, like the semaphore itself.
        await semaphore.acquire()
        assert outer.fence == fence != semaphore.fence
        await semaphore.release()
        async with semaphore as ended:
            pass
        with pytest.raises(RuntimeError, match="the end of a block has released this slot"):
            _ = ended.fence
        assert outer.fence == fence and not ended.held


@against_one_group
async def test_an_exit_stack_that_another_task_closes_leaves_a_with_statement_alone(group, clerk):
    semaphore, stack = clerk.semaphore("a", 2), AsyncExitStack()
    async with semaphore as slot:
        fence = slot.fence
        await asyncio.create_task(stack.enter_async_context(semaphore))
        await asyncio.create_task(stack.aclose())
        assert slot.fence == fence
    assert await clerk.count(prefix="a/") == 0


@against_one_group
async def test_a_program_may_replace_the_event_for_a_loss(group, clerk):
    lock = clerk.lock("a", ttl=2)
    lock.lost = stop = asyncio.Event()
    assert lock.lost is stop
    await lock.acquire()
    lock.lost = stop
    await clerk.delete("a")
    await asyncio.wait_for(stop.wait(), 5)


@against_one_group
async def test_a_caller_that_would_wait_for_itself_gets_an_error(group, clerk):
    async def take(shared):
        await shared.acquire()

    for shared in (clerk.lock("a"), clerk.register("b", "here")):
        await take(shared)
        with pytest.raises(RuntimeError, match="already holds"):
            await take(shared)
    async with (semaphore := clerk.semaphore("c", 2)), semaphore:
        with pytest.raises(RuntimeError, match="already holds"):
            await take(semaphore)


@against_one_group
async def test_closing_the_clerk_ends_the_wait_for_a_registration(group, clerk):
    registration = clerk.register("a", "here")
    await registration.acquire()
    waiter = asyncio.create_task(registration.acquire())
    await asyncio.sleep(1)
    await clerk.close()
    with pytest.raises(ClerkClosed):
        await waiter


# ---- Threads


@pytest.fixture
def frequent_switches():
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    yield
    sys.setswitchinterval(interval)


@pytest.mark.processes
def test_workers_release_the_slots_that_a_dispatcher_acquires(shardkv_clerk, frequent_switches):
    semaphore, releases = shardkv_clerk.semaphore("a", 4, wait=30), []
    with ThreadPoolExecutor(4) as pool:
        for _ in range(40):
            semaphore.acquire()
            releases.append(pool.submit(semaphore.release))
    assert [release.result() for release in releases] == [None] * 40
    assert shardkv_clerk.count(prefix="a/") == 0


@pytest.mark.processes
def test_blocks_may_move_between_the_threads_of_pools(shardkv_clerk):
    """FastAPI runs the two halves of a dependency like this."""
    lock, semaphore = shardkv_clerk.lock("a", wait=0.01), shardkv_clerk.semaphore("b", 2)

    def dependency(shared):
        with shared as held:
            yield held

    with ThreadPoolExecutor(1) as pool:
        pool.submit(next, holder := dependency(lock)).result()
        with pytest.raises(LockTimeout, match="others held"):
            pool.submit(next, dependency(lock)).result()
        blocks = [dependency(semaphore), dependency(semaphore)]
        older, newer = (pool.submit(next, block).result() for block in blocks)
        assert pool.submit(lambda: older.fence).result() != newer.fence
    assert next(holder, None) is next(blocks[1], None) is None
    assert older.held and shardkv_clerk.count(prefix="b/") == 1
    blocks[0].close()
    assert shardkv_clerk.count() == 0


def by_statement(semaphore):
    with semaphore as slot:
        yield slot


def by_exit_stack(semaphore):
    with ExitStack() as stack:
        yield stack.enter_context(semaphore)


@pytest.mark.processes
@pytest.mark.parametrize("dependency", [by_statement, by_exit_stack])
@pytest.mark.parametrize("other", [by_statement, by_exit_stack])
def test_the_end_of_a_block_in_a_pool_releases_its_own_slot(shardkv_clerk, dependency, other):
    semaphore = shardkv_clerk.semaphore("a", 2)
    older, newer = dependency(semaphore), other(semaphore)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(next, older).result()
        key, _ = pool.submit(next, newer).result().pair
        pool.submit(next, older, None).result()
        assert list(shardkv_clerk.scan(keys_only=True)) == [key]
        pool.submit(next, newer, None).result()
    assert shardkv_clerk.count() == 0


@pytest.mark.processes
def test_an_exit_stack_that_closes_inside_a_statement_leaves_its_slot_alone(shardkv_clerk):
    semaphore, stack = shardkv_clerk.semaphore("a", 2), ExitStack()
    stack.enter_context(semaphore)
    with semaphore as slot:
        stack.close()
        assert list(shardkv_clerk.scan(keys_only=True)) == [slot.pair[0]]
    assert shardkv_clerk.count() == 0


@pytest.mark.processes
def test_an_exit_stack_releases_its_own_slot_although_another_function_has_filled_it(shardkv_clerk):
    semaphore = shardkv_clerk.semaphore("a", 3)

    def set_up(stack):
        return stack.enter_context(semaphore).pair[0]

    stacks = [ExitStack() for _ in range(3)]
    with ThreadPoolExecutor(1) as pool:
        keys = [pool.submit(set_up, stack).result() for stack in stacks]
        for at, stack in enumerate(stacks):
            pool.submit(stack.close).result()
            assert set(shardkv_clerk.scan(keys_only=True)) == set(keys[at + 1 :])


@against_one_group
async def test_the_older_of_two_exit_stacks_of_a_task_releases_its_own_slot(group, clerk):
    semaphore = clerk.semaphore("a", 2)
    async with AsyncExitStack() as older, AsyncExitStack() as newer:
        await older.enter_async_context(semaphore)
        key, _ = (await newer.enter_async_context(semaphore)).pair
        await older.aclose()
        assert [each async for each in clerk.scan(prefix="a/", keys_only=True)] == [key]


@against_one_group
async def test_the_end_of_an_async_generator_releases_its_own_slot(group, clerk):
    semaphore = clerk.semaphore("a", 2)

    async def dependency():
        async with semaphore as slot:
            yield slot

    older, newer = dependency(), dependency()
    await anext(older)
    key, _ = (await anext(newer)).pair
    await older.aclose()
    assert [each async for each in clerk.scan(prefix="a/", keys_only=True)] == [key]
    await newer.aclose()


@pytest.mark.processes
def test_blocks_that_end_at_the_same_time_on_other_threads_release_a_slot_each(shardkv_clerk):
    semaphore, stacks = shardkv_clerk.semaphore("a", 4), [ExitStack() for _ in range(4)]
    barrier = threading.Barrier(len(stacks))
    for stack in stacks:
        stack.enter_context(semaphore)
    with ThreadPoolExecutor(len(stacks)) as pool:
        list(pool.map(lambda stack: (barrier.wait(30), stack.close()), stacks))
    assert shardkv_clerk.count(prefix="a/") == 0


@pytest.mark.processes
def test_the_target_of_a_block_keeps_its_semaphore_from_being_collected(shardkv_clerk):
    slot = shardkv_clerk.semaphore("a", 2).__enter__()
    assert shardkv_clerk.count(prefix="a/") == 1 and slot.held
    slot.__exit__(None, None, None)
    assert shardkv_clerk.count(prefix="a/") == 0


@pytest.mark.processes
def test_the_next_job_of_any_worker_thread_waits_for_a_lock_that_was_passed_on(shardkv_clerk):
    lock = shardkv_clerk.lock("a", wait=0.01)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lock.acquire).result()
        with pytest.raises(LockTimeout, match="others held"):
            pool.submit(lock.acquire).result()
    lock.release()


@pytest.mark.processes
def test_a_forked_child_waits_for_a_lock_that_another_thread_had(shardkv_clerk):
    others, own = shardkv_clerk.lock("a"), shardkv_clerk.lock("b")
    with ThreadPoolExecutor(1) as pool:
        pool.submit(others.acquire).result()
    with own:
        child = os.fork()
        if child == 0:
            status = 1
            try:
                with pytest.raises(ForkedClerk):
                    own.acquire()
                others.acquire(timeout=30)
                others.release()
                status = 0
            finally:
                os._exit(status)
        others.release()
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0


@pytest.mark.processes
def test_a_batch_keeps_a_write_that_is_added_while_another_caller_executes_it(shardkv_clerk, monkeypatch):
    batch = shardkv_clerk.batch()

    def execute_meanwhile(key, limits):
        batch.execute()
        return key

    with monkeypatch.context() as patch:
        patch.setattr("shardkv.client.core.requests.check_key", execute_meanwhile)
        batch.incr(b"a")
    assert batch.execute() == [1]


@against_one_group
async def test_a_released_lock_keeps_the_event_of_its_last_acquisition(group, clerk):
    lock = clerk.lock("a")
    async with lock:
        event = lock.lost
    assert lock.lost is event
