"""Bursts and loads in all lanes of one clerk, under faults: `python -m tests.sim.soaks.lane_soak --seeds N`.

These workloads are too heavy for the tiny limits of `soak.py`. `workloads/lanes.py` checks each key's whole
history, and `workloads/returning_shard.py` the expiry of a load whose shard keeps moving. In odd seeds, the
clerk reaches its limit of outstanding operations. The counts show which of the clerk's paths a run has taken.
"""

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from random import Random
from unittest import mock

from shardkv.client.core import operations
from shardkv.client.core.transport.batcher import Batcher
from shardkv.client.core.transport.overflow import Overflow
from shardkv.raft.quiet_groups.log_aging import AgingOptions
from shardkv.server.expiry import ticks
from shardkv.server.migration.options import MigrationOptions
from tests.helpers.waiting import eventually
from tests.sim import loop
from tests.sim.environment.network import NetworkFaults
from tests.sim.faults.schedule import Faults
from tests.sim.processes import Settings
from tests.sim.seeds import run_command
from tests.sim.soaks.soak import LIMIT_SECONDS, SETTLE_SECONDS
from tests.sim.workloads.lanes import Lanes
from tests.sim.workloads.returning_shard import ReturningShard
from tests.sim.workloads.timeouts import checking_timeouts
from tests.sim.world import World

STEPS = 25
FEW_OUTSTANDING_OPERATIONS = 150
SWEEP_TIMERS = 10  # So the sweep of a thousand timers lasts longer than a move.
COUNTED_LANES = ("BULK_LANE", "LOAD_LANE", "TTL_LANE", "SPANNING_LANE", "BLOCKED_LANE")


def settings_of(rng: Random) -> Settings:
    return Settings(
        controllers=1,
        twins=True,
        replicas=rng.choice([1, 3, 3]),
        shards=rng.choice([2, 4, 6]),
        network_faults=NetworkFaults(
            loss=rng.choice([0, 0, 0.02]), repeat=rng.choice([0, 0.1]), long_delay=rng.choice([0, 0.2])
        ),
        compact_bytes=4 << 20,
        segment_bytes=1 << 20,
        chunk_bytes=1 << 16,
        aging=AgingOptions(interval_seconds=10.0, replay_entries=100, kept_entries=200),
        migration=rng.choice([MigrationOptions(), MigrationOptions(min_bytes_for_tables=0, table_pages=3)]),
        process_death=0.5,
        preflight=True,
    )


@contextmanager
def counting_paths(counts: Counter[str]) -> Iterator[None]:
    """Count the operations that enter each lane, overtake other writes, or meet the clerk's limit."""
    enqueue, admits = Batcher.enqueue, Overflow.admits

    def count_lanes(batcher: Batcher, operation: operations.Operation) -> None:
        counts.update(name for name in COUNTED_LANES if operation.lane_bits & getattr(operations, name))
        if operation.lane_bits & operations.GUARDED_LANE and operation.unfinished_predecessor():
            counts["overtaking commits"] += 1
        enqueue(batcher, operation)

    def count_admissions(overflow: Overflow, operation: operations.Operation) -> bool:
        is_admitted = admits(overflow, operation)
        counts["admitted beyond the limit" if is_admitted else "rejected at the limit"] += 1
        return is_admitted

    with (
        mock.patch.object(Batcher, "enqueue", count_lanes),
        mock.patch.object(Overflow, "admits", count_admissions),
    ):
        yield


@checking_timeouts()
async def scenario(seed: int, lanes: Lanes) -> Counter[str]:
    rng = Random(seed)
    world = World(seed, settings_of(rng))
    try:
        return await _scenario(world, rng, seed, lanes)
    finally:
        world.check_failures()  # A failure inside a replica is the better explanation.


async def _scenario(world: World, rng: Random, seed: int, lanes: Lanes) -> Counter[str]:
    await world.start_all()
    await world.join(1, 2)
    await world.settle()
    await world.wait_for_levels()
    returning_shard = ReturningShard(world)
    await returning_shard.start(world.clerk())
    clerk = world.clerk(rng.choice([3.0, 20.0]))
    if seed % 2:
        clerk._core._overflow.limit = FEW_OUTSTANDING_OPERATIONS
    lanes.start(clerk)

    faults = Faults(world, rng, change_rate=rng.choice([0.3, 0.7]))
    for _ in range(STEPS):
        await asyncio.sleep(rng.uniform(0, rng.choice([0.1, 1.0])))
        await faults.step()
        world.check_failures()
    await faults.stop()
    await asyncio.gather(returning_shard.stop(), lanes.stop())

    await world.settle(SETTLE_SECONDS)
    counts = faults.counts + await returning_shard.verify(world.clerk())
    await world.decide_all(SETTLE_SECONDS)
    await eventually(lambda: not clerk._core.operations.outstanding, SETTLE_SECONDS, poll_seconds=0.1)
    assert not clerk._core.operations.last_writes, "the clerk keeps finished writes"
    counts += await lanes.verify(world.clerk())
    await world.converge(SETTLE_SECONDS)
    world.compare_replicas()
    world.check_leftovers()
    await world.close()
    return counts + world.twins.counts


def run_seed(seed: int) -> Counter[str]:
    """Run one seed, and return the counts of what it did and checked. Raises AssertionError."""
    lanes, paths = Lanes(seed), Counter[str]()
    with (
        loop.logging_disabled(),
        lanes.recording_histories(),
        counting_paths(paths),
        mock.patch.object(ticks, "SWEEP_TIMERS", SWEEP_TIMERS),
    ):
        return loop.run(scenario(seed, lanes), limit=LIMIT_SECONDS, seed=seed) + paths


if __name__ == "__main__":
    run_command(run_seed, default_seeds=100)
