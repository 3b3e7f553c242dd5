"""A node remembers all nodes, and finds the controllers through them."""

import asyncio
from unittest import mock

import pytest

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv_ops.node.agent import NodeAgent, read_node_file
from tests.sim.nodes.node_world import with_nodes

pytestmark = pytest.mark.costly


@with_nodes()
async def test_a_node_finds_the_cluster_after_all_of_its_join_nodes_have_retired(world):
    await world.admin(groups=1)
    founders, (*others, absent) = list(world.nodes), [world.add_node() for _ in range(4)]
    await world.until(lambda: absent.agent is not None and len(absent.agent.nodes) == 7)
    await world.rest()

    listed, obey = [], NodeAgent._obey

    async def record(agent, orders):
        listed.append(len(orders.nodes))
        await obey(agent, orders)

    with mock.patch.object(NodeAgent, "_obey", record):
        await asyncio.sleep(2.0)
    assert set(listed) == {0}

    world.crash_node(absent)
    await asyncio.sleep(3.0)
    for node in founders:
        await world.admin(decommission=node.address)
    await world.until(lambda: [node.state for node in world.table.nodes.values()].count(pb.Node.REMOVED) == 3)
    for node in founders:
        world.lose_node(node)
    world.start_node(absent)
    remaining = [node.address for node in (*others, absent)]
    await world.until(lambda: absent.agent is not None and absent.agent.nodes == remaining, 20.0)
    await world.rest()
    assert read_node_file(absent.disk.open()).nodes == remaining
