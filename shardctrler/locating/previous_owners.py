"""Finds the previous owners of shards, by reading the history of the map backwards.

Moves can be chained, so any previous owner may still have a shard's data. A change does not link to the shard's
previous move. The history is therefore read in pages, from the shard's last move to the beginning. The pages
begin small, because an unfinished move is usually recent. Moves are matched by their keys, so that splits and
merges need no handling.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from shardkv.shardctrler.client import ControllerClient
from shardkv.shardctrler.shard_map import Change, Config, Gid, Group, Move, Shard, ShardId
from shardkv.wire.util.steps import Steps, run_in_steps

CALL_SECONDS = 2.0  # The timeout of each call to the controllers.
MAX_PAGES = 8  # One call of `fetch` reads at most this many pages.
MIN_PAGE_CHANGES, MAX_PAGE_CHANGES = 16, 128


class Source(NamedTuple):
    """A previous owner, with the last configuration that has moved some of the keys away from it."""

    group: Group
    epoch: int


@dataclass(slots=True)
class _Trace:
    """What the history has shown about one shard so far."""

    shard: Shard
    unread: int  # The changes up to this number have yet to be read.
    sources: dict[Gid, Source] = field(default_factory=dict)  # The latest comes first.

    def read_count(self) -> int:
        return self.shard.epoch - self.unread


class PreviousOwners:
    """A cache with one entry for each shard of the map that has been searched for."""

    def __init__(self, controller: ControllerClient) -> None:
        self._controller = controller
        self._traces: dict[ShardId, _Trace] = {}

    def of(self, shards: Sequence[Shard], config: Config) -> list[Source]:
        """The previous owners known so far, in the order of the shards, with their latest addresses."""
        latest: dict[Gid, Source] = {}
        for shard in shards:
            for gid, source in self._trace_of(shard).sources.items():
                if gid not in latest or latest[gid].epoch < source.epoch:
                    latest[gid] = source
        return [Source(config.groups.get(group.gid, group), epoch) for group, epoch in latest.values()]

    async def fetch(self, shards: Sequence[Shard], wanted: Collection[ShardId] = ()) -> None:
        """Read further back for these shards of one map. The `wanted` ones get at least half of the pages.

        Raises the errors of `ControllerClient.changes`.
        """
        traces = [self._trace_of(shard) for shard in shards]
        for page in range(MAX_PAGES):
            traces = [trace for trace in traces if trace.unread]
            if not traces:
                return
            preferred = [trace for trace in traces if trace.shard.id in wanted] if page % 2 == 0 else []
            chosen = min(preferred or traces, key=_Trace.read_count)
            size = min(max(MIN_PAGE_CHANGES, chosen.read_count() // 2), MAX_PAGE_CHANGES)
            changes = await self._read(max(0, chosen.unread - size), chosen.unread)
            if not changes:
                return
            await run_in_steps(_extend(traces, changes))

    async def locate(self, shards: Sequence[Shard], config: Config) -> None:
        """Update the addresses of the previous owners that have left, whose later replicas no change names."""
        traces = [self._trace_of(shard) for shard in shards]
        departed = {gid for trace in traces for gid in trace.sources} - config.groups.keys()
        if not departed:
            return
        located = await self._controller.locate(sorted(departed))
        for trace in traces:
            for gid in trace.sources.keys() & located.keys():
                source = trace.sources[gid]
                if located[gid].joined == source.group.joined:
                    trace.sources[gid] = Source(located[gid], source.epoch)

    def drop_outdated(self, config: Config) -> None:
        self._traces = {id: trace for id, trace in self._traces.items() if config.by_id.get(id) == trace.shard}

    def _trace_of(self, shard: Shard) -> _Trace:
        trace = self._traces.get(shard.id)
        if trace is None or trace.shard != shard:
            trace = self._traces[shard.id] = _Trace(shard, unread=shard.epoch)
        return trace

    async def _read(self, since: int, until: int) -> list[Change]:
        """The changes that lead from configuration `since` to `until`, or none if the controller lags."""
        changes: list[Change] = []
        while since < until:  # A reply has a limit in bytes too.
            reply = await self._controller.changes(since, 0.0, CALL_SECONDS, limit=until - since)
            if not reply:
                return []
            changes += reply
            since = reply[-1].num
        return changes


def _extend(traces: Sequence[_Trace], changes: Sequence[Change]) -> Steps[None]:
    """Add a page to each trace that continues in it."""
    first, last = changes[0].num, changes[-1].num
    continued = sorted((trace for trace in traces if first <= trace.unread <= last), key=_start_of)
    for change in reversed(changes):
        for move in change.moves:
            if move.source is not None:
                for trace in _overlapping(continued, move):
                    trace.sources.setdefault(move.source.gid, Source(move.source, change.num))
        yield
    for trace in continued:
        trace.unread = first - 1


def _start_of(trace: _Trace) -> bytes:
    return trace.shard.start


def _overlapping(traces: Sequence[_Trace], move: Move) -> list[_Trace]:
    """The traces that have keys of the move. They must be in key order."""
    first = max(0, bisect_right(traces, move.start, key=_start_of) - 1)
    end = bisect_left(traces, move.end, key=_start_of) if move.end else len(traces)
    return [trace for trace in traces[first:end] if trace.shard.overlaps(move)]
