"""How a transaction is split into the parts of a two-phase commit."""

import pytest

from shardkv.client.core.commit.participants import span_of, split_to_fit
from shardkv.client.errors import TransactionTooLarge
from shardkv.wire.kv.frames import EXPIRE, FIRST_KEY, PREPARE, PREPARE_FULL, PUT, Status
from shardkv.wire.kv.transactions import MAX_PART_BYTES, MAX_PART_KEYS, MAX_PARTS, Body, unpack, unpack_prepare
from shardkv.wire.kv.ttl import pack_ttl
from tests.client.core.commit.scripted_transactions import DONE, SETTLED, ScriptedClerk, body_of, numbered_keys
from tests.sim.environment.virtual_time import in_virtual_time


def prepared_bodies(clerk):
    return [unpack(unpack_prepare(prepare.value).packed_body) for prepare in clerk.sent("PREPARE")]


def participant_spans(clerk):
    return unpack_prepare(clerk.messages[0].value).participants.spans


# ---- By shard and by group


@pytest.mark.parametrize(
    ("ranges", "spans"),
    [
        ([], ((b"a", b"d\0"), (b"y", b"z\0"))),
        ([(b"", b"m"), (b"n", b"")], ((FIRST_KEY, b"m"), (b"n", b""))),
    ],
)
@in_virtual_time
async def test_each_shard_gets_its_own_reads_and_writes(ranges, spans):
    clerk = ScriptedClerk()
    await clerk.run(body_of([b"z", b"b", b"y", b"c"], [b"d", b"a"], ranges))
    assert prepared_bodies(clerk) == [
        body_of([b"b", b"c"], [b"d", b"a"], ranges[:1]),
        body_of([b"z", b"y"], [], ranges[1:]),
    ]
    assert participant_spans(clerk) == spans


@pytest.mark.parametrize(("start", "key"), [(b"", FIRST_KEY), (b"c", b"c")])
@in_virtual_time
async def test_a_range_across_shards_is_a_conflict_at_its_first_key(start, key):
    clerk = ScriptedClerk()
    assert (await clerk.run(body_of([b"a"], ranges=[(start, b"n")]))).outcome == (Status.CAS_FAILED, key)
    assert not clerk.messages


@in_virtual_time
async def test_only_a_part_with_a_ttl_needs_the_full_format():
    clerk = ScriptedClerk()
    await clerk.run(Body(writes=((PUT, b"a", b""), (EXPIRE, b"z", pack_ttl(5000)))))
    assert [prepare.kind for prepare in clerk.sent("PREPARE")] == [PREPARE, PREPARE_FULL]


@in_virtual_time
async def test_a_shard_with_many_keys_gets_several_parts():
    clerk = ScriptedClerk()
    await clerk.run(body_of(numbered_keys(MAX_PART_KEYS + 1)))
    assert [body.count for body in prepared_bodies(clerk)] == [MAX_PART_KEYS, 1]


@pytest.mark.parametrize("ranges", [[], [(b"k0000", b"k0001")]])
@pytest.mark.parametrize(
    ("shards", "groups", "kinds"),
    [
        (MAX_PARTS, 2, [PREPARE] * MAX_PARTS),
        (MAX_PARTS + 1, 2, [PREPARE_FULL] * 2),
        (MAX_PARTS + 1, MAX_PARTS, [PREPARE_FULL] + [PREPARE] * (MAX_PARTS - 1)),
    ],
)
@in_virtual_time
async def test_the_shards_of_a_group_share_a_part_only_if_there_are_too_many(shards, groups, kinds, ranges):
    keys = numbered_keys(shards)
    clerk = ScriptedClerk(split_keys=keys[1:], group_count=groups)
    assert (await clerk.run(body_of(keys, ranges=ranges))).outcome == DONE
    assert [prepare.kind for prepare in clerk.sent("PREPARE")] == kinds
    assert sorted(decision.key for decision in clerk.sent("COMMIT")) == keys


