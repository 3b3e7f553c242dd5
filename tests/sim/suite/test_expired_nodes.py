"""Commands do not count on a node whose certificate has expired, and say that it needs a new one."""

import asyncio

import pytest

from shardkv.wire.calls import Code, Rejection
from shardkv.wire.status import ReplicaStatus
from shardkv_ops.admin.errors import Failed
from shardkv_ops.admin.members.membership import _check_quorum
from tests.cluster.expired_certificates import REPORT_SECONDS, expire
from tests.ops.cli.operate.status_output import problem_lines, status
from tests.sim.nodes.node_world import with_nodes
from tests.sim.workloads.console import Console
from tests.sim.world import in_world

pytestmark = pytest.mark.costly

WRONG_ADVICE = (
    "open its ports",
    "rejects the login",
    "login rejected",
    "--secret-file",
    "frozen",
    "decommission",
)


def processes_of(*nodes):
    return [each for node in nodes for each in (node, *node.children.values())]


async def run(world, line):
    done = await Console(world).type(*line.split())
    return done.exit_code, " ".join(done.output.split())


@with_nodes(certificates=True)
async def test_only_the_expired_node_can_stop(world):
    await expire(world, *processes_of(world.nodes[0]))
    await asyncio.sleep(5)
    code, output = await run(world, "admin node can-stop n2")
    assert code == 1 and "First renew the TLS files of n1:" in output and "First start" not in output, output
    assert await world.can_stop("n1")
    for each in processes_of(world.nodes[0]):
        world.network.renew(each.address)
    await asyncio.sleep(REPORT_SECONDS)
    assert await world.can_stop("n2")


@with_nodes(certificates=True)
async def test_a_cluster_whose_certificates_have_all_expired_needs_only_their_renewal(world):
    replicas = set(world.table.replicas)
    await expire(world, *processes_of(*world.nodes))
    await asyncio.sleep(30)
    for each in processes_of(*world.nodes):
        world.network.renew(each.address)
    await asyncio.sleep(REPORT_SECONDS)
    assert await world.can_stop("n1") and set(world.table.replicas) == replicas


@in_world(groups=[1], certificates=True)
async def test_no_member_is_removed_in_favour_of_an_expired_one(world):
    expired, valid, _ = world.of(1)
    await expire(world, expired)
    code, output = await run(world, f"admin member remove 1 {valid.replica}")
    assert code == 1 and "too few for a majority" in output and "Renew that certificate" in output, output
    assert (await run(world, f"admin member remove 1 {expired.replica}"))[0] == 0


def test_a_new_member_counts_for_the_majority_unless_its_certificate_is_invalid():
    wanted, replicas = {"1": "a:1", "2": "b:1"}, {"a:1": ReplicaStatus()}
    _check_quorum(1, wanted, replicas, "2", {"b:1": Rejection.parse(Code.DENIED, "wrong login")})
    expired = Rejection.parse(Code.DENIED, "certificate verify failed: certificate has expired")
    with pytest.raises(Failed, match="b:1 is running, but its TLS certificate has expired"):
        _check_quorum(1, wanted, replicas, "2", {"b:1": expired})


@with_nodes(certificates=True)
async def test_status_names_the_expired_certificate_before_and_after_the_heartbeats_end(world):
    node = world.nodes[0]
    await expire(world, *processes_of(node))
    named = f"! node {node.address} is running, but its TLS certificate has expired"

    async def check_status():
        await asyncio.sleep(15)
        done = await status(world)
        lines = problem_lines(done)
        assert lines[0].startswith(named) and done.output.count(named) == 1, done.output
        assert all("Renew that certificate" in line for line in lines), lines
        assert "invalid certificate" in done.output
        assert not [words for words in WRONG_ADVICE if words in done.output], done.output

    await check_status()
    world.network.hang_up(node.address)
    await check_status()
    assert "unreachable" in (await run(world, "admin node list"))[1]


@with_nodes(certificates=True)
async def test_status_names_every_node_if_all_certificates_have_expired(world):
    await expire(world, *processes_of(*world.nodes))
    world.network.hang_up("console:1")
    done = await Console(world).type("status")
    (line,) = [line for line in done.stderr.splitlines() if line.startswith("!")]
    assert done.exit_code == 3 and line.startswith("! each of ") and line.count("certificate has expired") == 1
    assert all(address in line for address in world.controllers) and "renew ALL of them" in line


@in_world(groups=(1,), replicas=1, controllers=3, shards=1, certificates=True)
async def test_status_tells_an_expired_controller_from_dead_ones(world):
    expired, *dead = world.of(0)
    for process in dead:
        world.kill(process)
    await expire(world, expired)
    output = (await Console(world).type("status")).stderr
    assert f"! {expired.address} is running, but its TLS certificate has expired" in output
    assert f"no reply came from {dead[0].address}, {dead[1].address}." in output
