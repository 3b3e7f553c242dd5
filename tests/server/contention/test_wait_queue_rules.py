"""The rules of one leader's queue of contending transactions, request by request."""

import asyncio
import weakref

import pytest

from shardkv.server.contention import fairness, wait_queue, waiter_list
from shardkv.server.contention.fairness import FREE_SECONDS, PROBATION_SECONDS, QUANTUM_SECONDS, TICKET_GAP
from shardkv.server.contention.reservations import KEY_OVERHEAD_BYTES, MIN_RESERVATION_SECONDS
from shardkv.server.contention.waiter import Needs
from shardkv.state import commands
from shardkv.wire.kv.frames import ABANDON, EXPIRE, FORBIDDEN, GET, PUT, RENEW, TRANSACT, TRANSACT_FULL, Limits
from shardkv.wire.kv.separate_writes import mark_members
from shardkv.wire.kv.transactions import Body, pack
from shardkv.wire.kv.ttl import pack_ttl
from shardkv.wire.kv.wait_queue import (
    GRANT_SECONDS,
    MAX_TICKET,
    POLL_SECONDS,
    READ_COVER,
    WIDE_GRANT_SECONDS,
    WRITE_COVER,
    Action,
    Request,
)
from shardkv.wire.rpc.fairness import CONNECTION
from tests.server.contention.queue_leader import (
    DROPPED,
    FREE,
    GRANTED,
    GUARD,
    JOIN,
    LEAVE,
    WAIT,
    WAITING,
    Leader,
    body,
)
from tests.server.one_replica import read_frame, read_section
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import world_time

LONG_GRANT = QUANTUM_SECONDS + FREE_SECONDS  # This is the shortest grant that uses up a quantum.
KEY_BYTES = 1 + KEY_OVERHEAD_BYTES


def cover(tag):
    return body(ranges=[(b"a", b"c", tag)])


@in_virtual_time
async def test_the_timeline_in_the_docstring_is_what_happens():
    table = [line.split("|") for line in wait_queue.__doc__.splitlines() if "|" in line]
    _, *rows = table
    leader, tickets, replies, polls = Leader(), {}, [], []

    async def send(name, action):
        client, number = name
        outcome, tickets[name] = await leader.send(f"{client} {number}", action, tickets.get(name, 0))
        if action is not LEAVE:
            replies.append(f"{name} {outcome.name}")

    assert len(rows) > 10
    for ms, request, expected_replies, expected_queue, _ in rows:
        await asyncio.sleep((int(ms) - 0.5) / 1000 - world_time())
        assert not replies, f"a reply came before {ms}"
        await asyncio.sleep(int(ms) / 1000 - world_time())
        if request.strip():
            name, action = request.split()
            polls.append(asyncio.create_task(send(name, Action[action])))
        await asyncio.sleep(0.0005)
        assert ", ".join(sorted(replies)) == expected_replies.strip(), ms
        assert [
            each.id.decode().replace(" ", "") for each in leader.wait_queue._queue
        ] == expected_queue.split(), ms
        replies.clear()
    assert all(poll.done() for poll in polls)


# ---- The order


@pytest.mark.parametrize(
    ("one", "other", "conflicts"),
    [
        (body("a"), body("a"), True),
        (body("a"), body(reads="abc"), True),
        (body("a"), body("b"), False),
        (body(reads="a"), body("b", reads="a"), False),
        (cover(READ_COVER), body("b"), True),
        (cover(READ_COVER), body("c", reads="b"), False),
        (cover(READ_COVER), cover(READ_COVER), False),
        (cover(WRITE_COVER), body(reads="b"), True),
        (cover(WRITE_COVER), body("c"), False),
        (cover(WRITE_COVER), cover(READ_COVER), True),
    ],
)
def test_two_transactions_conflict_if_one_writes_what_the_other_needs(one, other, conflicts):
    assert Needs(one).conflicts_with(Needs(other)) == Needs(other).conflicts_with(Needs(one)) == conflicts


