"""Waiting for locks: the order, the bounds, and the fallback for servers without queues."""

import asyncio
import re
from collections import Counter
from contextlib import suppress
from itertools import pairwise
from random import Random
from unittest import mock

import pytest

from shardkv.client import AsyncShardClerk, ClerkClosed, LockLost, LockTimeout
from shardkv.client.coordination.leases import LeaseKeepAlive
from shardkv.client.coordination.lock_queue import OPTIONS
from shardkv.raft.errors import Busy
from shardkv.server.contention.lock_queues import LockQueueOptions, LockQueues
from shardkv.wire.kv import lock_queue
from shardkv.wire.kv.frames import Limits, MalformedFrame
from shardkv.wire.kv.lock_queue import NO_TICKET, Action, Outcome, QueueRequest, Ticket
from tests.sim.loop import world_time
from tests.sim.workloads.legacy_locks import with_legacy_locks
from tests.sim.world import World, in_world

ONE_GROUP = {"groups": (1,), "controllers": 1, "shards": 1}


async def take(clerk: AsyncShardClerk, name: str = "a") -> float:
    async with clerk.lock(name):
        return world_time()


async def queues_of(world: World) -> dict:
    return (await world.leader(1)).group.lock_queues.queues


@pytest.mark.costly
@in_world(**ONE_GROUP)
async def test_looping_workers_take_turns(world: World) -> None:
    turns = []

    async def work(number: int, clerk: AsyncShardClerk) -> None:
        while len(turns) < 100:
            async with clerk.lock("a"):
                turns.append(number)
                await asyncio.sleep(0.005)

    clerks = [world.clerk() for _ in range(5)]
    for clerk in clerks:
        await take(clerk)
    await asyncio.gather(*[work(number, clerks[number % 5]) for number in range(10)])
    assert turns[10:] == turns[:-10] and len(set(turns)) == 10
    await asyncio.sleep(0.1)
    assert not await queues_of(world)


async def keep_busy(clerk: AsyncShardClerk, slots: int) -> None:
    while True:
        async with clerk.semaphore("a", slots) if slots else clerk.lock("a"):
            await asyncio.sleep(0.1)


@pytest.mark.costly
@in_world(**ONE_GROUP, seed=1)
async def test_clients_that_do_not_queue_get_turns(world: World) -> None:
    old = with_legacy_locks(world.clerk())
    # A waiter for a semaphore only reads and watches, so the leader does not see it.
    for slots, limit in ((0, 1.5), (2, 10.5)):
        workers = [asyncio.create_task(keep_busy(world.clerk(), slots)) for _ in range(6)]
        for _ in range(3 - slots):
            await asyncio.sleep(0.45)
            async with old.semaphore("a", slots, wait=limit) if slots else old.lock("a", wait=limit):
                pass
        for worker in workers:
            worker.cancel()
        await asyncio.wait(workers)


@pytest.mark.costly
@in_world(**ONE_GROUP)
async def test_a_lock_passes_in_one_log_entry_and_without_a_gap(world: World) -> None:
    machine = (await world.leader(1)).group.machine
    holder, waiter = world.clerk(), world.clerk()
    async with holder.lock("a", ttl=60):
        waiting = asyncio.create_task(waiter.lock("a").acquire())
        await asyncio.sleep(12.2)
        for clerk in (holder, waiter):
            await clerk.put("b", "")  # A write without a recent reading of the group's clock is sent twice.
        index, released_at = machine.applied.index, world_time()
    await waiting
    assert machine.applied.index == index + 1 and world_time() < released_at + 0.03


@pytest.mark.costly
@in_world(**ONE_GROUP)
async def test_an_uncontended_loop_never_stalls(world: World) -> None:
    clerk = world.clerk()
    times = [await take(clerk)]
    while times[-1] < times[0] + 3:
        if len(times) == 50:
            leader = await world.leader(1)
            leader.raft.node.transfer_leadership(leader.replica % 3 + 1)
        times.append(await take(clerk))
    assert max(later - earlier for earlier, later in pairwise(times)) < 0.14


@pytest.mark.costly
@in_world(**ONE_GROUP)
async def test_many_frozen_waiters_cause_a_bounded_delay(world: World) -> None:
    frozen = [world.clerk() for _ in range(12)]
    async with world.clerk().lock("a"):
        sleeping = [world.host_of(clerk).context.run(asyncio.create_task, take(clerk)) for clerk in frozen]
        await asyncio.sleep(0.5)
        waiting = asyncio.create_task(take(world.clerk()))
        await asyncio.sleep(0.1)
        for clerk in frozen:
            world.host_of(clerk).pause()
    released_at = world_time()
    assert await waiting < released_at + 4.1
    for clerk in frozen:
        world.host_of(clerk).resume()
    await asyncio.gather(*sleeping)


