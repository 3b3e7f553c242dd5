"""A node whose link to the controllers' leader is broken sends its heartbeats through another controller."""

import asyncio
from unittest import mock

import pytest

from shardkv.raft.relay import service
from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.wire.rpc.relayed_calls import RELAYED_CALLS, SUPERVISOR_CALLS
from shardkv_ops.node.agent import NodeAgent
from shardkv_ops.node.supervisor import _DenialAsFailure
from tests.sim.nodes.node_world import REPLACE_AFTER, with_nodes
from tests.sim.processes import CONTROLLER

pytestmark = pytest.mark.costly


@pytest.fixture(autouse=True)
def dialer_of_a_real_supervisor(monkeypatch):
    open_agent = NodeAgent.open

    def open_wrapped(node, join, directory, machine, dialer, *rest):
        return open_agent(node, join, directory, machine, _DenialAsFailure(dialer), *rest)

    monkeypatch.setattr(NodeAgent, "open", open_wrapped)


async def cut_a_node_off_the_leader(world):
    """Break the link of the node that has no controller, and return that node."""
    leader = world.node_of(await world.leader(CONTROLLER))
    (node,) = set(world.nodes) - {world.node_of(each) for each in world.running(CONTROLLER)}
    world.block([node, leader], [node, leader])
    await asyncio.sleep(2 * REPLACE_AFTER)
    return node


async def status_of(world, node):
    return next(each for each in (await world.listing()).nodes if each.node.address == node.address)


@with_nodes(slots=(1, 1, 1, 1))
async def test_a_node_without_a_link_to_the_leader_stays_active_and_gets_orders(world):
    node = await cut_a_node_off_the_leader(world)
    status = await status_of(world, node)
    assert status.is_reachable and status.node.state == pb.Node.ACTIVE
    assert not node.agent.problem
    assert pb.NodeStatus.NO_REPLY_TO_CALLS in status.problem_kinds, "the operator still learns of the link"

    world.restart_node(node, 0.1)
    await asyncio.sleep(REPLACE_AFTER)
    assert (await status_of(world, node)).is_reachable


@mock.patch.object(service, "RELAYED_CALLS", RELAYED_CALLS - SUPERVISOR_CALLS)
@with_nodes(slots=(1, 1, 1, 1))
async def test_with_controllers_that_forward_no_heartbeats_a_node_waits_for_its_link(world):
    node = await cut_a_node_off_the_leader(world)
    assert not (await status_of(world, node)).is_reachable
    world.network.heal()
    await world.until(lambda: not node.agent.problem)
