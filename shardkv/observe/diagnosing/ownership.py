"""Reports the shards whose owner a recovery or a loss has left in doubt (`shardkv/server/recovery/`)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from shardkv.observe.collecting.overview import Overview
from shardkv.observe.symptoms.replica_problems import Problem, ProblemKind, lost_group_advice
from shardkv.shardctrler.shard_map import Gid, ShardId
from shardkv.wire.kv.features import Feature
from shardkv.wire.status import RecoveryStatus, ReplicaStatus, ShardStatus, leader_among
from shardkv.wire.util.key_text import range_arguments

REASSIGN_COMMAND = "`shardkv admin rebuild-map --data-is-lost`"


def ownership_problems(overview: Overview) -> list[Problem]:
    leaders = _leaders(overview)
    found: list[Problem] = []
    for gid, leader in sorted(leaders.items()):
        if leader.recovery:
            found += _recovery_problems(gid, leader.recovery, leaders)
    found += [_lost_shard_problem(overview, gid, shard, row) for gid, shard, row in orphaned_pulls(overview)]
    return found


def orphaned_pulls(overview: Overview) -> Iterator[tuple[Gid, ShardId, ShardStatus]]:
    """The stuck shards whose source has finished their migration, although their target still waits for it."""
    leaders = _leaders(overview)
    for gid, target in sorted(leaders.items()):
        if target.config_num < overview.config.num:
            continue  # A change that it has yet to learn may cancel the migration.
        for shard, row in target.shards.items():
            source = leaders.get(row.peer)
            if row.state == "PULLING" and row.stuck_seconds and source and _has_finished(source, shard, row):
                yield gid, shard, row


def _has_finished(source: ReplicaStatus, shard: ShardId, at_target: ShardStatus) -> bool:
    if source.config_num < at_target.epoch or at_target.reason not in ("not_learned", "taken_back"):
        return False
    row = source.shards.get(shard)
    return row is None or row.epoch > at_target.epoch or (row.epoch == at_target.epoch and not row.peer)


def _leaders(overview: Overview) -> dict[Gid, ReplicaStatus]:
    groups = overview.departed | overview.groups
    return {gid: leader for gid, replicas in groups.items() if (leader := leader_among(replicas.values()))}


def _lost_shard_problem(overview: Overview, gid: Gid, shard: ShardId, row: ShardStatus) -> Problem:
    in_map = overview.config.by_id.get(shard)
    keys = f" ({range_arguments(in_map.start, in_map.end, ' to ')})" if in_map and not row.waiting else ""
    text = (
        f"the data of shard {shard}{keys} is LOST: group {gid} waits for it after a recovery, but group "
        f"{row.peer} has deleted its copy. {REASSIGN_COMMAND} recreates the lost range without its keys, and "
        "says how to put them back from a backup"
    )
    return Problem(ProblemKind.LOST_SHARD, text, facts=["orphaned"])


def _recovery_problems(
    gid: Gid, recovery: RecoveryStatus, leaders: Mapping[Gid, ReplicaStatus]
) -> Iterator[Problem]:
    shards = "all its shards" if recovery.serves_nothing else _name_shards(recovery.shards)
    if recovery.awaits_map:
        text = (
            f"group {gid} was recovered, and serves nothing until it has compared its shards with the map. "
            "That takes seconds once the controllers have a leader and a complete map"
        )
        yield Problem(ProblemKind.RECOVERING, text, facts=["map"])
    for peer in recovery.awaited_groups:
        text = f"group {gid} was recovered, and holds back {shards} until group {peer} confirms what it has"
        is_running = peer in leaders and bool(leaders[peer].joined)
        is_older = is_running and leaders[peer].knows_level < Feature.REASSIGNMENTS.level
        if is_older:
            advice = f"If this lasts, upgrade group {peer} to version {Feature.REASSIGNMENTS.release} or later"
        elif is_running:
            advice = "If this lasts, see that group's problems, and check the network between the two"
        else:
            advice = f"Start group {peer}. If its disks are gone, {lost_group_advice(peer)}"
        yield Problem(
            ProblemKind.RECOVERING,
            f"{text}. {advice}",
            facts=["peer", is_running, is_older, recovery.serves_nothing],
        )
    if recovery.needs_reassignment:
        text = (
            f"group {gid} holds back {shards}, because the groups disagree on who owns the keys. Start every "
            f"group that is down. If this lasts, {REASSIGN_COMMAND} gives each key to the group with its "
            "newest copy, after showing what would be lost"
        )
        yield Problem(ProblemKind.LOST_SHARD, text, facts=["disputed"])


def _name_shards(shards: Sequence[ShardId]) -> str:
    if len(shards) == 1:
        return f"shard {shards[0]}"
    return f"{len(shards) or 'some'} shards"
