"""At each stage of a recovery, `status` advises only disks that may start, and commands that work in pods."""

import asyncio
import re

import pytest

from shardkv.shardctrler.client import ControllerUnavailable
from shardkv.shardctrler.nodes_pb2 import Assignment, NodeList
from shardkv.shardctrler.shard_map import Config
from shardkv.wire.calls import USERS_IN_DOUBT, Code, Rejection
from shardkv.wire.status import START_SECONDS, DiskIdentities, HostedReplica, Members, NodeReport, ReplicaStatus
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.diagnosing.diagnosis import diagnose_controllers, problems
from shardkv_ops.observe.diagnosing.node_advice import machine_problems
from shardkv_ops.observe.diagnosing.node_summary import REVOKED_ADVICE, node_notes, node_problems
from shardkv_ops.observe.diagnosing.recovery_advice import rebuild_problems
from shardkv_ops.observe.symptoms.pods import Pod, pod_of
from shardkv_ops.observe.symptoms.replica_problems import ProblemKind, replica_problems
from tests.helpers.cases import cases
from tests.ops.cli.operate.status_output import problem_lines, status
from tests.sim.nodes.machine import FIRST_PORT
from tests.sim.nodes.node_world import NodeWorld, with_nodes
from tests.sim.workloads.console import Console

STARTS_OLD_DISK = re.compile(r"mount the disk|start (it|the machine)|First (start|try)|[Bb]ring back")
ONLY_ON_MACHINES = re.compile(r"systemctl|journalctl|pki/|kill -9|stop the node|mount|on that machine|as root")


async def lose(world, nodes, return_empty):
    for node in nodes:
        (world.wipe_node if return_empty else world.crash_node)(node)
    await asyncio.sleep(12 if return_empty else START_SECONDS + 12)


async def recover(world, node, gids):
    replicas = [each for each in node.agent.replicas if each.gid in gids]
    world.crash_node(node)
    for replica in replicas:
        await world.force_single_voter(replica)
    world.start_node(node)
    await asyncio.sleep(12)


async def shown_by(world, node):
    return (await status(world, node)).output


@pytest.fixture
def in_pods(monkeypatch):
    add_node, hosts = NodeWorld.add_node, [f"shardkv-{n}.shardkv.prod.svc" for n in range(3)]

    def add_pod(world, *arguments):
        world.join_addresses = [f"{host}:{FIRST_PORT}" for host in hosts]
        return add_node(world, *arguments, host=hosts[len(world.nodes)])

    monkeypatch.setattr(NodeWorld, "add_node", add_pod)


@pytest.mark.costly
@pytest.mark.parametrize("return_empty", cases([True, False], fast=1))
@with_nodes()
async def test_old_disks_are_advised_only_until_the_recovery(world, *, return_empty):
    survivor, *others = world.nodes
    await lose(world, others, return_empty)
    shown = await shown_by(world, survivor)
    assert STARTS_OLD_DISK.search(shown) and "given" not in shown

    await recover(world, survivor, [1])  # The command was interrupted.
    await asyncio.sleep(0 if return_empty else START_SECONDS)
    lines = problem_lines(await status(world, survivor))
    assert all("recovery has given" in line for line in lines if STARTS_OLD_DISK.search(line)), lines
    assert "`shardkv recover /data/controller-1 --writes-may-be-lost`" in lines[-1]

    await recover(world, survivor, [0])
    shown = await shown_by(world, survivor)
    assert not STARTS_OLD_DISK.search(shown) and shown.count("must never start again") == 2, shown

    await world.rebuild_map()
    await asyncio.sleep(12)
    shown = await shown_by(world, survivor)
    assert not STARTS_OLD_DISK.search(shown) and shown.count("must never start again") == 2, shown
    assert shown.count("shardkv admin node decommission") == 2


@pytest.mark.parametrize("return_empty", cases([False, True], fast=0))
@with_nodes(slots=(1,) * 6)
async def test_old_disks_are_not_advised_after_the_recovery_of_one_group(world, *, return_empty):
    *others, survivor = map(world.node_of, world.running(2))
    await world.admin(pause=True)  # The planner keeps the assignments, so only the group knows.
    await lose(world, others, return_empty)
    await recover(world, survivor, [2])
    shown = await shown_by(world, survivor)
    assert not STARTS_OLD_DISK.search(shown) and shown.count("must never start again") == 2, shown


