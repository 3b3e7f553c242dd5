"""The verdict and the advice follow from what the replicas and the nodes report."""

import asyncio
from types import SimpleNamespace
from unittest import mock

import pytest
from rich.console import Console

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.access.accounts import Accounts, Role, User
from shardkv.shardctrler.client import ControllerUnavailable
from shardkv.shardctrler.nodes.constants import SUPERVISORS
from shardkv.shardctrler.shard_map import Config
from shardkv.wire.calls import Code, Rejection
from shardkv.wire.kv.frames import Limits
from shardkv.wire.security.auth import Caller, Member
from shardkv.wire.security.secrets import Secrets
from shardkv.wire.status import DiskIdentities, HostedReplica, Members, NodeReport, ReplicaStatus
from shardkv_ops.cli.operate.top import Screen
from shardkv_ops.node.supervisor import _NodeAccess
from shardkv_ops.observe.collecting import node_reports, outage
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.diagnosing.diagnosis import problems
from shardkv_ops.observe.diagnosing.node_summary import node_problems
from shardkv_ops.observe.diagnosing.verdict import health_json
from shardkv_ops.observe.symptoms.replica_problems import Problem, ProblemKind
from shardkv_ops.planning.retention import retention_reason
from shardkv_ops.process.cluster_wide.problem_metrics import MIN_INTERVAL_SECONDS, ProblemExporter
from tests.doubles import replica_double
from tests.ops.observe.statuses import cluster
from tests.sim.environment.network import SimDialer
from tests.sim.nodes.node_world import with_nodes
from tests.sim.world import in_world


def kinds(overview):
    return {problem.kind for problem in problems(overview)} - {ProblemKind.CLOCK}


@in_world(groups=(1,), controllers=1)
async def test_a_replica_that_has_not_applied_its_log_has_not_lost_its_disk(world):
    await world.clerk().put("k", "v")
    for process in world.of(1):
        world.kill(process)
    for process in world.of(1):  # By chance, a replica may have stored how far its log is committed.
        await world.start(process)
        overview = await world.overview()
        if not process.group.machine.applied.index:
            break
        world.kill(process)
    assert [status.incarnation for status in overview.groups[1].values() if status] == [""]
    assert kinds(overview) == {ProblemKind.NO_MAJORITY, ProblemKind.SILENT}


@pytest.mark.costly
@with_nodes()
async def test_a_voter_whose_replies_do_not_reach_its_leader_is_a_problem(world):
    leader = (await world.overview()).leader(1).leader
    nodes = {each.address: world.node_of(each) for each in world.running(1)}
    follower = next(address for address in nodes if address != leader)
    world.block([nodes[follower]], [nodes[leader]])
    await asyncio.sleep(5)
    overview = await world.overview()
    assert overview.groups[1][follower].leader == leader
    assert any(f"{follower} runs, but has no contact with its leader" in each for each in problems(overview))
    world.network.heal()
    await asyncio.sleep(5)
    for _ in range(20):  # A quiescent group replies rarely, which is no problem.
        assert problems(await world.overview()) == []
        await asyncio.sleep(0.3)


def test_top_does_not_count_the_shards_of_a_dead_group_without_the_map():
    overview = Overview(Config(), groups={1: {"a:4": None}}, reports={"a:1": None})
    overview.failure, console = ControllerUnavailable("no reply"), Console(width=80)
    with console.capture() as capture:
        console.print(Screen().draw(overview, 1.0))
    assert ["1", *"--------"] in [line.split() for line in capture.get().splitlines()]


def test_a_replica_belongs_to_the_nearest_node_below_its_port_and_only_its_host_is_parsed():
    reports = dict.fromkeys(["h:7400", "h:7420", "[::1]:7400", *(f"h{n}:7410" for n in range(300))])
    replicas = {"h:7419": "h:7400", "h:7422": "h:7420", "h:7000": "", "[::1]:7402": "[::1]:7400", "g:7402": ""}
    with mock.patch.object(node_reports, "split_address", wraps=node_reports.split_address) as parse:
        assert {replica: node_reports.node_of(reports, replica) for replica in replicas} == replicas
    assert parse.call_count < 20


# ---- Which replica to recover. Each letter is a machine with a node at port 1 and a replica at port 4.


def member(voters, outgoing="", **fields):
    voters, outgoing = ({str(ord(host)): f"{host}:4" for host in hosts} for hosts in (voters, outgoing))
    return ReplicaStatus(members=Members(voters=voters, outgoing=outgoing), leader_seconds=600, **fields)


def group_on(hosts, **statuses):
    """A cluster of nodes with one group. Only the machines in `statuses` run."""
    reports = dict.fromkeys(f"{host}:1" for host in hosts)
    for host in statuses:
        hosted = HostedReplica(gid=1, address=f"{host}:4", directory=f"/{host}")
        reports[f"{host}:1"] = NodeReport(address=f"{host}:1", is_member=True, replicas=[hosted])
    replicas = {f"{host}:4": statuses.get(host) for host in hosts}
    return Overview(Config(), {"ctl:2": member("xyz", role="leader")}, {1: replicas}, reports=reports)


def recoveries(overview):
    commands = (each for problem in problems(overview) for each in problem.split("`")[1::2])
    return [each.removeprefix("shardkv ") for each in commands if each.startswith("shardkv recover /")]


def log(term, index):
    return {"last_term": term, "last_index": index}


WRONG_DISK = {"disks": DiskIdentities(known_as="1")}


