"""Finds out which groups have the data of shards. The map only says where the data is heading.

The result is a hint, because a migration may end at any moment. No decision that rests on it can make two
groups serve a shard, since the groups themselves decide each migration (`shardkv/state/ownership.py`).
"""

import asyncio
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from shardkv.shardctrler.shard_map import Gid, Group, ShardId
from shardkv.wire.calls import WITHOUT_SIZES
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.status import fetch_status
from shardkv.wire.status import ReplicaStatus
from shardkv.wire.util.tasks import cancel

STATUS_TIMEOUT_SECONDS = 1.0  # The timeout of a status call to a replica.
STATES_WITH_DATA = ("SERVING", "RESTORING", "RECOVERING", "LENDING", "FROZEN")


class Location(NamedTuple):
    """The group that has the newest complete copy of a shard."""

    gid: Gid
    target: Gid  # The group to which that copy is migrating, or 0.
    is_frozen: bool


async def locate_shards(dialer: Dialer, groups: Iterable[Group]) -> dict[ShardId, Location]:
    """The shards of which these groups have a complete copy."""
    return locations_in(await poll_groups(dialer, groups))


def locations_in(statuses: Mapping[Gid, ReplicaStatus]) -> dict[ShardId, Location]:
    """The shards of which the groups with these statuses have a complete copy."""
    copies = [
        (shard.epoch, shard.state != "FROZEN", id, Location(gid, shard.peer, shard.state == "FROZEN"))
        for gid, status in statuses.items()
        for id, shard in status.shards.items()
        if shard.state in STATES_WITH_DATA
    ]
    # A later epoch is newer. Within an epoch, the copy that the target serves is newer than the frozen one.
    return {id: location for _, _, id, location in sorted(copies)}


def partners_of(statuses: Iterable[ReplicaStatus], with_targets: bool = True) -> set[Gid]:
    """The groups with which the groups of these replicas have running or queued migrations.

    `with_targets` includes the targets of running migrations. Queued ones have no direction in a status.
    """
    shards = [shard for status in statuses for shard in status.shards.values()]
    running = {shard.peer for shard in shards if shard.peer and (with_targets or shard.state == "PULLING")}
    return running | {gid for shard in shards for gid in shard.queued_peers if gid}


async def poll_groups(dialer: Dialer, groups: Iterable[Group]) -> dict[Gid, ReplicaStatus]:
    """The status of each group's leader, or else of its most advanced replica. Silent groups are omitted."""
    statuses = await asyncio.gather(*(poll_group(dialer, group, STATUS_TIMEOUT_SECONDS) for group in groups))
    return {status.gid: status for status in statuses if status is not None}


async def poll_group(dialer: Dialer, group: Group, timeout: float) -> ReplicaStatus | None:
    """Like `poll_groups`, for one group. It does not wait for the followers once the leader has replied."""
    calls = [
        asyncio.ensure_future(fetch_status(dialer, address, "kv.status", timeout, WITHOUT_SIZES))
        for address in group.addresses
    ]
    followers = []
    try:
        for call in asyncio.as_completed(calls):
            status = await call
            if status is None or status.gid != group.gid:  # The address may have been reused.
                continue
            if status.is_leader:
                return status
            followers.append(status)
    finally:
        cancel(*calls)
    return max(followers, key=lambda status: status.applied_index, default=None)
