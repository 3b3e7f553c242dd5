"""How a ticket polls the leaders of its groups, and what a clerk remembers about contended keys."""

import asyncio

import pytest

from shardkv.client.core.commit import tickets
from shardkv.client.core.commit.tickets import (
    BACKOFF_SECONDS,
    MAX_KEYS,
    QueueTicket,
    call_on_loop,
    footprint_of,
)
from shardkv.client.core.operations import DETACHED, Operation
from shardkv.client.core.runtime import forks
from shardkv.client.txn.interruptions import WaitGuard
from shardkv.wire.calls import Code, ok_reply, reject
from shardkv.wire.kv.frames import PUT
from shardkv.wire.kv.transactions import unpack
from shardkv.wire.kv.wait_queue import GRANT_SECONDS, NO_TICKET, Outcome, pack_reply
from tests.client.core.commit.scripted_transactions import (
    BOTH,
    DROPPED,
    FREE,
    GRANTED,
    LOST,
    RTT,
    WAITING,
    Queues,
    body_of,
    now,
    numbered_keys,
)
from tests.sim.environment.virtual_time import in_virtual_time

ONE_KEY = body_of([b"a"])
WIDE = body_of(numbered_keys(MAX_KEYS + 1))
NO_LEADER = reject(Code.NOT_LEADER)


# ---- Hot keys


@pytest.mark.parametrize(
    ("lost_at", "writes", "reads"),
    [
        (b"w2", (b"w2", b"both"), (b"both",)),
        (b"r", (b"both",), (b"r", b"both")),
        (b"elsewhere", (b"both", b"w1"), (b"both",)),
    ],
)
def test_a_wide_footprint_prefers_the_key_of_the_conflict_and_then_updated_keys(
    monkeypatch, lost_at, writes, reads
):
    monkeypatch.setattr(tickets, "MAX_KEYS", 2)
    footprint = footprint_of(body_of([b"w1", b"w2", b"both"], [b"r", b"both"]), lost_at)
    assert (footprint.writes, footprint.reads) == (writes, reads)


@pytest.mark.parametrize(
    ("body", "waits"),
    [
        (body_of([b"hot"]), True),
        (body_of([b"hot"], reads=[b"cold"]), True),
        (body_of([b"cold"]), False),
        (body_of([b"hot"], reads=[b"hot"]), False),
        (body_of([b"hot"], ranges=[(b"a", b"b")]), False),
    ],
)
@in_virtual_time
async def test_a_commit_to_a_hot_key_queues_first_unless_its_reads_would_become_stale(body, waits):
    client = Queues().client
    client.remember(footprint_of(body_of([b"hot"])))
    assert client.should_wait_first(body) == waits


@in_virtual_time
async def test_a_clerk_remembers_only_the_most_recently_contended_keys(monkeypatch):
    monkeypatch.setattr(tickets, "MAX_HOT_KEYS", 2)
    client = Queues().client
    for key in (b"a", b"b", b"a", b"c"):
        client.remember(footprint_of(body_of([key])))
    assert [client.is_hot(body_of([key])) for key in (b"a", b"b", b"c")] == [True, False, True]


@pytest.mark.parametrize(
    ("replies", "has_waited"), [([FREE], False), ([GRANTED], True), ([WAITING, FREE], True)]
)
@in_virtual_time
async def test_a_key_becomes_hot_when_others_were_ahead_in_its_queue(replies, has_waited):
    queues = Queues()
    queues.replies[1] = list(replies)
    ticket = await queues.join(ONE_KEY)
    assert ticket.has_grant
    assert ticket.has_waited == has_waited
    ticket.leave()
    assert queues.client.is_hot(ONE_KEY) == has_waited


@pytest.mark.parametrize(("reply", "stays_hot"), [(FREE, False), (DROPPED, True)])
@in_virtual_time
async def test_a_key_stays_hot_until_a_transaction_finds_its_queue_empty(reply, stays_hot):
    queues = Queues()
    queues.client.remember(footprint_of(ONE_KEY))
    queues.replies[1] = [reply]
    ticket = await queues.join(ONE_KEY)
    ticket.leave()
    assert queues.client.is_hot(ONE_KEY) == stays_hot


@in_virtual_time
async def test_the_keys_of_a_wide_transaction_stay_hot_when_another_one_leaves():
    queues = Queues()
    other_body = body_of(numbered_keys(MAX_KEYS + 1, b"other"))
    queues.replies[1] = [GRANTED]
    await queues.join(WIDE)
    other = await queues.join(other_body)
    other.leave()
    await queues.join(body_of([b"z"]))
    assert queues.client.is_hot(body_of(WIDE.keys[-1:]))
    assert not queues.client.is_hot(body_of([other_body.keys[-1], b"z"]))


