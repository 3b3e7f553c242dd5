"""Locks, semaphores and registrations, as programs use them."""

import asyncio
from contextlib import asynccontextmanager
from datetime import timedelta
from random import Random

import pytest

from shardkv.client import AsyncShardClerk, Holder, LockLost, LockTimeout
from shardkv.client.coordination.leases import Lease, LeaseKeepAlive
from shardkv.wire.kv.frames import has_kind
from shardkv.wire.kv.lock_queue import MAX_SEMAPHORE_SLOTS
from tests.client.one_clerk import against_one_group
from tests.client.one_group import DONE, HOLDS, LOST, MUTE, RELEASES, OneGroup
from tests.sim.world import World, in_world

# ---- The API


@against_one_group
async def test_the_lock_methods_of_a_clerk(group: OneGroup, clerk: AsyncShardClerk) -> None:
    assert await clerk.holder("a") is None
    async with clerk.lock("a", text="host 1") as lock:
        assert lock.held and not lock.lost.is_set()
        assert await clerk.holder("a") == Holder(lock.fence, "host 1")
        with pytest.raises(LockTimeout, match="others held it for 0 s"):
            await asyncio.create_task(clerk.lock("a", wait=0).acquire())
        assert not await asyncio.create_task(lock.acquire(blocking=False))
        first = lock.fence
    assert await clerk.get("a") is None
    async with lock:
        assert lock.fence > first
    with pytest.raises(RuntimeError, match="use `with`"):
        _ = lock.fence
    async with clerk.semaphore("gpu", 2, wait=0), clerk.semaphore("gpu", 2, wait=0):
        assert await clerk.count(prefix="gpu/") == 2
        with pytest.raises(LockTimeout):
            await clerk.semaphore("gpu", 2, wait=0).__aenter__()
    async with clerk.register("api/h1", "10.0.0.7:80"):
        assert await clerk.get("api/h1") == b"10.0.0.7:80"
        with pytest.raises(ValueError, match="is not a lock"):
            await clerk.holder("api/h1")
    assert await clerk.count(prefix="api/") == 0


@against_one_group
async def test_a_key_that_is_not_a_lock_is_rejected_at_once(group: OneGroup, clerk: AsyncShardClerk) -> None:
    for key in ("greeting", "gpu/1"):
        await clerk.put(key, "hello")
    for lock in (clerk.lock("greeting"), clerk.lock("greeting", wait=0), clerk.semaphore("gpu", 2)):
        with pytest.raises(ValueError, match="is not a lock"):
            await lock.__aenter__()
    # This replaces any existing value.
    async with (
        clerk.register("greeting", "hi"),
        clerk.register("greeting", "hey"),
    ):
        assert await clerk.get("greeting") == b"hey"


@against_one_group
async def test_a_call_without_with_is_warned_about(group: OneGroup, clerk: AsyncShardClerk) -> None:
    for forgotten in (lambda: clerk.register("api/h1", "10.0.0.7:80"), lambda: clerk.lock("a")):
        with pytest.warns(
            RuntimeWarning, match="was never held: the call does nothing without `with`"
        ) as caught:
            forgotten()
        assert caught[0].filename == __file__


@against_one_group
async def test_wrong_arguments_are_named_before_anything_is_sent(
    group: OneGroup, clerk: AsyncShardClerk
) -> None:
    sent = len(group.frames)
    for wrong in (1.9, 3601, float("nan"), 0):
        with pytest.raises(ValueError, match="from 2 seconds to 1 hour"):
            clerk.lock("a", ttl=wrong)
    for slots in (0, -1, MAX_SEMAPHORE_SLOTS + 1):
        with pytest.raises(ValueError, match="slots"):
            clerk.semaphore("a", slots)
    for call in (
        lambda: clerk.lock("a", ttl="5"),
        lambda: clerk.lock("a", wait="5"),
        lambda: clerk.semaphore("a", 1.5),
    ):
        with pytest.raises(TypeError):
            call()
    with pytest.raises(ValueError, match="wait"):
        clerk.lock("a", wait=-1)
    assert len(group.frames) == sent


