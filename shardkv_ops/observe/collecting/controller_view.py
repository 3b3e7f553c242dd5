"""Collects overviews within a controller's process, for its web page, its metrics and its preflight checks.

This shares the event loop with Raft, so no step may take long. A large map is therefore copied from the
controller's own state instead of being decoded from a reply, and the replicas send brief statuses.
"""

import asyncio
from collections.abc import Callable, Iterable

from shardkv.shardctrler.client import ControllerClient
from shardkv.shardctrler.shard_map import Config, Gid, ShardId
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.status import fetch_status
from shardkv.wire.status import Statuses, leader_among, reachable
from shardkv.wire.util.document import Json
from shardkv_ops.observe.collecting.double_owners import add_double_owners
from shardkv_ops.observe.collecting.fan_out import FanOut
from shardkv_ops.observe.collecting.levels import add_bystanders
from shardkv_ops.observe.collecting.outage import overview_or_outage
from shardkv_ops.observe.collecting.overview import (
    STATUS_TIMEOUT_SECONDS,
    Overview,
    fetch_overview,
    has_many_shards,
)

MAP_TIMEOUT_SECONDS = 2.0

# The `counters_json` of each shard, for each group whose leader has replied. Unlike a `ShardStatus`, a dict of
# numbers does not prolong the pauses of the garbage collector.
ShardCounters = dict[Gid, dict[ShardId, Json]]


def group_counters(replicas: Statuses) -> dict[ShardId, Json]:
    """The `counters_json` of the leader's shards, with the reads that all replicas have served."""
    leader, statuses = leader_among(replicas.values()), reachable(replicas).values()
    rows = {id: shard.counters_json() for id, shard in leader.shards.items()} if leader else {}
    for id, row in rows.items():
        row["reads"] = sum(each.shards[id].reads for each in statuses if id in each.shards)
    return rows


class ControllerView:
    """`local_map` returns the map in this controller's state, and `addresses` those of all controllers."""

    def __init__(
        self,
        client: ControllerClient,
        dialer: Dialer,
        local_map: Callable[[], Config],
        addresses: Callable[[], Iterable[str]],
    ) -> None:
        self._client, self._dialer = client, dialer
        self._local_map, self._addresses = local_map, addresses

    async def overview(self, with_sizes: bool = True) -> Overview:
        """Raises ControllerUnavailable."""
        return await fetch_overview(
            self._client,
            self._dialer,
            list(self._addresses()),
            MAP_TIMEOUT_SECONDS,
            with_sizes=with_sizes,
            may_be_brief=True,
            config=await self._latest_map(),
        )

    async def checked_overview(self, with_sizes: bool = True) -> Overview:
        """Like `overview`, but also looks for keys that two groups serve, and for what blocks a rise."""
        overview = await self.overview(with_sizes)
        await add_double_owners(overview, self._dialer)
        await add_bystanders(overview, self._dialer)
        return overview

    async def diagnosis(self) -> Overview:
        """Like `checked_overview`, but if the controllers fail, returns what the other processes report."""
        is_brief = has_many_shards(self._local_map())
        fetching = self.checked_overview()
        return await overview_or_outage(
            fetching, self._client, self._dialer, MAP_TIMEOUT_SECONDS, STATUS_TIMEOUT_SECONDS, is_brief
        )

    async def shard_counters(self, overview: Overview) -> ShardCounters:
        """Request all shards from the replicas in a brief overview."""
        fan_out = FanOut(self._dialer)
        counters: ShardCounters = {}

        async def fetch(gid: Gid, addresses: list[str]) -> None:
            async with fan_out.admit(addresses):
                statuses = await asyncio.gather(
                    *(fetch_status(self._dialer, at, "kv.status", STATUS_TIMEOUT_SECONDS) for at in addresses)
                )
            if leader_among(statuses):
                counters[gid] = group_counters(dict(zip(addresses, statuses, strict=True)))
                if not all(statuses):  # A sum that lacks a replica once would later look like a burst.
                    for row in counters[gid].values():
                        del row["reads"]

        await asyncio.gather(*(fetch(gid, list(reachable(overview.groups[gid]))) for gid in overview.leaders()))
        return counters

    async def _latest_map(self) -> Config:
        """A map that is at least as new as the latest one at the time of the call."""
        if has_many_shards(self._local_map()):
            latest = await self._client.query_groups(MAP_TIMEOUT_SECONDS)
            config = self._local_map().copy()
            if config.num < latest.num:  # A follower applies a change a moment after its leader.
                for change in await self._client.changes(config.num, MAP_TIMEOUT_SECONDS, MAP_TIMEOUT_SECONDS):
                    config.apply(change)
            if config.num >= latest.num:
                return config
        # The map is small, or this controller is so far behind that no commit waits for it.
        return await self._client.query(None, MAP_TIMEOUT_SECONDS)
