"""Paces the copies into one group with a congestion window, so that they use the time that clients leave.

The *window* is the mean number of chunks that all copies together have in progress. It is inversely
proportional to the clients' load on the two groups, and unlimited without load. By Little's law, a chunk may
then start every `latency / window` seconds. As in Google's Swift, a window below 1 is a share of the time: the
copy is idle for the remainder. A chunk's latency includes its wait for the CPUs and disks that it shares with
clients, so copies also slow down when commits do.

Two bounds apply on top. The minimum rate ensures that a migration ends, however slow commits are. An operator's
limit (`shardkv admin move-rate`) overrides everything else. The journal and a frozen shard are never paced.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from math import inf
from typing import NamedTuple

from shardkv.server.migration.options import MigrationOptions
from shardkv.shardctrler.shard_map import Gid


class _LoadSample(NamedTuple):
    at: float
    work: int  # The work units that a replica has counted so far (`state/shard_load.py`).
    work_per_second: float  # Infinite until the second sample, because an unknown load may be high.


class Pacer:
    """Decides when the next chunk of any copy into this group may start."""

    def __init__(self, options: MigrationOptions, max_rate: Callable[[], int]) -> None:
        """`max_rate` returns the operator's limit in bytes per second, or 0 if there is none."""
        self._options, self._max_rate = options, max_rate
        self._now = asyncio.get_running_loop().time
        self._samples: dict[Gid, _LoadSample] = {}
        self._next_chunk_at = -inf
        self._rate_of_turns = 0  # The limit with which `_next_chunk_at` was computed.

    def observe(self, gid: Gid, work: int) -> None:
        """Record the work that a group has done for clients so far."""
        now, last = self._now(), self._samples.get(gid)
        if last is None or work < last.work:  # The count drops when a shard leaves or another replica replies.
            self._samples[gid] = _LoadSample(now, work, last.work_per_second if last else inf)
        elif now - last.at >= self._options.load_sample_seconds:
            self._samples[gid] = _LoadSample(now, work, (work - last.work) / (now - last.at))

    def client_load(self, *gids: Gid) -> float:
        """The work units per second that these groups do for clients."""
        return sum(self._samples[gid].work_per_second if gid in self._samples else inf for gid in gids)

    def max_bytes(self, seconds: float) -> float:
        """How much the operator's limit allows in this time."""
        return self._max_rate() * seconds or inf

    async def admit(self, size: int, items: int, latency_seconds: float, load: float) -> None:
        """Wait for a chunk's turn, or until the operator changes the limit. `load` is from `client_load`."""
        options, max_rate = self._options, self._max_rate()
        seconds = latency_seconds * min(load / options.work_per_second_at_window_1, 1 / options.min_window)
        # Many small items cost as much as the bytes that fill a chunk in their place.
        weighted_size = max(size, items * options.chunk_bytes / options.chunk_items)
        seconds = min(seconds, weighted_size / options.min_bytes_per_second)
        if max_rate:
            seconds = max(seconds, size / max_rate)
        if max_rate != self._rate_of_turns:
            self._next_chunk_at, self._rate_of_turns = -inf, max_rate
        turn, step = self._next_chunk_at, options.load_sample_seconds
        # A chunk that is a little late shortens the next wait, or late timers would lower the rate.
        self._next_chunk_at = max(turn, self._now() - seconds / 4) + seconds
        while (left := turn - self._now()) > 0 and self._max_rate() == max_rate:
            await asyncio.sleep(min(left, step))
            if left <= step:
                return
