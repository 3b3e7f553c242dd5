"""Tests what the controllers' leader replies to nodes and operators, and how it calls the nodes back."""

import asyncio
from random import Random
from types import SimpleNamespace

import pytest

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.client import ControllerClient, ControllerUnavailable
from shardkv.shardctrler.nodes.descriptions import controller_nodes, leave_note
from shardkv.shardctrler.nodes.state import checksum_of
from shardkv.wire.calls import NEW_LEADER, Code, ok_reply, parse_reply, reject
from shardkv_ops.planning.client import node_admin
from shardkv_ops.planning.executor import Executor
from shardkv_ops.planning.options import OPTIONS
from shardkv_ops.planning.planner import PAUSED
from tests.doubles.dialling import Scripted
from tests.ops.planning.node_leader import with_leader
from tests.ops.planning.node_scenes import State, one_group
from tests.sim.loop import run

# ---- Replies


def test_the_orders_list_the_nodes_only_for_a_node_that_keeps_the_list_and_has_another():
    scene = one_group()
    scene.nodes[4].state = pb.Node.REMOVED
    addresses = ["n1:7400", "n2:7400", "n3:7400"]

    async def scenario(leader):
        assert not (await leader.heartbeat(1)).nodes
        assert (await leader.heartbeat(2, nodes_checksum=checksum_of([]))).nodes == addresses
        assert not (await leader.heartbeat(3, nodes_checksum=checksum_of(addresses))).nodes

    with_leader(scene, scenario)


def test_the_status_names_the_nodes_that_run_controllers():
    scene = one_group()
    for node, state in ((2, State.KEPT), (3, State.MEMBER), (4, State.JOINING)):
        scene.add_replica(0, node, state)

    assert controller_nodes(scene.table) == ["n3:7400", "n4:7400"]


def test_the_list_has_the_planners_reasons_and_shows_a_pause_at_once():
    async def scenario(leader):
        await leader.heartbeat(1)
        assert leader.service.node_list().waits == [NEW_LEADER]
        leader.nodes.settings.is_paused = True
        assert leader.service.node_list().waits == [PAUSED, NEW_LEADER]
        await leader.start()
        assert leader.service.node_list().waits == [PAUSED]
        leader.nodes.settings.is_paused = False
        assert not leader.service.node_list().waits

    with_leader(one_group(), scenario)


def test_a_running_node_that_gets_no_replicas_has_a_problem_unless_it_is_decommissioned():
    scene = one_group(is_paused=True)
    scene.decommission(3), scene.stop_node(4)
    new_disk = scene.add_node(address="n4:7400", since=1)

    async def scenario(leader):
        await leader.start()
        statuses = leader.service.node_list().nodes
        assert [kind for each in statuses for kind in each.problem_kinds] == [pb.NodeStatus.NEW_DISK]
        return {each.node.id: each.problems for each in statuses if each.problems}

    assert with_leader(scene, scenario) == {
        new_disk: ["node n4:7400 has a new disk, and its old one is neither dead nor decommissioned yet"]
    }


def test_the_reply_to_can_stop_names_the_node():
    async def scenario(leader):
        await leader.start()
        reply = await leader.service.admin(pb.NodeAdminRequest(can_stop="n2").SerializeToString())
        return pb.NodeAdminReply.FromString(parse_reply(reply)[1])

    assert with_leader(one_group(groups=1), scenario) == pb.NodeAdminReply(node=2)


# ---- The number of groups


@pytest.mark.parametrize(
    ("before", "after", "advice"),
    [
        (None, None, ""),
        (2, None, ""),
        (1, 1, ""),
        (2, 1, "`shardkv admin node groups 2` restores the number"),
        (None, 1, "`shardkv admin node groups 0` lets it follow the slots again"),
        (None, 0, "`shardkv admin node groups 0` lets it follow the slots again"),
    ],
)
def test_a_leave_that_fixes_the_number_of_groups_says_how_to_undo_that(before, after, advice):
    note = leave_note(pb.Settings(groups=before), pb.Settings(groups=after))
    effect = f"the planner stops adding groups, because the number of groups is now fixed at {after}"
    assert note == (advice and f"{effect}: {advice}")


