"""Tests that the typed fields of the planner's lines agree with what the fallback reads in their texts."""

import ast
import asyncio
import inspect
import sys
from dataclasses import replace

import pytest

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes import executor, lines, planner, retention
from shardkv.shardctrler.nodes.lines import PlannerLine, add_lines, doing_of, parse_legacy_line, waits_of
from shardkv.shardctrler.nodes.retention import retention_reason
from shardkv.wire.calls import Code, reject
from tests.shardctrler.node_leader import with_leader
from tests.shardctrler.node_scenes import DEAD, Scene, State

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


def places_that_make_lines(module):
    """The line numbers of the calls in the functions of a module that make a line."""
    tree = ast.parse(inspect.getsource(module))
    functions = [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
    return {
        (module.__file__, node.lineno)
        for function in functions
        for node in ast.walk(function)
        if isinstance(node, ast.Call)
        and ast.unparse(node.func) in ("PlannerLine", "self._wait", "self._report_addition")
    }


def test_the_fallback_agrees_with_the_fields_of_every_line(monkeypatch):
    reached, make = set(), PlannerLine.__new__

    def make_and_record(cls, *arguments, **keywords):
        frame = sys._getframe()
        while frame := frame.f_back:
            reached.add((frame.f_code.co_filename, frame.f_lineno))
        return make(cls, *arguments, **keywords)

    monkeypatch.setattr(PlannerLine, "__new__", make_and_record)
    found = lines_of_the_planner() + lines_of_the_executor()
    assert fields(found) == fields(parse_legacy_line(str(line)) for line in found)
    for module in (planner, retention, executor):
        assert not places_that_make_lines(module) - reached, "add a scene for this line"


@pytest.mark.parametrize("has_fields", [True, False])
def test_a_reply_of_any_release_gives_the_same_lines(has_fields):
    sent, listed = lines_of_the_planner(), pb.NodeList()
    add_lines(listed, sent[:20], sent[20:])
    if not has_fields:
        listed = pb.NodeList(doing=listed.doing, waits=listed.waits)
    received = pb.NodeList.FromString(listed.SerializeToString())
    assert fields(doing_of(received) + waits_of(received)) == fields(sent)


def test_the_text_of_a_line_with_fields_is_not_read(monkeypatch):
    monkeypatch.delattr(lines, "parse_legacy_line")
    sent, listed = [PlannerLine("any words", [0, 7], ADDING, "fewer"), PlannerLine("group 3")], pb.NodeList()
    add_lines(listed, sent, [])
    assert fields(doing_of(listed)) == [
        ("any words", ADDING, {0, 7}, "fewer"),
        ("group 3", 0, set(), "group 3"),
    ]


@pytest.mark.parametrize(
    ("text", "kind", "gids", "short_text"),
    [
        ("replica 4 of group 12 is down, and is replaced in 9 s", 0, {12}, ""),
        ("group 1 has only 1 voter, but n2:7400 is unreachable", 0, {1}, "n2:7400 is unreachable"),
        ("decommissioning n3:7400: 2 replicas left", DECOMMISSIONING, set(), ""),
        (
            "adding replica 9 of the controller group at n3:7409: the controller group has only 2 voters",
            ADDING,
            {0},
            "adding replica 9 of the controller group at n3:7409",
        ),
    ],
)
def test_the_fallback_reads_the_texts_of_release_0_8(text, kind, gids, short_text):
    assert fields([parse_legacy_line(text)]) == [(text, kind, gids, short_text or text)]
