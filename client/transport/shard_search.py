"""The search for the groups that serve shards, when the group to which they are routed does not.

An unavailable group gives no redirect. Its shards may not have migrated there yet, so that their previous
owners still serve them. The controllers name those owners. Without the controllers, the cached map may also be
out of date, and any group may serve a shard.

The search asks all replicas of these *candidates* for their status, in parallel. So no caller waits for a
candidate that is down, and one search finds the other shards of the group too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence

from shardkv.shardctrler.client import ControllerClient
from shardkv.shardctrler.shard_map import Change, Config, Gid, Group, Shard
from shardkv.wire.calls import WITHOUT_SIZES
from shardkv.wire.rpc.lookups import confirm_group
from shardkv.wire.rpc.status import fetch_status
from shardkv.wire.status import ReplicaStatus

CALL_SECONDS = 2.0  # The timeout of each call to the controllers or to a replica.
MAX_EPOCHS = 8  # One search fetches at most this many configurations.
MAX_CACHED_EPOCHS = 1024
MAX_CANDIDATES = 8  # One search asks at most this many groups.

# Receives a candidate's id, the address of one of its replicas, and that replica's status.
StatusListener = Callable[[Gid, str, ReplicaStatus], None]


def _sources_in(change: Change, target: Gid) -> list[Group]:
    """The groups from which this change moves shards to `target`."""
    sources: dict[Gid, Group] = {}
    for move in change.moves:
        if move.source is not None and move.target is not None and move.target.gid == target:
            sources[move.source.gid] = move.source
    return list(sources.values())


class ShardSearch:
    """Finds the candidates, and asks them. The `Router` decides what follows from their statuses."""

    def __init__(self, controller: ControllerClient) -> None:
        self._controller = controller
        # The sources of the migrations that may still be in progress, by their epoch and target. An epoch is
        # the number of the configuration in which a migration began.
        self._sources: dict[tuple[int, Gid], list[Group]] = {}
        self._searches = 0
        self._last_search: dict[Gid, int] = {}  # The number of the last search that has asked each group.

    async def fetch_sources(self, shards: Sequence[Shard]) -> None:
        """Look up the previous owners of the first shards for which they are not known yet.

        Raises the errors of `ControllerClient.changes`.
        """
        distinct = dict.fromkeys((shard.epoch, shard.gid) for shard in shards if shard.epoch)
        migrations = list(distinct)[:MAX_CACHED_EPOCHS]  # More would evict each other for ever.
        missing = [migration for migration in migrations if migration not in self._sources][:MAX_EPOCHS]
        if len(self._sources) + len(missing) > MAX_CACHED_EPOCHS:
            self._sources.clear()
        for epoch, target in missing:
            # A controller that lags returns no change. The next search must then ask again.
            for change in await self._controller.changes(epoch - 1, 0.0, CALL_SECONDS, limit=1):
                self._sources[epoch, target] = _sources_in(change, target)

    def sources_of(self, shards: Sequence[Shard]) -> list[Group]:
        """The known previous owners that may still have some of these shards."""
        migrations = dict.fromkeys((shard.epoch, shard.gid) for shard in shards)
        return [source for migration in migrations for source in self._sources.get(migration, ())]

    def forget_finished(self, source: Gid, status: ReplicaStatus, config: Config) -> None:
        """Stop asking a group about the migrations that it has learned, and of which it has no shard left."""
        held = [config.by_id[id] for id in status.shards if id in config.by_id]
        unfinished = {(shard.epoch, shard.gid) for shard in held}
        for (epoch, target), sources in self._sources.items():
            if epoch <= status.config_num and (epoch, target) not in unfinished:
                sources[:] = [group for group in sources if group.gid != source]

    async def ask(self, candidates: Mapping[Gid, Sequence[str]], on_status: StatusListener) -> None:
        """Report each status as it arrives. If there are too many candidates, they take turns."""

        async def ask_replica(gid: Gid, address: str) -> None:
            dialer = self._controller.dialer
            status = await fetch_status(dialer, address, "kv.status", CALL_SECONDS, WITHOUT_SIZES)
            if status is not None and status.gid == gid:
                on_status(gid, address, status)
            else:
                confirm_group(dialer, [address], gid)

        chosen = sorted(candidates, key=lambda gid: self._last_search.get(gid, 0))[:MAX_CANDIDATES]
        self._searches += 1
        self._last_search.update(dict.fromkeys(chosen, self._searches))
        await asyncio.gather(*(ask_replica(gid, address) for gid in chosen for address in candidates[gid]))
