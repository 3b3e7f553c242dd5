"""Checks that keys expire on time in a healthy cluster: `python -m tests.sim.lateness --seeds 300`.

Callers start TTLs in every way there is, and poll each key until it is gone. A key must never be early, and
never more than `MAX_LATE_SECONDS` late. In two seeds out of three, shards migrate, split and merge all the
time. Each migration may then add the time for which its shard was closed. Wall clocks are skewed and jump.
"""

import asyncio
import sys
from contextlib import suppress
from random import Random

from shardkv.client import AsyncShardClerk
from shardkv.server.migration.options import MigrationOptions
from shardkv.shardctrler.client import AdminRefused
from tests.sim import loop
from tests.sim.loop import world_time
from tests.sim.processes import Settings
from tests.sim.seeds import (
    run_seeds,
    seed_parser,
    seed_range,
)
from tests.sim.world import World

MAX_LATE_SECONDS = 0.05
TTLS = (0.001, 0.007, 0.05, 0.1, 0.33, 0.999, 1.0, 2.5)
PREFIXES = (b"\1", b"P", b"\xf0")


class Lateness:
    """Measures how late keys expire. `allowance` is added to the bound, for a group with slow commits."""

    def __init__(self, world: World, rng: Random, allowance: float = 0.0) -> None:
        self._world, self._rng, self._allowance = world, rng, allowance
        self._closed_seconds = dict.fromkeys(PREFIXES, 0.0)  # The total time each prefix has gone unserved.
        self.seconds: list[float] = []

    async def measure(self, callers: int, keys: int) -> None:
        """Each caller lets this many keys expire, one after the other. Raises AssertionError."""

        async def call(number: int) -> None:
            clerk = self._world.clerk()
            for count in range(keys):
                await self._measure_key(clerk, self._rng.choice(PREFIXES), b"/late/%d.%d" % (number, count))
                await asyncio.sleep(self._rng.choice([0, 0, self._rng.uniform(0, 1.5)]))

        await asyncio.gather(*map(call, range(callers)))

    async def reshard(self) -> None:
        """Migrate, split and merge the shards of the keys until this task is cancelled."""
        world, rng = self._world, self._rng
        while True:
            prefix, config = rng.choice(PREFIXES), await world.config()
            shard, action = config.lookup(prefix + b"/late/"), rng.random()
            with suppress(AdminRefused):
                if action < 0.8:
                    await world.move(shard.id, rng.choice(sorted(config.groups.keys() - {shard.gid})))
                elif action < 0.9:
                    await world.split(shard.id, prefix + b"/a")
                else:
                    await world.merge(shard.id)
            await asyncio.sleep(rng.uniform(0.05, 0.4))

    async def time_pauses(self) -> None:
        """Add up the pauses of migrations until this task is cancelled."""
        groups, step = list((await self._world.config()).groups), 0.004
        while True:
            await asyncio.sleep(step)
            replicas = [process for gid in groups for process in self._world.of(gid)]
            machines = [process.group.machine for process in replicas if process.raft.is_leader]
            for prefix in PREFIXES:
                if not any(machine.served_descriptor(prefix + b"/late/") for machine in machines):
                    self._closed_seconds[prefix] += step

    async def _measure_key(self, clerk: AsyncShardClerk, prefix: bytes, name: bytes) -> None:
        key, ttl, drift = prefix + name, self._rng.choice(TTLS), self._world.settings.drift
        kind = self._rng.choice(["put", "put", "incr", "cas", "expire", "transaction"])
        if kind == "expire":
            await clerk.put(key, "1", ttl=self._rng.choice([None, 60]))
        sent, closed_before = world_time(), self._closed_seconds[prefix]
        match kind:
            case "put":
                await clerk.put(key, "1", ttl=ttl)
            case "incr":
                await clerk.incr(key, ttl=ttl)
            case "cas":
                await clerk.put_if_absent(key, "1", ttl=ttl)
            case "expire":
                await clerk.expire(key, ttl)
            case _:
                other = self._rng.choice(PREFIXES) + name + b"/other"
                await clerk.atomic().put(key, "1", ttl=ttl).delete(other).commit()
                await clerk.get(key)  # The TTL starts when the key's group has applied the commit.
        latest, earliest = world_time() + ttl / (1 - drift), sent + ttl / (1 + drift)

        await asyncio.sleep(self._rng.uniform(0, ttl))
        asked, left = world_time(), await clerk.ttl(key)
        assert left is None or left <= ttl, f"{key!r} has {left} s left of a TTL of {ttl} s"
        # Between distant sites a follower may serve this read, and overstate the TTL by the time of a commit.
        if left and not self._allowance:
            earliest = max(earliest, asked + left / (1 + drift))

        await asyncio.sleep(max(0.0, earliest - 0.02 - world_time()))
        late = 0.0
        while True:
            asked = world_time()
            if await clerk.get(key) is None:
                break
            late = asked - latest - (self._closed_seconds[prefix] - closed_before)
            assert late <= MAX_LATE_SECONDS + self._allowance, f"{key!r} ({kind}, {ttl} s) is {late:.3f} s late"
            await asyncio.sleep(max(0.0, latest - world_time()) / 4)
        early = earliest - world_time()
        assert early <= 0, f"{key!r} ({kind}, {ttl} s) has expired {early:.4f} s early"
        self.seconds.append(max(0.0, late))


async def _jump_wall_clocks(world: World, rng: Random) -> None:
    while True:
        await asyncio.sleep(rng.uniform(0, 1))
        rng.choice(list(world.processes.values())).skew_ms += rng.randrange(-60_000, 60_000)


async def scenario(seed: int) -> list[float]:
    """Returns the lateness of each key in seconds. Raises AssertionError."""
    rng = Random(seed)
    migration = rng.choice([MigrationOptions(300, 10, 5), MigrationOptions()])
    world = World(seed, Settings(controllers=1, replicas=rng.choice([1, 3, 3]), migration=migration))
    await world.start_all()
    await world.join(1, 2)
    await world.settle()
    lateness = Lateness(world, rng)
    background = [
        _jump_wall_clocks(world, rng),
        *([lateness.reshard(), lateness.time_pauses()] if seed % 3 else []),
    ]
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(work) for work in background]
        await lateness.measure(callers=rng.choice([1, 6]), keys=6)
        for task in tasks:
            task.cancel()
    world.check_failures()
    await world.close()
    return lateness.seconds


def main() -> None:
    options = seed_parser(default_seeds=300).parse_args()
    seconds = list[float]()

    def measure(seed: int) -> None:
        with loop.logging_disabled():
            seconds.extend(loop.run(scenario(seed)))

    status = run_seeds(measure, seed_range(options))
    if status == 0:
        seconds.sort()
        p50, p99, worst = (1000 * seconds[int(share * (len(seconds) - 1))] for share in (0.5, 0.99, 1))
        lateness = f"{p50:.0f} ms (p50), {p99:.0f} ms (p99), {worst:.0f} ms (max)"
        print(f"{len(seconds)} keys, none early; late by {lateness}")
    sys.exit(status)


if __name__ == "__main__":
    main()
