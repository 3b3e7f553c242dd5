"""What a transaction's ticket requests from a leader, and when it does without a grant."""

import asyncio

import pytest

from shardkv.client.core.commit.covers import MAX_BYTES, MAX_COVERS, MAX_EXACT, cover, pack_footprint
from shardkv.client.core.commit.tickets import (
    MAX_KEYS,
    RECHECK_SECONDS,
    QueueTicket,
    footprint_of,
)
from shardkv.client.core.operations import DETACHED, Operation
from shardkv.shardctrler.shard_map import Config, Group, Shard
from shardkv.wire.calls import Code, ok_reply, reject
from shardkv.wire.kv.frames import EXPIRE, PUT, WITH_TTL
from shardkv.wire.kv.transactions import Body, unpack
from shardkv.wire.kv.wait_queue import (
    GRANT_SECONDS,
    READ_COVER,
    WIDE_GRANT_SECONDS,
    WRITE_COVER,
    Action,
    Outcome,
    pack_checksums,
    pack_reply,
    write_checksum,
)
from tests.client.core.commit.granting_leader import FREE, NARROW, WIDE, Leader, keys, writing
from tests.sim.environment.virtual_time import in_virtual_time

# ---- Footprints


def tags_in(footprint):
    return [tag for _, _, tag in unpack(footprint).ranges]


@pytest.mark.parametrize(("count", "is_exact"), [(MAX_EXACT, True), (MAX_EXACT + 1, False)])
def test_a_footprint_is_exact_up_to_a_number_of_keys_and_ranges(count, is_exact):
    footprint = pack_footprint([b"w"], keys(count - 2), [(b"x", b"y")])
    assert set(tags_in(footprint)) == ({b""} if is_exact else {READ_COVER})


