"""The invariants in the docstring of `old_disks.py`, for all small inputs."""

from itertools import combinations_with_replacement, product

import pytest

from shardkv.shardctrler.nodes_pb2 import Assignment, NodeList, NodeStatus
from shardkv.shardctrler.shard_map import Config
from shardkv.wire.status import NodeReport, ReplicaStatus
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.diagnosing.old_disks import (
    OldDisk,
    abandoned_disk_advice,
    empty_node_advice,
    judge_all_disks,
    listed_disk,
    silent_node_advice,
)
from shardkv_ops.observe.symptoms.pods import Pod

HEALTHY, LEADERLESS = 1, 2  # These are groups.
ABANDONED = 9  # This is a replica that `recover` has given up.

# These are the replicas that a disk may have, by what they mean for it.
RUNNING = {
    "voter": Assignment(gid=HEALTHY, state=Assignment.MEMBER),
    "learner": Assignment(gid=HEALTHY, state=Assignment.JOINING),
    "needed": Assignment(gid=LEADERLESS, state=Assignment.MEMBER),
    "abandoned": Assignment(gid=LEADERLESS, state=Assignment.MEMBER, replica=ABANDONED),
}
STOPPED = {
    "replaced": Assignment(gid=LEADERLESS, state=Assignment.REMOVED, incarnation=1),
    "never started": Assignment(gid=HEALTHY, state=Assignment.KEPT),
    "probe": Assignment(gid=HEALTHY, state=Assignment.KEPT, incarnation=1, is_probe=True),
    "dropped": Assignment(gid=HEALTHY, state=Assignment.KEPT, incarnation=1),
    "abandoned and dropped": Assignment(gid=HEALTHY, state=Assignment.KEPT, incarnation=1, replica=ABANDONED),
}
REPLICAS = RUNNING | STOPPED


@pytest.mark.parametrize(("is_recovering", "was_rebuilt"), list(product([False, True], repeat=2)))
def test_the_verdict_on_each_disk_with_up_to_three_replicas(is_recovering, was_rebuilt):
    listed = NodeList(is_recovering=is_recovering, settings={"first_gid": 1002 if was_rebuilt else 0})
    for names in (each for count in range(4) for each in combinations_with_replacement(REPLICAS, count)):
        status = NodeStatus(replicas=[REPLICAS[name] for name in names])
        verdict = listed_disk(listed, status, abandoned=[ABANDONED], leaderless=[LEADERLESS])
        is_named = any(name.startswith("abandoned") for name in names)
        is_idle = RUNNING.keys().isdisjoint(names)
        is_left_behind = "dropped" in names or (was_rebuilt and is_idle)
        assert (verdict is OldDisk.WANTED) == (not (is_named or is_left_behind or is_recovering)), names
        assert (verdict is OldDisk.GIVEN_UP) == (is_named and "needed" not in names), names
        assert (verdict is OldDisk.UNUSED) == (is_idle and is_left_behind and not is_named), names


@pytest.mark.parametrize(
    "sign",
    [
        {"reports": {"a:1": NodeReport(generation=1)}},
        {"reports": {"a:1": NodeReport(is_recovering=True)}},
        {"nodes": NodeList(is_recovering=True)},
        {"controllers": {"a:3": ReplicaStatus(lost_replicas=[ABANDONED])}},
        {"controllers": {"a:3": ReplicaStatus(has_lost_groups=True)}},
        {"groups": {HEALTHY: {"a:4": ReplicaStatus(lost_replicas=[ABANDONED])}}},
    ],
)
def test_each_sign_of_a_recovery_puts_all_disks_in_doubt(sign):
    healthy = {"reports": {"a:1": NodeReport(), "b:1": None}, "controllers": {"a:3": ReplicaStatus()}}
    assert judge_all_disks(Overview(Config(), **healthy)) is OldDisk.WANTED
    assert judge_all_disks(Overview(Config(), **healthy | sign)) is OldDisk.IN_DOUBT


@pytest.mark.parametrize("pod", [None, Pod("kv-0", "prod")])
@pytest.mark.parametrize("disk", OldDisk)
def test_a_text_warns_of_the_recovery_unless_the_disk_is_wanted(disk, pod):
    silent = silent_node_advice(disk, pod, "start it") if disk.may_help else abandoned_disk_advice(disk, pod)
    for text in silent, empty_node_advice(disk, pod):
        assert ("recovery has given" in text) == (disk is not OldDisk.WANTED)