@pytest.mark.parametrize("rejections", [0, 1])
def test_a_lost_group_is_replaced_without_waiting_for_an_idle_round(rejections):
    async def scenario(leader):
        await leader.start()
        await asyncio.sleep(OPTIONS.busy_round_seconds)
        leader.rejections = rejections
        assert await leader.service.replace_lost_groups(pb.Settings(groups=2)) == ""
        assert leader.nodes.settings.groups == 2 and leader.proposals == rejections + 1
        await asyncio.sleep(0.1)
        assert any("is created" in event.what for event in leader.nodes.events)

    with_leader(one_group(groups=1), scenario)


def test_the_operator_is_told_if_the_number_of_groups_could_not_be_restored():
    async def scenario(leader):
        leader.rejections = 100
        return await leader.service.replace_lost_groups(pb.Settings(groups=2))

    assert "restores the number" in with_leader(one_group(groups=1), scenario)


# ---- Calls to the nodes


def test_a_slow_repeated_call_delays_no_round_and_ends_with_the_executor():
    async def scenario(leader):
        before = asyncio.all_tasks()
        leader.on_call_back = lambda address: reject(Code.DENIED, "another secret")
        await leader.start()
        leader.on_call_back, leader.dialer.asked = lambda address: asyncio.Event().wait(), []
        await asyncio.sleep(2 * OPTIONS.idle_round_seconds + 2)
        assert leader.dialer.asked.count("n1:7400") == 1 and leader.dialer.asked.count("n1:7411") > 1
        await leader.service.executor.stop()
        assert asyncio.all_tasks() == before

    with_leader(one_group(groups=1), scenario)


def test_a_bug_in_a_repeated_call_stops_the_replica():
    bug = AssertionError("a bug")

    def fail(address):
        raise bug

    async def scenario(leader):
        leader.on_call_back = lambda address: reject(Code.DENIED, "another secret")
        await leader.start()
        leader.on_call_back = fail
        await asyncio.sleep(3 * OPTIONS.idle_round_seconds)
        assert leader.failures == [bug]

    with_leader(one_group(groups=1), scenario)


# ---- The operator's side


@pytest.mark.parametrize("reason", [NEW_LEADER, "the disk is full"])
def test_a_command_outlasts_its_timeout_only_while_a_new_leader_waits_for_the_nodes(reason):
    async def command():
        clock = asyncio.get_running_loop().time
        ready_at = clock() + OPTIONS.unreachable_seconds
        done = ok_reply(pb.NodeAdminReply(node=7).SerializeToString())
        dialer = Scripted(lambda *call: done if clock() >= ready_at else reject(Code.BUSY, reason))
        return await node_admin(
            ControllerClient(["c:1"], dialer, Random(1)), pb.NodeAdminRequest(cancel="n"), 2
        )

    if reason == NEW_LEADER:
        assert run(command()) == 7
    else:
        with pytest.raises(ControllerUnavailable, match="within 2 s"):
            run(command())


@pytest.mark.parametrize(("reason", "stays"), [(NEW_LEADER, True), ("too many long polls", False)])
def test_a_command_stays_with_a_new_leader_that_waits_for_the_nodes(reason, stays):
    """The next controller may be on the dead machine that the leader waits for."""
    called = []

    def reply(address, *call):
        called.append(address)
        return reject(Code.BUSY, reason) if len(called) < 4 else ok_reply(b"")

    async def command():
        controller = ControllerClient(["a:1", "b:1", "c:1"], Scripted(reply), Random(1))
        await node_admin(controller, pb.NodeAdminRequest(can_stop="n"), 10)

    run(command())
    assert len(set(called)) == (1 if stays else 3)


def test_only_a_departed_group_without_a_registration_is_excused_from_learning_the_map():
    machine = SimpleNamespace(
        known_groups=dict.fromkeys([1, 2, 3, 4]),
        config=SimpleNamespace(num=9, groups={1: None}),
        join_records=lambda: [SimpleNamespace(gid=2)],
    )
    polled = {gid: pb.GroupReport(config_num=5) for gid in (1, 2, 3)}
    Executor._excuse_forgotten_groups(SimpleNamespace(_machine=machine), polled | {4: None})
    assert [report.config_num for report in polled.values()] == [5, 5, 9]
