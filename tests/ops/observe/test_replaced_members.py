"""`status` lists a group's own members, although the map learns of a replacement only later."""

import asyncio
import json
from unittest import mock

from shardkv.server.migration.tasks import LeaderTasks
from tests.sim.workloads.console import Console
from tests.sim.world import World, in_world


@in_world(groups=(1,), replicas=3, controllers=1, shards=1)
async def test_status_lists_the_new_replica_while_the_map_still_has_the_removed_one(world: World) -> None:
    command, leader = Console(world).type, await world.leader(1)
    removed, kept = (each for each in world.of(1) if each is not leader)
    world.kill(removed)
    new = world.add_member(1)
    await world.start(new)

    async def check() -> None:
        assert removed.address in (await world.config()).groups[1].addresses
        status = json.loads((await command("status", "-o", "json")).stdout)
        assert status["groups"]["1"].keys() == {leader.address, kept.address, new.address}
        assert all(status["groups"]["1"].values()) and removed.address not in str(status["problems"])

    with mock.patch.object(LeaderTasks, "_unregistered_addresses", return_value=()):
        await command("admin", "member", "replace", "1", str(removed.replica), f"{new.replica}={new.address}")
        await check()
        # Now the map does not even have the leader.
        assert (await command("admin", "transfer-leader", "1", str(new.replica))).exit_code == 0
        await asyncio.sleep(1)
        await check()