@pytest.mark.costly
@in_world(**ONE_GROUP)
async def test_a_clerk_with_many_waiters_has_few_long_polls(world: World) -> None:
    holder, clerk = world.clerk(), world.clerk()
    names = [f"many/{number}" for number in range(OPTIONS.max_long_polls + 20)]
    locks = [holder.lock(name) for name in names]
    await asyncio.gather(*[lock.acquire() for lock in locks])
    waiting = [asyncio.create_task(take(clerk, name)) for name in names + names[:1] * 40]
    await asyncio.sleep(1.5)
    long_polls = Counter(
        name for name, queue in (await queues_of(world)).items() for waiter in queue.line if waiter.poll
    )
    assert long_polls.total() == OPTIONS.max_long_polls and max(long_polls.values()) <= OPTIONS.spare_pollers
    await asyncio.gather(*[lock.release() for lock in locks])
    async with asyncio.timeout(3):
        await asyncio.gather(*waiting)


@in_world(**ONE_GROUP)
async def test_a_waiter_that_ends_leaves_the_queue(world: World) -> None:
    closing, other = world.clerk(), world.clerk()
    async with world.clerk().lock("a"):
        waiting = [asyncio.create_task(take(closing)) for _ in range(OPTIONS.spare_pollers + 3)]
        began = world_time()
        with pytest.raises(LockTimeout):
            await other.lock("a", wait=0.5).acquire()
        assert world_time() - began == pytest.approx(0.5)
        await closing.close()
        assert {type(error) for error in await asyncio.gather(*waiting, return_exceptions=True)} == {
            ClerkClosed
        }
    assert await other.lock("a", wait=0).acquire()


@in_world(**ONE_GROUP)
async def test_waiters_learn_that_the_key_has_become_ordinary(world: World) -> None:
    clerk = world.clerk()
    await clerk.lock("a").acquire()
    waiting = asyncio.create_task(take(world.clerk()))
    await asyncio.sleep(0.5)
    await clerk.put("a", "12 Main Street")
    with pytest.raises(ValueError, match="is not a lock"):
        await asyncio.wait_for(waiting, 0.1)


@pytest.mark.costly
@in_world(**ONE_GROUP)
async def test_a_lock_that_expires_goes_to_the_first_waiter(world: World) -> None:
    dying, waiting = world.clerk(), []
    await dying.lock("a", ttl=5).acquire()
    for _ in range(3):
        waiting.append(asyncio.create_task(take(world.clerk())))
        await asyncio.sleep(0.1)
    await world.kill_clerk(dying)
    times = await asyncio.wait_for(asyncio.gather(*waiting), 7)
    assert times == sorted(times)


def request_of(number: int, action: Action = Action.WAIT, name: bytes = b"a") -> QueueRequest:
    return QueueRequest(action, b"%16d" % number, name, 0)


@in_world(**ONE_GROUP)
async def test_the_limits_count_only_current_waiters(world: World) -> None:
    group = (await world.leader(1)).group
    for options in (LockQueueOptions(max_waiters=1), LockQueueOptions(max_key_bytes=400)):
        queues = LockQueues(group.replica, group.machine, Limits(), options)
        for number in range(3):
            assert (await queues.serve(request_of(number))).outcome is Outcome.TURN
            with pytest.raises(Busy):
                await queues.serve(request_of(9, name=b"b"))
            await queues.serve(request_of(number, Action.LEAVE))
        assert not queues.queues


@in_world(**ONE_GROUP)
async def test_a_request_that_its_leave_has_overtaken_takes_no_turn(world: World) -> None:
    queues = (await world.leader(1)).group.lock_queues
    await queues.serve(request_of(1, Action.LEAVE))
    await queues.serve(request_of(1))
    assert (await queues.serve(request_of(2, Action.TRY))).outcome is Outcome.TURN


@in_world(**ONE_GROUP)
async def test_a_free_lock_needs_one_request_and_no_read_barrier(world: World) -> None:
    clerk, group = world.clerk(), (await world.leader(1)).group
    await take(clerk)
    clerk._core.keep_alive._contended.add(b"a")  # Otherwise it skips the queue (`test_free_locks.py`).
    with (
        mock.patch.object(group.lock_queues, "serve", wraps=group.lock_queues.serve) as serve,
        mock.patch.object(group.replica, "read_barrier", wraps=group.replica.read_barrier) as barrier,
    ):
        async with clerk.lock("a"):
            assert not group.lock_queues.queues
    assert (serve.call_count, barrier.call_count) == (1, 0)