@against_one_group
async def test_a_transaction_requires_a_lock(group: OneGroup, clerk: AsyncShardClerk) -> None:
    async with clerk.lock("a") as lock, clerk.transaction() as tx:
        tx.require(lock)
        tx["b"] = "1"
    assert await clerk.get("b") == b"1"
    with pytest.raises(LockLost, match="before the end of its block"):
        async with clerk.lock("a") as lock:
            await clerk.delete("a")  # Break the lock.
            with pytest.raises(LockLost, match="nothing was done"):
                async with clerk.transaction() as tx:
                    tx.require(lock)
                    tx["b"] = "2"
            assert await clerk.get("b") == b"1"
    async with clerk.register("c", "1") as registration:
        with pytest.raises(TypeError, match="protects nothing"):
            async with clerk.transaction() as tx:
                tx.require(registration)


@against_one_group
async def test_a_lock_whose_reply_was_lost_is_acquired_once(group: OneGroup, clerk: AsyncShardClerk) -> None:
    fates = [MUTE, LOST]
    group.fate = lambda frame: fates.pop() if fates and has_kind(frame, HOLDS) else "done"
    async with clerk.lock("a", wait=0) as lock:
        assert await clerk.holder("a") == Holder(lock.fence, "")


@against_one_group
async def test_one_object_serves_one_caller_at_a_time(group: OneGroup, clerk: AsyncShardClerk) -> None:
    lock = clerk.lock("a")

    async def work() -> None:
        async with lock:
            await asyncio.sleep(1)

    first, second = await asyncio.gather(work(), work(), return_exceptions=True)
    assert first is None and second is None
    await work()


@against_one_group
async def test_the_end_of_the_block_reports_a_broken_lock(group: OneGroup, clerk: AsyncShardClerk) -> None:
    for broken_by in (clerk.delete("a"), clerk.put("a", "mine")):
        with pytest.raises(LockLost):
            async with clerk.lock("a"):
                await broken_by  # The lock breaks long before the next renewal.
        await clerk.delete("a")
    fates = [MUTE, LOST]
    async with clerk.lock("a"):
        group.fate = lambda frame: fates.pop() if fates and has_kind(frame, RELEASES) else "done"
    assert not fates and await clerk.get("a") is None  # It was released twice, and not broken.
    with pytest.raises(TypeError, match="takes the lock itself"):
        async with clerk.transaction() as tx:
            tx.require("a")


@against_one_group
async def test_a_failed_request_for_a_free_lock_is_retried_soon(
    group: OneGroup, clerk: AsyncShardClerk
) -> None:
    """The servers report only once that the lock is free."""
    clock = asyncio.get_running_loop().time

    async def wait() -> float:
        async with AsyncShardClerk(["c:1"], 0.5, dialer=group, rng=Random(2)) as other, other.lock("a"):
            return clock()

    async with clerk.lock("a"):
        waiting = asyncio.create_task(wait())
        await asyncio.sleep(1)
        free_at = clock()
        group.fate = lambda frame: DONE if has_kind(frame, RELEASES) or clock() > free_at + 1 else LOST
    assert await waiting < free_at + 3


@against_one_group
async def test_a_lock_is_held_from_acquire_until_release_or_loss(
    group: OneGroup, clerk: AsyncShardClerk
) -> None:
    lock = clerk.lock("a", ttl=timedelta(seconds=3))
    assert not lock.held and await lock.acquire() and lock.held
    assert await clerk.holder("a") == Holder(lock.fence, "")
    await asyncio.create_task(lock.release())
    assert not lock.held and await clerk.holder("a") is None
    with pytest.raises(RuntimeError, match="is not held"):
        await lock.release()
    await lock.acquire()
    await clerk.delete("a")
    await asyncio.sleep(5)  # Outside a block, the loss cancels nothing.
    assert lock.lost.is_set()
    with pytest.raises(LockLost):
        await lock.release()


