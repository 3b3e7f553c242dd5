"""Measures how long the moves of one command take, and how much data they carry, for the end of `--wait`.

The figures come from the overviews of the wait, and from one request for the sizes at each source. The wait
does not depend on that request, so a move may end before its size is known.

A move back to the source of an unfinished migration only cancels that one. Afterwards, nothing distinguishes it
from a fast migration, so the command looks for unfinished migrations before it changes the map.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Collection, Iterable
from contextlib import asynccontextmanager

from shardkv.admin.session import Session
from shardkv.observe.collecting.overview import Overview
from shardkv.observe.diagnosing.migrations import MoveProgress
from shardkv.shardctrler.client import ControllerUnavailable
from shardkv.shardctrler.shard_map import Change, Gid, Move, ShardId
from shardkv.wire.calls import Dialer
from shardkv.wire.rpc.status import fetch_status
from shardkv.wire.status import ReplicaStatus
from shardkv.wire.util.tasks import cancel_and_wait
from shardkv.wire.util.text import format_size, plural

LOOKUP_SECONDS = 0.5  # The timeout of each request of `find_outgoing`. It is short, because the change waits.


async def find_outgoing(session: Session) -> set[tuple[Gid, ShardId]]:
    """Return the shards that their sources still serve during a migration, as far as those reply in time."""
    try:
        if not (await session.controller.query(None, LOOKUP_SECONDS)).groups:
            return set()  # No group can be the target of a migration.
        overview = await session.overview(LOOKUP_SECONDS, with_sizes=False)
    except ControllerUnavailable:
        return set()
    return {(gid, shard) for gid, shard, status in overview.all_shards() if status.state == "LENDING"}


class MoveCost:
    """The duration and the size of the migrations in `changes`, which were made at loop time `began_at`.

    `outgoing` is the result of `find_outgoing` before those changes.
    """

    def __init__(
        self, changes: Iterable[Change], began_at: float, outgoing: Collection[tuple[Gid, ShardId]] = ()
    ) -> None:
        self._moves: dict[ShardId, Move] = {}
        self._epochs: dict[ShardId, int] = {}
        self._cancelled: set[ShardId] = set()  # These shards return to groups that they have not left yet.
        for change in changes:
            for move in change.moves:
                if move.source is None or move.target is None or not move.starts_migration:
                    continue
                if (move.target.gid, move.shard) in outgoing and move.shard not in self._moves:
                    self._cancelled.add(move.shard)
                self._moves[move.shard], self._epochs[move.shard] = move, change.num
        self._sources = {move.source for move in self._moves.values() if move.source is not None}
        self._began_at = began_at
        self._sizes: dict[ShardId, int] = {}  # The sizes that the sources have measured or estimated.
        self._min_sizes = dict.fromkeys(self._moves, 0)  # From unfinished scans, and from the copied bytes.
        self._uncounted_bytes: dict[ShardId, int] = {}  # See `_note_copy`.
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
        for _, shard, status in overview.all_shards():
            if status.state == "PULLING" and status.epoch == self._epochs.get(shard):
                self._cancelled.discard(shard)  # The earlier migration has ended just before the change.
                if status.copying == "data":
                    self._note_copy(shard, progress.copies[shard].copied_bytes)
        if progress.awaited.ids.isdisjoint(self._moves):
            self.seconds = asyncio.get_running_loop().time() - self._began_at

    def _note_copy(self, shard: ShardId, copied_bytes: int) -> None:
        """Count what has arrived since keys were first seen being copied. Client sessions precede the keys."""
        key_bytes = copied_bytes - self._uncounted_bytes.setdefault(shard, copied_bytes)
        self._min_sizes[shard] = max(self._min_sizes[shard], key_bytes)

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
    def _copied(self) -> set[ShardId]:
        return self._moves.keys() - self._cancelled

    @property
    def size_bytes(self) -> int:
        return sum(max(self._min_sizes[shard], self._sizes.get(shard, 0)) for shard in self._copied)

    @property
    def is_lower_bound(self) -> bool:
        return not self._copied <= self._sizes.keys()

    def as_json(self) -> dict[str, object] | None:
        if self.seconds is None:
            return None
        return {"seconds": round(self.seconds, 3), "bytes": self.size_bytes, "partial": self.is_lower_bound}

    def describe(self) -> str:
        """One line for people. The moves must have ended."""
        parts = [self._describe_copies()] if self._copied else []
        if self._cancelled:
            moves = plural(len(self._cancelled), "unfinished move was", "unfinished moves were")
            parts.append(f"{moves} cancelled")
        return "; ".join(parts)

    def _describe_copies(self) -> str:
        text = f"{plural(len(self._copied), 'move')} took {self.seconds:,.1f} s"
        if not self.size_bytes:
            ending = "ended before the data was measured" if self.is_lower_bound else "carried no data"
            return f"{text}, and {ending}"
        accuracy = "at least" if self.is_lower_bound else "about"
        return f"{text}, and carried {accuracy} {format_size(self.size_bytes)}"