@in_world(**ONE_GROUP)
async def test_a_provisional_turn_excludes_others_and_reveals_no_unconfirmed_ticket(world: World) -> None:
    queues = (await world.leader(1)).group.lock_queues
    assert await queues.serve(request_of(1)) == (Outcome.TURN, 0, NO_TICKET)
    second = await queues.serve(request_of(2))
    again = await queues.serve(request_of(1))
    assert (second.outcome, again.outcome) == (Outcome.WAITING, Outcome.TURN)
    assert NO_TICKET < again.ticket < second.ticket


@in_world(**ONE_GROUP)
async def test_no_other_first_caller_gets_a_provisional_turn(world: World) -> None:
    queues = (await world.leader(1)).group.lock_queues
    await world.clerk().lock("held").acquire()
    for request in (
        request_of(1, name=b"held"),
        request_of(2, name=b"semaphore")._replace(slots=2),
        request_of(3, name=b"returning")._replace(ticket=Ticket(1, 1, 1)),
    ):
        assert (await queues.serve(request)).ticket != NO_TICKET


@in_world(**ONE_GROUP)
async def test_a_caller_that_fails_in_its_provisional_turn_leaves_the_queue(world: World) -> None:
    clerk = world.clerk()
    with mock.patch.object(LeaseKeepAlive, "_try_acquire", side_effect=KeyError), pytest.raises(KeyError):
        await take(clerk)
    await asyncio.sleep(0.1)
    assert not await queues_of(world)


@in_world(**ONE_GROUP)
async def test_a_ticket_from_before_a_restore_is_replaced(world: World) -> None:
    queues = (await world.leader(1)).group.lock_queues
    returning = await queues.serve(request_of(1)._replace(ticket=Ticket(1000, 1000, 1)))
    assert returning.outcome is Outcome.TURN and returning.ticket < (await queues.serve(request_of(2))).ticket


@in_world(**ONE_GROUP)
async def test_the_release_of_a_former_holder_gives_no_turn(world: World) -> None:
    clerk = world.clerk()
    former = clerk.lock("a")
    await former.acquire()
    await clerk.delete("a")
    await world.clerk().lock("a").acquire()
    await (await world.leader(1)).group.lock_queues.serve(request_of(1))
    with pytest.raises(LockLost):
        await former.release()
    assert not (await queues_of(world))[b"a", 0].turns


@in_world(**ONE_GROUP)
async def test_other_tasks_of_the_holding_clerk_wait_in_line(world: World) -> None:
    clerk = world.clerk()
    async with clerk.lock("a"):
        waiting = asyncio.create_task(take(clerk))
        await asyncio.sleep(0.5)
        assert not waiting.done()
    await waiting


def test_a_request_is_parsed_exactly_or_rejected() -> None:
    rng = Random(1)
    for _ in range(500):
        ticket = Ticket(*[rng.getrandbits(64) for _ in range(3)])
        name, slots = rng.randbytes(rng.randint(1, 20)), rng.randrange(1001)
        request = QueueRequest(
            rng.choice(list(Action)), rng.randbytes(16), name, slots, rng.getrandbits(32), ticket
        )
        data = bytearray(lock_queue.pack_request(request))
        assert lock_queue.unpack_request(bytes(data), 20) == request
        data[rng.randrange(len(data))] = rng.randrange(256)
        damaged = bytes(data[: rng.randint(0, len(data))])
        with suppress(MalformedFrame):
            assert lock_queue.pack_request(lock_queue.unpack_request(damaged, 20)) == damaged
    for wrong, reason in (
        (request._replace(slots=1001), "slots"),
        (request._replace(name=b"x" * 21), "1 to 20"),
    ):
        with pytest.raises(MalformedFrame, match=re.escape(reason)):
            lock_queue.unpack_request(lock_queue.pack_request(wrong), 20)


@pytest.mark.costly
@in_world(**ONE_GROUP)
async def test_waiters_do_not_each_wait_for_a_silent_leader(world: World) -> None:
    turns = dict[AsyncShardClerk, float]()

    async def work(clerk: AsyncShardClerk) -> None:
        while True:
            async with clerk.lock("a"):
                await clerk.get("k")
                async with clerk.snapshot("k", "l"):
                    turns[clerk] = world_time()

    async def round_seconds() -> float:
        began = world_time()
        turns.clear()
        while len(turns) < len(workers):
            await asyncio.sleep(0.01)
        return world_time() - began

    workers = [asyncio.create_task(work(world.clerk())) for _ in range(8)]
    await round_seconds()
    await round_seconds()
    leader = await world.leader(1)
    leader.host.pause()
    assert await round_seconds() < 8
    for worker in workers:
        worker.cancel()
    await asyncio.gather(*workers, return_exceptions=True)
    leader.host.resume()