@against_one_group
async def test_the_arguments_of_acquire_apply_to_one_call(group: OneGroup, clerk: AsyncShardClerk) -> None:
    clock, holder, lock = asyncio.get_running_loop().time, clerk.lock("a"), clerk.lock("a", wait=7)
    assert await asyncio.create_task(holder.acquire(blocking=False)) is True
    began = clock()
    assert await lock.acquire(blocking=False) is False and not lock.held and clock() - began < 0.1
    for timeout, seconds in ((2, 2), (20, 20), (None, 7)):
        began = clock()
        with pytest.raises(LockTimeout, match=f"for {seconds} s"):
            await lock.acquire(timeout=timeout)
        assert clock() - began == pytest.approx(seconds, abs=0.1)
    await holder.release()
    assert await lock.acquire(timeout=2) is True
    assert await lock.acquire(False) is False and lock.held, "a lock is not reentrant"


@against_one_group
async def test_acquire_rejects_invalid_arguments(group: OneGroup, clerk: AsyncShardClerk) -> None:
    lock = clerk.lock("a")
    with pytest.raises(TypeError, match="pass seconds as `timeout=`"):
        await lock.acquire(5)
    with pytest.raises(ValueError, match="takes no timeout"):
        await lock.acquire(False, 5)
    with pytest.raises(ValueError, match="0 seconds or more"):
        await lock.acquire(timeout=-1)
    assert await clerk.holder("a") is None


@against_one_group
async def test_a_task_cannot_wait_for_its_own_lock(group: OneGroup, clerk: AsyncShardClerk) -> None:
    clock = asyncio.get_running_loop().time
    async with clerk.lock("a") as lock:
        began = clock()
        for again, error in (
            (lock, RuntimeError),
            (clerk.lock("a"), RuntimeError),
            (clerk.lock("a", wait=9), LockTimeout),
        ):
            with pytest.raises(error, match="this task already holds the lock"):
                await again.acquire()
        assert clock() - began < 0.1 and lock.held
        other_task = asyncio.create_task(clerk.lock("a").acquire())
        await asyncio.sleep(1)
    assert await other_task
    await clerk.lock("b").acquire()
    await clerk.delete("b")
    assert await clerk.lock("b").acquire(), "a broken lock is no longer this task's"


@against_one_group
async def test_a_registration_changes_its_value(group: OneGroup, clerk: AsyncShardClerk) -> None:
    async with clerk.register("api", "starting", ttl=3) as registration:
        for number in range(40):  # Some updates cross a renewal.
            await registration.update(f"load {number}")
            assert await clerk.get("api") == b"load %d" % number
            await asyncio.sleep(0.25 * (number % 6))
        await asyncio.sleep(10)
        assert registration.held and await clerk.get("api") == b"load 39"
        await clerk.delete("api")
        await asyncio.sleep(2)
        assert await clerk.get("api") == b"load 39"
    assert await clerk.get("api") is None
    with pytest.raises(RuntimeError, match="is not held"):
        await registration.update("late")
    async with clerk.lock("a") as lock:
        with pytest.raises(TypeError, match="only a registration"):
            await lock.update("text")


@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_a_value_that_looks_like_a_lock_is_none(world: World) -> None:
    clerk = world.clerk()
    async with clerk.lock("real") as real, clerk.register("registered", "1700000000000000 ready"):
        await clerk.put("address", "12 Main Street")
        await clerk.put("expiring", "12 Main Street", ttl=100)
        await clerk.put("copy", real.pair[1], ttl=100)
        for key in ("address", "expiring", "copy", "registered"):
            for call in (clerk.holder(key), clerk.lock(key).acquire(), clerk.lock(key, wait=0).acquire()):
                with pytest.raises(ValueError, match="is not a lock"):
                    await call


# ---- Mutual exclusion


