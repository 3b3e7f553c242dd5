"""A caller that expects a free lock skips its queue. If the caller is wrong, it fares as if it had queued."""

import asyncio
from dataclasses import replace
from unittest import mock

import pytest

from shardkv.client import AsyncShardClerk, Holder, LockTimeout, ValueTooLarge
from shardkv.client.coordination import leases
from shardkv.raft.protocol.space import Space
from shardkv.state import commands
from shardkv.wire.kv.frames import HOLD, Limits
from shardkv.wire.kv.ttl import NUMBERED, UNLESS_CONTENDED, pack_hold, without_contention_flag
from tests.client.one_clerk import against_one_group
from tests.client.one_group import DONE, LATE, LOST, MUTE, OneGroup, operations
from tests.sim.environment.network import NetworkFaults
from tests.sim.loop import world_time
from tests.sim.world import World, in_world

ONE_GROUP = {"groups": (1,), "controllers": 1, "shards": 1}


async def take(clerk: AsyncShardClerk, name: str = "a") -> float:
    async with clerk.lock(name):
        return world_time()


async def warm_clerk(world: World) -> AsyncShardClerk:
    """Return a clerk that has the shard map, and has not seen the lock yet."""
    clerk = world.clerk()
    await take(clerk, "another")
    return clerk


def slow_down_disks(world: World) -> None:
    for process in world.processes.values():
        process.disk.faults.extra_sync_seconds = 0.2


def skips_queue(frame: bytes) -> bool:
    return any(kind == HOLD and without_contention_flag(value) for kind, _, _, value in operations(frame))


def count_skips(group: OneGroup) -> int:
    return sum(map(skips_queue, group.frames))


@in_world(**ONE_GROUP)
async def test_a_free_lock_needs_one_write_and_no_other_request(world: World) -> None:
    clerk, group = await warm_clerk(world), (await world.leader(1)).group
    index = group.machine.applied.index
    with mock.patch.object(group.lock_queues, "serve", side_effect=AssertionError):
        for name in ("a", "a", "b"):
            await take(clerk, name)
    assert group.machine.applied.index == index + 3 * 2 and not group.lock_queues._implicit_turns


@in_world(**ONE_GROUP)
async def test_a_taken_lock_costs_no_log_entry_and_no_longer_wait(world: World) -> None:
    trying, waiting = await warm_clerk(world), await warm_clerk(world)
    await world.clerk().lock("a", ttl=60).acquire()
    slow_down_disks(world)
    machine = (await world.leader(1)).group.machine
    with mock.patch.object(machine.locks, "apply", side_effect=AssertionError):
        began = world_time()
        assert not await trying.lock("a").acquire(blocking=False)
        assert world_time() - began < 0.05
        began = world_time()
        with pytest.raises(LockTimeout):
            await waiting.lock("a", wait=0.1).acquire()
        assert world_time() - began == pytest.approx(0.1)


@in_world(**ONE_GROUP)
async def test_callers_that_arrive_during_a_slow_write_keep_their_order(world: World) -> None:
    # A new clerk begins in the queue.
    clerks = [await warm_clerk(world) if number % 2 == 0 else world.clerk() for number in range(6)]
    slow_down_disks(world)
    queues, takers = (await world.leader(1)).group.lock_queues, []
    with mock.patch.object(queues, "_schedule_outsiders", wraps=queues._schedule_outsiders) as schedule:
        for clerk in clerks:
            takers.append(asyncio.create_task(take(clerk)))
            await asyncio.sleep(0.06)
        times = await asyncio.gather(*takers)
    assert times == sorted(times)
    # A hold that is mistaken for an outsider's would make the queue pause a second later.
    assert {call.args[1] for call in schedule.call_args_list} == {queues._options.outsiders_interval_seconds}


@in_world(**ONE_GROUP)
async def test_the_callers_of_one_clerk_keep_their_order(world: World) -> None:
    world.network.faults = NetworkFaults(delay=(0.001, 0.001))  # Like a stream, it reorders no requests.
    for is_taken in (False, True):
        clerk, other = await warm_clerk(world), world.clerk().lock("a")
        assert not is_taken or await other.acquire()
        takers = asyncio.gather(*[take(clerk) for _ in range(5)])
        if is_taken:
            await asyncio.sleep(0.5)
            await other.release()
        times = await takers
        assert times == sorted(times)


@in_world(**ONE_GROUP)
async def test_a_caller_that_skips_the_queue_overtakes_no_waiter(world: World) -> None:
    frozen, late = world.clerk(), await warm_clerk(world)
    async with world.clerk().lock("a"):
        waiting = world.host_of(frozen).context.run(asyncio.create_task, take(frozen))
        await asyncio.sleep(0.5)
        world.host_of(frozen).pause()
    assert await late.holder("a") is None and not await late.lock("a").acquire(blocking=False)
    world.host_of(frozen).resume()
    await waiting


