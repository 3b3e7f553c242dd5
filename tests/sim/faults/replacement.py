"""An operator replaces every replica and every controller, one by one, by new processes at new addresses.

No process has its `--controllers` updated, and some removed processes keep running. Afterwards every replica
must still receive changes of the users, also after a restart, and shards must still migrate.
"""

import asyncio
import contextlib
import json
from random import Random

from shardkv.client import AsyncShardClerk
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import AdminRefused, ControllerClient
from shardkv.wire.calls import Code, Unreachable
from tests.sim.environment.network import SimDialer
from tests.sim.processes import CONTROLLER, Process
from tests.sim.world import World

REPLACE_SECONDS = 120.0
USERS_SECONDS = 30.0  # A change of the users must reach every replica within this time.


async def replace(world: World, old: Process) -> Process:
    """Do what `admin member replace` does. The old process keeps running, but is no longer in
    `world.processes`.
    """
    new = world.add_member(old.gid)
    await world.start(new)
    voters = {each.replica: each.address for each in world.of(old.gid) if each is not old}
    dialer, payload = SimDialer(world.network, "operator:1"), json.dumps({"voters": voters}).encode()
    async with asyncio.timeout(REPLACE_SECONDS):
        while True:
            with contextlib.suppress(Unreachable):
                leader = await world.leader(old.gid)
                if (await dialer.call(leader.address, "raft.members", payload, 35.0))[0] == Code.OK:
                    break
            await asyncio.sleep(0.1)
        del world.processes[old.address]
        if old.gid == CONTROLLER:
            world.controller = ControllerClient(world.controllers, dialer, Random(world.rng.random()))
        while (group := (await world.config()).groups.get(old.gid)) and {*group.addresses} != {
            *voters.values()
        }:
            await asyncio.sleep(0.1)
    return new


async def change_users(world: World) -> None:
    """Change the users, and wait until every running replica of a group has the new version."""
    name = f"user{world.rng.getrandbits(32)}"
    request = pb.AdminRequest(set_user=pb.SetUser(name=name, role="read-only", create=True))
    while name not in [user["name"] for user in (await world.controller.users(60.0))["users"]]:
        # If sessions live only for seconds, the request may be too old.
        with contextlib.suppress(AdminRefused):
            # The controllers' wait would make the replicas fetch the users, and hide a poll that is stuck.
            await world.controller.admin(request, 60.0, awaits_replicas=False)
    version = (await world.controller.users(60.0))["version"]

    def behind() -> list[str]:
        running = [each for each in world.processes.values() if each.gid != CONTROLLER and each.server]
        return [each.address for each in running if each.group.host.users_version() != version]

    try:
        async with asyncio.timeout(USERS_SECONDS):
            while behind():
                await asyncio.sleep(0.1)
    except TimeoutError:
        raise AssertionError(f"these replicas keep old users: {behind()}") from None


async def _wait_until_clerks_know_a_replica(world: World) -> None:
    """An idle clerk refreshes its addresses only now and then. If it knew no current process, it could never
    find the cluster again, so an operator must not replace everything faster than that.
    """

    def is_lost(clerk: AsyncShardClerk) -> bool:
        router = clerk._core._router
        if clerk._core._closed or router.config is None:
            return False
        return not any(at in world.processes for gid in router.config.groups for at in router.addresses(gid))

    async with asyncio.timeout(REPLACE_SECONDS):
        while any(map(is_lost, world.clerks)):
            await asyncio.sleep(0.1)


async def replace_everyone(world: World, rng: Random) -> int:
    """Needs `Settings.users`. Returns the number of replaced processes."""
    replicas = [each for each in world.processes.values() if each.gid != CONTROLLER]
    rng.shuffle(replicas)
    removed = replicas + world.of(CONTROLLER)
    absent: Process | None = None
    for old in removed:
        if old is removed[len(replicas)]:
            await _wait_until_clerks_know_a_replica(world)
        if old is removed[len(replicas)] and world.settings.replicas >= 3:
            # This one misses the replacement of all controllers.
            absent = rng.choice([each for each in world.processes.values() if each.gid != CONTROLLER])
            world.kill(absent)
        await replace(world, old)
        if rng.random() < 0.6:
            world.kill(old)
        await asyncio.sleep(rng.uniform(0, 0.5))
    if absent is not None:
        await world.start(absent)
    await change_users(world)
    for old in removed:
        world.kill(old)
    await world.crash_all()
    await world.start_all()
    await change_users(world)
    config = await world.config()
    with contextlib.suppress(AdminRefused):
        await world.move(rng.choice(sorted(config.by_id)), rng.choice(sorted(config.groups)))
    return len(removed)