@pytest.mark.parametrize("return_empty", cases([False, True], fast=0))
@with_nodes(slots=(1,) * 6)
async def test_the_disks_of_a_lost_group_are_not_advised(world, *, return_empty):
    await lose(world, list(map(world.node_of, world.running(2))), return_empty)
    world.invariants.forget(2)
    assert (await Console(world).type("admin", "leave", "2", "--data-is-lost", "--yes")).exit_code == 0
    await asyncio.sleep(6)
    shown = await shown_by(world, world.nodes[0])
    assert not STARTS_OLD_DISK.search(shown), shown


@pytest.mark.costly
@pytest.mark.parametrize("return_empty", cases([False, True], fast=1))
@with_nodes()
async def test_pods_get_kubectl_commands(world, *, in_pods, return_empty):
    survivor, second, third = world.nodes
    await lose(world, [third], return_empty)
    one_lost = await shown_by(world, survivor)
    new_volume = "`kubectl delete -n prod pvc/data-shardkv-2 pod/shardkv-2 --wait=false`"
    assert (new_volume in one_lost) != return_empty and "decommission" in one_lost

    await lose(world, [second], return_empty)
    two_lost = await shown_by(world, survivor)
    assert "run `kubectl exec -n prod shardkv-0 -- shardkv recover /data/controller-1 /data/g" in two_lost

    await recover(world, survivor, [0, 1])
    recovered = await shown_by(world, survivor)
    assert "run `kubectl exec -n prod shardkv-0 -- shardkv admin rebuild-map --yes" in recovered
    assert not ONLY_ON_MACHINES.search(one_lost + two_lost + recovered)


@pytest.mark.costly
@with_nodes()
async def test_a_pod_starts_the_empty_controllers(world, *, in_pods):
    world.lose_controllers()
    await asyncio.sleep(5)
    assert "`kubectl exec -n prod shardkv-0 -- shardkv init --recover" in await shown_by(world, world.nodes[0])


@pytest.mark.parametrize("is_recovering", [False, True])
def test_empty_controllers_get_their_users_from_the_rebuild_and_need_no_new_admin(is_recovering):
    controller = ReplicaStatus(has_nodes=True, lacks=["access control"])
    overview = Overview(Config(), {"a:1": controller}, nodes=NodeList(is_recovering=is_recovering))
    assert ("create an admin" in "".join(problems(overview))) != is_recovering


def test_a_recovered_controller_that_rejects_a_user_needs_the_rebuild_and_no_other_credentials():
    overview = Overview(Config(), {"a:3": None}, failure=ControllerUnavailable("no result"))
    overview.rejections["a:3"] = Rejection.parse(Code.RETRY, USERS_IN_DOUBT)
    assert overview.role("a:3", None) == "waiting for users"
    by_hand = diagnose_controllers(overview)
    assert "run `shardkv admin rebuild-map`" in by_hand and "every process" not in by_hand
    overview.reports["a:1"] = NodeReport(address="a:1", is_member=True)
    rebuild, login = problems(overview)
    assert rebuild.kind is ProblemKind.MAP_IN_DOUBT
    assert login.endswith("admits only operators until the map is rebuilt")


@pytest.mark.parametrize(
    ("address", "pod"),
    [
        ("kv-12.nodes.prod.svc:7400", Pod("kv-12", "prod")),
        ("kv-0.nodes.prod.svc.cluster.local:7404", Pod("kv-0", "prod")),
        ("kv-0.nodes.prod.svc.example.com:7400", None),
        ("shardkv.prod.svc:7400", None),
        ("10.0.0.1:7400", None),
    ],
)
def test_only_the_name_of_a_stateful_sets_pod_counts_as_one(address, pod):
    assert pod_of(address) == pod_of(address, NodeReport(pod="without a namespace")) == pod