# ---- Polling


@in_virtual_time
async def test_each_group_gets_its_own_share_of_the_footprint():
    queues = Queues()
    await queues.join(body_of([b"a", b"z"], [b"b", b"y"], [(b"", b"c"), (b"n", b"o")]))
    assert {poll.gid: unpack(poll.request.footprint) for poll in queues.polls} == {
        1: body_of([b"a"], [b"b"], [(b"", b"c")]),
        2: body_of([b"z"], [b"y"], [(b"n", b"o")]),
    }


@pytest.mark.parametrize("body", [WIDE, body_of(reads=WIDE.keys)], ids=["writes", "reads"])
@in_virtual_time
async def test_a_wide_transaction_queues_for_all_of_its_keys(body):
    queues = Queues()
    await queues.join(body)
    assert unpack(queues.polls[0].request.footprint).keys == WIDE.keys


@in_virtual_time
async def test_a_ticket_loads_the_shard_map_first():
    queues = Queues()
    config, queues.router.config = queues.router.config, None

    async def load_map(timeout):
        queues.router.config = config

    queues.client.load_map = load_map
    assert (await queues.join(ONE_KEY)).has_grant


@in_virtual_time
async def test_a_transaction_waits_in_all_groups_with_its_highest_ticket():
    queues = Queues()
    queues.replies[1] = [ok_reply(pack_reply(Outcome.WAITING, 7)), GRANTED]
    assert (await queues.join(BOTH)).has_grant
    assert queues.actions(1) == queues.actions(2) == "JOIN WAIT"
    assert [poll.request.ticket for poll in queues.polls] == [NO_TICKET, NO_TICKET, 7, 7]


@pytest.mark.parametrize(("guard", "actions"), [(False, "JOIN"), (True, "JOIN GUARD COMMIT")])
@in_virtual_time
async def test_joining_empty_queues_is_enough_unless_the_transaction_needs_a_guard(guard, actions):
    queues = Queues()
    ticket = await queues.join(BOTH, guard)
    await ticket.begin_commit(BOTH)
    assert ticket.has_grant
    assert queues.actions(1) == queues.actions(2) == actions


@in_virtual_time
async def test_a_transaction_leaves_the_other_queues_while_one_group_has_no_leader():
    queues = Queues()
    queues.replies[2] = [NO_LEADER, NO_LEADER, FREE]
    assert (await queues.join(BOTH)).has_grant
    assert queues.actions(1) == "JOIN LEAVE WAIT"
    assert queues.actions(2) == "JOIN JOIN JOIN WAIT"


@pytest.mark.parametrize("leader", ["b:1", "c:1"])
@in_virtual_time
async def test_a_redirect_is_followed_at_once(leader):
    queues = Queues()
    queues.replies[1] = [reject(Code.NOT_LEADER, leader), WAITING, GRANTED]
    assert (await queues.join(ONE_KEY)).has_grant
    assert [poll.address for poll in queues.polls] == ["a:1", leader, leader]
    assert now() == 3 * RTT
    queues.router.refresh.assert_not_called()


@in_virtual_time
async def test_a_second_failure_causes_a_backoff_and_a_refresh_of_the_map():
    queues = Queues()
    queues.replies[1] = [NO_LEADER, NO_LEADER, FREE]
    assert (await queues.join(ONE_KEY)).has_grant
    assert now() > BACKOFF_SECONDS[0] / 2
    queues.router.refresh.assert_called_once()


@pytest.mark.parametrize(("reply", "actions"), [(DROPPED, "JOIN LEAVE"), (reject(Code.BUSY), "JOIN")])
@in_virtual_time
async def test_a_transaction_that_one_group_rejects_leaves_all_queues(reply, actions):
    queues = Queues()
    queues.replies[2] = [reply, FREE]
    ticket = await queues.join(BOTH, guard=True)
    await ticket.open_guard()
    assert not ticket.has_grant
    assert not ticket.is_rejected
    assert (queues.actions(1), queues.actions(2)) == ("JOIN LEAVE", actions)


@in_virtual_time
async def test_a_group_without_known_addresses_gives_no_grant():
    queues = Queues()
    queues.router.addresses = lambda gid: ()
    assert not (await queues.join(ONE_KEY)).has_grant
    assert not queues.polls


@pytest.mark.parametrize(("timeout", "actions"), [(0, ""), (4, "WAIT LEAVE")])
@in_virtual_time
async def test_a_wait_takes_at_most_half_of_the_timeout(timeout, actions):
    queues = Queues()

    async def is_loaded(timeout): ...

    queues.client.load_map = is_loaded
    queues.replies[1] = [LOST]
    assert not (await queues.join(ONE_KEY, timeout=timeout)).has_grant
    assert now() == timeout / 2
    assert queues.actions() == actions


