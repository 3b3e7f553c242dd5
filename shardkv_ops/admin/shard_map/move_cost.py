"""Measures how long the moves of one command take, and how much data they carry, for the end of `--wait`.

The figures come from the overviews of the wait, in which each target reports what it has copied. That count is
incomplete or missing if the target's leader has changed meanwhile.

A move back to the source of an unfinished migration only cancels that one. Afterwards, nothing distinguishes it
from a fast migration, so the command looks for unfinished migrations before it changes the map.
"""

import asyncio
from collections.abc import Collection, Iterable

from shardkv.shardctrler.client import ControllerUnavailable
from shardkv.shardctrler.shard_map import Change, Gid, ShardId
from shardkv.wire.status import Arrival
from shardkv.wire.util.text import format_size, plural
from shardkv_ops.admin.session import Session
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.diagnosing.migrations import MoveProgress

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
        self._targets: dict[ShardId, Gid] = {}
        self._epochs: dict[ShardId, int] = {}
        self._cancelled: set[ShardId] = set()  # These shards return to groups that they have not left yet.
        for change in changes:
            for move in change.moves:
                if move.source is None or move.target is None or not move.starts_migration:
                    continue
                if (move.target.gid, move.shard) in outgoing and move.shard not in self._targets:
                    self._cancelled.add(move.shard)
                self._targets[move.shard], self._epochs[move.shard] = move.target.gid, change.num
        self._began_at = began_at
        self._arrivals: dict[ShardId, Arrival] = {}
        self.seconds: float | None = None  # It is None until all have arrived, and if there are no migrations.

    def update(self, overview: Overview, progress: MoveProgress) -> None:
        """Take in an overview of the wait, which `progress` has seen already."""
        if self.seconds is not None or not self._targets:
            return
        for shard, gid in self._targets.items():
            arrival = overview.arrival(gid, shard, self._epochs[shard])
            if arrival is not None:
                self._arrivals[shard] = arrival
                self._cancelled.discard(shard)  # The earlier migration has ended just before the change.
        if progress.awaited.ids.isdisjoint(self._targets):
            self.seconds = asyncio.get_running_loop().time() - self._began_at

    @property
    def _copied(self) -> set[ShardId]:
        return self._targets.keys() - self._cancelled

    @property
    def size_bytes(self) -> int:
        return sum(arrival.bytes for arrival in self._arrivals.values())

    @property
    def is_lower_bound(self) -> bool:
        return any(shard not in self._arrivals or self._arrivals[shard].partial for shard in self._copied)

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
            return text if self.is_lower_bound else f"{text}, and carried no data"
        accuracy = "at least" if self.is_lower_bound else "about"
        return f"{text}, and carried {accuracy} {format_size(self.size_bytes)}"