@in_virtual_time
async def test_an_older_waiter_goes_ahead_only_of_those_with_which_it_conflicts():
    leader = Leader()
    await leader.send("first", ticket=10)
    await leader.send("second", ticket=11)
    await leader.send("unrelated", ticket=12, needs=body("x"))
    assert await leader.send("older", ticket=5) == (FREE, 5)
    assert [(await leader.send(name))[0] for name in ("first", "second", "unrelated")] == [
        WAITING,
        WAITING,
        FREE,
    ]
    for name in ("second", "first", "older"):
        await leader.send(name, LEAVE)
    assert await leader.send("new") == (FREE, 13) and len(leader.wait_queue) == 2


@in_virtual_time
async def test_a_waiter_takes_a_higher_ticket_or_other_keys_from_its_request():
    leader = Leader()
    await leader.join("first", "second")
    assert await leader.send("first", ticket=7) == (WAITING, 7)
    assert await leader.send("first", needs=body("b")) == (FREE, 7)


@in_virtual_time
async def test_a_poll_ends_at_the_grant_or_after_its_time_but_at_once_if_its_ticket_is_outdated():
    leader = Leader()
    await leader.send("holder")
    await leader.send("waiter", ticket=5)
    assert await leader.send("waiter", WAIT, 4) == (WAITING, 5) and world_time() == 0
    assert await leader.send("waiter", WAIT) == (WAITING, 5) and world_time() == POLL_SECONDS
    poll = await leader.start("waiter", WAIT, 5)
    await leader.send("holder", LEAVE)
    assert await poll == (GRANTED, 5) and world_time() == POLL_SECONDS


@pytest.mark.parametrize(("max_bytes", "outcome"), [(2 * KEY_BYTES, WAITING), (2 * KEY_BYTES - 1, DROPPED)])
@in_virtual_time
async def test_the_queue_may_be_filled_to_its_last_byte(max_bytes, outcome, monkeypatch):
    monkeypatch.setattr(waiter_list, "MAX_RESERVED_BYTES", max_bytes)
    leader = Leader()
    await leader.send("gone")
    await leader.send("gone", LEAVE)
    await leader.send("first")
    assert (await leader.send("second"))[0] is outcome


@in_virtual_time
async def test_no_ticket_is_higher_than_a_request_can_carry():
    leader = Leader()
    await leader.send("first", ticket=MAX_TICKET)
    assert await leader.ticket("second") == MAX_TICKET


@in_virtual_time
async def test_a_waiter_leaves_the_queue_when_its_connection_closes():
    leader = Leader()
    await leader.send("holder")
    poll = await leader.start("waiter", WAIT)
    poll.cancel()
    await asyncio.wait([poll])
    assert len(leader.wait_queue) == 1


# ---- Locked keys


@pytest.mark.parametrize(
    ("action", "needs", "outcome"),
    [
        (WAIT, body(reads="b"), DROPPED),
        (WAIT, body("b"), FREE),
        (GUARD, body("b"), DROPPED),
        (GUARD, body("c"), FREE),
    ],
)
@in_virtual_time
async def test_a_waiter_is_dropped_after_one_poll_if_a_key_that_it_must_wait_for_stays_locked(
    action, needs, outcome
):
    leader = Leader()
    leader.groups.prepare(body("b"))
    assert (await leader.send("waiter", action, needs=needs))[0] is outcome
    assert world_time() == (POLL_SECONDS if outcome is DROPPED else 0)


@pytest.mark.parametrize(("action", "outcome"), [(WAIT, FREE), (GUARD, DROPPED)])
@in_virtual_time
async def test_only_a_guard_waits_for_a_read_lock_in_a_range_that_it_writes(action, outcome):
    leader = Leader()
    leader.groups.prepare(body("x", reads="b"))
    assert (await leader.send("wide", action, needs=cover(WRITE_COVER)))[0] is outcome


