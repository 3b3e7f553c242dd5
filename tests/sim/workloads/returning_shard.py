"""A shard with many TTLs leaves its group, and returns while that group is still sweeping its old timers.

The sweep (`shardkv/state/timers.py`) must then spare the timers that have returned, or their keys never expire.
"""

import asyncio
from collections import Counter
from contextlib import suppress

from shardkv.client import AsyncShardClerk
from shardkv.shardctrler.client import AdminRefused, ControllerUnavailable
from shardkv.state.machine import ShardMachine
from shardkv.state.timers import MAX_KEYS_WITHOUT_SWEEP
from tests.helpers.waiting import eventually
from tests.sim.checks.timer_rules import check_timers
from tests.sim.loop import world_time
from tests.sim.world import World

PREFIX = b"\x7f/expiring/"  # No split of `faults/schedule.py` divides these keys.
KEY_COUNT = MAX_KEYS_WITHOUT_SWEEP + 1
TTL_SECONDS = 60.0
LATE_SECONDS = 60.0  # TTLs pause while their group has no leader, or their shard is frozen.
STEP_SECONDS = 5.0  # After this time, faults or other admins have probably prevented a move.
POLL_SECONDS = 0.02


class ReturningShard:
    def __init__(self, world: World) -> None:
        self._world = world
        self._counts = Counter[str]()
        self._stop = False

    async def start(self, clerk: AsyncShardClerk) -> None:
        self._due_at = world_time() + TTL_SECONDS
        async with clerk.batch() as batch:
            for number in range(KEY_COUNT):
                batch.put(PREFIX + b"%d" % number, "", ttl=TTL_SECONDS)
        self._task = asyncio.create_task(self._run())

    async def stop(self) -> None:
        self._stop = True
        await self._task

    async def verify(self, clerk: AsyncShardClerk) -> Counter[str]:
        """Check that no key expires early, and wait until all have expired."""
        left = await clerk.count(prefix=PREFIX)
        assert left == KEY_COUNT or world_time() >= self._due_at, "a key has expired early"
        await asyncio.sleep(self._due_at - world_time())
        given_up_at = world_time() + LATE_SECONDS
        while left := await clerk.count(prefix=PREFIX):
            assert world_time() < given_up_at, f"{left} keys never expire"
            await asyncio.sleep(1.0)
        return self._counts

    async def _run(self) -> None:
        while not self._stop:
            with suppress(AdminRefused, ControllerUnavailable, TimeoutError):
                await self._leave_and_return()
            await asyncio.sleep(STEP_SECONDS)

    async def _leave_and_return(self) -> None:
        world = self._world
        config = await world.controller.query(None, STEP_SECONDS)
        shard = config.lookup(PREFIX)
        others = sorted(set(config.groups) - {shard.gid})
        if not others:
            return

        def is_sweeping() -> bool:
            return any(machine.expiry.sweep.is_running for machine in self._machines(shard.gid))

        def serving_machine() -> ShardMachine | None:
            return next(filter(_serves_the_keys, self._machines(shard.gid)), None)

        await world.move(shard.id, others[0], STEP_SECONDS)
        await eventually(
            lambda: is_sweeping() and not serving_machine(), STEP_SECONDS, poll_seconds=POLL_SECONDS
        )
        self._counts["timer sweeps"] += 1
        await world.move(shard.id, shard.gid, STEP_SECONDS)
        machine = await eventually(serving_machine, STEP_SECONDS, poll_seconds=POLL_SECONDS)
        self._counts["shards that returned during their sweep"] += machine.expiry.sweep.is_running
        check_timers(machine)

    def _machines(self, gid: int) -> list[ShardMachine]:
        running = [process for process in self._world.of(gid) if process.server is not None]
        return [process.group.machine for process in running if process.raft.is_leader]


def _serves_the_keys(machine: ShardMachine) -> bool:
    return any(each.serves and each.contains(PREFIX) for each in machine.ownership.descriptors.values())
