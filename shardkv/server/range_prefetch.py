"""Caches the ranges that committed frames will read, before they are applied (`apply_prefetch.py`).

A frame (`wire/kv/frames.py`) reads a range for a range deletion, and for a transaction that expects a range to
be unchanged. Its *work budget* (`state/write_context.py`) limits how many bytes it reads in ranges, so there is
no point in caching more.

An entry is applied in one piece, and its transactions may compare hundreds of ranges, each with its own seeks
on disk. Threads cannot read them, because an iterator holds the GIL. So the event loop reads them once before,
in slices of time, and discards the pairs.
"""

import asyncio
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice

from shardkv.raft import StorageError
from shardkv.state import layout
from shardkv.state.machine import ShardMachine
from shardkv.state.txn.single_group import RANGE_COST_BYTES
from shardkv.state.write_context import FRAME_BYTES
from shardkv.state.writes import DELETE_PAGE_KEYS
from shardkv.storage.tombstones import TooManyTombstones
from shardkv.wire.kv import frames
from shardkv.wire.kv.transactions import (
    HEADER,
    KINDS_WITH_BODY,
    MAX_PART_KEYS,
    MAX_RANGE_BYTES,
    MAX_RANGE_PAIRS,
    MAX_RANGES_BYTES,
    PREPARES,
    packed_body_of,
    pair_count_of,
    unpack,
)
from shardkv.wire.util.time_slice import TimeSlice

# This matches the kinds of the operations that scan, and of the prepares, whose bodies may have ranges.
KINDS_WITH_RANGES = re.compile(b"%s|[%s]" % (frames.SCANNING_KINDS.pattern, re.escape(bytes(sorted(PREPARES)))))
# One range in this many is read as a sample. Unless the sample takes `SLOW_SAMPLE_MS`, no others are.
SAMPLE_STRIDE = 8
SLOW_SAMPLE_MS = 2
# A frame's work budget ends within this many ranges, even if they are empty. The clerk resends the others.
MAX_FRAME_RANGES = FRAME_BYTES // RANGE_COST_BYTES + MAX_PART_KEYS

_Range = tuple[bytes, bytes, int]  # The start, the end, and the most pairs that the entry reads there.


def prefetch_ranges(
    machine: ShardMachine, packed_frames: Sequence[bytes], earlier: asyncio.Future[None] | None
) -> asyncio.Future[None] | None:
    """Returns a future for `earlier` and the frames' ranges, or just `earlier` if those are quick to read."""
    ranges = [each for frame in packed_frames for each in islice(_ranges_of(frame), MAX_FRAME_RANGES)]
    time = TimeSlice(machine.now_ms, SLOW_SAMPLE_MS)
    for sampled in ranges[SAMPLE_STRIDE - 1 :: SAMPLE_STRIDE]:
        _read(machine, *sampled)
        if time.has_elapsed():
            return asyncio.ensure_future(_read_all(machine, ranges, earlier))
    return earlier


def _ranges_of(frame: bytes) -> Iterator[_Range]:
    for section in frames.unpack_sections(frame):
        for kind, key, value in zip(section.kinds, section.keys, section.values, strict=True):
            with suppress(frames.MalformedFrame):
                if kind == frames.DELETE_RANGE:
                    end = frames.unpack_range(value)[0]
                    yield key, end, DELETE_PAGE_KEYS
                elif kind in KINDS_WITH_BODY:
                    body = packed_body_of(kind, value)
                    if _has_ranges(body):
                        for start, end, expected in unpack(body).ranges:
                            yield start, end, min(pair_count_of(expected), MAX_RANGE_PAIRS)


def _has_ranges(body: bytes) -> bool:
    """Most transactions have none, and need not be unpacked."""
    if len(body) < HEADER.size:
        return False
    range_count: int = HEADER.unpack_from(body)[1]
    return range_count > 0


async def _read_all(
    machine: ShardMachine, ranges: Sequence[_Range], earlier: asyncio.Future[None] | None
) -> None:
    if earlier is not None:
        await earlier
    size = 0
    time = TimeSlice(machine.now_ms)
    for each in ranges:
        size += _read(machine, *each)
        if size > MAX_RANGES_BYTES:
            return  # A frame's work budget ends about here.
        if time.has_elapsed():
            await asyncio.sleep(0)
            time = TimeSlice(machine.now_ms)


def _read(machine: ShardMachine, start: bytes, end: bytes, max_pairs: int) -> int:
    """Read the beginning of a range, and return its size. Applying the entry raises any fault again."""
    size = 0
    with suppress(TooManyTombstones, StorageError, OSError):
        pairs = machine.engine.scan(*layout.data_range(start, end), in_pieces=True)
        for key, value in islice(pairs, max_pairs + 1):
            size += len(key) + len(value)
            if size > MAX_RANGE_BYTES:
                break
    return size
