"""Concurrent balancing under faults: `python -m tests.sim.soaks.balance_soak --seeds N`.

Six groups take inserts into a hot range that shifts. Shards are split at a few kilobytes and migrations take
seconds, so splits, merges and moves overlap, also with those of admins. `checks/invariants.py` checks that no
migrating shard is split or merged. At the end, the history must be linearizable, and every insert must exist.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Iterator
from random import Random
from unittest import mock

from shardkv.client import (
    AsyncShardClerk,
    DeadlineExceeded,
    OutcomeUnknown,
    OutOfSpace,
    SessionExpired,
    Unavailable,
)
from shardkv.server.migration.pacing import Pacer
from shardkv.server.reports import load_reports
from shardkv.shardctrler.balance.modes import OFF, ON
from shardkv.shardctrler.balance.options import OPTIONS
from shardkv.wire.util.tasks import cancel_and_wait
from tests.sim import loop
from tests.sim.faults.strikes import StrikingFaults, short_session_pages
from tests.sim.processes import Settings
from tests.sim.seeds import (
    run_command,
)
from tests.sim.soaks.soak import LIMIT_SECONDS, SETTLE_SECONDS, small_bounds
from tests.sim.workloads.mixed import Workload
from tests.sim.workloads.timeouts import checking_timeouts
from tests.sim.world import World

GIDS = range(1, 7)
STEPS = 12
SPLIT_BYTES = 4000
VALUE = b"v" * 50
FAULT_ERRORS = (DeadlineExceeded, OutcomeUnknown, OutOfSpace, SessionExpired, Unavailable)


@contextlib.contextmanager
def small_shards_and_slow_moves(rng: Random) -> Iterator[None]:
    admit = Pacer.admit

    async def admit_late(*arguments, **keywords) -> None:
        await asyncio.sleep(rng.choice([0.0, 0.5, 2.0]))
        await admit(*arguments, **keywords)

    with (
        small_bounds(),
        mock.patch.dict(
            vars(OPTIONS),
            split_bytes=SPLIT_BYTES,
            max_merged_bytes=SPLIT_BYTES * 3 // 4,
            min_size_difference_bytes=SPLIT_BYTES // 4,
            peak_memory_ms=3000,
            late_report_ms=1000,
        ),
        mock.patch.dict(vars(load_reports.OPTIONS), min_bytes_for_median=SPLIT_BYTES // 8),
        mock.patch.object(Pacer, "admit", admit_late),
    ):
        yield


async def insert_forever(clerk: AsyncShardClerk, rng: Random, inserted: list[bytes]) -> None:
    """Insert random keys under a prefix that changes every few seconds."""

    async def insert(key: bytes) -> None:
        with contextlib.suppress(*FAULT_ERRORS):
            await clerk.put(key, VALUE)
            inserted.append(key)

    while True:
        prefix = bytes([rng.randrange(0x30, 0x7A)]) + b"~"
        for _ in range(50):
            keys = [prefix + b"%06d" % rng.randrange(10**6) for _ in range(10)]
            await asyncio.gather(*map(insert, keys), asyncio.sleep(0.15))


@checking_timeouts()
async def scenario(seed: int, steps: int) -> Counter[str]:
    rng = Random(seed)
    replicas = 3 if seed % 3 == 2 else 1
    world = World(seed, Settings(replicas=replicas, shards=12, auto=ON, preflight=True, twins=True))
    try:
        return await _scenario(world, rng, seed, steps)
    finally:
        world.check_failures()  # A failure inside a replica is the better explanation.


async def _scenario(world: World, rng: Random, seed: int, steps: int) -> Counter[str]:
    await world.start_all()
    await world.join(*GIDS)
    work = Workload(seed, is_alone=False)
    work.pause_factor = 8.0
    work.start(world.clerk(), 2)
    inserted: list[bytes] = []
    inserting = asyncio.create_task(insert_forever(world.clerk(2.0), Random(seed), inserted))
    faults = StrikingFaults(world, rng, work.keys, hold_rate=0.2, change_rate=0.3)
    for _ in range(steps):
        await asyncio.sleep(rng.uniform(0.5, 4.0))
        await faults.step()
        world.check_failures()
    await faults.stop()
    assert not inserting.done(), f"an insert has failed: {inserting.exception()!r}"
    await cancel_and_wait(inserting)
    await work.stop()
    await world.set_auto(OFF)  # At these thresholds, the balancer may never come to rest.
    await world.settle(SETTLE_SECONDS)
    await work.read_all(world.clerk())
    stored = {key async for key, _ in world.clerk().scan(b"", b"")}
    assert stored.issuperset(inserted), "an insert is lost"
    await world.converge(SETTLE_SECONDS)
    world.compare_replicas()
    world.check_leftovers()
    await world.close()
    counts = faults.counts + world.invariants.balancing + world.twins.counts
    return counts + Counter(operations=work.verify(), inserts=len(inserted))


def run_seed(seed: int, steps: int = STEPS) -> Counter[str]:
    """Run one seed, and return the counts of what it did and checked. Raises AssertionError."""
    with loop.logging_disabled(), small_shards_and_slow_moves(Random(seed)), short_session_pages(seed):
        return loop.run(scenario(seed, steps), limit=LIMIT_SECONDS, seed=seed)


if __name__ == "__main__":
    run_command(run_seed, default_seeds=100)
