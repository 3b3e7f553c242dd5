"""What `status` says about a simulated cluster of nodes. tests/ops/node/test_failures.py uses real ones."""

import asyncio
import json
from unittest import mock

import pytest

from shardkv.shardctrler.shard_map import Config
from shardkv.wire.status import START_SECONDS, HostedReplica, NodeReport
from shardkv.wire.util.address import host_of
from shardkv_ops.admin.errors import UNREACHABLE
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.diagnosing.diagnosis import problems
from shardkv_ops.planning.planner import PAUSED, RECOVERING, Plan
from tests.ops.cli.operate.status_output import problem_lines, status
from tests.sim.nodes.node_world import with_nodes
from tests.sim.workloads.console import Console

pytestmark = pytest.mark.costly


@with_nodes()
async def test_one_node_names_the_survivors_although_the_others_are_silent(world):
    survivor, *others = world.nodes
    for node in others:
        world.isolate_node(node)
        world.network.blocked_links |= {("console", host_of(node.address))}
    await asyncio.sleep(START_SECONDS + 5)
    began = asyncio.get_running_loop().time()
    done = await status(world, survivor)
    assert done.exit_code == UNREACHABLE and asyncio.get_running_loop().time() - began < 6
    lines = problem_lines(done)
    assert "First start their machines" in done.output and "admin join" not in done.output
    assert "on n1, run `shardkv recover /data/controller-1 /data/group-1-4 --writes-may-be-lost`" in lines[-1]
    document = json.loads((await status(world, survivor, options=["-o", "json"])).stdout)
    assert document["error"]["status"] == UNREACHABLE and document["config_num"] is None
    assert [address for address, report in document["node_reports"].items() if report] == [survivor.address]
    top = await Console(world).type("top", "--count", "1", "--timeout", "5")
    assert top.exit_code == UNREACHABLE and lines[-1] in top.output


@with_nodes()
async def test_machines_that_return_empty_are_not_blamed_on_credentials(world):
    for node in world.nodes[1:]:
        world.wipe_node(node)
        world.restart_node(node, 0.1)
    await asyncio.sleep(5)
    for given in world.nodes[:2]:
        shown = (await status(world, given)).output
        assert shown.count("runs on an empty directory") == 2 and "shardkv recover /data/" in shown, shown
        assert "`shardkv init`" not in shown and "TLS" not in shown, shown


@with_nodes(slots=(1,) * 6)
async def test_each_group_is_recovered_on_the_node_where_it_has_survived(world):
    survivors = [world.running(gid)[0] for gid in (1, 2)]
    for node in world.nodes:
        if node not in map(world.node_of, survivors):
            world.crash_node(node)
    await asyncio.sleep(START_SECONDS + 5)
    lines = problem_lines(await status(world, world.node_of(survivors[1])))
    for replica in survivors:
        (line,) = (line for line in lines if f" /data/group-{replica.gid}-{replica.replica} " in line)
        assert f"on {replica.address.split(':')[0]}, run" in line


@with_nodes()
async def test_routine_moves_and_new_groups_are_no_problem(world):
    for _ in range(3):
        world.add_node()
    await world.until(lambda: len(world.table.nodes) == 6)
    await world.admin(decommission=world.nodes[0].address)
    await world.admin(groups=2)
    async with asyncio.timeout(60):
        while not world.is_idle():
            assert problems(await world.overview()) == []
            await asyncio.sleep(0.05)
    shown = (await status(world, world.nodes[1])).output
    assert "fixed at 2" in shown and "`shardkv admin node groups 0`" in shown


def test_a_survivor_that_is_still_starting_is_not_recovered_again():
    """After `recover`, the map lists the lost replicas until it is rebuilt."""
    report = NodeReport(address="a:1", is_member=True, replicas=[HostedReplica(gid=1, address="a:4")])
    overview = Overview(Config(), groups={1: dict.fromkeys(["a:4", "b:4", "c:4"])}, reports={"a:1": report})
    shown = "\n".join(problems(overview))
    assert "restarts only replicas that exit" in shown and "shardkv recover" not in shown


@with_nodes()
async def test_a_dead_node_gets_its_remedy_and_the_planners_reasons_once(world):
    world.crash_node(world.nodes[2])
    await asyncio.sleep(20)
    shown = (await status(world, world.nodes[0])).output
    assert shown.lower().count("start") == 1 and shown.count("planner waits") == 2, shown
    assert "! group 1: " in shown and "! the controller group: " in shown, shown
    world.crash_node(world.nodes[1])
    await asyncio.sleep(START_SECONDS + 5)
    lines = problem_lines(await status(world, world.nodes[0]))
    assert len(lines) == 5, "two nodes, two groups, and the recovery"


@with_nodes()
async def test_a_node_with_a_new_disk_is_one_problem(world):
    world.wipe_node(node := world.nodes[2])
    world.restart_node(node, 0.1)
    await asyncio.sleep(3)
    lines = problem_lines(await status(world, world.nodes[0]))
    (line,) = (line for line in lines if line.startswith("! node "))
    assert "mount the disk" in line and "decommission" in line


@with_nodes()
async def test_a_replica_that_waits_for_space_is_not_blamed_on_the_firewall(world):
    world.fill_disk(node := world.nodes[2])
    world.close_ports(node, only_replicas=True)
    await asyncio.sleep(3)
    shown = (await status(world, world.nodes[0])).output
    assert shown.count("while its disk is full. Free some space") == 2 and "firewall" not in shown, shown


@with_nodes()
async def test_a_paused_planner_is_named_with_its_remedy(world):
    await world.admin(pause=True)
    world.crash_node(world.nodes[2])
    await asyncio.sleep(3)
    line = problem_lines(await status(world, world.nodes[0]))[-1]
    assert line.endswith("Nothing is repaired while the planner is paused: run `shardkv admin node resume`")


@with_nodes()
async def test_the_planners_last_round_does_not_repeat_a_command_that_has_run(world):
    with mock.patch("shardkv_ops.planning.planner.plan", return_value=Plan(waits=[RECOVERING, PAUSED])):
        await asyncio.sleep(6)
        assert "planner" not in (await status(world)).output