@in_virtual_time
async def test_a_waiter_with_a_locked_key_stays_unless_it_was_first_for_a_whole_poll():
    leader = Leader()
    leader.groups.prepare(body("b"))
    assert await leader.send("waiter", ticket=9, needs=body("a", reads="b")) == (WAITING, 9)
    poll = await leader.start("waiter", WAIT, 9)
    await leader.send("older", ticket=1)
    assert await poll == (WAITING, 9), "it was first only when the poll began"
    poll = await leader.start("waiter", WAIT, 9)
    await leader.send("older", LEAVE)
    assert await poll == (WAITING, 9), "it was first only when the poll ended"
    assert await leader.send("waiter", WAIT, 9) == (DROPPED, 9)


@in_virtual_time
async def test_a_grant_waits_for_a_blocked_read_that_has_reserved_its_key():
    leader, read = Leader(), read_frame(read_section(GET, [b"a"]))
    leader.reservations.on_report(bytes([True]) + read, Limits())
    poll = await leader.start("writer", WAIT)
    assert not poll.done()
    leader.reservations.on_report(bytes([False]) + read, Limits())  # A follower has served the read.
    assert await poll == (GRANTED, 1) and world_time() == 0


@in_virtual_time
async def test_waiters_are_dropped_after_one_poll_if_one_of_their_keys_stays_reserved():
    leader = Leader()

    async def retry_blocked_read():
        while True:
            leader.reservations.on_report(bytes([True]) + read_frame(read_section(GET, [b"a"])), Limits())
            await asyncio.sleep(MIN_RESERVATION_SECONDS / 2)

    retries = asyncio.create_task(retry_blocked_read())
    await asyncio.sleep(0)
    first = await leader.start("first", WAIT, needs=body("ab"))
    second = await leader.start("second", Action.LONG_WAIT, needs=body("a"))
    unaffected = await leader.start("unaffected", Action.LONG_WAIT, needs=body("b"))
    assert [(await poll)[0] for poll in (first, second, unaffected)] == [DROPPED, DROPPED, GRANTED]
    assert world_time() == pytest.approx(POLL_SECONDS)
    retries.cancel()


@in_virtual_time
async def test_a_grant_does_not_wait_for_a_reservation_that_has_run_out():
    leader = Leader()
    leader.reservations.on_report(bytes([True]) + read_frame(read_section(GET, [b"a"])), Limits())
    await asyncio.sleep(2 * MIN_RESERVATION_SECONDS)
    assert await leader.send("writer") == (FREE, 1)


# ---- Guards


@in_virtual_time
async def test_a_guarded_grant_begins_when_the_writes_before_it_are_applied():
    leader = Leader()
    leader.waiting_proposals = 1
    poll = await leader.start("holder", GUARD)
    assert not poll.done()
    leader.groups.log(1, commands.learn([]))
    leader.wait_queue.on_state_change()
    assert await poll == (GRANTED, 1) and world_time() == 0


@pytest.mark.parametrize(
    ("kind", "key", "value", "is_held"),
    [
        (PUT, b"a", b"", True),
        (PUT, b"b", b"", False),
        (TRANSACT, b"0", pack(body("0a")), True),
        (TRANSACT, b"a", pack(body("b", reads="a")), False),
        (RENEW, b"a", b"", False),
        (ABANDON, b"a", b"", False),
        (FORBIDDEN, b"a", b"", False),
    ],
    ids=lambda each: each if isinstance(each, int) else "",
)
@in_virtual_time
async def test_a_guard_holds_back_only_operations_that_would_change_its_keys(kind, key, value, is_held):
    leader = Leader()
    await leader.send("holder", GUARD)
    assert (await leader.hold(kind, key, value)).done() != is_held


@in_virtual_time
async def test_a_guard_leaves_a_malformed_transaction_to_the_state_machine():
    leader = Leader()
    await leader.send("holder", GUARD)
    await (await leader.hold(TRANSACT, b"a", b"malformed"))
    assert world_time() == 0