def test_a_pods_name_is_quoted_for_the_shell_in_advice():
    pod = pod_of("10.0.0.1:7400", NodeReport(pod="a b", namespace="$x"))
    assert pod.exec("true") == "kubectl exec -n '$x' 'a b' -- true"


def test_a_volume_that_was_only_down_during_rebuild_map_is_not_called_useless():
    listed = NodeList(settings={"first_gid": 1002})
    listed.nodes.add(node={"id": 1, "address": "shardkv-3.shardkv.prod.svc:7400"}, silent_ms=60_000)
    (note,) = node_notes(listed)
    assert "If the pod still has a disk that was given up, `kubectl delete" in note and "needs" not in note


@pytest.mark.parametrize("has_login", [False, True])
@pytest.mark.parametrize("is_pod", [False, True])
def test_a_command_uses_the_login_that_a_node_reports(is_pod, has_login):
    address = "kv-0.nodes.prod.svc:7400" if is_pod else "a:7400"
    report = NodeReport(address=address, is_member=True, login=["--secret-file", "/s"] if has_login else None)
    (text,) = rebuild_problems(
        Overview(Config(), nodes=NodeList(is_recovering=True), reports={address: report})
    )
    assert (f"--controllers {address} --secret-file /s`" in text) == has_login
    assert ("`kubectl exec -n prod kv-0 -- shardkv admin rebuild-map" in text) == is_pod
    assert ("with a node's certificate" in text) == (not is_pod and not has_login)


@pytest.mark.parametrize(
    "controller", ["starts", "replies", "rejects the login", "keeps exiting", "is unknown"]
)
def test_old_disks_are_in_doubt_only_while_the_controller_that_would_know_is_starting(controller):
    hosted = HostedReplica(gid=0, address="a:3", failure="crash" if controller == "keeps exiting" else "")
    overview = Overview(
        Config(),
        controllers=dict.fromkeys(["a:3", "b:3", "c:3"]),
        reports={"a:1": NodeReport(address="a:1", is_member=True, replicas=[hosted]), "b:1": None},
        failure=ControllerUnavailable("no leader"),
    )
    if controller == "replies":
        overview.controllers["a:3"] = ReplicaStatus(members=Members(voters={"1": "a:3"}))
    if controller == "is unknown":
        overview.controllers.clear()
    if controller == "rejects the login":
        overview.rejections["a:3"] = Rejection.parse(Code.DENIED, "wrong login")
    (text,) = machine_problems(overview)
    assert ("unless a recovery has given up its disk" in text) == (controller == "starts")


@pytest.mark.parametrize("is_given_up", [False, True])
@pytest.mark.parametrize("has_revocations", [False, True])
def test_a_new_certificate_is_advised_only_after_a_revocation_and_for_a_disk_that_may_start(
    has_revocations, is_given_up
):
    listed, replica = NodeList(), Assignment(gid=1, replica=4, state=Assignment.JOINING)
    listed.nodes.add(node={"id": 1, "address": "a:1"}, silent_ms=60_000, replicas=[replica])
    (text,) = node_problems(listed, has_revocations=has_revocations, abandoned=[4] if is_given_up else [])
    assert (REVOKED_ADVICE in text) == (has_revocations and not is_given_up)


@pytest.mark.parametrize("is_pod", [False, True])
@pytest.mark.parametrize(
    ("disks", "start"),
    [
        ({"is_given_up": True}, " takes no part: "),
        ({"refuses": {"2": "ab"}, "given_up": [2]}, " drops messages from replica 2: "),
    ],
)
def test_a_disk_that_runs_although_it_was_given_up_is_reported(disks, start, is_pod):
    address = "kv-0.nodes.prod.svc:7404" if is_pod else "a:4"
    healthy, affected = ReplicaStatus(), ReplicaStatus(disks=DiskIdentities(**disks))
    assert replica_problems(healthy, {address: healthy}, has_nodes=True) == []
    (text,) = replica_problems(affected, {address: affected}, has_nodes=True)
    assert text.startswith(f"{start}`shardkv recover` has given it up")
    assert ("delete its pod" if is_pod else "stop that node") in text
