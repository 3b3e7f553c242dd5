"""Checks from the statuses of replicas whether a group's disks can hold the shards that would move to it."""

from collections import Counter
from collections.abc import Iterable, Mapping

from shardkv.shardctrler.shard_map import Gid, ShardId
from shardkv.wire.status import ReplicaStatus
from shardkv.wire.util.text import format_size


def stored_bytes(leader: ReplicaStatus) -> dict[ShardId, int]:
    """Estimate the disk space of each shard of a group. It is 0 if that is unknown."""
    shards = {id: shard for id, shard in leader.shards.items() if shard.state != "PULLING"}
    if any(shard.partial or not shard.has_size for shard in shards.values()):
        return dict.fromkeys(shards, leader.state_bytes // len(shards))
    # The state is smaller than the keys and values if they compress, and larger just after a deletion.
    total = sum(shard.bytes for shard in shards.values())
    on_disk = min(total, leader.state_bytes)
    return {id: shard.bytes * on_disk // max(1, total) for id, shard in shards.items()}


def describe_shortage(arriving: Mapping[Gid, int], replicas: Mapping[Gid, Iterable[ReplicaStatus]]) -> str:
    """Describe a disk that the `arriving` bytes would fill beyond its reserve, or return "" if all fit.

    Each replica on a disk needs its own copy. The space of the sources does not count, even on the same disk,
    because it returns only after the moves.
    """
    placed = [(gid, each, each.volume) for gid in sorted(arriving) for each in replicas[gid] if each.volume]
    needed = Counter[str]()
    for gid, _, volume in placed:
        needed[volume.id] += arriving[gid]
    for gid, status, volume in placed:
        size = needed[volume.id]
        spare = max(0, status.free_bytes - volume.reserve_bytes)
        if arriving[gid] and size > spare:
            return (
                f"the disk of replica {status.replica} of group {gid} would get about "
                f"{format_size(size, 'MB')}, and has {format_size(spare, 'MB')} free above its reserve"
            )
    return ""
