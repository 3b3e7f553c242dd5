"""Finds out which shards clients can use.

A moving shard is *available* at its source, although its owner in the map does not *serve* it yet. So are the
shards of a group that has yet to learn the latest configuration.
"""

from __future__ import annotations

from shardkv.observe.overview import Overview
from shardkv.shardctrler.shard_map import ShardId
from shardkv.wire.util.steps import Steps, run_at_once


def unavailable_shards(overview: Overview) -> Steps[list[ShardId]]:
    """The shards that no leader serves, except for the short pause at the end of a migration.

    A shard that its owner does not report yet is not an outage: the owner is about to apply a split or a move.
    """
    leaders = overview.leaders()
    # A replica rejects every client until it has the users.
    working = {gid for gid, leader in leaders.items() if leader.knows_users}
    served: set[ShardId] = set()
    blocked: set[ShardId] = set()  # A group has these shards, but will not serve them within moments.
    for gid, leader in leaders.items():
        for shard, row in leader.shards.items():
            should_serve = row.state in ("SERVING", "LENDING")
            if should_serve and gid in working:
                served.add(shard)
                continue
            lacks_source = row.state == "PULLING" and row.peer in overview.groups and row.peer not in leaders
            if should_serve or row.state == "RESTORING" or row.stuck_seconds or lacks_source:
                blocked.add(shard)
        yield
    return [
        shard.id
        for shard in overview.config.in_order
        if shard.id not in served and (shard.id in blocked or shard.gid not in working)
    ]


def count_available(overview: Overview) -> int:
    """Count the shards that some leader reports, and that are not unavailable."""
    shards = overview.config.by_id
    omitting = {gid for gid, leader in overview.leaders().items() if leader.brief.omitted}
    reported = {shard for _, shard, _ in overview.all_shards() if shard in shards}
    reported |= {shard.id for shard in shards.values() if shard.gid in omitting}
    return len(reported.difference(run_at_once(unavailable_shards(overview))))


def count_moving(overview: Overview) -> int:
    """Count the shards that are being copied to another group, or that wait for it."""
    return len({shard for _, shard, row in overview.all_shards() if row.state in ("PULLING", "LENDING")})
