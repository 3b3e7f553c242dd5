"""Simulates a work queue under faults: `python -m tests.sim.soaks.queue_soak`.

Workers are killed and paused, and stamps are written back, while the cluster has the faults of
`faults/schedule.py`. The queue's shard is split, also between the keys of one job, and its parts move.
Some claims are slow, and in some seeds the clerks' tasks are cancelled. Every third seed has only one producer
and one worker, so the jobs must keep their order. `workloads/queues.py` has the checks.
"""

import asyncio
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from random import Random
from unittest import mock

from shardkv.client import AsyncShardClerk, ShardKVError
from shardkv.client.queues import clock
from shardkv.raft.protocol.space import quorum_has_space
from shardkv.shardctrler.client import AdminRefused, BadQuery, ControllerUnavailable
from shardkv.wire.kv.frames import TRANSACT_FULL
from shardkv.wire.kv.transactions import unpack
from tests.helpers.waiting import eventually
from tests.sim import loop
from tests.sim.faults.cancellations import repeated_cancellations
from tests.sim.faults.schedule import ADMIN_SECONDS, Faults
from tests.sim.faults.slow_acquisitions import slow_acquisitions
from tests.sim.seeds import (
    run_command,
)
from tests.sim.soaks.soak import LIMIT_SECONDS, SETTLE_SECONDS, join_if_empty, settings_of
from tests.sim.workloads.queues import JOBS, TTL, Queueing
from tests.sim.workloads.timeouts import checking_timeouts
from tests.sim.world import World

STEPS = 30


def is_claim(kind: int, argument: bytes) -> bool:
    """Only a transaction that takes jobs expects their claims to be absent, and has a TTL."""
    return kind == TRANSACT_FULL and any(key.endswith(b"/c") for key, _ in unpack(argument).expected)


class Scenario:
    def __init__(self, seed: int) -> None:
        self.seed, self.rng = seed, Random(seed)
        drawn = settings_of(self.rng)
        # `soak.py` covers the tiny Raft limits and the short sessions, which cost much CPU.
        settings = replace(
            type(drawn)(),
            twins=True,
            controllers=1,
            replicas=3,
            shards=2,
            preflight=True,
            drift=drawn.drift,
            process_death=drawn.process_death,
        )
        self.network_faults = drawn.network_faults
        self.world = World(seed, settings)
        self.work = Queueing(self.world, self.rng, is_ordered=seed % 3 == 0)
        self.counts = self.work.counts

    @checking_timeouts()
    async def run(self) -> Counter[str]:
        try:
            return await self._run()
        except Exception:
            self.world.check_failures()  # A failure inside a replica is the better explanation.
            raise

    async def _run(self) -> Counter[str]:
        world, work = self.world, self.work
        await world.start_all()
        await world.join(1, 2)
        await world.settle()
        for _ in range(1 if work.is_ordered else 2):
            work.start_producer()
        for _ in range(1 if work.is_ordered else self.rng.randint(2, 5)):
            work.start_worker()
        with (
            slow_acquisitions(world, self.rng, self.counts, TTL, is_claim),
            repeated_cancellations(self.seed, self.counts),
        ):
            await self.disturb(world.clerk(5.0))
        auditor = world.clerk()
        await work.drain(auditor, SETTLE_SECONDS)
        await work.verify(auditor)
        await world.close()
        return self.counts + work.holders.counts + world.twins.counts

    async def disturb(self, clerk: AsyncShardClerk) -> None:
        world, work, rng = self.world, self.work, self.rng
        faults = Faults(world, rng, change_rate=0.3)
        world.network.faults = self.network_faults
        admins = []
        kinds = ["cluster"] * 3 + ["pause", "pause", "reshard"]
        if not work.is_ordered:
            kinds += ["kill", "write back"]  # A worker's successor and a stamp's writer count as other workers.
        for _ in range(STEPS):
            await asyncio.sleep(rng.uniform(0, 1.0))
            match rng.choice(kinds):
                case "cluster":
                    await faults.step()
                case "kill":
                    await work.kill_worker()
                case "pause":
                    work.pause_worker()
                case "reshard":
                    admins.append(asyncio.create_task(self.split_and_move(clerk)))
                case "write back":
                    admins.append(asyncio.create_task(work.write_back_a_stamp(clerk)))
            world.check_failures()
            work.check_failures()
        await faults.stop()
        await asyncio.gather(*admins)
        await join_if_empty(world, 1)
        await world.settle(SETTLE_SECONDS)
        await eventually(self.has_noticed_free_space, poll_seconds=0.05)
        self.counts += faults.counts

    def has_noticed_free_space(self) -> bool:
        """A replica polls its disk, and its leader learns the result from a later reply."""
        cores = [process.raft.core for process in self.world.processes.values() if process.server is not None]
        return all(quorum_has_space(core) if core.is_leader else not core.health.low_on_space for core in cores)

    async def split_and_move(self, clerk: AsyncShardClerk) -> None:
        """Split the queue at one of its keys, and move the upper part to another group."""
        world = self.world
        with suppress(ShardKVError, AdminRefused, BadQuery, ControllerUnavailable):
            keys = [key async for key in clerk.scan(prefix=JOBS, keys_only=True)]
            boundary = self.rng.choice(keys or [JOBS]) + self.rng.choice([b"", b"/c", b"/n"])
            shard = (await world.controller.query(None, ADMIN_SECONDS)).lookup(boundary)
            await world.split(shard.id, boundary, ADMIN_SECONDS, force=True)
            self.counts["splits within the queue"] += 1
            config = await world.controller.query(None, ADMIN_SECONDS)
            upper = config.lookup(boundary)
            target = self.rng.choice(sorted(config.groups.keys() - {upper.gid}) or [upper.gid])
            await world.move(upper.id, target, ADMIN_SECONDS)
            self.counts["moves of a part of the queue"] += 1


def run_seed(seed: int) -> Counter[str]:
    """Run one seed, and return the counts of what it did and checked. Raises AssertionError."""

    async def run() -> Counter[str]:
        exact_ns = clock.wall_time_ns
        # With a coarse clock, different jobs are due at the same time, and so is a job and its retry.
        tick_ns = clock.NS_PER_SECOND if seed % 5 == 1 else 1

        def coarse_ns() -> int:
            return exact_ns() // tick_ns * tick_ns

        with mock.patch.object(clock, "wall_time_ns", coarse_ns):
            return await Scenario(seed).run()

    with loop.logging_disabled():
        return loop.run(run(), limit=LIMIT_SECONDS, seed=seed)


if __name__ == "__main__":
    run_command(run_seed, default_seeds=300)
