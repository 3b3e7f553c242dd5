"""When the planner gives up a voter, a new replica or a new group, and why. Pure.

Read the docstrings of `planner.py` and `survey.py` first, which define the states of replicas and groups. A
replica is *down* while it is unreachable for its group, keeps exiting, lacks disk space, makes no progress, or
is *closed*: its TLS files are invalid, so it accepts no new connections.

    what            given up when                                                   function
    a voter         It is down for `max_down_seconds`, or down without a directory. death
    a new replica   It fails, its plan is out of date, or a repair must go first.   cancel_reason
    a new group     It gets no majority in time, or one of its nodes is not ACTIVE. has_failed_to_start

A voter gets `replace_after` because it may return, and its group works meanwhile. It gets only
`unreachable_seconds`, which covers a passing fault, if its group rejects writes because it lacks disk space, or
if its log is corrupt. A replica with a corrupt log may have forgotten votes and acknowledged entries, so it
must never take part again. Replacing it is safe: its successor has a new number and an empty directory, and
becomes a voter by an ordinary membership change, which the other voters commit without it.

A new replica that does not start may be slow, or its node may be unusable, and nothing tells which. So it is
given up only if another attempt can do better, and each one that is given up doubles the timeout of the next:
30 s, 60 s, 120 s. It then keeps running as a *probe*, and its node gets no further replicas until it replies
(`Survey.is_blocking`). So slow replicas succeed in the end, and the number of directories that are left behind
grows at most with the logarithm of the time.
"""

from collections.abc import Collection

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.state import RUNNING
from shardkv.wire.upgrades import UPGRADE_FIRST
from shardkv_ops.planning.corrupt_logs import corruption_of, describe_corrupt_log
from shardkv_ops.planning.monitor import WHOLE_GROUP
from shardkv_ops.planning.options import REPLICAS
from shardkv_ops.planning.placement import Site, conflict
from shardkv_ops.planning.survey import HAS_INVALID_FILES, PlacedGroup, Survey, backed_off

IS_DOWN = "is down"  # The symptom of a replica about which nothing more is known.
NO_SPACE = "its node has no disk space to spare"


def symptom(survey: Survey, group: PlacedGroup, number: int) -> str:
    """What is wrong with a replica that the monitor counts as down, as a phrase that follows its name."""
    member = group.members.get(number)
    if member is None or not member.is_reached:
        return IS_DOWN
    if member.is_closed:
        return HAS_INVALID_FILES
    if _lacks_space(survey, number):
        return "lacks disk space"
    return "makes no progress" if number in survey.seen.stalled else IS_DOWN


def _lacks_space(survey: Survey, number: int) -> bool:
    site = survey.site_of(number)
    return site is not None and site.heartbeat is not None and not site.heartbeat.spare_bytes


def _blocks_writes(survey: Survey, group: PlacedGroup, number: int) -> bool:
    """Whether a voter lacks disk space, and those that have enough are no majority (`raft/protocol/space.py`).

    This ends once enough voters have moved, so the others get the full time again. So does a voter that its
    group does not reach, whose fault may be another one.
    """
    voters = [member.replica for member in group.members.values() if member.is_voter]
    lacking = [voter for voter in voters if _lacks_space(survey, voter)]
    is_read_only = 2 * len(lacking) >= len(voters)
    return is_read_only and number in lacking and group.members[number].is_reached


def log_corruption(survey: Survey, group: PlacedGroup, number: int) -> pb.LogCorruption | None:
    """What is wrong with the log of a voter that cannot start because of it."""
    member = group.members.get(number)
    # A node reports a failure until the process has run for a while, as it may after its disk has returned.
    if member is None or not member.is_voter or member.is_reached:
        return None
    return corruption_of(survey.local.get(number))


def max_down_seconds(survey: Survey, group: PlacedGroup, number: int) -> float:
    """For how long a replica may be down before it counts as dead."""
    if _blocks_writes(survey, group, number) or log_corruption(survey, group, number) is not None:
        return min(survey.options.unreachable_seconds, survey.replace_after)
    return survey.replace_after


