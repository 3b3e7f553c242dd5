"""Prefetching for read frames: while the disk is slow, a slice begins only once its keys are cached.

Threads load the keys (`storage/prefetch.py`), so the event loop does not wait for the disk. A prefetch returns
no values, and so affects only speed.
"""

import asyncio
from collections.abc import Callable
from math import inf

from shardkv.raft import Busy
from shardkv.server.reads.operations import MAX_MULTI_GET_KEYS, FrameRead
from shardkv.state.machine import ShardMachine
from shardkv.state.read_sets import items_of_section, sample_of_reads
from shardkv.storage.prefetch import TRIAL_KEYS
from shardkv.wire.kv.frames import SLICE_BYTES, SLICE_PAIRS
from shardkv.wire.util.time_slice import TimeSlice

DISK_BUSY_SECONDS = 0.1  # The retry-after of a frame whose keys were not loaded by its deadline.


async def prefetch_slice(  # Hot path: runs per slice.
    machine: ShardMachine, read: FrameRead, deadline: float, now_ms: Callable[[], int]
) -> None:
    """Wait until the frame's next slice can be read quickly. Raises Busy at the deadline."""
    prefetcher = machine.engine.prefetcher
    if not prefetcher.is_active:
        # A slice cannot be interrupted. If it may be long, time a few of its keys first: a slow one activates
        # the prefetcher.
        may_be_long = len(read.unread) > 1 or len(read.unread[0].keys) > TRIAL_KEYS
        if may_be_long:
            start = len(read.statuses)
            prefetcher.sample(sample_of_reads(read.unread, machine.expiry.any_ttls, start, SLICE_PAIRS))
    if not prefetcher.is_active or read.budget.is_spent:
        return

    items = _items_of_slice(read, machine.expiry.any_ttls)
    try:
        async with asyncio.timeout_at(deadline if deadline < inf else None):
            await prefetcher.prefetch(items, SLICE_BYTES)
    except TimeoutError:
        raise Busy.after("overloaded: reads wait too long for the disk", DISK_BUSY_SECONDS) from None
    # A small cache may drop the first keys while the last are loading, and then the slice is slow after all.
    read.budget.slice_time = TimeSlice(now_ms)


def _items_of_slice(read: FrameRead, any_ttls: bool) -> list[bytes]:
    """The engine keys that the next slice will read, which may come from several sections."""
    items: list[bytes] = []
    start = len(read.statuses)
    operations_left = read.budget.slice_pairs + MAX_MULTI_GET_KEYS  # Its last multi-get may exceed the budget.
    for section in read.unread:
        items += items_of_section(section, any_ttls, start, start + operations_left)
        operations_left -= len(section.keys) - start
        if operations_left <= 0:
            break
        start = 0
    return items
