"""Tests that the planner's lines have typed fields, and keep them in a reply."""

import asyncio
import re
from dataclasses import replace

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.wire.calls import Code, reject
from shardkv_ops.planning import planner
from shardkv_ops.planning.lines import PlannerLine, add_lines, doing_of, waits_of
from shardkv_ops.planning.retention import retention_reason
from tests.ops.planning.node_leader import with_leader
from tests.ops.planning.node_scenes import DEAD, Scene, State

ADDING, DECOMMISSIONING = pb.LineFields.ADDING, pb.LineFields.DECOMMISSIONING


def fields(lines):
    return [(str(line), line.kind, line.gids, line.short_text) for line in lines]


def cluster(*slots, groups=((1, 2, 3),), **settings):
    scene = Scene(*slots, **settings)
    for gid, nodes in enumerate(groups, 1):
        scene.add_group(gid, *nodes)
    return scene


def short_of_voters():
    """Groups and controllers with too few voters, with and without a node for another one."""
    for gid, slots in ((1, [1, 1]), (1, [1, 1, 1]), (0, [1, 1]), (0, [1, 1, 1])):
        for voters in ([1], [1, 2]):
            scene = Scene(*slots[len(voters) == 1 :])
            scene.add_group(gid, *voters)
            yield scene


def repairs():
    for slots in ([1, 1, 1], [1, 1, 1, 1]):
        for seconds in (1.0, DEAD):
            scene = cluster(*slots)
            scene.stop_replica(13, seconds)
            yield scene
    for voters, replaces, reason in (([1, 2, 3], 13, "it is dead"), ([1, 2], 0, "group 1 has only 2 voters")):
        scene = cluster(1, 1, 1, 1, groups=[voters])
        scene.add_replica(1, 4, State.JOINING, replaces=replaces, reason=reason)
        scene.stop_node(4)
        scene.ignore_calls(11 + len(voters), 1.0)
        yield scene
    scene = cluster(1, 1, 1)
    scene.stop_replica(13, 1.0)
    scene.stop_node(2)
    scene.stop_node(3)
    yield scene
    scene = cluster(1, 1, 1)
    scene.lose_majority(1, 1.0)
    yield scene
    scene = cluster(3, 3, 3, 3, groups=3 * [(1, 2, 3)])  # It needs more copies than may run at once.
    scene.decommission(3)
    yield scene
    scene = cluster(2, 2, 2, groups=2 * [(1, 2, 3)])  # One line says that neither group has a target.
    scene.decommission(3)
    yield scene
    scene = cluster(1, 1, 1, 1)  # The successor of the only open voter could not connect to the others.
    scene.member(12).is_closed = scene.member(13).is_closed = True
    scene.decommission(1)
    yield scene


def new_groups():
    yield Scene(1, 1, 1)
    yield Scene(1, 1)
    for fault in ("", "slow", "failing"):
        scene = Scene(1, 1, 1)
        scene.add_group(1, 1, 2, 3, is_new=True)
        if fault:
            scene.lose_majority(1, 1.0)
        if fault == "failing":
            scene.local[13].failure = "address in use"
        yield scene
    scene = Scene(1, 1, 1)
    del scene.nodes[3]  # It has sent a heartbeat, but is not registered yet.
    yield scene


def departures():
    current = pb.GroupReport(config_num=5)
    for own, other in (
        (None, current),
        (pb.GroupReport(is_in_use=True), current),
        (current, None),
        (pb.GroupReport(config_num=5, archived_index=1), current),
    ):
        scene = cluster(2, 2, 2, groups=2 * [(1, 2, 3)])
        del scene.config.groups[2]
        yield scene
        scene.seen = replace(scene.seen, departed={2: retention_reason(2, {1: other, 2: own}, 5, 9)})
        yield scene
    scene = cluster(2, 2, 2, groups=2 * [(1, 2, 3)])
    del scene.config.groups[2]
    scene.lose_majority(2, 1.0)
    yield scene


def lines_of_the_planner():
    found = [planner.RECOVERING, planner.PAUSED]
    for scenes in (short_of_voters, repairs, new_groups, departures):
        for scene in scenes():
            plan = scene.plan()
            found += plan.doing + plan.waits
    return found


def lines_of_the_executor():
    """A new leader's first commit is rejected, and then a request to a group fails."""

    async def scenario(leader):
        leader.rejections = 1
        leader.on_call_back = lambda address: reject(Code.BUSY, "not now")
        found = []
        for _ in range(30):
            for node in leader.scene.seen.heartbeats:
                await leader.heartbeat(node)
            found += leader.service.executor.plan.waits
            leader.service.executor.start_if_due()
            await asyncio.sleep(0.25)
        return found

    scene = cluster(1, 1, 1, 1, groups=[(1, 2)])
    scene.add_replica(1, 3, State.JOINING, reason="group 1 has only 2 voters")
    scene.add_member(13, is_reached=True, is_caught_up=True)
    del scene.nodes[4]
    return with_leader(scene, scenario)


def test_a_line_has_the_groups_that_its_text_names():
    for line in lines_of_the_planner() + lines_of_the_executor():
        named = {int(gid) for gid in re.findall(r"group (\d+)\b", line)}
        assert line.gids == named | ({0} if "the controller group" in line else set()), line
        assert (line.kind == ADDING) == line.startswith("adding "), line
        assert (line.kind == DECOMMISSIONING) == line.startswith("decommissioning "), line


def test_a_reply_keeps_the_fields_of_its_lines():
    sent, listed = lines_of_the_planner(), pb.NodeList()
    add_lines(listed, sent[:20], sent[20:])
    received = pb.NodeList.FromString(listed.SerializeToString())
    assert fields(doing_of(received) + waits_of(received)) == fields(sent)


def test_the_text_of_a_line_with_fields_is_not_read():
    sent, listed = [PlannerLine("any words", [0, 7], ADDING, "fewer"), PlannerLine("group 3")], pb.NodeList()
    add_lines(listed, sent, [])
    assert fields(doing_of(listed)) == [
        ("any words", ADDING, {0, 7}, "fewer"),
        ("group 3", 0, set(), "group 3"),
    ]
