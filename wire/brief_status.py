"""The brief status of a replica, whose size does not grow with the number of its shards. Pure.

A shard is *settled* if it is served, and no change of it is pending. A leader's brief status lists all other
shards, and a few of the largest settled ones. A follower's lists none. `ReplicaStatus.brief` sums up the rest.
"""

import heapq
from collections.abc import Collection

from shardkv.wire.status import BriefShards, ReplicaStatus, ShardStatus

LARGEST_SHARDS = 3  # A leader lists this many settled shards, so that a pinned one that grows is noticed.


def abbreviate(status: ReplicaStatus, is_leader: bool = False) -> ReplicaStatus:
    """The brief form of a full status. `is_leader` is for a status that does not have its role yet."""
    shards = status.shards
    listed: dict[int, ShardStatus] = {}
    if is_leader or status.is_leader:
        listed = {id: shard for id, shard in shards.items() if not _is_settled(shard)}
        settled = [id for id in shards if id not in listed]
        largest = heapq.nlargest(LARGEST_SHARDS, settled, key=lambda id: shards[id].bytes)
        listed |= {id: shards[id] for id in largest}
    omitted = [shard for id, shard in shards.items() if id not in listed]
    brief = BriefShards(omitted=len(omitted), omitted_size=total_size(omitted))
    # A new document does not keep the JSON from which `status` was parsed, with all of its shards.
    return ReplicaStatus(**vars(status)) | ReplicaStatus(shards=listed, brief=brief)


def _is_settled(shard: ShardStatus) -> bool:
    return shard.state == "SERVING" and not (shard.waiting or shard.peer or shard.stuck_seconds)


def total_size(shards: Collection[ShardStatus]) -> ShardStatus:
    """The size of these shards, as if they were one."""
    total = ShardStatus(
        keys=sum(shard.keys for shard in shards),
        partial=any(shard.is_size_partial for shard in shards),
        estimated=any(shard.estimated for shard in shards),
    )
    if not total.partial or any(shard.has_size for shard in shards):
        total.bytes = sum(shard.bytes for shard in shards)
    return total