@in_virtual_time
async def test_a_guard_does_not_hold_back_a_write_to_a_reserved_key():
    leader = Leader()
    await leader.send("holder", GUARD, needs=body("ab"))
    leader.reservations.on_report(bytes([True]) + read_frame(read_section(GET, [b"a"])), Limits())
    assert (await leader.hold(PUT, b"a")).done() and not (await leader.hold(PUT, b"b")).done()


@pytest.mark.parametrize("used_seconds", [0.0, 0.1])
@in_virtual_time
async def test_a_wide_grant_holds_writes_back_for_longer_less_what_its_client_has_used(used_seconds):
    leader = Leader()
    await leader.send("client 1")
    await leader.send("client wide", needs=body("a", ranges=[(b"a", b"c", WRITE_COVER)]))
    await asyncio.sleep(FREE_SECONDS + used_seconds)
    await leader.send("client 1", LEAVE)
    await leader.send("client wide", GUARD, 2)
    began = world_time()
    await (await leader.hold(PUT, b"a"))
    assert world_time() - began == pytest.approx(WIDE_GRANT_SECONDS - used_seconds)


@in_virtual_time
async def test_a_guard_ends_when_an_older_waiter_goes_ahead():
    leader = Leader()
    await leader.send("holder", GUARD, 9)
    write = await leader.hold(PUT, b"a")
    await leader.send("older", ticket=1)
    await write
    assert world_time() == 0 and not leader.aborts(body("a"))


@pytest.mark.parametrize("needs", [body("a"), cover(WRITE_COVER)], ids=["a key", "a cover"])
@in_virtual_time
async def test_a_guard_aborts_conflicting_prepares_except_the_announced_commit(needs):
    leader, own, other = Leader(), body("a", value=b"own"), body("a", value=b"other")

    def aborted():
        assert not leader.aborts(body("x"))
        return [each for each in (own, other) if leader.aborts(each)]

    await leader.send("holder", GUARD, needs=needs)
    assert aborted() == [own, other] and leader.aborts(body("x", reads="a"))
    await leader.commit("holder", own)
    assert aborted() == [other]
    await leader.commit("holder")
    assert aborted() == [other], "an attempt announces one commit"
    await leader.send("holder", GUARD, 1)
    assert aborted() == [own, other], "the next attempt has a whole guard again"
    await leader.commit("holder")
    assert aborted() == [], "without checksums, any transaction may be the holder's"


@in_virtual_time
async def test_a_guard_lets_its_holders_separate_writes_pass():
    members = [[(EXPIRE, b"a", pack_ttl(5000))], [(PUT, b"a", b"1"), (PUT, b"b", b"2")]]
    leader, own = Leader(), Body(writes=tuple(mark_members(members)))
    await leader.send("holder", GUARD, needs=body("ab"))
    await leader.commit("holder", own)
    assert (await leader.hold(TRANSACT_FULL, b"a", pack(own))).done()


@in_virtual_time
async def test_a_waiter_that_has_given_up_its_guard_gets_a_whole_one_again():
    leader = Leader()
    for action, aborts in (GUARD, True), (WAIT, False), (GUARD, True):
        await leader.send("holder", action, 1)
        assert leader.aborts(body("a")) == aborts


@in_virtual_time
async def test_an_unknown_waiter_may_commit_or_leave():
    leader = Leader()
    assert await leader.commit("unknown") == await leader.send("unknown", LEAVE, 1) == (DROPPED, 1)


# ---- The quantum of a client


@pytest.mark.parametrize(("seconds", "is_moved"), [(LONG_GRANT, True), (LONG_GRANT - 0.001, False)])
@in_virtual_time
async def test_the_waiters_of_a_client_go_to_the_end_once_it_has_used_its_quantum(seconds, is_moved):
    leader = Leader()
    await leader.join("slow 1", "other 1", "slow 2")
    await asyncio.sleep(seconds)
    await leader.send("slow 1", LEAVE)
    assert await leader.was_moved("slow 2") == is_moved and not await leader.was_moved("other 1")


