"""Tests nodes whose disk changes, that share a host, that other machines can reach, or that are dead."""

from unittest import mock

import pytest

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.wire.security.secret_rotation import RotationFailed
from shardkv_ops.process.cluster_wide.secret_renewal import renew
from tests.sim import loop
from tests.sim.nodes.node_world import NodeWorld, with_nodes
from tests.sim.nodes.refusals import refusal
from tests.sim.processes import CONTROLLER


@pytest.mark.costly
@with_nodes()
async def test_a_node_obeys_no_orders_that_arrive_after_an_unmount(world):
    node = world.nodes[0]
    agent, call = node.agent, node.agent._client.call

    async def unmount_during_the_call(method, *arguments):
        orders = pb.Orders.FromString(await call(method, *arguments))
        orders.nodes.append("n9:7400")  # The node would have to store this.
        world.unmount(node)
        return orders.SerializeToString()

    agent._client.call = unmount_during_the_call
    await world.until(lambda: node.agent is not agent)
    assert not node.disk.names


@pytest.mark.costly
def test_one_exposed_node_needs_a_decision_and_a_host_with_a_majority_cannot_stop():
    async def main():
        world = NodeWorld(founders=2)
        world.join_addresses.append("n1:7420")
        nodes = [world.add_node(), world.add_node(), world.add_node(host="n1")]
        try:
            await world.until(lambda: all(node.agent for node in nodes))
            nodes[1].agent.is_exposed = True
            with pytest.raises(PermissionError):
                await world.init(on_exposed=mock.Mock(side_effect=PermissionError))
            assert not any(node.agent.founding for node in nodes)
            await world.init()
            await world.rest(0.5)
            for node in nodes:
                await world.admin(can_stop=node.address)
            assert "would have 1 caught-up voter" in await refusal(world, can_stop="n1")
        finally:
            await world.close()

    with loop.logging_disabled():
        loop.run(main(), 1000.0)


@pytest.mark.costly
@with_nodes()
async def test_a_renewal_of_the_secret_includes_a_dead_node_and_names_its_decommission(world):
    spare = world.add_node()
    await world.until(lambda: len(world.table.nodes) == 4)
    id = spare.agent.node.id
    world.crash_node(spare)
    await world.until(lambda: world.table.nodes[id].state == pb.Node.DEAD)
    rotation, server = mock.AsyncMock(), (await world.leader(CONTROLLER)).controller
    rotation.rotate.side_effect = RotationFailed("no reply", spare.address)
    assert f"decommission {id:016x}".encode() in await renew(rotation, server, world._dialer, "")
    assert spare.address in rotation.rotate.call_args.args[0]