@pytest.mark.costly
@in_world(groups=(1, 2), replicas=1, controllers=1, shards=1)
async def test_a_semaphore_over_two_groups_admits_as_many_callers_as_it_has_slots(world: World) -> None:
    await world.split((await world.config()).lookup(b"s/0").id, b"s/4", force=True)
    await world.settle()
    upper = (await world.config()).lookup(b"s/7")
    await world.move(upper.id, 3 - upper.gid)
    await world.settle()
    clerks = [world.clerk() for _ in range(3)]
    for wait in (0, 0.001):
        callers, began = [clerks[n % 3].semaphore("s", 8, wait=wait) for n in range(8)], world_time()
        assert await asyncio.gather(*[caller.acquire() for caller in callers]) == [True] * 8
        for few in (callers[:2], callers[2:5]):  # The last free slots are found too.
            await asyncio.gather(*[caller.release() for caller in few])
            assert all(await asyncio.gather(*[caller.acquire() for caller in few]))
        waiter = clerks[0].semaphore("s", 8)
        waiting = asyncio.create_task(waiter.acquire())
        await asyncio.sleep(0.1)
        late = [clerk.semaphore("s", 8).acquire(blocking=False) for clerk in clerks]
        assert await asyncio.gather(*late) == [False] * 3 and world_time() < began + 1
        for caller in callers:
            await caller.release()
        assert await waiting
        await waiter.release()
        await asyncio.sleep(0.1)


@in_world(replicas=1, controllers=1, shards=1)
async def test_a_waiter_follows_its_lock_to_another_group_at_once(world: World) -> None:
    async with world.clerk().lock("a", ttl=60):
        waiter = asyncio.create_task(take(world.clerk()))
        await asyncio.sleep(0.5)
        shard = (await world.config()).lookup(b"a")
        await world.move(shard.id, 3 - shard.gid)
        await world.settle()
        released_at = world_time()
    assert await waiter < released_at + 1


@in_world(replicas=1, controllers=1, shards=1)
async def test_dropping_the_queue_of_a_moved_semaphore_hides_no_expiry(world: World) -> None:
    holder, outdated = world.clerk(), world.clerk()
    await world.split((await world.config()).lookup(b"s/0").id, b"s/1", force=True)
    await world.settle()
    lower, upper = [(await world.config()).lookup(key) for key in (b"s/0", b"s/1")]
    assert lower.gid == upper.gid
    await outdated.get("s/0")
    await world.move(lower.id, 3 - lower.gid)
    await world.settle()
    locks = [holder.lock("t", ttl=2), *[holder.semaphore("s", 3, ttl=2) for _ in range(3)]]
    await asyncio.gather(*[lock.acquire() for lock in locks])
    waiter = asyncio.create_task(take(world.clerk(), "t"))
    await asyncio.sleep(2)  # From now on, the keys are renewed together, so they expire together.
    await world.kill_clerk(holder)
    for _ in range(10):
        # This caller leaves the semaphore's queue at its former group, which keeps a tombstone for a second.
        with suppress(TimeoutError):
            async with asyncio.timeout(0), outdated.semaphore("s", 3):
                pass
        await asyncio.sleep(0.5)
    await asyncio.wait_for(waiter, 60)


@pytest.mark.costly
@in_world(**ONE_GROUP)
async def test_a_lock_whose_reply_comes_after_its_ttl_is_acquired_again(world: World) -> None:
    clerk = world.clerk()
    await take(clerk)
    link = ((await world.leader(1)).address, world.host_of(clerk).name)

    def delay_the_first_write(what: str, source: str, target: str, payload: bytes) -> None:
        if what == "kv.write":
            world.network.slow[link] = 1.9
            world.network.on_arrival = lambda *message: None
            asyncio.get_running_loop().call_later(0.5, world.network.heal)

    await asyncio.sleep(0.1)
    world.network.on_arrival = delay_the_first_write
    lock = clerk.lock("a", ttl=2)
    acquiring = asyncio.create_task(lock.acquire())
    await asyncio.sleep(1)
    first = await world.clerk().holder("a")
    await acquiring
    assert lock.held and lock.fence > first.fence