@pytest.mark.parametrize(
    ("overview", "command"),
    [
        pytest.param(group_on("abc", a=member("abc"), b=member("abc")), "", id="a majority is left"),
        pytest.param(group_on("abc", b=member("abc")), "/b --writes-may-be-lost", id="one is left"),
        pytest.param(
            group_on("abcde", a=member("abcde", **log(1, 9)), b=member("abcde", **log(2, 5))),
            "/b --writes-may-be-lost --force",
            id="the newest log",
        ),
        pytest.param(
            group_on("abcd", a=member("abd", "abc", **log(1, 2)), d=member("abd", "abc", **log(1, 1))),
            "/a --writes-may-be-lost --force",
            id="the old voters of a joint consensus have no majority",
        ),
        pytest.param(
            group_on("abc", a=member("abc", **log(9, 9), **WRONG_DISK), b=member("abc", **log(1, 1))),
            "/b --writes-may-be-lost",
            id="another disk is no survivor",
        ),
    ],
)
def test_only_a_group_without_a_majority_is_recovered_and_from_its_newest_log(overview, command):
    assert recoveries(overview) == ([f"recover {command}"] if command else [])


def test_a_replica_that_rejects_the_login_is_alive():
    overview = group_on("abc", a=member("abc"))
    overview.rejections["b:4"] = Rejection.parse(Code.DENIED, "wrong token")
    assert recoveries(overview) == []


@pytest.mark.parametrize("is_missing", [False, True])
def test_empty_controllers_are_offered_only_if_no_directory_of_a_controller_is_left(is_missing):
    hosted = HostedReplica(address="a:2", directory="/a", is_missing=is_missing, failure="it has exited")
    reports = {"a:1": NodeReport(address="a:1", is_member=True, replicas=[hosted], unanswered_seconds=600)}
    overview = Overview(Config(), dict.fromkeys(["a:2", "b:2", "c:2"]), reports=reports)
    overview.failure = ControllerUnavailable("no reply")
    assert any("init --recover" in problem for problem in problems(overview)) == is_missing


@pytest.mark.parametrize(("voters", "is_problem"), [("a", True), ("ab", True), ("abc", False)])
def test_a_group_that_lacks_voters_is_a_problem(voters, is_problem):
    overview = group_on(voters, **{host: member(voters, leader="a:4") for host in voters})
    overview.groups[1]["a:4"].role = "leader"
    assert (ProblemKind.ONE_REPLICA in kinds(overview)) == is_problem


def test_a_lost_majority_is_critical_although_all_shards_are_served():
    health = health_json(cluster(), [Problem(ProblemKind.NO_MAJORITY, "")])
    assert health["verdict"] == "critical" and not health["unavailable_shards"]


# ---- Nodes and controllers


def test_an_old_identity_is_retired_by_its_id_because_a_live_node_has_its_address():
    listed = pb.NodeList()
    listed.nodes.add(node=pb.Node(id=0xAB, address="a:1", since=1), silent_ms=60_000)
    listed.nodes.add(node=pb.Node(id=0xCD, address="a:1", since=2), is_reachable=True)
    (problem,) = node_problems(listed)
    assert "decommission 00000000000000ab`" in problem


@in_world(groups=(), controllers=1)
async def test_the_crawl_ignores_the_controllers_of_a_node_that_has_missed_their_recovery(world):
    async def fetch_status(dialer, address, method, timeout, payload=b"", rejections=None, redirects=None):
        if address in reports:
            redirects[address] = ""

    async def fetch_report(dialer, address, timeout):
        return reports[address]

    reports = {
        f"{host}:1": NodeReport(address=f"{host}:1", is_member=True, generation=n, controllers=[f"{host}:2"])
        for n, host in enumerate("ab")
    }
    with mock.patch.multiple(outage, fetch_status=fetch_status, fetch_node_report=fetch_report):
        overview = await outage._Crawl(SimDialer(world.network, "console:1"), 1).run(list(reports))
    assert list(overview.controllers) == ["b:2"]


@pytest.mark.parametrize("has_users", [True, False])
def test_the_status_of_a_node_needs_the_same_login_as_that_of_a_controller(has_users):
    accounts = Accounts(users={"app": User("app", Role.READ_ONLY)}, enabled=True) if has_users else None
    access = _NodeAccess(lambda: accounts, Member("c", SUPERVISORS, 1), Secrets(["0" * 64]), False, Limits())
    access.agent = SimpleNamespace(cluster="c")
    for user in ("", "unknown", "app"):
        for method in ("node.status", "ctl.status"):
            is_admitted = access.rejection(Caller(user=user), method, b"") is None
            assert is_admitted == (has_users and user == "app"), (user, method)


def test_a_departed_group_is_needed_while_another_one_names_it_as_a_partner():
    reports = {1: pb.GroupReport(config_num=5, partners=[2]), 2: pb.GroupReport(config_num=5)}
    assert "group 1" in retention_reason(2, reports, 5, 0)
    assert not retention_reason(2, reports | {1: reports[2]}, 5, 0)


@in_world(groups=(), controllers=1)
async def test_the_metrics_have_a_diagnosis_of_this_term_which_is_rare_in_a_large_cluster(world):
    groups = {gid: {f"a:{gid}": ReplicaStatus(role="leader")} for gid in range(1, 1001)}
    fetch, replica = mock.AsyncMock(return_value=Overview(Config(), groups=groups)), replica_double(term=1)
    exporter = ProblemExporter(replica, fetch)
    task = asyncio.create_task(exporter.diagnose_on_demand())
    assert not list(exporter.gather())
    for _ in range(2):
        await asyncio.sleep(MIN_INTERVAL_SECONDS + 1)
        assert list(exporter.gather()) and fetch.await_count == 1
    replica.term += 1
    assert not list(exporter.gather())
    task.cancel()