def death(survey: Survey, group: PlacedGroup, number: int) -> str:
    """Why a replica counts as dead, as a phrase that follows its name, or an empty string."""
    down = survey.seen.down_seconds.get((group.gid, number))
    if down is None:
        return ""
    replica = survey.table.replicas.get(number)
    if replica is not None and survey.is_missing(replica):
        return "has lost its directory"
    if down < max_down_seconds(survey, group, number):
        return ""
    local = survey.local.get(number)
    if log_corruption(survey, group, number) is not None:
        return f"at {group.members[number].address} {describe_corrupt_log(local)}"
    if local is not None and local.failure:
        return f"keeps failing: {local.failure}"
    if _blocks_writes(survey, group, number):
        return "lacks disk space, and too few other voters have enough"
    found = symptom(survey, group, number)
    if found != IS_DOWN:
        return f"has been unable to follow for {down:.0f} s, since it {found}"
    return f"was unreachable for {down:.0f} s"


def hindrance(survey: Survey, group: PlacedGroup, replica: pb.Assignment) -> str:
    """Why a new replica cannot become a working voter, or an empty string if no reason is known."""
    heartbeat = survey.sites[replica.node].heartbeat
    local = survey.local.get(replica.replica)
    member = group.members.get(replica.replica)
    if survey.is_too_old(replica, group):
        return f"its version does not know level {group.level} of its group's state: {UPGRADE_FIRST}"
    if member is not None and member.is_closed:
        return "its TLS files are invalid"
    if member is not None and member.is_caught_up:
        return ""
    if heartbeat is None:
        return "its node is unreachable"
    if heartbeat.failure:
        return heartbeat.failure
    if not heartbeat.spare_bytes:
        return NO_SPACE
    if local is not None and local.failure:
        return local.failure
    if survey.is_overdue(replica):
        return "it does not reply to the controllers' calls"
    return "it makes no progress" if replica.replica in survey.seen.stalled else ""


def cancel_reason(survey: Survey, group: PlacedGroup, pending: pb.Assignment, voters: Collection[int]) -> str:
    """Why the addition of `pending` must end, or an empty string. `voters` are those in the group's report."""
    if _is_overtaken(group, pending, voters):
        return "an operator has changed the group's members"
    if survey.sites[pending.node].node.state == pb.Node.DRAINING:
        return "its node is being decommissioned"
    if survey.outage:  # So many nodes are unreachable that nothing counts as dead.
        return ""
    return _failure_of_pending(survey, group, pending) or _more_urgent_repair(survey, group, pending, voters)


def _is_overtaken(group: PlacedGroup, pending: pb.Assignment, voters: Collection[int]) -> bool:
    """Whether the membership is no longer the one for which a new replica was planned."""
    assert group.report is not None
    # `abandoned` counts the replicas that `shardkv recover` has given up. `pending` has the count of its plan.
    if pending.abandoned != group.report.abandoned:
        return True  # `shardkv recover` has run since.
    if pending.replaces:  # This is the number of the old voter, or 0 if the new replica is only added.
        return pending.replaces not in voters
    return len(voters) >= group.wanted


def _more_urgent_repair(
    survey: Survey, group: PlacedGroup, pending: pb.Assignment, voters: Collection[int]
) -> str:
    """A group has one change at a time. So the move of a live voter gives way to the repair of a dead one."""
    dead = [number for number in voters if death(survey, group, number)]
    is_repair = not pending.replaces or pending.replaces in dead
    if not dead or is_repair or survey.is_forming(group):
        return ""
    staying = [each for each in group.replicas if each.replica in voters and each.replica != dead[0]]
    others = [survey.sites[each.node] for each in staying]
    if survey.targets.best(others, group.wanted, group.size, survey.outdated_sites(group)) is None:
        return ""  # The repair has no target, so the cancelled change would only begin again.
    return f"the repair of replica {dead[0]} comes first"


