"""Runs the load of `shardkv verify` in a simulated cluster."""

import asyncio
from random import Random

from shardkv.client import AsyncShardClerk
from shardkv_addons.verify.run import Plan, Verification

NAME = "0123abcd"


class Run:
    """A run that has started. Await it for its report."""

    def __init__(self, world, config, clerk_class, plan):
        self.lines = []
        self.verification = Verification(plan, Random(1), self.lines.append)
        self.report = self.verification.report
        clerks = [world.clerk(plan.timeout, clerk_class) for _ in range(3)]
        self._task = asyncio.create_task(self.verification.run(clerks, world.controller, config))

    def __await__(self):
        return self._task.__await__()

    def is_writing_to(self, gid):
        owners = [owner for owner in self.verification._tasks if owner.groups() == [gid]]
        return any(subject.pending for owner in owners for subject in owner._subjects)

    def printed(self, text):
        return [line for line in self.lines if text in line]


async def start(world, seconds, clerk_class=AsyncShardClerk, **options):
    plan = Plan(NAME, seconds, **{"rate": 50.0, "timeout": 5.0, **options})
    return Run(world, await world.config(), clerk_class, plan)


async def stored_keys(world):
    return [key async for key in world.clerk().scan(keys_only=True)]
