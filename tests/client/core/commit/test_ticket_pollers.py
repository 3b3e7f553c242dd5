"""Few of a clerk's transactions poll for one key, and the others wait in the clerk while the queue advances."""

import asyncio
from dataclasses import replace
from math import inf

import pytest

from shardkv.client.core.commit.pollers import Pollers
from shardkv.client.core.commit.tickets import MAX_POLLERS_PER_KEY, QueueTicket, footprint_of
from shardkv.wire.calls import Code, reject
from shardkv.wire.kv.wait_queue import GRANT_SECONDS, NO_TICKET
from tests.client.core.commit.scripted_transactions import (
    BOTH,
    DROPPED,
    FREE,
    LOST,
    RTT,
    WAITING,
    Queues,
    body_of,
    now,
)
from tests.sim.environment.virtual_time import in_virtual_time

ONE_KEY = body_of([b"a"])
LONG = 1000  # This timeout does not pass in any test.


async def occupy_slots(queues, body=ONE_KEY):
    """Start as many pollers as a key may have, and return their tasks."""
    pollers = [asyncio.create_task(queues.join(body, timeout=LONG)) for _ in range(MAX_POLLERS_PER_KEY)]
    await asyncio.sleep(RTT / 2)
    return pollers


def waiters(queues):
    return {poll.request.waiter for poll in queues.polls}


@pytest.mark.parametrize(
    ("body", "is_for_commit", "waits"),
    [
        (ONE_KEY, False, True),
        (body_of([b"b", b"a"]), False, True),
        (body_of([b"b"]), False, False),
        (body_of([b"a", b"z"]), False, False),
        (body_of([b"a"], reads=[b"z"]), False, False),
        (ONE_KEY, True, False),
    ],
    ids=["same key", "second key", "other key", "writes elsewhere", "reads elsewhere", "for a commit"],
)
@in_virtual_time
async def test_a_transaction_waits_behind_pollers_with_one_of_its_keys_and_the_same_groups(
    body, is_for_commit, waits
):
    queues = Queues()
    queues.replies[1] = [LOST]
    await occupy_slots(queues)
    ticket = QueueTicket(queues.client, is_for_commit)
    await ticket.wait(footprint_of(body), 0.1)
    assert len(waiters(queues)) == MAX_POLLERS_PER_KEY + (not waits)
    assert ticket.is_crowded == ticket.has_waited == waits


@pytest.mark.parametrize(("end", "waits"), [(b"e", True), (b"b", False)], ids=["inside", "outside"])
@in_virtual_time
async def test_transactions_that_write_other_keys_share_slots_if_those_lie_in_their_scanned_range(end, waits):
    queues = Queues()
    queues.replies[1] = [LOST]
    first, second = (replace(body_of([key]), ranges=((b"a", end, b""),)) for key in (b"c", b"d"))
    await occupy_slots(queues, first)
    assert (await queues.join(second, timeout=0.1)).is_crowded == waits


@in_virtual_time
async def test_unused_slots_that_are_not_collected_yet_do_not_let_a_transaction_pass():
    queues = Queues()
    queues.replies[1] = [LOST]
    await occupy_slots(queues)
    unused = QueueTicket(queues.client)
    unused.footprint = footprint_of(body_of([b"0"]))
    kept_alive = unused._find_pollers(has_deadline=False)
    ticket = await queues.join(body_of([b"0", b"a"]), timeout=0.1)
    assert ticket.is_crowded and not kept_alive.is_in_use


@in_virtual_time
async def test_the_slots_pass_on_in_order_even_if_the_grants_never_end():
    queues, order = Queues(), []

    async def join(number):
        assert (await queues.join(ONE_KEY, timeout=LONG)).has_grant
        order.append(number)

    await asyncio.gather(*map(join, range(5 * MAX_POLLERS_PER_KEY)))
    assert order == sorted(order) and now() == 5 * RTT


@in_virtual_time
async def test_a_transaction_that_has_lost_during_its_grant_needs_no_slot_again():
    queues = Queues()
    holder = await queues.join(ONE_KEY)
    queues.replies[1] = [*[LOST] * MAX_POLLERS_PER_KEY, FREE]
    await occupy_slots(queues)
    assert await holder.wait(footprint_of(ONE_KEY), 1, guard=True)


@pytest.mark.parametrize(
    ("body", "reply", "total_timeout", "seconds"),
    [
        (ONE_KEY, WAITING, inf, 0.5 + 0.1),
        (ONE_KEY, WAITING, None, 0.1),
        (ONE_KEY, LOST, inf, 0.1),
        (ONE_KEY, reject(Code.NOT_LEADER), inf, 0.1),
        (BOTH, reject(Code.NOT_LEADER), inf, 0.1),
    ],
    ids=["advancing", "no total", "silent leader", "no leader", "no leader in one group"],
)
@in_virtual_time
async def test_a_wait_outlasts_half_of_the_timeout_only_while_the_queue_advances(
    body, reply, total_timeout, seconds
):
    queues = Queues()
    queues.replies[1], queues.replies[2] = [reply], [WAITING]
    first, *_ = await occupy_slots(queues, body)
    began = now()
    asyncio.get_running_loop().call_later(0.5, first.cancel)
    assert not await QueueTicket(queues.client).wait(footprint_of(body), 0.2, total_timeout=total_timeout)
    assert now() - began == pytest.approx(seconds)