@pytest.mark.parametrize(("excess_bytes", "is_exact"), [(0, True), (1, False)])
def test_a_footprint_is_exact_up_to_a_size(excess_bytes, is_exact):
    reads = [key.ljust(MAX_BYTES // 32) for key in keys(32)]
    reads[0] += bytes(excess_bytes)
    assert (tags_in(pack_footprint([], reads, [])) == []) == is_exact


@pytest.mark.parametrize(("count", "covers"), [(MAX_COVERS, 0), (MAX_COVERS + 1, MAX_COVERS)])
def test_writes_get_covers_only_if_the_footprint_cannot_name_them_all(count, covers):
    footprint = pack_footprint(keys(count, b"w"), keys(MAX_EXACT), [])
    assert tags_in(footprint).count(WRITE_COVER) == covers and len(unpack(footprint).writes) == MAX_COVERS


@pytest.mark.parametrize(
    ("ranges", "merged"),
    [
        ([(b"a", b"b"), (b"c", b"d")], [(b"a", b"b"), (b"c", b"d")]),
        ([(b"a", b"b"), (b"b", b"c")], [(b"a", b"c")]),
        ([(b"a", b"c"), (b"b", b"d")], [(b"a", b"d")]),
        ([(b"a", b"d"), (b"b", b"c")], [(b"a", b"d")]),
        ([(b"a", b"c"), (b"b", b"")], [(b"a", b"")]),
        ([(b"a", b""), (b"b", b"c")], [(b"a", b"")]),
    ],
    ids=["apart", "adjacent", "overlapping", "nested", "unbounded last", "unbounded first"],
)
def test_ranges_that_touch_get_one_cover(ranges, merged):
    assert cover(ranges, 2) == merged


# ---- Waiting for a grant


@pytest.mark.parametrize(("count", "action"), [(MAX_KEYS, Action.WAIT), (MAX_KEYS + 1, Action.GUARD)])
@in_virtual_time
async def test_a_transaction_with_many_keys_or_ranges_always_requests_a_guard(count, action):
    leader = Leader()
    await leader.grant_for(writing(*keys(count)))
    await leader.grant_for(Body(ranges=tuple((key, key + b"!", b"") for key in keys(count))))
    assert leader.actions == [action, action]


@pytest.mark.parametrize(("body", "grant_seconds"), [(NARROW, GRANT_SECONDS), (WIDE, WIDE_GRANT_SECONDS)])
@pytest.mark.parametrize("excess_seconds", [0, 0.001])
@in_virtual_time
async def test_an_attempt_that_outlasted_its_grant_is_not_followed_by_another_grant(
    body, grant_seconds, excess_seconds
):
    leader = Leader()
    ticket = await leader.grant_for(body)
    await asyncio.sleep(grant_seconds + excess_seconds)
    assert await ticket.wait(footprint_of(body), 10) == (not excess_seconds)


@in_virtual_time
async def test_keys_that_no_group_serves_give_no_grant():
    leader = Leader()
    leader.router.config = Config(1)
    assert not (await leader.grant_for(NARROW)).has_grant and not leader.requests


@in_virtual_time
async def test_nothing_joins_a_queue_after_the_transaction_has_left_or_the_clerk_was_closed():
    leader = Leader()
    ticket = QueueTicket(leader.client)
    ticket.leave()
    assert not await ticket.wait(footprint_of(NARROW), 10)
    leader.client.close()
    assert not (await leader.grant_for(NARROW)).has_grant and not leader.requests


@pytest.mark.parametrize("code", [Code.DENIED, Code.BAD_REQUEST])
@in_virtual_time
async def test_a_group_that_rejects_a_narrow_ticket_is_not_asked_again_for_a_while(code):
    leader = Leader()
    leader.reply = reject(code, "no")
    assert [(await leader.grant_for(NARROW)).is_rejected for _ in range(2)] == [True, True]
    assert len(leader.requests) == 1
    leader.reply = FREE
    await asyncio.sleep(RECHECK_SECONDS)
    assert (await leader.grant_for(NARROW)).has_grant


@in_virtual_time
async def test_a_wide_ticket_is_rejected_by_a_server_without_a_wait_queue():
    leader = Leader()
    leader.reply = reject(Code.BAD_REQUEST, "a group has no call 'kv.reserve'")
    assert (await leader.grant_for(WIDE)).is_rejected


@pytest.mark.parametrize(
    ("body", "reply"),
    [(NARROW, ok_reply(pack_reply(Outcome.WAITING, 1))), (WIDE, reject(Code.NOT_LEADER, ""))],
    ids=["narrow and waiting", "wide and without a leader"],
)
@in_virtual_time
async def test_a_ticket_follows_its_keys_to_another_group(body, reply):
    leader = Leader()

    def receive(address, method, payload, timeout, on_reply):
        leader.router.config = Config.of(2, [Shard(1, b"", b"", 2, 2, 2)], [Group(2, ("g:2",))])
        leader.router.learn_addresses(2, ("g:2",))
        asyncio.get_running_loop().call_later(0.1, on_reply, FREE if address == "g:2" else reply)

    leader.client.send_request = receive
    assert (await leader.grant_for(body)).has_grant


# ---- Committing


@in_virtual_time
async def test_only_a_transaction_that_has_lost_despite_its_guard_pauses_during_its_grant():
    ticket, now = QueueTicket(Leader().client), asyncio.get_running_loop().time
    has_paused = []
    for guard in (False, True, True, True, False, True):
        began = now()
        assert await ticket.wait(footprint_of(NARROW), 10, guard)
        has_paused.append(0.02 <= now() - began < 0.051)
    assert has_paused == [False, False, True, True, False, False]


@pytest.mark.parametrize(
    ("reserved", "committed", "checksums"),
    [(WIDE, WIDE, pack_checksums(WIDE.writes)), (WIDE, None, b""), (NARROW, NARROW, b"")],
    ids=["wide", "wide without a body", "narrow"],
)
@in_virtual_time
async def test_only_a_wide_commit_opens_its_guard_with_checksums(reserved, committed, checksums):
    leader = Leader()
    ticket = await leader.grant_for(reserved, guard=True)
    await ticket.open_guard(committed)
    assert (leader.requests[-1].action, leader.requests[-1].footprint) == (Action.COMMIT, checksums)


@pytest.mark.parametrize("body", [NARROW, WIDE], ids=["narrow", "wide"])
@in_virtual_time
async def test_a_write_for_which_a_commit_may_wait_needs_no_grant_of_its_own(body):
    leader = Leader()
    same_key = writing(body.writes[-1][1])
    ticket = await leader.grant_for(body)
    assert not leader.client.is_granted(same_key)
    await ticket.begin_commit(body)
    assert leader.client.is_granted(same_key) and not leader.client.is_granted(writing(b"other"))


@pytest.mark.parametrize("is_behind_a_write", [False, True])
@in_virtual_time
async def test_a_commit_takes_out_of_the_queue_only_the_writes_that_it_waits_for(is_behind_a_write):
    leader = Leader()
    committing = await leader.grant_for(NARROW)
    during_its_grant = await leader.grant_for(NARROW, is_for_commit=True)
    leader.reply = None
    earlier_write, other_write, transaction = [
        asyncio.create_task(leader.grant_for(body, is_for_commit=is_for_commit))
        for body, is_for_commit in [(NARROW, True), (writing(b"other"), True), (NARROW, False)]
    ]
    await asyncio.sleep(0.01)
    if is_behind_a_write:
        leader.unfinished_writes[b"k"] = Operation(PUT, b"k", b"", 0.0, DETACHED)
    await committing.begin_commit(NARROW)
    await asyncio.sleep(0.01)
    assert earlier_write.done() == is_behind_a_write
    assert during_its_grant.has_grant and not other_write.done() and not transaction.done()


@in_virtual_time
async def test_a_slow_commit_does_not_cost_the_next_grant():
    ticket = await Leader().grant_for(NARROW)
    await ticket.begin_commit(NARROW)
    await asyncio.sleep(2 * GRANT_SECONDS)
    assert await ticket.wait(footprint_of(NARROW), 10)


@in_virtual_time
async def test_a_commit_to_any_key_of_the_clerks_wide_transaction_queues_until_that_has_left():
    leader, last_key = Leader(), writing(WIDE.writes[-1][1])
    ticket = await leader.grant_for(WIDE)
    ticket.on_conflict(footprint_of(WIDE))
    assert leader.client.is_hot(last_key) and not leader.client.is_hot(writing(b"other"))
    ticket.leave()
    assert not leader.client.is_hot(last_key)


@pytest.mark.parametrize(("kind", "is_recognized"), [(PUT, False), (WITH_TTL, True), (EXPIRE, True)])
def test_the_checksum_of_a_write_survives_only_the_rounding_of_a_ttl(kind, is_recognized):
    assert (write_checksum(kind, b"k", b"1") == write_checksum(kind, b"k", b"2")) == is_recognized
