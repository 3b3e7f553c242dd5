"""Runs the load of `shardkv verify` in a simulated cluster."""

import asyncio
from random import Random

from shardkv.client import AsyncShardClerk
from shardkv_addons.verify.run import Plan, Verification
from shardkv_ops.admin.api.calls import to_shard_map
from tests.sim.workloads.administration import administration

NAME = "0123abcd"


class Run:
    """A run that has started. Await it for its report."""

    def __init__(self, world, shard_map, clerk_class, plan):
        self.lines = []
        self.verification = Verification(plan, Random(1), self.lines.append)
        self.report = self.verification.report
        clerks = [world.clerk(plan.timeout, clerk_class) for _ in range(3)]
        admin = administration(world, "verify:1", plan.timeout)
        self._task = asyncio.create_task(self.verification.run(clerks, admin, shard_map))

    def __await__(self):
        return self._task.__await__()

    def is_writing_to(self, gid):
        owners = [owner for owner in self.verification._tasks if owner.groups() == [gid]]
        return any(subject.pending for owner in owners for subject in owner._subjects)

    def printed(self, text):
        return [line for line in self.lines if text in line]


async def start(world, seconds, clerk_class=AsyncShardClerk, **options):
    plan = Plan(NAME, seconds, **{"rate": 50.0, "timeout": 5.0, **options})
    return Run(world, await shard_map_of(world), clerk_class, plan)


async def shard_map_of(world):
    return to_shard_map(await world.config())


async def stored_keys(world):
    return [key async for key in world.clerk().scan(keys_only=True)]
