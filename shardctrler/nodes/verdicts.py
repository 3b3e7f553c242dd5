"""When the planner gives up a voter, a new replica or a new group, and why. Pure.

A new replica that does not start may be slow, or its node may be unusable, and nothing tells which. So it is
abandoned only if another attempt can do better, and each abandoned one doubles the timeout of the next. It then
keeps running as a probe, and its node gets no further replicas until it replies (`Survey.is_blocking`). So slow
replicas succeed in the end, and the abandoned directories grow at most with the logarithm of the time.
"""

from __future__ import annotations

from collections.abc import Collection

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.monitor import WHOLE_GROUP
from shardkv.shardctrler.nodes.options import REPLICAS
from shardkv.shardctrler.nodes.placement import Site, conflict
from shardkv.shardctrler.nodes.survey import PlacedGroup, Survey, backed_off
from shardkv.wire.upgrades import UPGRADE_FIRST

NO_SPACE = "its node has no disk space to spare"


def symptom(survey: Survey, group: PlacedGroup, number: int) -> str:
    """What is wrong with a replica that the monitor counts as down, as a phrase that follows its name."""
    member, site = group.members.get(number), survey.site_of(number)
    if member is None or not member.is_reached:
        return "is down"
    if site is not None and site.heartbeat is not None and not site.heartbeat.spare_bytes:
        return "lacks disk space"
    return "makes no progress" if number in survey.seen.stalled else "is down"


def death(survey: Survey, group: PlacedGroup, number: int) -> str:
    """Why a replica counts as dead, as a phrase that follows its name, or an empty string."""
    down = survey.seen.down_seconds.get((group.gid, number))
    if down is None:
        return ""
    replica, local = survey.table.replicas.get(number), survey.local.get(number)
    if replica is not None and survey.is_missing(replica):
        return "has lost its directory"
    if down < survey.replace_after:
        return ""
    if local is not None and local.failure:
        return f"keeps failing: {local.failure}"
    if (found := symptom(survey, group, number)) != "is down":
        return f"has been unable to follow for {down:.0f} s, since it {found}"
    return f"was unreachable for {down:.0f} s"


def hindrance(survey: Survey, group: PlacedGroup, replica: pb.Assignment) -> str:
    """Why a new replica cannot become a working voter, or an empty string if no reason is known."""
    heartbeat, local = survey.sites[replica.node].heartbeat, survey.local.get(replica.replica)
    member = group.members.get(replica.replica)
    if survey.is_too_old(replica, group):
        return f"its version does not know level {group.level} of its group's state: {UPGRADE_FIRST}"
    if member is not None and member.is_caught_up:
        return ""
    if heartbeat is None:
        return "its node is unreachable"
    if failure := heartbeat.failure or ("" if heartbeat.spare_bytes else NO_SPACE):
        return failure
    if local is not None and local.failure:
        return local.failure
    if survey.is_overdue(replica):
        return "it does not reply to the controllers' calls"
    return "it makes no progress" if replica.replica in survey.seen.stalled else ""


def cancel_reason(survey: Survey, group: PlacedGroup, pending: pb.Assignment, voters: Collection[int]) -> str:
    """Why the addition of a replica must end, or an empty string."""
    assert group.report is not None
    if pending.abandoned != group.report.abandoned or (
        pending.replaces not in voters if pending.replaces else len(voters) >= group.wanted
    ):
        return "an operator has changed the group's members"
    if survey.sites[pending.node].node.state == pb.Node.DRAINING:
        return "its node is being decommissioned"
    if survey.outage:
        return ""
    if reason := _failure_of_pending(survey, group, pending):
        return reason
    dead = [number for number in voters if death(survey, group, number)]
    if dead and pending.replaces not in (0, *dead) and not survey.is_forming(group):
        staying = [each for each in group.replicas if each.replica in voters and each.replica != dead[0]]
        others = [survey.sites[each.node] for each in staying]
        # If the repair had no target, the cancelled change would only begin again.
        if survey.targets.best(others, group.wanted, group.size, survey.outdated_sites(group)) is not None:
            return f"the repair of replica {dead[0]} comes first"
    return ""


def _failure_of_pending(survey: Survey, group: PlacedGroup, pending: pb.Assignment) -> str:
    number, site = pending.replica, survey.sites[pending.node]
    if (site.heartbeat is None or survey.is_missing(pending)) and (reason := death(survey, group, number)):
        return f"it {reason}"
    member, local = group.members.get(number), survey.local.get(number)
    # A learner may have copied much data, whereas a replica that was not added yet has nothing to lose.
    timeout = max(survey.options.start_seconds, survey.replace_after if member is not None else 0.0)
    down, reason = survey.seen.down_seconds.get((group.gid, number), 0.0), hindrance(survey, group, pending)
    is_late = down >= backed_off(timeout, group.replicas) and not survey.is_starting(pending)
    if is_late and local is not None and local.failure:
        return f"it keeps failing: {local.failure}"  # Another port or directory of the same node may work.
    avoid = [site, *survey.outdated_sites(group)]
    if reason == NO_SPACE and not is_late:
        avoid += survey.troubled_sites(group)
    elif not is_late and not survey.is_too_old(pending, group):
        return ""
    if (group.gid, pending.replaces) in survey.seen.down_seconds:
        # The broken voter's node is a poor target, unless the voter has merely lost its directory.
        replaced = survey.table.replicas.get(pending.replaces)
        if replaced is not None and not survey.is_missing(replaced):
            avoid.append(survey.sites[replaced.node])
    if survey.targets.best(group.others(number), group.wanted, group.size, avoid) is None:
        return ""
    return reason or f"its group has not reached it for {down:.0f} s"


def has_failed_to_start(survey: Survey, group: PlacedGroup) -> bool:
    """Whether to give up a new group that has no majority."""
    sites, down = group.voters.values(), survey.seen.down_seconds.get((group.gid, WHOLE_GROUP))
    if down is None or survey.outage:
        return False
    if any(site.node.state != pb.Node.ACTIVE for site in sites):
        return True
    timeout = max(
        backed_off(survey.options.start_seconds, survey.table.replicas_on(site.node.id)) for site in sites
    )
    if down < timeout or any(map(survey.is_starting, group.replicas)):
        return False
    chosen: list[Site] = []
    for site in survey.targets.sites:
        has_room = site.can_store(0) and (site.free_slots or site in sites or survey.may_overcommit)
        if len(chosen) < REPLICAS and has_room and not conflict(site, chosen, REPLICAS):
            chosen.append(site)
    return len(chosen) == REPLICAS