@pytest.mark.parametrize(
    ("request_in_between", "is_moved"),
    [({}, True), ({"needs": body("ab")}, True), ({"ticket": 3}, False)],
    ids=["the same request", "other keys", "a new ticket"],
)
@in_virtual_time
async def test_the_grants_that_a_waiter_has_waited_for_add_up_until_it_gets_a_new_ticket(
    request_in_between, is_moved
):
    leader = Leader()
    await leader.send("slow 1", ticket=1)
    await leader.send("slow 2", ticket=2)
    await leader.send("other 1", ticket=9)
    await asyncio.sleep(0.6 * LONG_GRANT)
    await leader.send("slow 1", LEAVE)
    await leader.send("slow 2", **request_in_between)
    await asyncio.sleep(0.6 * LONG_GRANT)
    assert not await leader.was_moved("slow 2")
    await leader.send("slow 2", GUARD, 1)  # Its attempt has failed.
    assert await leader.was_moved("slow 2") == is_moved


@pytest.mark.parametrize(
    ("first", "second", "is_charged"),
    [(JOIN, JOIN, True), (JOIN, GUARD, True), (JOIN, WAIT, False), (GUARD, GUARD, False)],
)
@in_virtual_time
async def test_a_grant_is_not_charged_while_its_holder_still_waits_in_another_group(first, second, is_charged):
    leader = Leader()
    await leader.send("slow 1", first)
    await leader.join("slow 2", "other 1")
    await asyncio.sleep(0.7 * LONG_GRANT)
    await leader.send("slow 1", second, 1)
    await asyncio.sleep(0.7 * LONG_GRANT)
    await leader.send("slow 1", LEAVE)
    assert await leader.was_moved("slow 2") == is_charged


@pytest.mark.parametrize(
    ("guard", "held_key", "held_share", "is_charged"),
    [
        ("other guard", b"x", 1.0, False),
        ("other guard", b"x", 0.25, True),
        ("other guard", b"y", 1.0, True),
        ("slow guard", b"x", 1.0, True),
    ],
    ids=["held all the time", "held briefly", "no write is held", "the client's own guard"],
)
@in_virtual_time
async def test_a_grant_is_not_charged_while_another_clients_guard_holds_writes_back(
    guard, held_key, held_share, is_charged
):
    leader, seconds = Leader(), 1.5 * LONG_GRANT
    await leader.send(guard, GUARD, needs=body("x"))
    await leader.join("slow 1", "slow 2", "other 1")
    await asyncio.sleep((1 - held_share) * seconds)
    await leader.hold(PUT, held_key)
    await asyncio.sleep(held_share * seconds)
    await leader.send(guard, LEAVE)
    await leader.send("slow 1", LEAVE)
    assert await leader.was_moved("slow 2") == is_charged


@in_virtual_time
async def test_a_fast_grant_earns_no_credit_for_a_slow_one():
    leader = Leader()
    await leader.join("slow 1", "slow 2", "slow 3", "other 1")
    await leader.send("slow 1", LEAVE)
    await leader.send("slow 2")
    await asyncio.sleep(LONG_GRANT)
    await leader.send("slow 2", LEAVE)
    assert await leader.was_moved("slow 3")


@in_virtual_time
async def test_a_move_to_the_end_begins_a_new_quantum():
    leader = Leader()
    await leader.join("slow 1", "slow 2", "slow 3")
    await leader.send("other 1", needs=body("x"))
    await asyncio.sleep(LONG_GRANT)
    await leader.send("slow 1", LEAVE)
    await leader.send("slow 2")
    ticket = await leader.ticket("slow 3")
    await asyncio.sleep(2 * FREE_SECONDS)
    await leader.send("slow 2", LEAVE)
    assert await leader.ticket("slow 3") == ticket > TICKET_GAP


@in_virtual_time
async def test_waiting_is_not_charged():
    leader = Leader()
    await leader.join("other 1", "slow 1", "slow 2")
    await asyncio.sleep(LONG_GRANT)
    await leader.send("slow 1", LEAVE)
    assert not await leader.was_moved("slow 2")


