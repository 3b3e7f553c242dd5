"""Reports the shards whose owner a recovery or a loss has left in doubt (`shardkv/server/recovery/`)."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

from shardkv.shardctrler.shard_map import Gid, ShardId
from shardkv.wire.status import RecoveryStatus, ReplicaStatus, ShardStatus, leader_among
from shardkv.wire.util.key_text import range_arguments
from shardkv.wire.util.text import format_ranges
from shardkv_ops.observe.collecting.overview import Overview, is_rejected_pull
from shardkv_ops.observe.diagnosing.last_resort import may_give_up
from shardkv_ops.observe.diagnosing.lookup_problems import is_hidden
from shardkv_ops.observe.symptoms.replica_problems import (
    LATER_ADVICE,
    Problem,
    ProblemKind,
    follower_of_unseen_leader,
    lost_group_advice,
)

REASSIGN_COMMAND = "`shardkv admin rebuild-map --data-is-lost`"
BRING_BACK = "Start the missing replicas on their old disks, which loses nothing, or else recover a survivor"


def ownership_problems(overview: Overview) -> list[Problem]:
    found = recovered_group_problems(overview)
    found += [_lost_shard_problem(overview, gid, shard, row) for gid, shard, row in orphaned_pulls(overview)]
    return found + _missing_shard_problems(overview, _leaders(overview))


def recovered_group_problems(overview: Overview) -> list[Problem]:
    """Report what recovered groups wait for. Their leaders say that, so this needs no map."""
    leaders = _leaders(overview)
    found: list[Problem] = []
    for gid, leader in sorted(leaders.items()):
        if leader.recovery:
            found += _recovery_problems(overview, gid, leader.recovery, leaders)
    return found


def _missing_shard_problems(overview: Overview, leaders: Mapping[Gid, ReplicaStatus]) -> list[Problem]:
    """A map that was rebuilt without a silent group may give it shards that it has given away."""
    informed = {
        gid: leader
        for gid, leader in leaders.items()
        if leader.joined and leader.config_num == overview.config.num
        if not leader.recovery and not leader.brief.omitted
    }
    missing = defaultdict[Gid, list[ShardId]](list)
    for shard in overview.config.in_order:
        if shard.gid in informed and _is_given_away(informed[shard.gid].shards.get(shard.id)):
            missing[shard.gid].append(shard.id)
    return [
        Problem(
            ProblemKind.STUCK,
            f"the rebuilt map gives group {gid} {_name_shards(shards)}, which that group has given away. "
            "`shardkv admin rebuild-map` gives the keys to the group that has them",
            facts=["missing"],
        )
        for gid, shards in sorted(missing.items())
        if not overview.has_lost_disks(gid)
    ]


def _is_given_away(row: ShardStatus | None) -> bool:
    return row is None or (row.state in ("LENDING", "FROZEN") and not row.waiting)


def orphaned_pulls(overview: Overview) -> Iterator[tuple[Gid, ShardId, ShardStatus]]:
    """The stuck shards whose source has finished their migration or will never begin it."""
    leaders = _leaders(overview)
    for gid, target in sorted(leaders.items()):
        if target.config_num < overview.config.num:
            continue  # A change that it has yet to learn may cancel the migration.
        for shard, row in target.shards.items():
            source = leaders.get(row.peer)
            if is_rejected_pull(row) and source and _has_finished(source, shard, row):
                yield gid, shard, row


def _has_finished(source: ReplicaStatus, shard: ShardId, at_target: ShardStatus) -> bool:
    if source.config_num < at_target.epoch:
        return False
    row = source.shards.get(shard)
    if row is None or row.epoch > at_target.epoch:
        return True
    # With an earlier epoch, the source has not begun. It never will if a rebuilt map lacks that migration.
    return not row.peer and (row.epoch == at_target.epoch or not row.waiting)


def _leaders(overview: Overview) -> dict[Gid, ReplicaStatus]:
    groups = overview.departed | overview.groups
    return {gid: leader for gid, replicas in groups.items() if (leader := leader_among(replicas.values()))}


def _lost_shard_problem(overview: Overview, gid: Gid, shard: ShardId, row: ShardStatus) -> Problem:
    at_source = _leaders(overview)[row.peer].shards.get(shard)
    if at_source is not None and at_source.epoch < row.epoch:
        text = (
            f"group {gid} waits for shard {shard} from group {row.peer}, but the rebuilt map lacks that move. "
            "`shardkv admin rebuild-map` cancels it"
        )
        return Problem(ProblemKind.STUCK, text, facts=["unknown move"])
    in_map = overview.config.by_id.get(shard)
    keys = f" ({range_arguments(in_map.start, in_map.end, ' to ')})" if in_map and not row.waiting else ""
    text = (
        f"the data of shard {shard}{keys} is LOST: group {gid} waits for it after a recovery, but group "
        f"{row.peer} has deleted its copy. {REASSIGN_COMMAND} recreates the lost range without its keys, and "
        "says how to put them back from a backup"
    )
    return Problem(ProblemKind.LOST_SHARD, text, facts=["orphaned"])


def _recovery_problems(
    overview: Overview, gid: Gid, recovery: RecoveryStatus, leaders: Mapping[Gid, ReplicaStatus]
) -> Iterator[Problem]:
    shards = "all its shards" if recovery.serves_nothing else _name_shards(recovery.shards)
    if recovery.awaits_map:
        condition = _describe_wait_for_map(overview)
        text = f"group {gid} was recovered, and serves nothing until {condition}"
        yield Problem(ProblemKind.RECOVERING, text, facts=["map", condition])
    for peer in recovery.awaited_groups:
        text = f"group {gid} was recovered, and holds back {shards} until group {peer} confirms what it has"
        is_running = peer in leaders and bool(leaders[peer].joined)
        is_lasting = may_give_up(overview, gid) and may_give_up(overview, peer)
        if is_running:
            advice = "If this lasts, see that group's problems, and check the network between the two"
            condition = "If an earlier group had that number, and its disks are gone"
        else:
            advice, condition = f"Start group {peer}", "If its disks are gone"
        last_resort = f"{condition}, {lost_group_advice(peer, overview.awaits_rebuild)}"
        yield Problem(
            ProblemKind.RECOVERING,
            f"{text}. {advice}. {last_resort if is_lasting else LATER_ADVICE}",
            facts=["peer", is_running, is_lasting, recovery.serves_nothing],
        )
    first_step = "Start every group that is down"
    if recovery.silent_groups:
        first_step = f"It waits for {_name_groups(recovery.silent_groups)}. {BRING_BACK}"
    is_early = not all(may_give_up(overview, each) for each in recovery.silent_groups)
    if is_early and (recovery.lacks_copy or recovery.needs_reassignment):
        text = f"group {gid} holds back {shards}. It waits for {_name_groups(recovery.silent_groups)} to start"
        yield Problem(ProblemKind.RECOVERING, f"{text}. {LATER_ADVICE}", facts=["silent"])
    elif recovery.lacks_copy:
        text = (
            f"group {gid} holds back {shards}, because no group that replies has a complete copy of some keys. "
            f"Any partial copy stays on its disk meanwhile. {first_step}. If this lasts, "
            f"{REASSIGN_COMMAND} deletes the partial copies, after showing what would be lost, and says how to "
            "put the keys back from a backup. If you have none, first copy the replicas' directories"
        )
        yield Problem(ProblemKind.LOST_SHARD, text, facts=["partial", first_step])
    elif recovery.needs_reassignment:
        text = (
            f"group {gid} holds back {shards}, because the groups disagree on who owns the keys. "
            f"{first_step}. If this lasts, {REASSIGN_COMMAND} gives each key to the group with its newest "
            "copy, after showing what would be lost"
        )
        yield Problem(ProblemKind.LOST_SHARD, text, facts=["disputed", first_step])


def _describe_wait_for_map(overview: Overview) -> str:
    """What must happen before a recovered group has a complete map, worded to follow "until"."""
    if not overview.awaits_rebuild:
        return (
            "it has compared its shards with the map. That takes seconds once the controllers have a leader "
            "and a complete map"
        )
    rebuilt = "the map is rebuilt"  # The problem of the controllers has the command, with its login.
    # With a recovered group, the rebuild needs the leader of every group that holds data.
    down = [gid for gid in sorted(overview.groups) if _is_down(overview, gid)]
    if not down:
        return rebuilt
    return f"{rebuilt}. That waits for {_name_groups(down)}. {BRING_BACK}"


def _is_down(overview: Overview, gid: Gid) -> bool:
    """Whether a group has no leader on its own disks. It is not enough that this observer cannot see one."""
    if overview.leader(gid):
        return overview.has_lost_disks(gid)
    has_unseen_leader = follower_of_unseen_leader(overview.replicas(gid)) is not None
    return not (has_unseen_leader or is_hidden(overview, gid) or overview.login_problems(gid))


def _name_groups(gids: Sequence[Gid]) -> str:
    return f"group {gids[0]}" if len(gids) == 1 else f"groups {format_ranges(gids)}"


def _name_shards(shards: Sequence[ShardId]) -> str:
    if len(shards) == 1:
        return f"shard {shards[0]}"
    return f"{len(shards) or 'some'} shards"
