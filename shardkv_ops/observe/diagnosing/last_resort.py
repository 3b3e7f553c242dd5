"""Decides when advice may name a command that loses data, such as `recover` or `leave --data-is-lost`.

A replica that is starting is as silent as one whose machine is gone. So such advice needs one of two facts:
the missing replicas are known to be without their disks, or the outage has lasted for `START_SECONDS`. The
processes that still run record its duration, because a command sees only one moment.
"""

from shardkv.shardctrler.shard_map import Gid
from shardkv.wire.status import START_SECONDS, reachable
from shardkv.wire.util.steps import run_at_once
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.diagnosing.availability import unavailable_shards
from shardkv_ops.observe.diagnosing.survivors import find_survivors, hosted_replica, report_of_node
from shardkv_ops.observe.symptoms.phrases import Phrase
from shardkv_ops.observe.symptoms.replica_problems import LATER_ADVICE, lost_group_advice


def may_give_up(overview: Overview, gid: Gid) -> bool:
    """Whether neither a start nor an election can explain the state of a group, or of the controllers."""
    if leader := overview.leader(gid):
        return leader.is_past_start
    if is_new_and_unneeded(overview, gid):
        return False  # An ordinary `leave` removes it.
    _, lost = find_survivors(overview, gid)
    if lost and all(_is_without_disk(overview, gid, address) for address in lost):
        return True
    # The best witnesses are the group's own replicas, then the controllers, and then the nodes.
    if statuses := reachable(overview.replicas(gid)).values():
        return all(status.is_past_start for status in statuses)
    if controllers := reachable(overview.controllers).values():
        return not any(gid in status.recent_groups for status in controllers)
    waits = [report.unanswered_seconds for report in overview.reports.values() if report]
    return all(seconds >= START_SECONDS for seconds in waits)


def is_new_and_unneeded(overview: Overview, gid: Gid) -> bool:
    """A group gets no data until it has registered its join. Recovering the controllers may undo that."""
    is_new = gid in overview.config.groups and not overview.config.incarnations.get(gid)
    return is_new and not overview.awaits_rebuild and not run_at_once(unavailable_shards(overview))


def _is_without_disk(overview: Overview, gid: Gid, address: str) -> bool:
    if status := overview.replicas(gid).get(address):
        return status.has_wrong_disk
    hosted = hosted_replica(overview, gid, address)
    return hosted.is_missing if hosted else report_of_node(overview, address) is not None


def silent_group_advice(overview: Overview, gid: Gid) -> Phrase:
    """The sentence that follows the advice to start a group, none of whose replicas can serve."""
    if not may_give_up(overview, gid):
        return Phrase(LATER_ADVICE, ["later"])
    last_resort = lost_group_advice(gid, overview.awaits_rebuild, overview.is_last_group(gid))
    return Phrase(f"If all of its disks are lost, {last_resort}", ["last resort"])