@in_world(**ONE_GROUP)
async def test_a_hold_that_fails_passes_its_turn_on_at_once(world: World) -> None:
    clerk = await warm_clerk(world)
    slow_down_disks(world)
    # The text fits into a value, but not together with the fencing token.
    failing = asyncio.create_task(clerk.lock("a", text=bytes(Limits().value_bytes)).acquire())
    await asyncio.sleep(0.1)
    waiting = asyncio.create_task(take(world.clerk()))
    await asyncio.sleep(0.05)
    (queue,) = (await world.leader(1)).group.lock_queues.queues.values()
    assert queue.line and not queue.turns
    with pytest.raises(ValueTooLarge):
        await failing
    assert queue.turns
    await waiting


@in_world(**ONE_GROUP)
async def test_the_other_writes_of_a_frame_do_not_depend_on_its_hold(world: World) -> None:
    clerk = await warm_clerk(world)
    await world.clerk().lock("taken").acquire()
    for count, name in enumerate(("taken", "free"), 1):
        results = await asyncio.gather(clerk.lock(name).acquire(blocking=False), clerk.incr("count"))
        assert results == [name == "free", count]


@pytest.mark.parametrize("fate", [LOST, LATE, MUTE])
@pytest.mark.parametrize("is_taken", [False, True])
@against_one_group
async def test_an_attempt_without_a_reply_takes_a_lock_once_or_never(
    group: OneGroup, clerk: AsyncShardClerk, *, fate: str, is_taken: bool
) -> None:
    await clerk.put("a" if is_taken else "b", "")
    fates = [fate]
    group.fate = lambda frame: fates.pop() if fates and skips_queue(frame) else DONE
    if is_taken:
        with pytest.raises(ValueError, match="is not a lock"):
            await take(clerk)
        await clerk.delete("a")
    else:
        async with clerk.lock("a", wait=0) as lock:
            assert await clerk.holder("a") == Holder(lock.fence, "")
    for frame in group.late:
        group.arrive(frame)
    assert not fates and group.value(b"a") is None


@against_one_group
async def test_a_clerk_skips_the_queue_again_once_it_has_found_the_lock_free(
    group: OneGroup, clerk: AsyncShardClerk
) -> None:
    await clerk.put("a", "")
    for _ in range(2):
        with pytest.raises(ValueError, match="is not a lock"):
            await take(clerk)
    await clerk.delete("a")
    await take(clerk)
    assert count_skips(group) == 1
    await take(clerk)
    assert count_skips(group) == 2


@against_one_group
async def test_a_clerk_remembers_few_contended_locks(group: OneGroup, clerk: AsyncShardClerk) -> None:
    with mock.patch.object(leases, "OPTIONS", replace(leases.OPTIONS, max_contended_locks=2)):
        for name in "abcde":
            async with clerk.lock(name):
                assert not await asyncio.create_task(clerk.lock(name).acquire(blocking=False))
    assert clerk._core.keep_alive._contended == {b"e"}


@against_one_group
async def test_a_caller_behind_other_writes_begins_in_the_queue(
    group: OneGroup, clerk: AsyncShardClerk
) -> None:
    await clerk.put("b", "")
    await asyncio.gather(clerk.put("b", ""), take(clerk))
    assert count_skips(group) == 0


@against_one_group
async def test_a_leader_of_the_last_release_gets_few_attempts(group: OneGroup, clerk: AsyncShardClerk) -> None:
    """Delete in 0.20."""
    await clerk.put("b", "")
    group.arrive = lambda frame: group._log(commands.frame(frame, group.limits.value_bytes))
    for name in "xyz":
        await take(clerk, name)
    assert count_skips(group) == 1
    await asyncio.sleep(leases.OPTIONS.old_leader_seconds)
    await take(clerk)
    assert count_skips(group) > 1


@in_world(**ONE_GROUP)
async def test_a_caller_waits_for_a_taken_lock_although_the_last_release_has_low_disks(world: World) -> None:
    """Delete in 0.20."""
    holder, clerk = await warm_clerk(world), await warm_clerk(world)
    async with holder.lock("a", ttl=100):
        for process in world.of(1):
            process.space = Space.LOW
        await asyncio.sleep(15)
        queues = (await world.leader(1)).group.lock_queues
        with mock.patch.object(queues, "_is_contended", return_value=False), pytest.raises(LockTimeout):
            async with clerk.lock("a", wait=1):
                pass


def test_only_the_flag_is_removed_from_a_hold() -> None:
    plain = pack_hold(2000, NUMBERED, b"text")
    assert without_contention_flag(pack_hold(2000, NUMBERED | UNLESS_CONTENDED, b"text")) == plain
    assert without_contention_flag(plain) is None and without_contention_flag(b"\xff") is None
