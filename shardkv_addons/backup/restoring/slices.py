"""Divides the data of a restore into *slices*: small key ranges of known size, from which shards are made.

The sizes come from the rebuilt data instead of the manifest. So they are those of the restored time, and exist
for backups of every release.
"""

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import closing
from functools import cache

from shardkv.shardctrler.balance.options import OPTIONS as BALANCER_OPTIONS
from shardkv.shardctrler.planner import MAX_SPLIT_KEY_BYTES
from shardkv.shardctrler.shard_map import Shard, boundary_between
from shardkv_addons.backup.restoring.cluster_writer import Pair, PairsIn, chunks_of, table_writer
from shardkv_ops.admin.shard_map.slice_placement import Slice

# A slice has about this fraction of the data before it, so the number of slices grows only slowly.
SLICE_FRACTION = 1 / 256
MIN_SLICE_BYTES = 16 << 10  # Less data than this does not show how well it compresses.
SLICES_PER_LARGE_SHARD = 16  # A shard that the balancer would split has at least this many slices.


async def measure_slices(
    shards: Iterable[Shard], data_in: PairsIn, ttls_in: PairsIn, compresses: bool = True
) -> list[Slice]:
    """Return the slices in key order. Each has data, and lies within one of `shards`.

    With `compresses`, all data is compressed, which takes about as long as writing it. A sample would not do,
    because neighbouring values may compress very differently.
    """
    slices: list[Slice] = []
    total_bytes = 0
    for shard in shards:
        for start, end, data_bytes in _divide(shard, data_in(shard.start, shard.end), total_bytes):
            await asyncio.sleep(0)  # The command must stay interruptible.
            total_bytes += data_bytes
            plain_bytes = data_bytes + sum(len(item) + len(record) for item, record in ttls_in(start, end))
            stored_bytes = plain_bytes
            if compresses:
                stored_bytes = _stored_bytes(data_in(start, end)) + _stored_bytes(ttls_in(start, end))
            slices.append(Slice(start, max(1, stored_bytes), max(stored_bytes, plain_bytes)))
    return slices


def _divide(shard: Shard, pairs: Iterable[Pair], total_bytes: int) -> Iterator[tuple[bytes, bytes, int]]:
    """The start, end and size of each slice of a shard, before which there are `total_bytes` of data."""
    start, previous, size = shard.start, b"", 0
    limit = _slice_bytes(total_bytes)
    for item, stored in pairs:  # Hot path: runs per pair.
        if size >= limit and (end := _boundary_between_items(previous, item)):
            yield start, end, size
            total_bytes += size
            start, size, limit = end, 0, _slice_bytes(total_bytes)
        previous = item
        size += len(item) + len(stored)
    if size:
        yield start, shard.end, size


def _boundary_between_items(low: bytes, high: bytes) -> bytes:
    """A boundary for the map between these engine keys, which have a prefix of one byte, or b"" for none."""
    boundary = boundary_between(low[1:], high[1:])
    return boundary if len(boundary) <= MAX_SPLIT_KEY_BYTES else b""


def _slice_bytes(total_bytes: int) -> float:
    wanted = max(MIN_SLICE_BYTES, SLICE_FRACTION * total_bytes)
    return min(wanted, BALANCER_OPTIONS.split_bytes / SLICES_PER_LARGE_SHARD)


def _stored_bytes(pairs: Iterable[Pair]) -> int:
    """The bytes that these pairs take in a compressed table."""
    table_bytes = _table_bytes(pairs)
    return table_bytes and table_bytes - _table_overhead_bytes()


def _table_bytes(pairs: Iterable[Pair]) -> int:
    with closing(table_writer()) as writer:
        for page, _ in chunks_of(pairs):
            writer.add(dict(page))
        table = writer.finish()
    return len(table.data) if table is not None else 0


@cache
def _table_overhead_bytes() -> int:
    """The size of a table's footer and properties, which is negligible in real tables, but not in a slice."""
    return _table_bytes([(b"d", b"")])
