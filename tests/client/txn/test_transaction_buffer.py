"""What a transaction's buffer reads from the servers, and what it expects of them at the commit."""

from random import Random

import pytest

from shardkv.client.core.limits import limits_for_tasks
from shardkv.client.errors import TransactionTooLarge, ValueTooLarge
from shardkv.client.txn.buffer import (
    CONFLICT_BACKOFF_SECONDS,
    ReadValidation,
    TransactionBuffer,
    check_function,
    conflict_backoff,
)
from shardkv.shardctrler.shard_map import inside
from shardkv.wire.kv.entries import WireEntry
from shardkv.wire.kv.frames import APPEND, DELETE, EXPIRE, PUT, WITH_TTL, Limits, Status, pack_page, unpack_scan
from shardkv.wire.kv.transactions import (
    NO_LOG_POSITION,
    PUT_KEEP_TTL,
    fingerprint_of_entry,
    fingerprint_of_pairs,
    pack_as_expected,
    unpack,
    unpack_comparison,
)
from shardkv.wire.kv.ttl import pack_ttl, pack_with_ttl
from tests.client.core.commit.scripted_transactions import body_of

STAMP = b"stamp"


@pytest.fixture
def buffer():
    return TransactionBuffer(Limits(key_bytes=4))


def ranges_of(buffer):
    return [(start, end) for start, end, _ in buffer.body().ranges]


# ---- Keys


@pytest.mark.parametrize(("kind", "needs_read"), [(PUT, False), (DELETE, False), (APPEND, True)])
def test_a_key_that_was_overwritten_is_not_read_from_the_servers(buffer, kind, needs_read):
    buffer.write(kind, b"k", b"")
    assert buffer.needs_value(b"k") == needs_read
    assert buffer.needs_entry(b"k") == needs_read


def test_a_value_is_read_from_the_servers_only_once(buffer):
    buffer.record_value(b"a", None)
    buffer.record_page(b"b", b"c", [(b"b", b"1")])
    assert [buffer.needs_value(key) for key in (b"a", b"b", b"c")] == [False, False, True]


@pytest.mark.parametrize("has_read_value", [False, True])
def test_an_entry_after_its_value_is_a_second_read(buffer, has_read_value):
    if has_read_value:
        buffer.record_value(b"k", b"1")
    buffer.record_entry(b"k", WireEntry(b"1", None))
    assert buffer.is_single_read != has_read_value


def test_the_deadline_of_an_entry_is_expected(buffer):
    buffer.record_entry(b"k", WireEntry(b"1", 5000, stamp=STAMP))
    assert buffer.body().expected == ((b"k", fingerprint_of_entry(b"1", STAMP)),)


@pytest.mark.parametrize(
    ("was_lock", "write", "is_lock"),
    [
        (True, (EXPIRE, pack_ttl(9000)), True),
        (False, (EXPIRE, pack_ttl(9000)), False),
        (True, (EXPIRE, pack_ttl(0)), False),
        (True, (WITH_TTL, pack_with_ttl(9000, PUT, b"2")), False),
    ],
)
def test_a_lock_stays_a_lock_only_if_nothing_but_its_deadline_moves(buffer, was_lock, write, is_lock):
    kind, argument = write
    buffer.record_entry(b"k", WireEntry(b"1", 5000, was_lock))
    buffer.write(kind, b"k", argument)
    assert buffer.entry(b"k").is_lock == is_lock


@pytest.mark.parametrize(
    ("earlier", "ttl_ms"),
    [([], 9000), ([(EXPIRE, pack_ttl(5000))], 5000), ([(DELETE, b"")], None), ([(PUT, b"1")], None)],
)
def test_puts_that_keep_the_ttl_replace_the_value_without_a_read(buffer, earlier, ttl_ms):
    for kind, argument in [*earlier, (PUT_KEEP_TTL, b"2"), (APPEND, b"3"), (PUT_KEEP_TTL, b"4")]:
        buffer.write(kind, b"k", argument)
    assert not buffer.needs_value(b"k") and buffer.value(b"k") == b"4"
    assert [(kind, argument) for kind, _, argument in buffer.body().writes] == [*earlier, (PUT_KEEP_TTL, b"4")]
    assert buffer.needs_entry(b"k") == (ttl_ms is not None)
    buffer.record_entry(b"k", WireEntry(b"0", 9000))
    assert buffer.entry(b"k").ttl_ms == ttl_ms


@pytest.mark.parametrize("excess_bytes", [0, 1])
def test_only_an_append_beyond_the_known_limit_rechecks_the_limits(excess_bytes):
    rechecks = []
    limits = limits_for_tasks(lambda: rechecks.append("recheck"))
    buffer = TransactionBuffer(limits)
    buffer.record_value(b"k", bytes(limits.value_bytes - 1))
    buffer.write(APPEND, b"k", bytes(1 + excess_bytes))
    assert len(buffer.value(b"k")) == limits.value_bytes + excess_bytes
    assert bool(rechecks) == bool(excess_bytes)


def test_an_append_beyond_a_fixed_limit_fails_when_it_is_read():
    buffer = TransactionBuffer(Limits(value_bytes=1))
    buffer.record_value(b"k", b"1")
    buffer.write(APPEND, b"k", b"2")
    with pytest.raises(ValueTooLarge):
        buffer.value(b"k")


# ---- Ranges


def test_all_ranges_together_have_a_size_limit(buffer, monkeypatch):
    monkeypatch.setattr("shardkv.client.txn.buffer.MAX_RANGES_BYTES", 4)
    buffer.record_page(b"a", b"b", [(b"a", b"1")])
    buffer.record_page(b"b", b"c", [(b"b", b"2")])
    buffer.record_page(b"a", b"c", [(b"a", b"1"), (b"b", b"2")])  # A key counts once.
    with pytest.raises(TransactionTooLarge):
        buffer.record_page(b"c", b"d", [(b"c", b"")])