@pytest.mark.costly
@in_world(groups=(1, 2), controllers=1, shards=2)
async def test_one_holder_at_a_time_while_leaders_and_shards_move(world: World) -> None:
    inside, fences = 0, []

    async def work(clerk: AsyncShardClerk) -> None:
        nonlocal inside
        for _ in range(8):
            async with clerk.lock("a", ttl=5) as lock:
                inside += 1
                assert inside == 1
                fences.append(lock.fence)
                await asyncio.sleep(world.rng.uniform(0, 1))
                inside -= 1

    working = [asyncio.create_task(work(world.clerk())) for _ in range(4)]
    for _ in range(4):
        await asyncio.sleep(3)
        shard = (await world.config()).lookup(b"a")
        await world.restart(await world.leader(shard.gid))
        await world.move(shard.id, 3 - shard.gid)
    await asyncio.gather(*working)
    assert len(fences) == 32 and fences == sorted(set(fences))


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, shards=1)
async def test_a_paused_holder_loses_its_lock_and_writes_nothing_afterwards(world: World) -> None:
    first, second = world.clerk(), world.clerk()
    host, notifications = world.host_of(first), []

    async def hold() -> None:
        try:
            async with first.lock("a", ttl=5) as lock:
                await first.put("ready", "1")
                try:
                    await asyncio.sleep(1000)
                except asyncio.CancelledError:
                    notifications.append(lock.lost.is_set() and not lock.held)
                    raise
        except LockLost:
            notifications.append("LockLost")

    holding = asyncio.get_running_loop().create_task(hold(), context=host.context)
    await asyncio.sleep(60)
    assert await second.get("ready") and not notifications, "the holder keeps renewing its lock"
    host.pause()
    began = asyncio.get_running_loop().time()
    async with second.lock("a", ttl=5) as lock:
        assert asyncio.get_running_loop().time() - began < 5 + 3
        host.resume()
        await holding
        assert notifications == [True, "LockLost"]
        assert await second.holder("a") == Holder(lock.fence, "")


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, shards=1)
async def test_waiters_are_served_in_order_and_try_one_at_a_time(world: World) -> None:
    order, attempts, original = [], [], LeaseKeepAlive._try_acquire

    async def attempt(self: LeaseKeepAlive, held: Lease, **options) -> bool:
        attempts.append(held.key)
        return await original(self, held, **options)

    async def work(number: int) -> None:
        async with world.clerk().lock("a"):
            order.append(number)
            await asyncio.sleep(0.2)

    with pytest.MonkeyPatch.context() as patch:
        async with world.clerk().lock("a"):
            working = []
            for number in range(30):
                working.append(asyncio.create_task(work(number)))
                await asyncio.sleep(0.1)
            working.pop(20).cancel()  # A waiter that has left must not delay the others for long.
            patch.setattr(LeaseKeepAlive, "_try_acquire", attempt)
        await asyncio.gather(*working)
    assert order == [number for number in range(30) if number != 20]
    assert len(attempts) <= len(order) + 2


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, shards=1)
async def test_a_paused_waiter_blocks_no_other(world: World) -> None:
    async def take(clerk: AsyncShardClerk) -> None:
        async with clerk.lock("a"):
            pass

    async with world.clerk().lock("a"):
        sleeper, other = world.clerk(), world.clerk()
        sleeping = world.host_of(sleeper).context.run(asyncio.create_task, take(sleeper))
        await asyncio.sleep(0.5)
        waiting = asyncio.create_task(take(other))
        await asyncio.sleep(0.5)
        world.host_of(sleeper).pause()
    await asyncio.sleep(2.0)
    has_waited = not waiting.done()
    world.host_of(sleeper).resume()
    await asyncio.gather(sleeping, waiting)
    assert not has_waited


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, shards=1)
async def test_a_caller_that_keeps_reacquiring_a_lock_does_not_starve_others(world: World) -> None:
    rng = Random(0)

    async def work(clerk: AsyncShardClerk) -> None:
        while True:
            async with clerk.lock("a"):
                await asyncio.sleep(rng.uniform(0.02, 0.1))

    working = asyncio.create_task(work(world.clerk()))
    await asyncio.sleep(1)
    async with asyncio.timeout(10), world.clerk().lock("a"):
        pass
    working.cancel()


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, shards=1)
async def test_a_cancelled_call_leaves_no_lock(world: World) -> None:
    clerk, other, rng = world.clerk(), world.clerk(), Random(1)

    async def hold() -> None:
        async with clerk.lock("a"):
            await asyncio.sleep(0.002)

    for n in range(100):
        if n == 50:
            await world.restart(await world.leader(1))
        task = asyncio.create_task(hold())
        await asyncio.sleep(rng.uniform(0, 0.015))
        task.cancel()
        await asyncio.wait([task])
        async with asyncio.timeout(1 if n != 50 else 10), other.lock("a"):
            pass


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, shards=1)
async def test_locks_are_lost_in_an_outage_and_registrations_come_back(world: World) -> None:
    clerk, watcher = world.clerk(), world.clerk()

    async def hold() -> None:
        async with clerk.lock("lock", ttl=5):
            await asyncio.sleep(1000)

    async with clerk.register("api", "here", ttl=5):
        holding = asyncio.create_task(hold())
        await asyncio.sleep(1)
        away = world.of(1)[:2]
        for process in away:
            await world.crash(process)
        await asyncio.sleep(60)
        with pytest.raises(LockLost):
            await holding
        for process in away:
            await world.start(process)
        assert await watcher.get("api") == b"here"
        await watcher.delete("api")
        await asyncio.sleep(5)
        assert await watcher.get("api") == b"here"
        async with watcher.register("api", "there", ttl=5):  # A successor registers the same key.
            await asyncio.sleep(10)
            assert await watcher.get("api") == b"there"
        await asyncio.sleep(5)
        assert await watcher.get("api") == b"here"
    assert await watcher.get("api") is None


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, shards=1)
async def test_a_program_exits_cleanly_after_its_successor_has_registered(world: World) -> None:
    old, new = world.clerk(), world.clerk()
    successor = new.register("api", "new", ttl=3)
    async with old.register("api", "old", ttl=3):
        await successor.__aenter__()
        await asyncio.sleep(5)
    assert await new.get("api") == b"new"


