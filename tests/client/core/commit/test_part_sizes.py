"""The clerk predicts which parts the servers can hold, and divides a transaction accordingly."""

import pytest

from shardkv.client.core.commit.part_sizes import (
    MAX_UNSPLIT_BYTES,
    PART_FILL_BYTES,
    PartsTooLarge,
    find_excess,
    fits_one_operation,
    held_bytes,
)
from shardkv.client.core.commit.participants import split_to_fit
from shardkv.client.core.operations import IdempotentTransaction
from shardkv.client.errors import (
    DeadlineExceeded,
    OutcomeUnknown,
    PermissionDenied,
    TransactionConflict,
    TransactionTooLarge,
    ValueTooLarge,
)
from shardkv.state.txn.participant import PREPARED, Participant, ShardParticipants
from shardkv.state.txn.single_group import evaluate
from shardkv.wire.kv.frames import APPEND, DELETE, EXPIRE, PUT, WITH_TTL, Limits, Status
from shardkv.wire.kv.transactions import (
    MAX_PART_KEYS,
    MAX_PARTICIPANT_BYTES,
    MAX_PARTS,
    MAX_SHARD_BYTES,
    PARTICIPANT_OVERHEAD_BYTES,
    PUT_KEEP_TTL,
    Body,
    ParticipantList,
    ParticipantStatus,
    unpack_prepare,
)
from shardkv.wire.kv.ttl import pack_ttl, pack_with_ttl
from tests.client.core.commit.scripted_transactions import (
    COMMITTED,
    DONE,
    LOCKED,
    LOST,
    UNSENT,
    YES,
    ScriptedClerk,
    body_of,
    numbered_keys,
)
from tests.sim.environment.virtual_time import in_virtual_time

MIB = 1 << 20
TOO_LARGE = bytes([ParticipantStatus.NO, Status.VALUE_TOO_LARGE]) + b"k0000"
IDENTITY = b"s" * 16, 1, 5


def expiring(keys):
    return Body(writes=tuple((EXPIRE, key, pack_ttl(5000)) for key in keys))


def participant_of(body, stored, spans=((b"k", b"k\0"),)):
    changes = evaluate(body, stored.get, lambda start, end: (), 16 * MIB, is_full=True).changes
    reads = tuple(key for key, _ in body.expected if key not in changes)
    return Participant(b"", 1, ParticipantList(1, spans), 0, PREPARED, changes, reads, ())


def excess_of(pieces, value_sizes, max_bytes=MIB, shard_of=lambda key: 1):
    return find_excess(pieces, 3, value_sizes, max_bytes, shard_of)


# ---- The prediction


WRITES = [
    (PUT, b"k", b"1"),
    (PUT_KEEP_TTL, b"k", b"22"),
    (WITH_TTL, b"k", pack_with_ttl(5000, PUT, b"333")),
    (APPEND, b"k", b"4444"),
    (EXPIRE, b"k", pack_ttl(5000)),
    (DELETE, b"k", b""),
]


def test_the_held_bytes_are_those_of_the_servers_participant():
    for writes in [(first, second) for first in WRITES for second in WRITES]:
        body = Body(((b"k", b"stored value"), (b"read", None)), (), writes)
        size = participant_of(body, {b"k": b"stored value"}).size
        assert size == PARTICIPANT_OVERHEAD_BYTES + 3 + sum(held_bytes(body, {b"k": 12}).values())


@pytest.mark.parametrize("excess_bytes", [0, 1])
def test_a_value_is_sent_in_one_operation_exactly_if_no_part_can_hold_it(excess_bytes):
    body = Body(writes=((PUT, b"k", bytes(MAX_PARTICIPANT_BYTES - 1004 + excess_bytes)),))
    has_space = ShardParticipants().has_space(participant_of(body, {}).size)
    assert has_space == (not excess_bytes)
    assert fits_one_operation(body, MIB) == (not has_space)
    assert (excess_of([body], {}, 16 * MIB) is None) == has_space


@pytest.mark.parametrize("excess", [0, 1])
def test_a_transaction_fits_one_operation_only_up_to_its_size_and_key_limits(excess):
    def with_size(size):
        return Body(writes=((PUT, b"k", bytes(size - body_of([b"k"]).size)),))

    assert fits_one_operation(with_size(100 + excess), 100) == (not excess)
    assert fits_one_operation(with_size(MAX_UNSPLIT_BYTES + excess), MIB) == (not excess)
    assert fits_one_operation(body_of(numbered_keys(MAX_PART_KEYS + excess)), MIB) == (not excess)