def _failure_of_pending(survey: Survey, group: PlacedGroup, pending: pb.Assignment) -> str:
    """Why a new replica is given up for a fault of its own or of its node, or an empty string."""
    number = pending.replica
    site = survey.sites[pending.node]
    if site.heartbeat is None or survey.is_missing(pending):
        reason = death(survey, group, number)
        if reason:
            return f"it {reason}"

    timeout = survey.options.start_seconds
    if number in group.members:
        # A learner may have copied much data, whereas a replica that was not added yet has nothing to lose.
        timeout = max(timeout, survey.replace_after)
    down = survey.seen.down_seconds.get((group.gid, number), 0.0)
    is_late = down >= backed_off(timeout, group.replicas) and not survey.is_starting(pending)
    local = survey.local.get(number)
    if is_late and local is not None and local.failure:
        return f"it keeps failing: {local.failure}"  # Another port or directory of the same node may work.

    # Waiting helps neither on a full disk nor with an old version, so these two need not be late.
    reason = hindrance(survey, group, pending)
    if not is_late and reason != NO_SPACE and not survey.is_too_old(pending, group):
        return ""

    # The replica is given up only if another node could do better.
    avoid = [site, *survey.outdated_sites(group)]
    if reason == NO_SPACE and not is_late:
        avoid += survey.troubled_sites(group)  # Without a timeout to double, the attempts must not cycle.
    if (group.gid, pending.replaces) in survey.seen.down_seconds and not survey.is_too_old(pending, group):
        # The broken voter's node is a poor target, unless the voter has merely lost its directory. But it is
        # better than a node whose version cannot work.
        replaced = survey.table.replicas.get(pending.replaces)
        if replaced is not None and not survey.is_missing(replaced):
            avoid.append(survey.sites[replaced.node])
    if survey.targets.best(group.others(number), group.wanted, group.size, avoid) is None:
        return ""
    return reason or f"its group has not reached it for {down:.0f} s"


def has_failed_to_start(survey: Survey, group: PlacedGroup) -> bool:
    """Whether to give up a new group that has no majority."""
    down = _seconds_without_majority(survey, group)
    if down is None or survey.outage:
        return False
    # Unlike `group.voters`, this includes the node of a voter that is being replaced.
    sites = [survey.sites[each.node] for each in group.replicas if each.state in RUNNING]
    if any(site.node.state != pb.Node.ACTIVE for site in sites):
        return True
    # Each attempt is a new group, so the replicas that were given up are counted by node.
    timeout = max(
        backed_off(survey.options.start_seconds, survey.table.replicas_on(site.node.id)) for site in sites
    )
    if down < timeout or any(map(survey.is_starting, group.replicas)):
        return False
    return _has_room_for_successor(survey, sites)


def _seconds_without_majority(survey: Survey, group: PlacedGroup) -> float | None:
    """For how long a group has been unable to commit, or None if it may be able to.

    A voter on a full disk still replies. So its group may have a leader, which never finishes a change.
    """
    down_seconds = survey.seen.down_seconds
    if group.report is None or not group.report.is_changing:
        return down_seconds.get((group.gid, WHOLE_GROUP))
    voters = [(group.gid, number) for number, member in group.members.items() if member.is_voter]
    longest_first = sorted((down_seconds[voter] for voter in voters if voter in down_seconds), reverse=True)
    tolerated = (len(voters) - 1) // 2
    return longest_first[tolerated] if len(longest_first) > tolerated else None


def _has_room_for_successor(survey: Survey, freed: Collection[Site]) -> bool:
    """Whether another group could be created if the slots on these nodes became free."""
    chosen: list[Site] = []
    for site in survey.targets.sites:
        has_slot = site.free_slots or site in freed or survey.may_overcommit
        if len(chosen) < REPLICAS and has_slot and site.can_store(0) and not conflict(site, chosen, REPLICAS):
            chosen.append(site)
    return len(chosen) == REPLICAS
