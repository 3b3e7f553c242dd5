"""The samples by which a replica finds out whether a frame's reads would go to the disk."""

from __future__ import annotations

import pytest

from shardkv.state.read_sets import SAMPLED_TRANSACTION_BYTES, WriteSampler, sample_of_reads
from shardkv.storage.prefetch import TRIAL_KEYS
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import DELETE, GET, PUT, TRANSACT
from shardkv.wire.kv.transactions import Body, pack
from tests.state.test_change_log import frame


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
