"""Decides whether the disk of a node that is down or empty may start again, and words that advice.

A node keeps all its replicas on one disk. Starting that old disk is normally the remedy that loses nothing. But
a *recovery* goes on without some disks, and so *gives them up*. The replicas on those do not know this, and
could form a second majority with outdated data. These commands are recoveries:

    shardkv recover                      One survivor of a group continues without the other voters.
    shardkv init --recover               Empty controllers replace the lost ones. Then `rebuild-map` runs.
    shardkv admin leave --data-is-lost   The cluster continues without a whole group.

`listed_disk` judges one node by the controllers' list of nodes, and `judge_all_disks` does without that list.
A `Pod` words the commands for a node in Kubernetes (`symptoms/pods.py`), and is None for any other node.

Both mistakes lose data: starting a disk that was given up, and discarding one that a group needs. So a change
must preserve these invariants, which `tests/ops/cli/operate/test_old_disks.py` checks for all small inputs:

1. A disk is WANTED only if there is no sign of a recovery that may have given it up. The exception is a past
   `rebuild-map`: the replicas that the controllers run since then are wanted.
2. A disk is GIVEN_UP only if `recover` has named one of its replicas, and no leaderless group needs another.
3. A disk is UNUSED only if the controllers run no replica on it.
4. Without a sign of a recovery, every disk is WANTED. The planner's routine work is no such sign.
5. Every text about a disk that is not WANTED warns of the recovery.
"""

from collections.abc import Collection
from enum import Enum, auto

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.state import RUNNING
from shardkv.shardctrler.shard_map import Gid
from shardkv.wire.status import reachable
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.symptoms.pods import Pod


class OldDisk(Enum):
    """The verdict on starting an old disk."""

    WANTED = auto()  # Starting it loses nothing.
    IN_DOUBT = auto()  # A recovery has run, and only the operator knows whether it has given up this disk.
    # The controllers list no running replica on it. It may have been given up, or be that of a spare. It may
    # also have voters that the controllers do not know, because it was down during `rebuild-map`.
    UNUSED = auto()
    GIVEN_UP = auto()  # `recover` has given up a replica on it, so it must never start again.

    @property
    def may_help(self) -> bool:
        """Whether the advice may suggest starting the disk."""
        return self in (OldDisk.WANTED, OldDisk.IN_DOUBT)


WARNINGS = {
    OldDisk.UNUSED: "If a recovery has given up that disk, it must never start again",
    OldDisk.GIVEN_UP: "A recovery has given up that disk, so it must never start again",
}


def abandoned_replicas(overview: Overview) -> set[int]:
    """The replicas that `recover` has given up. With nodes, a number is unique in the whole cluster."""
    return {
        number
        for replicas in (overview.controllers, *overview.groups.values())
        for status in reachable(replicas).values()
        for number in status.lost_replicas
    }


def listed_disk(
    listed: pb.NodeList, status: pb.NodeStatus, abandoned: Collection[int], leaderless: Collection[Gid]
) -> OldDisk:
    """The verdict on the node with this `status` in the controllers' list.

    `abandoned` is the result of `abandoned_replicas`, and `leaderless` has the groups without a leader.
    """
    # These are the replicas that the controllers want to run there, whether or not they do.
    running = [each for each in status.replicas if each.state in RUNNING]
    if any(each.replica in abandoned for each in status.replicas):
        # Another group may have no majority without this disk, and the operator may not have recovered it.
        is_needed = any(each.gid in leaderless and each.replica not in abandoned for each in running)
        return OldDisk.IN_DOUBT if is_needed else OldDisk.GIVEN_UP
    # The controllers mark a replica as KEPT if it has left its group without their doing, as in a recovery.
    # One without an `incarnation` has never reported a directory, and a probe is one that they gave up.
    has_dropped_replica = any(
        each.state == pb.Assignment.KEPT and each.incarnation and not each.is_probe for each in status.replicas
    )
    # `rebuild-map` sets `first_gid`, and forgets the replicas of all disks that are not running at that time.
    was_map_rebuilt = bool(listed.settings.first_gid)
    if not running and (has_dropped_replica or was_map_rebuilt):
        return OldDisk.UNUSED
    return OldDisk.IN_DOUBT if has_dropped_replica or listed.is_recovering else OldDisk.WANTED


def judge_all_disks(overview: Overview) -> OldDisk:
    """One verdict for all disks: IN_DOUBT if there is a sign of any recovery, and otherwise WANTED.

    It cannot be more precise, because only the controllers' list records where the abandoned replicas were.
    """
    reports = [report for report in overview.reports.values() if report]
    # `generation` counts the runs of `init --recover`, and `is_recovering` lasts until `rebuild-map`.
    has_new_controllers = any(report.generation or report.is_recovering for report in reports)
    has_recovered = has_new_controllers or overview.nodes.is_recovering or abandoned_replicas(overview)
    has_lost_groups = any(status.has_lost_groups for status in reachable(overview.controllers).values())
    return OldDisk.IN_DOUBT if has_recovered or has_lost_groups else OldDisk.WANTED


def empty_node_advice(disk: OldDisk, pod: Pod | None) -> str:
    """A sentence about the old disk of a node that runs on an empty one."""
    if not disk.may_help:
        return WARNINGS[disk]
    if disk is OldDisk.IN_DOUBT:
        return "Bring back its old disk only if no recovery has given it up"
    if pod is not None:
        return f"If its old volume still exists, bind the pod's claim to it again, and run `{pod.restart()}`"
    return "If its disk has only failed to mount, stop the node, mount the disk, and start the node"


def abandoned_disk_advice(disk: OldDisk, pod: Pod | None) -> str:
    """Sentences about a disk that cannot help. Kubernetes would start it by itself if its machine returned."""
    if pod is None:
        return WARNINGS[disk]
    which = "it" if disk is OldDisk.GIVEN_UP else "a disk that was given up"
    return f"{WARNINGS[disk]}. If the pod still has {which}, `{pod.replace_volume()}` gives it an empty one"


def silent_node_advice(disk: OldDisk, pod: Pod | None, start: str) -> str:
    """A clause about a node that does not reply, and whose disk may help. `start` is the usual advice."""
    assert disk.may_help
    if disk is OldDisk.IN_DOUBT:
        return (
            "start it if it has stopped, unless a recovery has given up its disk, which must never start again"
        )
    if pod is not None:
        return (
            f"`{pod.describe()}` shows whether its pod runs. If it does, it is frozen or cut off: read "
            f"`{pod.logs()}`"
        )
    return start
