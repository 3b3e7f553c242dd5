"""The items that a replica loads ahead for a frame, and the samples that show whether that is needed."""

import pytest

from shardkv.state.layout import session_key
from shardkv.state.read_sets import (
    SAMPLED_TRANSACTION_BYTES,
    WriteSampler,
    items_of_operation,
    items_of_section,
    sample_of_reads,
)
from shardkv.storage.prefetch import TRIAL_KEYS
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import APPEND, DELETE, GET, INCR, PUT, RANGE, TRANSACT, TRANSACT_FULL, TTL, WITH_TTL
from shardkv.wire.kv.transactions import Body, pack
from shardkv.wire.kv.ttl import pack_with_ttl
from tests.state.logged_writes import frame


def sections_of_gets(*counts):
    """The keys are the numbers of the operations."""
    sections, first = [], 0
    for count in counts:
        keys = [b"%d" % number for number in range(first, first + count)]
        sections.append(frames.pack_section(1, bytes(16), 0, bytes([GET] * count), (), keys, [b""] * count))
        first += count
    return frames.unpack_sections(frames.pack_frame(frames.READ, 0, 0, sections))


@pytest.mark.parametrize("counts", [[4 * TRIAL_KEYS], [TRIAL_KEYS, 1, 3 * TRIAL_KEYS]])
@pytest.mark.parametrize("start", [0, 5])
@pytest.mark.parametrize(("count", "picks"), [(TRIAL_KEYS, 0), (2 * TRIAL_KEYS, 1), (2 * TRIAL_KEYS + 1, 2)])
def test_a_sample_of_reads_is_evenly_spaced_and_ends_with_its_slice(counts, start, count, picks):
    expected = [b"d%d" % (start + TRIAL_KEYS * pick) for pick in range(1, picks + 1)]
    assert list(sample_of_reads(sections_of_gets(*counts), False, start, count)) == expected


@pytest.mark.parametrize(("missing_bytes", "items"), [(0, [b"da"]), (1, [])])
def test_a_large_transaction_is_always_sampled(missing_bytes, items):
    def body(padding):
        return pack(Body(writes=((DELETE, b"a", b""), (PUT, b"b", bytes(padding)))))

    padding = SAMPLED_TRANSACTION_BYTES - len(b"a" + body(0)) - missing_bytes
    assert list(WriteSampler().items(frame((TRANSACT, b"a", body(padding))), False)) == items


def transaction(kind):
    return kind, b"a", pack(Body(writes=((PUT, b"a", b""),)))


@pytest.mark.parametrize(
    ("operation", "without_ttls", "with_ttls"),
    [
        ((GET, b"a", b""), [b"da"], [b"da"]),
        ((TTL, b"a", b""), [b"da"], [b"da", b"xa"]),
        ((PUT, b"a", b""), [], [b"xa"]),
        ((DELETE, b"a", b""), [b"da"], [b"da", b"xa"]),
        ((WITH_TTL, b"a", pack_with_ttl(5000, PUT, b"")), [], [b"xa"]),
        ((WITH_TTL, b"a", pack_with_ttl(5000, INCR, frames.pack_delta(1))), [b"da"], [b"da", b"xa"]),
        ((RANGE, b"a", frames.pack_range(b"b", 0)), [], []),
        (transaction(TRANSACT), [], [b"xa"]),
        (transaction(TRANSACT_FULL), [b"da"], [b"da", b"xa"]),
    ],
)
def test_an_operation_loads_only_the_values_and_deadlines_that_it_reads(operation, without_ttls, with_ttls):
    (section,) = frames.unpack_sections(frame(operation))
    for any_ttls, items in (False, without_ttls), (True, with_ttls):
        assert items_of_operation(*operation, any_ttls) == items_of_section(section, any_ttls) == items


def test_a_large_write_is_sampled_like_a_small_one_unless_it_is_a_transaction():
    assert not list(WriteSampler().items(frame((APPEND, b"a", bytes(SAMPLED_TRANSACTION_BYTES))), False))


@pytest.mark.parametrize(("any_ttls", "item"), [(False, session_key(1, frames.NO_SESSION)), (True, b"xa")])
def test_of_single_puts_one_in_many_is_sampled(any_ttls, item):
    sampler, put = WriteSampler(), frame((PUT, b"a", b""))
    assert [list(sampler.items(put, any_ttls)) for _ in range(TRIAL_KEYS + 1)] == [[]] * TRIAL_KEYS + [[item]]


def test_a_sample_of_reads_leaves_out_the_pages_of_ranges():
    ranges = frames.unpack_sections(frame(*[(RANGE, b"a", frames.pack_range(b"b", 0))] * 2 * TRIAL_KEYS))
    assert not list(sample_of_reads(ranges, False, 0, 2 * TRIAL_KEYS))