@pytest.mark.parametrize(
    ("end", "pieces"),
    [
        (b"c", [(b"b", b"c")]),
        (b"d", [(b"b", b"c"), (b"c", b"d")]),
        (b"", [(b"b", b"c"), (b"c", b"e"), (b"e", b"")]),
    ],
)
def test_a_range_with_many_written_keys_is_expected_in_pieces(buffer, monkeypatch, end, pieces):
    monkeypatch.setattr("shardkv.client.txn.buffer.RANGE_SPLIT_KEYS", 2)
    monkeypatch.setattr("shardkv.wire.kv.transactions.MAX_PART_KEYS", 6)
    keys = [b"a", b"b", b"c", b"d", b"e", b"f"]

    def stored(start, end):
        return [(key, b"old") for key in keys if inside(key, start, end)]

    buffer.record_page(b"b", end, stored(b"b", end))
    for key in keys:
        buffer.write(PUT, key, b"new")
    assert list(buffer.body().ranges) == [(*piece, fingerprint_of_pairs(stored(*piece))) for piece in pieces]


@pytest.mark.parametrize(("writes", "pieces"), [(255, 1), (256, 5)])
def test_a_range_stays_whole_if_the_transaction_fits_into_one_operation(buffer, writes, pieces):
    buffer.record_page(b"", b"", [])
    for number in range(writes):
        buffer.write(PUT, b"%03d" % number, b"")
    assert len(buffer.body().ranges) == pieces


@pytest.mark.parametrize(("excess_bytes", "starts"), [(0, [b"", b"c", b"e"]), (1, [b"", b"b", b"d"])])
def test_the_writes_in_a_piece_of_a_range_fill_at_most_half_of_an_operation(excess_bytes, starts):
    buffer = TransactionBuffer(Limits(value_bytes=400))
    buffer.record_page(b"", b"", [])
    buffer.write(PUT, b"a", bytes(99 + excess_bytes))
    for key in (b"b", b"c", b"d", b"e"):
        buffer.write(PUT, key, bytes(99))
    assert [start for start, _ in ranges_of(buffer)] == starts


def test_two_scans_of_one_range_are_two_reads(buffer):
    buffer.record_page(b"a", b"b", [])
    assert buffer.is_single_read
    buffer.record_page(b"a", b"b", [])
    assert not buffer.is_single_read


@pytest.mark.parametrize(("end", "limit"), [(b"a", None), (b"b", None), (b"c", 0)])
def test_a_scan_that_can_return_nothing_sends_no_request(buffer, end, limit):
    assert buffer.read_range(b"b", end, limit).next_request() is None


@pytest.mark.parametrize(("end", "requested"), [(b"bbbb", b"bbbb"), (b"bbbbb", b"bbbc")])
def test_only_an_end_that_is_longer_than_a_key_is_rounded_up(buffer, end, requested):
    _, _, arguments = buffer.read_range(b"a", end, 1).next_request()
    assert unpack_scan(arguments) == (requested, 1)


def test_a_scan_requests_enough_pairs_to_make_up_for_its_own_deletes(buffer):
    buffer.write(DELETE, b"a", b"")
    buffer.write(DELETE, b"z", b"")
    _, _, arguments = buffer.read_range(b"a", b"m", 2).next_request()
    assert unpack_scan(arguments) == (b"m", 3)


def test_a_reverse_scan_expects_each_page_in_its_own_range(buffer):
    read = buffer.read_range(b"a", b"z", None, reverse=True)
    read.on_page(pack_page(False, b"m", [(b"n", b"1")]))
    read.on_page(pack_page(True, b"", [(b"b", b"2")]))
    assert read.pairs == [(b"n", b"1"), (b"b", b"2")]
    assert ranges_of(buffer) == [(b"a", b"m"), (b"m", b"z")]


def test_each_group_confirms_the_keys_and_ranges_that_it_has_compared():
    both = body_of(reads=[b"a", b"z"], ranges=[(b"b", b"c"), (b"x", b"y")])
    left = body_of(reads=[b"a"], ranges=[(b"b", b"c")])
    right = body_of(reads=[b"z"], ranges=[(b"x", b"y")])
    left_position, right_position = (1, 10), (2, 20)
    validation = ReadValidation(both)
    for body, since, reply in [
        (both, NO_LOG_POSITION, pack_as_expected(left_position, not_served=[1, 3])),
        (right, NO_LOG_POSITION, pack_as_expected(right_position, not_served=[])),
        (left, left_position, pack_as_expected(left_position, not_served=[])),
        (right, right_position, pack_as_expected(right_position, not_served=[])),
    ]:
        _, _, comparison = validation.next_request()
        position, packed = unpack_comparison(comparison)
        assert (unpack(packed), position) == (body, since)
        validation.on_reply(reply)
    assert validation.outcome == (Status.OK, b"")


# ---- Attempts


def test_the_backoff_begins_with_the_third_conflict():
    first, longest = CONFLICT_BACKOFF_SECONDS
    backoffs = [conflict_backoff(attempt, Random(1)) for attempt in (1, 2, 3, 20)]
    assert backoffs == pytest.approx([0, 0, first, longest], rel=0.5)


def test_a_function_needs_at_least_one_attempt():
    check_function(lambda tx: None, attempts=1, is_async=False)
    with pytest.raises(ValueError, match="at least 1"):
        check_function(lambda tx: None, attempts=0, is_async=False)


def test_an_async_generator_does_not_pass_for_an_ordinary_function():
    async def generator(tx):
        yield

    with pytest.raises(TypeError, match="is a generator"):
        check_function(generator, attempts=1, is_async=False)
