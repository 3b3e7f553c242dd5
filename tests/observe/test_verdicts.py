"""The verdict and the advice follow from what the replicas and the nodes report."""

import asyncio
from unittest import mock

from rich.console import Console

from shardkv.cli.commands.top import Screen
from shardkv.observe import node_reports
from shardkv.observe.diagnosis import problems
from shardkv.observe.overview import Overview
from shardkv.observe.replica_problems import ProblemKind
from shardkv.shardctrler.client import ControllerUnavailable
from shardkv.shardctrler.shard_map import Config
from tests.sim.node_world import with_nodes
from tests.sim.world import in_world


def kinds(overview):
    return {problem.kind for problem in problems(overview)} - {ProblemKind.CLOCK}


@in_world(groups=(1,), controllers=1)
async def test_a_replica_that_has_not_applied_its_log_has_not_lost_its_disk(world):
    await world.clerk().put("k", "v")
    for process in world.of(1):
        world.kill(process)
    await world.start(world.of(1)[0])
    overview = await world.overview()
    assert [status.incarnation for status in overview.groups[1].values() if status] == [""]
    assert kinds(overview) == {ProblemKind.NO_MAJORITY, ProblemKind.SILENT}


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
