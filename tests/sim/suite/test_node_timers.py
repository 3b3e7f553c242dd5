"""Tests that changes of the controllers' leader neither prevent a repair nor make it premature."""

import asyncio

import pytest

from shardkv.shardctrler import nodes_pb2 as pb
from tests.sim.loop import world_time
from tests.sim.nodes.node_world import REPLACE_AFTER, with_nodes
from tests.sim.processes import CONTROLLER

pytestmark = pytest.mark.costly


def kill_controllers(world):
    for process in world.of(CONTROLLER):
        world.kill(process)


@with_nodes()
async def test_a_dead_node_is_replaced_although_all_controllers_keep_restarting(world):
    world.add_node()
    world.crash_node(world.nodes[2])
    crashed_at = world_time()
    for _ in range(5):
        await asyncio.sleep(REPLACE_AFTER - 0.5)
        kill_controllers(world)
    assert len(world.rules.moves) == 2
    assert all(at - crashed_at >= REPLACE_AFTER for at, *_ in world.rules.moves)
    assert pb.Node.DEAD in [node.state for node in world.table.nodes.values()]


@with_nodes()
async def test_a_node_gets_the_full_time_again_after_an_outage_of_the_whole_cluster(world):
    world.add_node()
    late = world.nodes[2]
    world.crash_node(late)
    await asyncio.sleep(REPLACE_AFTER - 0.5)
    for node in world.nodes:
        if node is not late:
            world.restart_node(node, 2 * REPLACE_AFTER)
    await asyncio.sleep(3 * REPLACE_AFTER)
    assert not world.rules.moves
    await world.until(lambda: world.rules.moves)


@with_nodes()
async def test_a_node_gets_the_full_time_again_after_a_long_outage_of_the_network(world):
    world.add_node()
    world.crash_node(world.nodes[2])
    await asyncio.sleep(REPLACE_AFTER - 0.5)
    world.block(world.nodes, world.nodes)
    await asyncio.sleep(2 * REPLACE_AFTER)
    world.network.blocked_links.clear()
    await asyncio.sleep(REPLACE_AFTER)
    assert not world.rules.moves
    await world.until(lambda: world.rules.moves)