@pytest.mark.parametrize("excess_bytes", [0, 1])
def test_a_shard_accepts_the_part_that_takes_it_over_its_limit(excess_bytes):
    keys = numbered_keys(17)
    value_sizes = dict.fromkeys(keys, MAX_SHARD_BYTES // 16 - PARTICIPANT_OVERHEAD_BYTES - 3 - len(keys[0]))
    value_sizes[keys[0]] += excess_bytes
    pieces = [expiring([key]) for key in keys]
    assert (excess_of(pieces, value_sizes) is None) == (not excess_bytes)
    assert excess_of(pieces, value_sizes, shard_of=lambda key: key == keys[0]) is None


@pytest.mark.parametrize(("max_bytes", "puts", "fits"), [(MIB, 7, True), (MIB, 8, False), (3 * MIB, 11, True)])
def test_the_request_of_a_part_must_fit_into_a_frame(max_bytes, puts, fits):
    body = Body(writes=((PUT, b"k", bytes(MIB)),) * puts)
    assert (excess_of([body], {}, max_bytes) is None) == fits


@pytest.mark.parametrize(("excess_bytes", "counts"), [(0, [2, 2]), (1, [1] * 4)])
def test_a_piece_has_room_for_the_values_that_it_expires(excess_bytes, counts):
    keys = numbered_keys(4)
    value_sizes = dict.fromkeys(keys, PART_FILL_BYTES // 2 - expiring(keys[:1]).size + excess_bytes)
    assert [piece.count for piece in split_to_fit(expiring(keys), MIB, value_sizes)] == counts


# ---- The coordinator


def clerk_with_values(keys, size, **layout):
    clerk = ScriptedClerk(**layout)
    value = bytes(size)
    clerk.values.update({key: [value] for key in keys})
    return clerk


@pytest.mark.parametrize(("key_bytes", "parts"), [(4000, MAX_PARTS), (Limits().key_bytes + 1, 2)])
@in_virtual_time
async def test_the_shards_of_a_group_share_a_part_if_the_lists_would_be_too_long(key_bytes, parts):
    keys = [key.ljust(key_bytes, b"x") for key in numbered_keys(MAX_PARTS)]
    clerk = ScriptedClerk(split_keys=keys[1:])
    assert (await clerk.run(body_of(keys * 2 + keys[:2] * 2), max_bytes=MIB)).outcome == DONE
    assert len(clerk.sent("PREPARE")) == parts


@pytest.mark.parametrize(("count", "parts"), [(MAX_PARTS, MAX_PARTS), (MAX_PARTS + 1, 11)])
@in_virtual_time
async def test_parts_grow_only_if_there_would_be_too_many(count, parts):
    clerk = ScriptedClerk()
    body = Body(writes=tuple((PUT, key, bytes(280)) for key in numbered_keys(count)))
    assert (await clerk.run(body, max_bytes=1000)).outcome == DONE
    assert len(clerk.sent("PREPARE")) == parts


@in_virtual_time
async def test_a_part_that_is_too_large_is_divided_by_the_stored_values():
    keys = numbered_keys(10)
    clerk = clerk_with_values(keys, MIB)
    clerk.votes[keys[0]] = [TOO_LARGE, YES]
    assert (await clerk.run(expiring(keys))).outcome == DONE
    assert [prepare.key for prepare in clerk.sent("PREPARE")] == [keys[0], keys[0], keys[6]]


@pytest.mark.parametrize(("body", "attempts"), [(expiring([b"k0000"]), 2), (body_of([b"k0000"]), 1)])
@in_virtual_time
async def test_a_value_that_is_really_too_large_is_reported(body, attempts):
    clerk = ScriptedClerk()
    clerk.votes[b"k0000"] = [TOO_LARGE]
    assert isinstance((await clerk.run(body)).outcome, ValueTooLarge)
    assert len(clerk.sent("PREPARE")) == attempts


@pytest.mark.parametrize(("parts", "reads"), [(8, 0), (9, 9 * MAX_PART_KEYS)])
@in_virtual_time
async def test_a_locked_key_leads_to_reads_only_if_the_parts_could_fill_a_shard(parts, reads):
    clerk = ScriptedClerk()
    clerk.votes[b"k0000"] = [LOCKED, LOCKED, YES]
    assert (await clerk.run(expiring(numbered_keys(parts * MAX_PART_KEYS)))).outcome == DONE
    assert len(clerk.sent("GET")) == reads


@in_virtual_time
async def test_the_reads_stop_once_the_transaction_is_known_to_be_too_large():
    keys = numbered_keys(2 * MAX_PART_KEYS)
    clerk = clerk_with_values(keys, MIB)
    clerk.votes[keys[0]] = [TOO_LARGE]
    assert isinstance((await clerk.run(expiring(keys))).outcome, TransactionTooLarge)
    assert len(clerk.sent("GET")) == MAX_PART_KEYS and len(clerk.sent("PREPARE")) == 2


@in_virtual_time
async def test_too_many_parts_are_blamed_on_values_only_if_stored_values_need_them():
    keys = numbered_keys(MAX_PARTS + 1)
    clerk = ScriptedClerk(split_keys=keys[1:], group_count=len(keys))
    assert type((await clerk.run(expiring(keys))).outcome) is TransactionTooLarge
    clerk = clerk_with_values(keys, PART_FILL_BYTES // 2)
    clerk.votes[keys[0]] = [TOO_LARGE]
    error = (await clerk.run(expiring(keys))).outcome
    assert isinstance(error, ValueTooLarge) and "needs 65 parts" in str(error)


@in_virtual_time
async def test_a_timeout_during_the_reads_is_a_known_failure():
    clerk = ScriptedClerk()
    clerk.votes[b"k0000"] = [TOO_LARGE]
    clerk.values[b"k0000"] = [UNSENT]
    error = (await clerk.run(expiring([b"k0000"]))).outcome
    assert isinstance(error, DeadlineExceeded) and not isinstance(error, OutcomeUnknown)
    assert len(clerk.sent("PREPARE")) == 1


# ---- Transactions that other processes may also be running


@pytest.mark.parametrize(("count", "reads", "parts"), [(7, 0, 1), (8, 8, 2)])
@in_virtual_time
async def test_an_idempotent_transaction_reads_the_sizes_first_if_they_can_matter(count, reads, parts):
    keys = numbered_keys(count)
    clerk = clerk_with_values(keys, MIB)
    assert (await clerk.run(expiring(keys), *IDENTITY, kind=IdempotentTransaction)).outcome == DONE
    assert (len(clerk.sent("GET")), len(clerk.sent("PREPARE"))) == (reads, parts)


@pytest.mark.parametrize(
    ("count", "reads_sizes", "vote", "outcome"),
    [
        (8, False, YES, tuple),
        (8, False, TOO_LARGE, TransactionConflict),
        (7, False, TOO_LARGE, ValueTooLarge),
        (8, True, TOO_LARGE, ValueTooLarge),
    ],
)
@in_virtual_time
async def test_an_overflow_that_the_sizes_may_avoid_is_a_conflict(count, reads_sizes, vote, outcome):
    keys = numbered_keys(count)
    clerk = ScriptedClerk()
    clerk.votes[keys[0]] = [vote]
    caller = await clerk.run(expiring(keys), *IDENTITY, kind=IdempotentTransaction, reads_sizes=reads_sizes)
    assert type(caller.outcome) is outcome
    assert bool(clerk.sent("GET")) == reads_sizes


@pytest.mark.parametrize(
    ("value", "vote", "outcome"),
    [
        (bytes(MIB), COMMITTED, tuple),
        (bytes(MIB), TOO_LARGE, PartsTooLarge),
        (PermissionDenied("not this key"), PermissionDenied("not this key"), OutcomeUnknown),
        (PermissionDenied("not this key"), YES, tuple),
        (LOST, YES, OutcomeUnknown),
    ],
    ids=["committed before", "too large", "denied", "only reads denied", "no reply"],
)
@in_virtual_time
async def test_only_the_votes_decide_an_idempotent_transaction(value, vote, outcome):
    keys = numbered_keys(100)
    clerk = ScriptedClerk()
    clerk.values.update({key: [value] for key in keys})
    clerk.votes[keys[0]] = [vote]
    assert type((await clerk.run(expiring(keys), *IDENTITY, kind=IdempotentTransaction)).outcome) is outcome


@in_virtual_time
async def test_processes_that_put_a_shard_into_different_parts_have_different_participant_lists():
    keys = numbered_keys(MAX_PARTS + 2)
    lists = []
    for is_redirected in (False, False, True):
        clerk = ScriptedClerk(split_keys=keys[1:])
        if is_redirected:
            shard, gid = clerk.router.lookup(keys[10])
            clerk.router._redirects[shard.id] = 3 - gid
        assert (await clerk.run(body_of(keys), *IDENTITY, kind=IdempotentTransaction)).outcome == DONE
        lists.append(unpack_prepare(clerk.sent("PREPARE")[0].value).participants)
    assert lists[0] == lists[1] != lists[2]
