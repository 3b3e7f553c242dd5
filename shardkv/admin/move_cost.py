"""Measures how long the moves of one command take, and how much data they carry, for the end of `--wait`.

The figures come from the overviews of the wait, and from one request for the sizes at each source. The wait
does not depend on that request, so a move may end before its size is known.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager

from shardkv.observe.collecting.overview import Overview
from shardkv.observe.diagnosing.migrations import MoveProgress
from shardkv.shardctrler.shard_map import Change, Gid, Move, ShardId
from shardkv.wire.calls import Dialer
from shardkv.wire.rpc.status import fetch_status
from shardkv.wire.status import ReplicaStatus
from shardkv.wire.util.tasks import cancel_and_wait
from shardkv.wire.util.text import format_size, plural


class MoveCost:
    """The duration and the size of the migrations in `changes`, which were made at loop time `began_at`."""

    def __init__(self, changes: Iterable[Change], began_at: float) -> None:
        self._moves: dict[ShardId, Move] = {
            move.shard: move
            for change in changes
            for move in change.moves
            if move.source is not None and move.starts_migration
        }
        self._sources = {move.source for move in self._moves.values() if move.source is not None}
        self._began_at = began_at
        self._sizes: dict[ShardId, int] = {}  # The sizes that the sources have measured or estimated.
        self._min_sizes = dict.fromkeys(self._moves, 0)  # From unfinished scans, and from the copied bytes.
        self.seconds: float | None = None  # It is None until all have arrived, and if there are no migrations.

    @asynccontextmanager
    async def requesting_sizes(self, dialer: Dialer) -> AsyncIterator[None]:
        """Make the sources measure their shards in the background. A failed request is ignored."""

        async def request(address: str) -> None:
            if status := await fetch_status(dialer, address, "kv.status"):
                self._note_sizes(status.gid, status)

        addresses = [address for source in self._sources for address in source.addresses]
        requests = [asyncio.create_task(request(address)) for address in addresses]
        try:
            yield
        finally:
            await cancel_and_wait(*requests)

    def update(self, overview: Overview, progress: MoveProgress) -> None:
        """Take in an overview of the wait, which `progress` has seen already."""
        if self.seconds is not None or not self._moves:
            return
        for gid, leader in overview.leaders().items():
            self._note_sizes(gid, leader)
        for shard in self._moves.keys() & progress.copies.keys():
            self._min_sizes[shard] = max(self._min_sizes[shard], progress.copies[shard].copied_bytes)
        if progress.awaited.ids.isdisjoint(self._moves):
            self.seconds = asyncio.get_running_loop().time() - self._began_at

    def _note_sizes(self, gid: Gid, replica: ReplicaStatus) -> None:
        for shard, status in replica.shards.items():
            move = self._moves.get(shard)
            if move is None or move.source is None or move.source.gid != gid:
                continue
            if status.span not in (None, (move.start, move.end)):
                continue  # The source has yet to learn of a split or merge.
            if status.partial:
                self._min_sizes[shard] = max(self._min_sizes[shard], status.bytes)
            elif status.has_size:
                self._sizes[shard] = status.bytes

    @property
    def size_bytes(self) -> int:
        return sum(max(least, self._sizes.get(shard, 0)) for shard, least in self._min_sizes.items())

    @property
    def is_lower_bound(self) -> bool:
        return len(self._sizes) < len(self._moves)

    def as_json(self) -> dict[str, object] | None:
        if self.seconds is None:
            return None
        return {"seconds": round(self.seconds, 3), "bytes": self.size_bytes, "partial": self.is_lower_bound}

    def describe(self) -> str:
        """One line for people. The moves must have ended."""
        text = f"{plural(len(self._moves), 'move')} took {self.seconds:,.1f} s"
        if self.is_lower_bound and not self.size_bytes:
            return f"{text}, and ended before the data was measured"
        accuracy = "at least" if self.is_lower_bound else "about"
        return f"{text}, and carried {accuracy} {format_size(self.size_bytes)}"