@pytest.mark.parametrize(
    ("spans_groups", "other_client", "is_moved"),
    [(False, "has left", False), (False, "stays", True), (True, "has left", True)],
)
@in_virtual_time
async def test_a_slow_client_keeps_its_tickets_if_it_cannot_delay_another(spans_groups, other_client, is_moved):
    leader = Leader()
    await leader.send("slow 1", JOIN if spans_groups else WAIT)
    await leader.send("slow 1", WAIT, 1, needs=body("ab"))
    await leader.send("other 1", WAIT, needs=body("x"))
    if other_client == "has left":
        await leader.send("other 1", LEAVE)
    await asyncio.sleep(LONG_GRANT)
    await leader.send("slow 1", GUARD, 1)
    assert await leader.was_moved("slow 1") == is_moved


@in_virtual_time
async def test_later_waiters_of_the_client_go_along_only_if_they_would_overtake_a_moved_one():
    leader = Leader()
    line = {
        "slow holder": "a",
        "slow follower": "ab",
        "other c": "c",
        "slow behind c": "bc",
        "other d": "d",
        "slow behind d": "d",
        "other behind all": "b",
    }
    for name, keys in line.items():
        await leader.send(name, needs=body(keys))
    await asyncio.sleep(LONG_GRANT)
    await leader.send("slow holder", LEAVE)
    moved = [name for name in list(line)[1:] if await leader.was_moved(name)]
    assert moved == ["slow follower", "slow behind c"]
    assert (await leader.send("other behind all"))[0] is FREE and len(leader.wait_queue) == len(line) - 1


@in_virtual_time
async def test_moved_waiters_are_ordered_by_the_time_at_which_they_first_joined():
    leader = Leader()
    for name in ("slow holder", "slow older", "slow younger", "other 1"):
        await leader.send(name)
        await asyncio.sleep(0.001)
    await leader.send("slow older", ticket=9)
    await asyncio.sleep(LONG_GRANT)
    await leader.send("slow holder", LEAVE)
    assert TICKET_GAP < await leader.ticket("slow older") < await leader.ticket("slow younger")


