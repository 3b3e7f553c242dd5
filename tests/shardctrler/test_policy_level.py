"""The controllers' level 7, which a cluster reaches with or without nodes."""

from shardkv.shardctrler import nodes_pb2
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.features import POLICY_LEVEL
from tests.sim.processes import CONTROLLER
from tests.sim.world import World, in_world


@in_world(groups=(1,), controllers=1, replicas=1)
async def test_a_cluster_without_nodes_gets_none_at_the_level_above_theirs(world: World) -> None:
    server = (await world.leader(CONTROLLER)).controller
    change = nodes_pb2.NodeChange(nodes=[nodes_pb2.Node(id=1)]).SerializeToString()
    reply = await server.replica.propose(pb.AdminRequest(nodes=change).SerializeToString())
    assert "started by hand" in pb.AdminReply.FromString(reply).message
    assert server.machine.level >= POLICY_LEVEL
    assert not server.status().has_nodes and not server.machine.nodes.nodes
