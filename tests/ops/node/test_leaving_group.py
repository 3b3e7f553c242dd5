"""The replicas of a group that has left the map, but still has shards, in a simulated cluster of nodes."""

import asyncio
from unittest import mock

import pytest

from shardkv.server.migration.departure import DepartedAddresses
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.recovery import loss
from shardkv.wire.calls import Unreachable
from tests.sim import loop
from tests.sim.nodes.node_world import NodeWorld
from tests.sim.processes import Settings
from tests.sim.workloads.console import Console


@pytest.mark.costly
def test_a_leaving_group_is_not_declared_lost_while_a_replica_runs_that_only_the_nodes_know():
    """The group has not yet told the controllers that one of its replicas was replaced."""

    async def main():
        world = NodeWorld(0, Settings(shards=2), 3)
        for _ in range(3):
            world.add_node(2)
        await world.init(controllers=3)
        await world.rest()
        await world.settle()
        gid = (await world.config()).lookup(b"1/").gid
        async with world.clerk().batch() as batch:
            for number in range(100):
                batch.put(f"1/{number}", bytes(50_000))
        await world.controller.admin(ctl.AdminRequest(set_move_rate={"bytes_per_second": 100_000}), 10.0)
        first_addresses = (await world.config()).groups[gid].addresses
        await world.leave(gid)
        dead = world.nodes[2]
        world.lose_node(dead)
        world.add_node(2)
        await asyncio.sleep(10)
        await world.admin(decommission=dead.address)
        await asyncio.sleep(15)
        request_status = loss.request_status

        async def reach_only_the_new_replica(dialer, address, *arguments):
            if address in first_addresses:
                raise Unreachable(address)
            return await request_status(dialer, address, *arguments)

        with mock.patch.object(loss, "request_status", reach_only_the_new_replica):
            done = await Console(world).type("admin", "leave", str(gid), "--data-is-lost")
        assert "a replica still has the data" in done.output
        await world.close()

    with mock.patch.object(DepartedAddresses, "unregistered", return_value=()):
        loop.run(main(), 1000)