@pytest.mark.parametrize(
    ("follower_ticket", "new_ticket", "goes_along"),
    [(2, 2 + TICKET_GAP // 2, True), (2, 1 + TICKET_GAP // 2, False), (TICKET_GAP, TICKET_GAP, False)],
    ids=["a move to the end", "only a higher ticket", "the follower was moved first"],
)
@in_virtual_time
async def test_followers_go_along_only_if_another_group_has_moved_a_waiter_past_them(
    follower_ticket, new_ticket, goes_along
):
    leader = Leader()
    await leader.send("slow 1", ticket=1)
    await leader.send("slow 2", ticket=follower_ticket)
    await leader.send("slow 1", ticket=new_ticket)
    assert await leader.ticket("slow 2") == (new_ticket + 1 if goes_along else follower_ticket)


# ---- Grants that run out


async def let_grant_run_out(leader, *staying):
    """Wait until the current grant has run out, while these waiters keep their places."""
    await asyncio.sleep(0.6 * GRANT_SECONDS)
    await leader.join(*staying)
    await asyncio.sleep(0.5 * GRANT_SECONDS)


@in_virtual_time
async def test_a_grant_that_runs_out_drops_the_waiters_of_its_client_with_tickets_behind_the_others():
    leader = Leader()
    await leader.join("slow 1", "slow 2", "other 1")
    await asyncio.sleep(0.8 * GRANT_SECONDS)
    own, other = await leader.start("slow 2", WAIT, 2), await leader.start("other 1", WAIT, 3)
    assert (await own, await other, world_time()) == ((DROPPED, 4), (GRANTED, 3), GRANT_SECONDS)


@in_virtual_time
async def test_waiters_without_a_connection_do_not_count_as_one_client():
    leader = Leader()
    await leader.join("first", "second")
    await let_grant_run_out(leader, "second")
    assert await leader.send("second") == (FREE, 2)


@in_virtual_time
async def test_a_waiter_is_dropped_when_the_second_grant_ahead_of_it_runs_out():
    leader = Leader()
    await leader.join("one 1", "two 1", "patient 1")
    await let_grant_run_out(leader, "two 1", "patient 1")
    assert await leader.send("two 1") == (FREE, 2)
    assert await leader.send("patient 1", ticket=7) == (WAITING, 7)
    await let_grant_run_out(leader, "patient 1")
    assert not len(leader.wait_queue)


@in_virtual_time
async def test_a_waiter_that_disappears_before_its_grant_costs_its_client_nothing():
    leader = Leader()
    await leader.join("other 1", "client 1", "client 2")
    await let_grant_run_out(leader, "other 1", "client 2")
    assert await leader.send("client 2") == (WAITING, 3) and await leader.send("client 3") == (WAITING, 4)


@in_virtual_time
async def test_a_grant_that_runs_out_while_nobody_waits_begins_no_probation():
    leader = Leader()
    await leader.send("slow 1")
    await let_grant_run_out(leader)
    assert await leader.send("slow 2") == (FREE, 2)


async def overrun(leader, key):
    """Let a grant of the client "slow" run out, while another client waits for this key."""
    await leader.send("slow holder", ticket=1, needs=body(key))
    await leader.send("other waiter", needs=body(key))
    await let_grant_run_out(leader, "other waiter")
    await leader.send("other waiter", LEAVE)


async def is_on_probation(leader, key):
    outcome, _ = await leader.send("slow new", needs=body(key))
    await leader.send("slow new", LEAVE)
    return outcome is DROPPED


@in_virtual_time
async def test_probation_spares_a_transaction_that_is_in_the_queue_or_has_a_ticket():
    leader = Leader()
    await overrun(leader, "a")
    await leader.send("slow in line", needs=body("x"))
    assert (await leader.send("slow in line", needs=body("a")))[0] is FREE
    assert (await leader.send("slow with ticket", ticket=99))[0] is WAITING
    assert await is_on_probation(leader, "a")


@in_virtual_time
async def test_a_transaction_on_probation_gets_a_ticket_with_which_it_may_return():
    leader = Leader()
    await overrun(leader, "a")
    outcome, ticket = await leader.send("slow new")
    assert outcome is DROPPED and await leader.send("slow new", WAIT, ticket) == (FREE, ticket)


@in_virtual_time
async def test_each_probation_of_a_client_ends_at_its_own_time():
    leader = Leader()
    await overrun(leader, "a")
    await overrun(leader, "b")
    await asyncio.sleep(PROBATION_SECONDS - GRANT_SECONDS)
    assert not await is_on_probation(leader, "a") and await is_on_probation(leader, "b")


@in_virtual_time
async def test_the_memory_for_probations_is_bounded_and_is_reused(monkeypatch):
    monkeypatch.setattr(fairness, "MAX_PROBATION_BYTES", KEY_BYTES)
    leader = Leader()
    for _ in range(2):
        await overrun(leader, "a")
        await overrun(leader, "b")
        assert await is_on_probation(leader, "a") and not await is_on_probation(leader, "b")
        await asyncio.sleep(PROBATION_SECONDS)


@in_virtual_time
async def test_nothing_of_a_connection_is_kept_after_its_probation():
    class Connection: ...

    leader, connections = Leader(), weakref.WeakSet()

    async def join_on_new_connection():
        connections.add(connection := Connection())
        CONNECTION.set(connection)
        await leader.wait_queue.serve(Request(JOIN, b"slow", 0, pack(body("a"))))

    await asyncio.create_task(join_on_new_connection())
    await leader.send("other 1")
    await let_grant_run_out(leader, "other 1")
    assert connections
    await asyncio.sleep(PROBATION_SECONDS)
    assert not connections