# ---- Committing and leaving


@pytest.mark.parametrize(("guard", "actions"), [(False, "WAIT"), (True, "GUARD COMMIT JOIN")])
@in_virtual_time
async def test_a_commit_ends_its_guard_for_an_earlier_write_of_its_clerk(guard, actions):
    queues = Queues()
    queues.unfinished_writes[b"a"] = Operation(PUT, b"a", b"", 0.0, DETACHED)
    ticket = await queues.join(ONE_KEY, guard)
    await ticket.begin_commit(ONE_KEY)
    assert queues.actions() == actions


@in_virtual_time
async def test_a_silent_leader_delays_a_commit_by_at_most_half_of_its_timeout():
    queues = Queues()
    queues.unfinished_writes[b"a"] = Operation(PUT, b"a", b"", 0.0, DETACHED)
    ticket = await queues.join(ONE_KEY, guard=True)
    queues.replies[1], began = [LOST], now()
    await ticket.begin_commit(ONE_KEY, timeout=0.1)
    assert now() - began == pytest.approx(0.05)
    assert queues.actions() == "GUARD COMMIT JOIN"


@pytest.mark.parametrize(
    ("guard", "key", "overtakes"), [(True, b"a", True), (True, b"b", False), (False, b"a", False)]
)
@in_virtual_time
async def test_only_a_guarded_commit_overtakes_and_only_writes_known_to_be_later(guard, key, overtakes):
    queues, body = Queues(), body_of([key])
    ticket = await queues.join(ONE_KEY, guard)
    queues.unfinished_writes[key] = Operation(PUT, key, b"", 0.0, DETACHED)
    await ticket.begin_commit(body)
    assert queues.client.may_overtake(body) == overtakes
    assert not queues.client.may_overtake(body_of([key]))


@in_virtual_time
async def test_each_wait_begins_a_new_attempt():
    queues = Queues()
    body = body_of(reads=[b"a"])
    queues.replies[1] = [GRANTED, FREE]
    ticket = await queues.join(body)
    await ticket.begin_commit(body)
    assert queues.client.is_granted(body)

    assert await ticket.wait(footprint_of(body), 10)
    assert not queues.client.is_granted(body)
    assert not ticket.has_waited

    await asyncio.sleep(2 * GRANT_SECONDS)  # Unlike the first attempt, this one outlasts its grant.
    assert not await ticket.wait(footprint_of(body), 10)


@in_virtual_time
async def test_leaving_ends_the_grant_once():
    queues = Queues()
    ticket = await queues.join(ONE_KEY)
    await ticket.begin_commit(ONE_KEY)
    for _ in range(2):
        await call_on_loop(ticket.leave)
    assert not ticket.has_grant
    assert not queues.client.is_granted(ONE_KEY)
    assert queues.actions() == "WAIT LEAVE"


@in_virtual_time
async def test_closing_the_clerk_ends_a_wait_at_once():
    queues = Queues()
    queues.replies[1] = [LOST]
    asyncio.get_running_loop().call_later(1, queues.client.close)
    assert not (await queues.join(ONE_KEY)).has_grant
    assert now() == 1
    assert queues.actions() == "WAIT LEAVE"


@in_virtual_time
async def test_a_forked_child_does_not_end_the_grant_of_its_parent(monkeypatch):
    queues = Queues()
    ticket = await queues.join(ONE_KEY)
    monkeypatch.setattr(forks, "generation", forks.generation + 1)
    ticket.leave()
    assert queues.actions() == "WAIT"


@in_virtual_time
async def test_a_ticket_leaves_when_its_interrupted_transaction_is_collected():
    queues = Queues()
    guard = WaitGuard()
    guard.adopt(await queues.join(ONE_KEY), asyncio.get_running_loop())
    await asyncio.sleep(RTT)
    assert queues.actions() == "WAIT"
    del guard
    await asyncio.sleep(RTT)
    assert queues.actions() == "WAIT LEAVE"


@pytest.mark.parametrize(("limit", "waits"), [(1, True), (2, False)])
@in_virtual_time
async def test_tickets_beyond_a_limit_wait_inside_the_clerk(monkeypatch, limit, waits):
    monkeypatch.setattr(tickets, "MAX_TICKETS", limit)
    seconds = 0.2  # The wait for other keys is limited.
    queues = Queues()
    first = QueueTicket(queues.client)
    for _ in range(2):  # A second attempt keeps the slot of the first.
        assert await first.wait(footprint_of(ONE_KEY), 10)
    asyncio.get_running_loop().call_later(seconds, first.leave)
    second = await queues.join(body_of([b"b"]))
    assert second.has_grant
    assert second.has_waited == waits
    assert (now() > seconds) == waits
