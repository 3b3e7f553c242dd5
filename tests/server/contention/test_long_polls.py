"""A transaction in a long queue polls rarely, and waits for as long as others are ahead of it."""

import asyncio
from math import inf

import pytest

from shardkv.client import DeadlineExceeded
from shardkv.client.core.commit.tickets import MAX_POLLERS_PER_KEY, QueueTicket, footprint_of
from shardkv.wire.kv.wait_queue import GRANT_SECONDS, LONG_POLL_SECONDS, POLL_SECONDS
from tests.client.core.commit import scripted_transactions as scripted
from tests.client.core.commit.scripted_transactions import BOTH, Queues, body_of
from tests.server.contention.queue_leader import DROPPED, GRANTED, LEAVE, LONG_WAIT, WAIT, WAITING, Leader
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import world_time
from tests.sim.world import in_world

ONE_KEY = body_of([b"a"])


async def keep_grant(leader):
    while True:
        await leader.send("holder")
        await asyncio.sleep(GRANT_SECONDS / 2)


@pytest.mark.parametrize(("action", "seconds"), [(WAIT, POLL_SECONDS), (LONG_WAIT, LONG_POLL_SECONDS)])
@in_virtual_time
async def test_a_leader_holds_a_long_poll_until_its_end_or_the_grant(action, seconds):
    leader = Leader()
    await leader.join("holder")
    holder = asyncio.create_task(keep_grant(leader))
    assert await leader.send("waiter", action) == (WAITING, 2) and world_time() == seconds
    poll = await leader.start("waiter", action, 2)
    holder.cancel()
    await leader.send("holder", LEAVE)
    assert await poll == (GRANTED, 2) and world_time() == seconds


@in_virtual_time
async def test_a_long_poll_is_short_if_nobody_is_ahead():
    leader = Leader()
    leader.reservations.allows = lambda footprint: False  # A blocked read has reserved the key.
    assert await leader.send("waiter", LONG_WAIT) == (DROPPED, 1) and world_time() == POLL_SECONDS


@pytest.mark.parametrize(
    ("body", "guard", "timeout", "actions"),
    [
        (ONE_KEY, False, 5.1, "WAIT LONG_WAIT LONG_WAIT"),
        (ONE_KEY, False, 4.9, "WAIT WAIT WAIT"),
        (ONE_KEY, True, 10, "GUARD GUARD GUARD"),
        (BOTH, False, 10, "JOIN WAIT WAIT"),
    ],
    ids=["long", "short timeout", "guard", "two groups"],
)
@in_virtual_time
async def test_a_clerk_sends_long_polls_once_it_has_had_to_wait_in_its_only_group(
    body, guard, timeout, actions
):
    queues = Queues()
    queues.replies[1] = [scripted.WAITING, scripted.WAITING, scripted.FREE]
    assert (await queues.join(body, guard, timeout)).has_grant
    assert queues.actions() == actions


@pytest.mark.parametrize(("rivals", "action"), [(0, "LONG_WAIT"), (MAX_POLLERS_PER_KEY, "WAIT")])
@in_virtual_time
async def test_after_a_wait_has_run_out_the_next_begins_with_a_long_poll_unless_the_clerk_is_crowded(
    rivals, action
):
    queues, footprint = Queues(), footprint_of(ONE_KEY)
    queues.replies[1] = [scripted.WAITING]
    ticket = QueueTicket(queues.client)
    assert not await ticket.wait(footprint, 6)
    queues.replies[1] = [scripted.FREE]
    waiters = [*(QueueTicket(queues.client) for _ in range(rivals)), ticket]
    assert all(await asyncio.gather(*(each.wait(footprint, 6, total_timeout=inf) for each in waiters)))
    assert queues.actions().split()[-1] == action
    assert await ticket.wait(footprint, 6) and queues.actions().split()[-1] == "WAIT"


@in_virtual_time
async def test_short_polls_do_not_prolong_a_wait():
    queues = Queues()
    queues.replies[1] = [scripted.WAITING]
    ticket = QueueTicket(queues.client)
    assert not await ticket.wait(footprint_of(ONE_KEY), 6, total_timeout=inf)
    assert world_time() == pytest.approx(3) and not ticket.is_crowded


async def start_slow_clerks(world, runs):
    """Start 40 transactions of different clerks, whose line takes longer than their timeout."""

    async def increment_slowly(tx):
        runs.append(await tx.incr("hot"))
        await asyncio.sleep(0.2)

    tasks = [asyncio.create_task(world.clerk(timeout=6.0).transact(increment_slowly)) for _ in range(40)]
    await asyncio.sleep(1)
    return tasks


@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_between_two_attempts_a_transaction_stays_in_a_queue_that_outlasts_its_timeout(world):
    runs = []
    await asyncio.gather(*await start_slow_clerks(world, runs))
    assert max(runs) == 40 and len(runs) < 2 * 40


@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_all_transactions_in_a_long_queue_end_when_their_leader_falls_silent(world):
    tasks = await start_slow_clerks(world, [])
    await asyncio.sleep(LONG_POLL_SECONDS + 1)
    (await world.leader(1)).host.pause()
    _, unfinished = await asyncio.wait(tasks, timeout=1.5 * 6.0 + 0.5)
    assert not unfinished
    assert sum(isinstance(task.exception(), DeadlineExceeded) for task in tasks) > 10