@in_world(groups=(1,), controllers=1, shards=1)
async def test_a_closed_clerk_releases_its_locks(world: World) -> None:
    clerk, other = world.clerk(), world.clerk()
    lock = clerk.lock("a")
    await lock.__aenter__()
    await clerk.close()
    assert lock.lost.is_set() and not lock.held
    async with other.lock("a", wait=0):
        pass


@in_world(groups=(1,), replicas=1, controllers=1)
async def test_renewing_a_required_lock_does_not_fail_the_commit(world: World) -> None:
    clerk = world.clerk()
    await asyncio.sleep(10)  # The group reaches the level at which transactions validate deadlines.
    async with clerk.lock("a") as lock, clerk.transaction() as tx:
        tx.require(lock)
        assert await tx.get_entry("a") is not None
        await asyncio.sleep(30)  # The lock is renewed meanwhile.
        tx["b"] = "1"
    assert await clerk.get("b") == b"1"


@against_one_group
async def test_a_task_waits_for_a_lock_that_it_has_passed_on(group: OneGroup, clerk: AsyncShardClerk) -> None:
    @asynccontextmanager
    async def wrapped():
        async with clerk.lock("a"):
            yield

    async def release_later(lock) -> None:
        await asyncio.sleep(1)
        await lock.release()

    async def start_job() -> asyncio.Task[None]:
        await (lock := clerk.lock("a")).acquire()
        return asyncio.create_task(release_later(lock))

    await asyncio.gather(await start_job(), await start_job())
    with pytest.raises(RuntimeError, match="this task already holds the lock"):
        async with wrapped(), wrapped():
            pass
