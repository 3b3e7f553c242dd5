"""Read snapshots in the simulator: `python -m tests.sim.snapshotting --seeds 500`, or `--seed N --trace`.

Each snapshot joins the history of `workloads/transactions.py` as a read-only transaction that lasts as long as
the call to `snapshot()`. So the checker for strict serializability rejects one that is torn, stale or from the
future, even if it is read much later. The scenario here is light: it has only the faults that matter to
barriers, which are migrations, splits, merges, dead clerks, new leaders, restarts and uneven delays. The soak
has all others.
"""

import asyncio
import contextlib
import sys
from collections import Counter
from collections.abc import Callable
from functools import partial
from random import Random
from unittest import mock

from shardkv.client import AsyncShardClerk
from shardkv.client.errors import Busy, ClerkClosed, DeadlineExceeded, OutOfSpace, SnapshotExpired, Unavailable
from shardkv.server import group
from shardkv.server.snapshots.options import SnapshotOptions
from shardkv.server.snapshots.service import SnapshotService
from shardkv.shardctrler.client import AdminRefused
from tests.check.serializability import Appended
from tests.sim import loop
from tests.sim.environment.network import NetworkFaults
from tests.sim.loop import Host, world_time
from tests.sim.processes import Settings
from tests.sim.seeds import (
    run_seeds,
    seed_parser,
    seed_range,
)
from tests.sim.workloads.transactions import Reads, Transacting
from tests.sim.world import World

STEPS = 8
SETTLE_SECONDS = 60.0
LIMIT_SECONDS = 600.0


class Snapshotting:
    """Callers that take snapshots of the keys of `transacting`, and read them in every way."""

    new_clerk: Callable[[], AsyncShardClerk]  # The scenario below sets it. No fault ends such a clerk.

    def __init__(self, seed: int, transacting: Transacting, pause_seconds: float = 1.0) -> None:
        self._rng, self._transacting, self._pause_seconds = Random(seed), transacting, pause_seconds
        self.counts = Counter[str]()
        self._stop = False
        self._tasks: list[asyncio.Task[None]] = []

    def start(self, clerk: AsyncShardClerk, host: Host) -> None:
        work = self._run(clerk, len(self._tasks))
        self._tasks.append(asyncio.get_running_loop().create_task(work, context=host.context))

    async def stop(self) -> None:
        self._stop = True
        await asyncio.gather(*self._tasks)

    async def _run(self, clerk: AsyncShardClerk, number: int) -> None:
        turn = 0
        while not self._stop:
            try:
                await self.take_one(clerk, f"snapshot {number}.{(turn := turn + 1)}", timeout=5.0)
            except ClerkClosed:
                return
            except (Busy, DeadlineExceeded, OutOfSpace, SnapshotExpired, Unavailable) as error:
                self.counts[f"snapshots that ended with {type(error).__name__}"] += 1
            await asyncio.sleep(self._rng.uniform(0, self._pause_seconds))

    async def take_one(self, clerk: AsyncShardClerk, name: str, timeout: float) -> None:
        rng, keys, reads = self._rng, self._transacting.keys, Reads()
        first = rng.choice([0, 0, rng.randrange(len(keys))])
        keys = keys[first : first + rng.choice([2, 6, len(keys), len(keys)])]
        called = world_time()
        async with clerk.snapshot(keys[0], keys[-1] + b"\0", timeout=timeout) as snapshot:
            # The reads are recorded as they arrive, so those before an error are checked too.
            self._transacting.history.append(Appended(name, called, world_time(), reads=reads))
            await asyncio.sleep(rng.choice([0, 0, 0, 0.3]))
            if rng.random() < 0.5:
                reads |= await snapshot.multi_get(keys, timeout=timeout)
            else:
                pairs = {k: v async for k, v in snapshot.scan(reverse=rng.random() < 0.5, timeout=timeout)}
                reads |= {key: pairs.get(key) for key in keys}
                if rng.random() < 0.2:
                    assert await snapshot.count(timeout=timeout) == len(pairs), f"{name} has changed"
            self.counts["snapshots read"] += 1


