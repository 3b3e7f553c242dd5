"""Strikes during short-lived states, one after the other: `python -m tests.sim.soaks.strike_soak --seeds N`.

`faults/strikes.py` holds a transaction, a migration or a copy of sessions open, and meanwhile changes the map
or restarts replicas. Other soaks do that now and then. Here the cluster is small and its load is light, so that
most of the CPU goes into those states. Each seed also runs one further workload, such as watches or locks.

Only this soak lets steps race and fail (`faults/races.py`), and shrinks single limits (`faults/limits.py`).
"""

import asyncio
from collections import Counter
from contextlib import suppress
from functools import partial
from random import Random

from shardkv.client import AsyncShardClerk
from shardkv.client.errors import ClerkClosed
from shardkv.wire.sessions import DEFAULT_TTL_MS
from tests.sim import loop
from tests.sim.checks.connected_holders import ConnectedHolders
from tests.sim.checks.membership_rules import check_membership
from tests.sim.environment.network import NetworkFaults
from tests.sim.faults.limits import draw_migration_options, small_constants
from tests.sim.faults.races import RacingFaults
from tests.sim.faults.strikes import short_session_pages
from tests.sim.processes import Settings
from tests.sim.seeds import run_command
from tests.sim.snapshotting import Snapshotting
from tests.sim.soaks.soak import LIMIT_SECONDS, SETTLE_SECONDS, join_if_empty
from tests.sim.workloads.expiry import Expiring
from tests.sim.workloads.locks import Holding
from tests.sim.workloads.mixed import ALL, KINDS, Workload
from tests.sim.workloads.spanning import LETTERS, Spanning
from tests.sim.workloads.timeouts import checking_timeouts
from tests.sim.workloads.transactions import Transacting
from tests.sim.workloads.versions import Versioning
from tests.sim.workloads.watches import Watching
from tests.sim.world import World

STEPS = 120
STEP_SECONDS = 0.25
FAULT_SHARE = 0.06  # This share of the steps begins a fault of `faults/schedule.py`.
CLERK_TIMEOUTS = (2.0, 20.0)
FURTHER_WORKLOADS = (Transacting, Expiring, Watching, Holding, Versioning)
# Range deletions are frequent, because the journal of a migration must list the keys that they find.
WEIGHTS = [4.0 if kind == "erase" else weight for kind, weight in zip(KINDS, ALL, strict=True)]


class MortalSpanning(Spanning):
    """Its clerks may die, so that only the groups can resolve their transactions."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self._roles: dict[AsyncShardClerk, list[tuple]] = {}  # What the callers of each live clerk do.

    async def _repeat(self, turn, clerk: AsyncShardClerk, role: int | bytes, number: int) -> None:
        self._roles.setdefault(clerk, []).append((turn, role))
        with suppress(ClerkClosed):
            await super()._repeat(turn, clerk, role, number)

    async def replace_a_clerk(self, world: World, rng: Random) -> None:
        clerk, successor = rng.choice(list(self._roles)), world.clerk(rng.choice(CLERK_TIMEOUTS))
        for turn, role in self._roles.pop(clerk):
            work = self._repeat(turn, successor, role, len(self._tasks))
            self._tasks[asyncio.create_task(work, context=world.host_of(successor).context)] = successor
        await asyncio.shield(world.kill_clerk(clerk))  # The end of the faults must not leave it half closed.


def settings_of(rng: Random) -> Settings:
    return Settings(
        controllers=1,
        replicas=rng.choice([1, 1, 3]),
        shards=4,
        network_faults=NetworkFaults(repeat=rng.choice([0, 0.05]), long_delay=rng.choice([0, 0.1])),
        compact_bytes=rng.choice([20_000, 1 << 20]),
        migration=draw_migration_options(rng),
        session_ttl_ms=rng.choice([3000, DEFAULT_TTL_MS, DEFAULT_TTL_MS]),
        process_death=0.5,
        preflight=True,
        twins=True,
    )


@checking_timeouts()
async def scenario(seed: int, steps: int) -> Counter[str]:
    rng = Random(seed)
    world = World(seed, settings_of(rng))
    try:
        return await _scenario(world, rng, seed, steps)
    finally:
        world.check_failures()  # A failure inside a replica is the better explanation.


async def _scenario(world: World, rng: Random, seed: int, steps: int) -> Counter[str]:
    await world.start_all()
    await join_if_empty(world, 1, 2, 3)
    await world.wait_for_levels()
    spanning, work = MortalSpanning(seed), Workload(seed, is_alone=False)
    kind = FURTHER_WORKLOADS[seed % len(FURTHER_WORKLOADS)]
    further = Holding(seed, ConnectedHolders(world)) if kind is Holding else kind(seed)
    work.keys, work.weights = [letter + b"/key" for letter in LETTERS], WEIGHTS
    work.counters = [key + b"/n" for key in work.keys]
    work.pause_factor = further.pause_factor = 12.0
    snapshotting = Snapshotting(seed, spanning, pause_seconds=2.0)
    spanning.start_all([world.clerk(rng.choice(CLERK_TIMEOUTS)) for _ in range(4)], world.host_of)
    clerk = world.clerk(20.0)
    work.start(clerk, 2, world.host_of(clerk))
    further.start(clerk, world.host_of(clerk))
    if seed % 3 == 0:
        snapshotting.start(clerk, world.host_of(clerk))

    kill_a_clerk = partial(spanning.replace_a_clerk, world, rng)
    faults = RacingFaults(world, rng, sorted(spanning.keys + work.keys), kill_a_clerk)
    for _ in range(steps):
        await asyncio.sleep(STEP_SECONDS)
        faults.begin_episode()
        if rng.random() < FAULT_SHARE:
            await faults.step()
        world.check_failures()
        for process in world.processes.values():
            if process.server is not None:
                check_membership(process.raft)
    await faults.stop()

    await world.settle(SETTLE_SECONDS)
    async with asyncio.timeout(SETTLE_SECONDS):
        await asyncio.gather(spanning.stop(), work.stop(), further.stop(), snapshotting.stop())
        auditor = world.clerk()
        counts = faults.counts + await spanning.verify(auditor)
        await further.verify(auditor)
        await work.read_all(auditor)
    counts["operations"] = work.verify()
    await world.decide_all(SETTLE_SECONDS)
    await world.converge(SETTLE_SECONDS)
    world.compare_replicas()
    world.check_leftovers()
    await world.close()
    return counts + snapshotting.counts + world.twins.counts + world.invariants.hand_overs.counts


def run_seed(seed: int, steps: int = STEPS) -> Counter[str]:
    """Run one seed, and return the counts of what it did and checked. Raises AssertionError."""
    with loop.logging_disabled(), short_session_pages(seed), small_constants(seed):
        return loop.run(scenario(seed, steps), limit=LIMIT_SECONDS, seed=seed)


if __name__ == "__main__":
    run_command(run_seed, default_seeds=300)
