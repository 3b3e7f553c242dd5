"""Finds out which shards clients can use.

A moving shard is *available* at its source, although its owner in the map does not *serve* it yet. So are the
shards of a group that has yet to learn the latest configuration.
"""

from collections.abc import Mapping

from shardkv.shardctrler.shard_map import Gid, ShardId
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.status import ReplicaStatus, leader_among
from shardkv.wire.util.steps import Steps, run_at_once
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.symptoms.replica_problems import follower_of_unseen_leader, lost_majority


def unavailable_shards(overview: Overview) -> Steps[list[ShardId]]:
    """The shards that no leader serves, except for the short pause at the end of a migration.

    A shard that its owner does not report yet is not an outage: the owner is about to apply a split or a move.
    """
    leaders = _leaders(overview)
    served = yield from _served_shards(overview, leaders)
    asked = overview.groups.keys() | overview.departed.keys()
    blocked: set[ShardId] = set()  # A group has these shards, but will not serve them within moments.
    for leader in leaders.values():
        for shard, row in leader.shards.items():
            lacks_source = row.state == "PULLING" and row.peer in asked and row.peer not in leaders
            if row.is_served or row.state in ("RESTORING", "RECOVERING") or row.stuck_seconds or lacks_source:
                blocked.add(shard)
        blocked.update(leader.recovery.shards if leader.recovery else ())
        yield
    working = {gid for gid, leader in leaders.items() if leader.knows_users}
    return [
        shard.id
        for shard in overview.config.in_order
        if shard.id not in served and (shard.id in blocked or shard.gid not in working)
    ]


def count_available(overview: Overview) -> int:
    """Count the shards that some leader reports, and that are not unavailable."""
    shards, leaders = overview.config.by_id, _leaders(overview)
    omitting = {gid for gid, leader in leaders.items() if leader.brief.omitted}
    reported = {shard for _, shard, _ in overview.all_shards() if shard in shards}
    reported |= {shard.id for shard in shards.values() if shard.gid in omitting}
    reported |= run_at_once(_served_shards(overview, leaders))
    return len(reported.difference(run_at_once(unavailable_shards(overview))))


def _leaders(overview: Overview) -> dict[Gid, ReplicaStatus]:
    """The status of each group's leader. If only its followers reach it, one of them stands in for it."""
    found = {
        gid: leader_among(replicas.values()) or follower_of_unseen_leader(replicas)
        for gid, replicas in (overview.departed | overview.groups).items()
        if not lost_majority(replicas)
    }
    return {gid: status for gid, status in found.items() if status}


def _served_shards(overview: Overview, leaders: Mapping[Gid, ReplicaStatus]) -> Steps[set[ShardId]]:
    """The shards whose keys are all served. A group that has missed a split or merge uses other boundaries."""
    shards = overview.config.by_id
    served: set[ShardId] = set()
    other_spans = []
    for leader in leaders.values():
        # A replica rejects every client until it has the users.
        rows = leader.shards.items() if leader.knows_users else ()
        for id, row in rows:
            if not row.is_served:
                continue
            if row.span is None or (id in shards and row.span == (shards[id].start, shards[id].end)):
                served.add(id)
            else:
                other_spans.append(row.span)
        yield
    if other_spans:
        keys = KeyRanges.of(other_spans)
        served.update(shard.id for shard in shards.values() if keys.covers(shard.start, shard.end))
    # The last group keeps its shards open after it has left, but the map leads no client to it.
    return {id for id in served if id in shards and shards[id].gid}


def count_moving(overview: Overview) -> int:
    """Count the shards that are being copied to another group, or that wait for it."""
    return len({shard for _, shard, row in overview.all_shards() if row.state in ("PULLING", "LENDING")})