async def scenario(
    seed: int, printing: Callable[[str], None] | None = None, readers: type[Snapshotting] = Snapshotting
) -> Counter[str]:
    """Run one seed. Raises AssertionError (including NotSerializable), or TimeoutError if something got
    stuck.
    """
    rng = Random(seed * 7919 + 2)
    # A generous budget gives many barriers per seed, and a short hold time lets many of them time out.
    options = SnapshotOptions(barrier_share=0.6, max_hold_seconds=rng.choice([0.03, 0.06, 1.0]))
    settings = Settings(
        controllers=1,
        replicas=rng.choice([1, 3]),
        network_faults=NetworkFaults(loss=rng.choice([0, 0, 0.005]), long_delay=rng.choice([0, 0.1])),
        compact_bytes=rng.choice([2000, 1 << 20]),
    )
    world = World(seed, settings)
    if printing is not None:
        world.trace_messages(printing)
    try:
        with mock.patch.object(group, "SnapshotService", partial(SnapshotService, options=options)):
            return await _scenario(world, rng, seed, readers)
    except Exception, asyncio.CancelledError:
        world.check_failures()  # A failure inside a replica is the better explanation.
        raise


async def _scenario(world: World, rng: Random, seed: int, readers: type[Snapshotting]) -> Counter[str]:
    await world.start_all()
    await world.join(1, 2)
    await world.settle()
    transacting, counts, uneven = Transacting(seed, letters=4), Counter[str](), set[str]()
    snapshotting = readers(seed, transacting, pause_seconds=0.05)
    snapshotting.new_clerk = partial(world.clerk, 5.0)
    # The requests of one snapshot reach the groups at different times, so that transactions fit in between.
    world.network.distance = lambda source, _: rng.choice([0, 0, 0.05]) if source in uneven else 0.0

    def start_clerk(workload: Transacting | Snapshotting) -> AsyncShardClerk:
        clerk = world.clerk(5.0)
        workload.start(clerk, world.host_of(clerk))
        if workload is snapshotting:
            uneven.add(world.host_of(clerk).name)
        return clerk

    callers = [(each, start_clerk(each)) for each in (transacting,) * 3 + (snapshotting,) * 2]
    for _ in range(STEPS):
        await asyncio.sleep(rng.uniform(0, 0.4))
        fault = rng.choice(["moves", "moves", "splits", "merges", "dead clerks", "dead clerks", "new leaders"])
        counts[fault] += 1
        if fault == "dead clerks":
            workload, clerk = callers.pop(rng.randrange(len(callers)))
            await world.kill_clerk(clerk)
            callers.append((workload, start_clerk(workload)))
        elif fault == "new leaders":
            await _replace_leader(world, rng)
        else:
            await _change_map(world, rng, fault, transacting.keys)
    world.network.faults, world.network.distance = NetworkFaults(), lambda source, target: 0.0
    world.network.heal()
    async with asyncio.timeout(SETTLE_SECONDS):
        await asyncio.gather(transacting.stop(), snapshotting.stop())
        await world.settle()
        last = world.clerk()
        # Without faults, it must succeed.
        await snapshotting.take_one(last, "the last snapshot", SETTLE_SECONDS)
        counts += await transacting.verify(last)
    await world.converge(SETTLE_SECONDS)
    world.compare_replicas()
    await world.close()
    return counts + snapshotting.counts


async def _replace_leader(world: World, rng: Random) -> None:
    """Restart a leader, or cut it off from its followers while clerks still reach it."""
    gid = rng.choice([1, 2])
    world.network.heal()
    leader = await world.leader(gid)
    if rng.random() < 0.7:
        await world.restart(leader)
    else:
        world.network.isolate(leader.address, [process.address for process in world.of(gid)])


async def _change_map(world: World, rng: Random, change: str, keys: list[bytes]) -> None:
    key = rng.choice(keys)
    shard = (await world.config()).lookup(key)
    with contextlib.suppress(AdminRefused):
        if change == "moves":
            await world.move(shard.id, 3 - shard.gid)
        elif change == "splits":
            await world.split(shard.id, key, force=True)
        else:
            await world.merge(shard.id, force=True)


def run_seed(
    seed: int, printing: Callable[[str], None] | None = None, readers: type[Snapshotting] = Snapshotting
) -> Counter[str]:
    with loop.logging_disabled():
        return loop.run(scenario(seed, printing, readers), limit=LIMIT_SECONDS, seed=seed)


def main(run_one: Callable[..., Counter[str]] = run_seed) -> None:
    parser = seed_parser(default_seeds=500)
    parser.add_argument("--seed", type=int, help="run this one only")
    parser.add_argument("--trace", action="store_true", help="print every message, fault and change of state")
    options = parser.parse_args()
    seeds = seed_range(options) if options.seed is None else [options.seed]
    run = partial(run_one, printing=print if options.trace else None)
    sys.exit(run_seeds(run, seeds, replay="--seed {seed} --trace"))


if __name__ == "__main__":
    main()