@in_virtual_time
async def test_a_transaction_in_too_many_groups_is_rejected():
    keys = numbered_keys(MAX_PARTS + 1)
    clerk = ScriptedClerk(split_keys=keys[1:], group_count=len(keys))
    assert isinstance((await clerk.run(body_of(keys))).outcome, TransactionTooLarge)
    assert not clerk.messages


@in_virtual_time
async def test_the_decision_of_a_shared_part_reaches_all_of_its_ranges():
    keys = numbered_keys(MAX_PARTS)
    clerk = ScriptedClerk(split_keys=[*keys, b"x"], group_count=1)
    clerk.acks[FIRST_KEY] = [SETTLED + b"b"]  # The first shard has been split.
    await clerk.run(body_of([b"a", *keys, b"z"], ranges=[(b"", b"c"), (b"y", b"")]))
    assert participant_spans(clerk) == ((FIRST_KEY, b""),)
    assert sorted(decision.key for decision in clerk.sent("COMMIT")) == [FIRST_KEY, b"b", *keys, b"y"]


# ---- By size


@pytest.mark.parametrize(("missing_bytes", "counts"), [(0, [2, 2, 1]), (1, [1] * 5)])
def test_a_piece_fills_at_most_half_of_an_operation(missing_bytes, counts):
    keys = numbered_keys(5)
    max_bytes = 4 * body_of(keys[:1]).size - missing_bytes
    assert [piece.count for piece in split_to_fit(body_of(keys), max_bytes)] == counts


def test_a_body_that_just_fits_is_not_split():
    body = body_of([b"b", b"a"])
    assert split_to_fit(body, 2 * body.size) == [body]


@pytest.mark.parametrize(
    ("ranges", "spans"),
    [
        ([(b"b", b"d"), (b"d", b"f")], [(b"b", b"d"), (b"d", b"f"), (b"f", b"f\0")]),
        ([(b"b", b"d"), (b"c", b"f")], [(b"b", b"f"), (b"f", b"f\0")]),
        ([(b"b", b"f"), (b"c", b"d")], [(b"b", b"f"), (b"f", b"f\0")]),
        ([(b"b", b""), (b"c", b"d")], [(b"b", b"")]),
        ([(b"b", b"d"), (b"c", b"")], [(b"b", b"")]),
    ],
    ids=["adjacent", "overlapping", "nested", "unbounded first", "unbounded last"],
)
def test_overlapping_ranges_stay_in_one_piece_with_their_keys(ranges, spans):
    body = body_of([b"a", b"c", b"f"], [b"e"], ranges)
    pieces = split_to_fit(body, max_bytes=1)
    assert [span_of(piece) for piece in pieces] == [(b"a", b"a\0"), *spans]
    assert sum(piece.count for piece in pieces) == body.count


def test_the_writes_to_one_key_may_fill_a_whole_part():
    assert len(split_to_fit(body_of([b"k"] * MAX_PART_KEYS + [b"z"]), MAX_PART_BYTES)) == 2
    with pytest.raises(TransactionTooLarge, match=r"has 257 expectations and writes for the key .k.: .* 256"):
        split_to_fit(body_of([b"k"] * (MAX_PART_KEYS + 1)), MAX_PART_BYTES)
    with pytest.raises(TransactionTooLarge, match=r"read a range .* 256 expectations and writes in .* 255"):
        split_to_fit(body_of([b"k"] * MAX_PART_KEYS, ranges=[(b"a", b"z")]), MAX_PART_BYTES)


def test_a_range_and_its_keys_may_fill_a_whole_part():
    keys = numbered_keys(MAX_PART_KEYS)
    pieces = split_to_fit(body_of(keys, ranges=[(b"k", keys[-1])]), MAX_PART_BYTES)
    assert [piece.count for piece in pieces] == [MAX_PART_KEYS, 1]
    with pytest.raises(TransactionTooLarge):
        split_to_fit(body_of(keys, ranges=[(b"k", b"l")]), MAX_PART_BYTES)