@pytest.mark.parametrize(("reply", "last_seconds"), [(WAITING, 1.0), (LOST, 0.5)], ids=["advancing", "stalled"])
@in_virtual_time
async def test_calls_with_a_deadline_have_slots_of_their_own_and_wait_for_them_while_the_queue_advances(
    reply, last_seconds
):
    queues = Queues()
    queues.replies[1] = [reply]
    await occupy_slots(queues)

    async def wait(timeout):
        began = now()
        assert not await QueueTicket(queues.client).wait(footprint_of(ONE_KEY), timeout, total_timeout=timeout)
        return now() - began

    ahead = asyncio.gather(*(wait(20) for _ in range(MAX_POLLERS_PER_KEY)))
    await asyncio.sleep(0.1)
    assert len(waiters(queues)) == 2 * MAX_POLLERS_PER_KEY
    assert await wait(1) == pytest.approx(last_seconds)
    assert await ahead == pytest.approx([10] * MAX_POLLERS_PER_KEY)


@pytest.mark.parametrize(
    ("has_deadlines", "held_seconds", "expected"),
    [(False, 4, [9, 5, 7]), (True, 0, [5, 7, 9]), (True, 2, [7, 9, 5]), (True, 5, [9, 7, 5])],
)
@in_virtual_time
async def test_a_slot_goes_to_the_earliest_deadline_that_can_be_met(has_deadlines, held_seconds, expected):
    pollers, order = Pollers(1, has_deadlines), []

    async def use_slot(deadline):
        await pollers.acquire(LONG, deadline)
        order.append(deadline)
        pollers.release(held_seconds)

    await pollers.acquire(LONG, inf)
    asyncio.get_running_loop().call_at(2, pollers.release, held_seconds)
    await asyncio.gather(*map(use_slot, [9, 5, 7]))
    assert order == expected


@pytest.mark.parametrize("has_deadlines", [False, True])
@pytest.mark.parametrize("is_cancelled_first", [True, False])
@in_virtual_time
async def test_a_slot_passes_on_in_order_and_past_cancelled_waiters(has_deadlines, is_cancelled_first):
    pollers, order = Pollers(1, has_deadlines), []

    async def use_slot(number):
        await pollers.acquire(LONG, inf)
        order.append(number)
        pollers.release()

    await pollers.acquire(LONG, inf)
    first, *others, last = (asyncio.create_task(use_slot(number)) for number in range(-1, 4))
    await asyncio.sleep(1)
    steps = [first.cancel, last.cancel, pollers.release]
    for step in steps if is_cancelled_first else reversed(steps):
        step()
    await asyncio.gather(*others)
    assert order == [0, 1, 2] and not pollers.is_full


@pytest.mark.parametrize(("replies", "has_polled"), [([FREE, FREE], True), ([WAITING, DROPPED], False)])
@in_virtual_time
async def test_grants_show_that_the_queue_advances_but_joining_and_being_dropped_do_not(replies, has_polled):
    queues, callers = Queues(), 20 * MAX_POLLERS_PER_KEY
    first, second = ([reply] * MAX_POLLERS_PER_KEY for reply in replies)
    queues.replies[1] = (first + second) * callers
    ahead = asyncio.gather(*(queues.join(BOTH, timeout=LONG) for _ in range(callers)))
    await asyncio.sleep(RTT / 2)
    await QueueTicket(queues.client).wait(footprint_of(BOTH), 10 * RTT, total_timeout=inf)
    await ahead
    assert len(waiters(queues)) == callers + has_polled


@pytest.mark.parametrize(("total_timeout", "seconds"), [(inf, 0.15 + 0.1), (0.2, 0.2)])
@in_virtual_time
async def test_the_time_for_polling_begins_with_the_slot_but_ends_within_the_total(total_timeout, seconds):
    queues = Queues()
    queues.replies[1] = [WAITING]
    ahead = (QueueTicket(queues.client) for _ in range(MAX_POLLERS_PER_KEY))
    waits = (each.wait(footprint_of(ONE_KEY), LONG, total_timeout=LONG * total_timeout) for each in ahead)
    first, *_ = map(asyncio.create_task, waits)
    await asyncio.sleep(RTT / 2)
    began = now()
    asyncio.get_running_loop().call_later(0.15, first.cancel)
    assert not await QueueTicket(queues.client).wait(footprint_of(ONE_KEY), 0.2, total_timeout=total_timeout)
    assert now() - began == pytest.approx(seconds)


@in_virtual_time
async def test_closing_the_clerk_ends_the_waits_inside_it_at_once():
    queues = Queues()
    queues.replies[1] = [LOST]
    asyncio.get_running_loop().call_later(1, queues.client.close)
    waited = await asyncio.gather(*(queues.join(ONE_KEY) for _ in range(3 * MAX_POLLERS_PER_KEY)))
    assert now() == 1 and not any(ticket.has_grant for ticket in waited)


@pytest.mark.parametrize(("seconds", "number"), [(GRANT_SECONDS / 2, 1), (2 * GRANT_SECONDS, NO_TICKET)])
@in_virtual_time
async def test_after_a_slow_attempt_without_a_grant_a_transaction_queues_as_a_newcomer(seconds, number):
    queues = Queues()
    queues.replies[1] = [DROPPED, FREE]
    ticket = await queues.join(ONE_KEY)
    await asyncio.sleep(seconds)
    assert await ticket.wait(footprint_of(ONE_KEY), 10)
    assert queues.polls[-1].request.ticket == number
