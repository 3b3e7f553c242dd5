"""Simulates `history` and `undo` under faults: `python -m tests.sim.soaks.undo_soak --seeds N`.

First, transactions across groups are listed from many times, while they commit and the shards move. Each
listing must have whole transactions. Then a mistake gives keys short TTLs, and is undone while those expire.
The undo is repeated after each outage. It may be refused only if a rival has written a key, and that write must
survive.
"""

import asyncio
from collections import Counter, defaultdict
from contextlib import suppress
from math import inf
from random import Random
from unittest import mock

from shardkv import ChangesLost, ShardKVError, UndoConflict
from shardkv.client.change_history import votes
from shardkv.client.undo import plan
from shardkv.state import change_log_reader
from tests.server.retained_changes import passed_time, retain
from tests.sim import loop
from tests.sim.faults.schedule import Faults
from tests.sim.processes import Settings
from tests.sim.seeds import run_command
from tests.sim.soaks.soak import LIMIT_SECONDS, SETTLE_SECONDS
from tests.sim.world import World

# These faults lose logs or change the time by much, so that a call may rightly be refused.
WITHOUT = {"leave", "little_space", "full_disk", "lose_departed_group", "clock_jump"}
KEYS = [bytes([first]) + b"/%d" % number for first in range(0x10, 0x100, 0x20) for number in range(5)]
LONG_TTL = 3600.0
STEPS = 5


class Scenario:
    def __init__(self, seed: int, rng: Random) -> None:
        self.rng, self.counts = rng, Counter[str]()
        self.world = World(seed, Settings(controllers=1, replicas=rng.choice([1, 1, 3]), shards=4, twins=True))
        self.written: dict[bytes, list[bytes]] = {}  # The keys of each transaction, by its value.

    async def run(self) -> Counter[str]:
        world = self.world
        await world.start_all()
        await world.join(*[1, 2, 3][: self.rng.choice([2, 3])])
        await world.settle()
        await world.wait_for_levels()
        await retain(world, b"")
        await self.list_transactions()
        await self.undo_mistake()
        world.check_failures()
        await world.close()
        return self.counts + world.twins.counts

    async def disturb(self) -> None:
        faults = Faults(self.world, self.rng, WITHOUT, change_rate=0.5)
        for _ in range(STEPS):
            await asyncio.sleep(self.rng.uniform(0, 0.5))
            await faults.step()
        await faults.stop()
        await self.world.settle(SETTLE_SECONDS)

    # ---- Listings

    async def list_transactions(self) -> None:
        world, rng, reader = self.world, self.rng, self.world.clerk(60)
        first = await passed_time(world)

        async def write(name: int) -> None:
            writer = world.clerk(5)
            for process in world.of(rng.choice([1, 2])):
                world.network.slow[world.host_of(writer).name, process.address] = 0.03
            for number in range(12):
                value, atomic = b"%d-%d" % (name, number), writer.atomic()
                self.written[value] = sorted(rng.sample(KEYS, 3))
                for key in self.written[value]:
                    atomic.put(key, value)
                with suppress(ShardKVError):
                    await atomic.commit()

        async def read() -> None:
            with suppress(ShardKVError):
                await asyncio.sleep(rng.uniform(0, 0.5))
                await self.listed(reader, first + rng.uniform(0.5, 1.0))

        await asyncio.gather(*map(write, range(3)), read(), self.disturb())
        await world.decide_all(SETTLE_SECONDS)
        times = await self.listed(reader, first)
        for since in rng.sample(sorted(times.values()), min(6, len(times))):
            since += rng.choice([0, 0.001])
            expected = {value for value, time in times.items() if time > since - 0.0005}
            with mock.patch.object(votes, "MAX_VOTES", rng.choice([1, votes.MAX_VOTES])):
                assert (await self.listed(reader, since)).keys() == expected, f"the listing since {since}"
            self.counts["listings that begin among transactions"] += 1

    async def listed(self, reader, since: float) -> dict[bytes, float]:
        """Check that a listing has whole transactions, and return the time of each."""
        changes = defaultdict(list)
        async for change in reader.history("", since=since):
            changes[change.value].append(change)
        for value, listed in changes.items():
            assert sorted(each.key for each in listed) == self.written[value], f"{listed} is a part"
            assert votes.MAX_VOTES == 1 or len({each.time for each in listed}) == 1, f"{listed} has two times"
        return {value: listed[0].time.timestamp() for value, listed in changes.items()}

    # ---- An undo

    async def undo_mistake(self) -> None:
        world, rng, clerk = self.world, self.rng, self.world.clerk(60)
        ttls = {key: rng.choice([None, LONG_TTL]) for key in KEYS}
        await asyncio.gather(*(clerk.put(key, "right", ttl=ttl) for key, ttl in ttls.items()))
        since = await passed_time(world)
        await self.make_mistake(clerk)
        until = await passed_time(world)
        await asyncio.sleep(max(0.0, min([await clerk.ttl(key) or inf for key in KEYS]) - 0.5))

        rivals_writes: dict[bytes, bytes | None] = {}
        undoing = self.undo(since, until, rivals_writes)
        trouble = rng.choice([self.stop_a_group, self.disturb])
        is_undone, *_ = await asyncio.gather(undoing, trouble(), self.rival(rivals_writes))
        values = await clerk.multi_get(KEYS)
        assert {key: values[key] for key in rivals_writes} == rivals_writes, "a later write was replaced"
        if is_undone:
            assert values == dict.fromkeys(KEYS, b"right") | rivals_writes
            for key in sorted(set(KEYS) - rivals_writes.keys()):
                assert await clerk.ttl(key) > LONG_TTL / 2 and (await clerk.ttl(key) == inf) == (not ttls[key])
            self.counts["mistakes undone"] += 1
            await self.stop_a_group()
            if await self.undo(since, until, rivals_writes):
                assert await clerk.multi_get(KEYS) == values, "a repetition has changed a key"

    async def make_mistake(self, clerk) -> None:
        rng, keys, writes = self.rng, self.rng.sample(KEYS, len(KEYS)), []
        while keys:
            atomic = clerk.atomic()
            for key in [keys.pop() for _ in range(min(len(keys), rng.choice([1, 1, 3])))]:
                ttl, kind = rng.uniform(10, 13), rng.choice(["put", "put", "expire", "delete"])
                if kind == "put":
                    atomic.put(key, "wrong", ttl=ttl)
                elif kind == "expire":
                    atomic.expire(key, ttl)
                else:
                    atomic.delete(key)
            writes.append(atomic.commit())
        assert all(await asyncio.gather(*writes))

    async def undo(self, since: float, until: float, rivals_writes: dict[bytes, bytes | None]) -> bool:
        operator = self.world.clerk(3)
        name = self.world.host_of(operator).name
        self.world.network.distance = lambda source, target: 0.02 if name in (source, target) else 0.0
        while True:
            try:
                await operator.undo("", since=since, until=until)
                return True
            except UndoConflict:
                assert rivals_writes, "an undo was refused, although nobody has written"
                self.counts["undos that a later write has stopped"] += 1
                return False
            except ChangesLost:
                raise
            except ShardKVError:
                self.counts["undos repeated"] += 1

    async def stop_a_group(self) -> None:
        """The TTLs of its keys pause meanwhile."""
        await asyncio.sleep(self.rng.uniform(0.3, 1.5))
        for process in self.world.of(self.rng.choice([1, 2])):
            self.world.kill(process)
        await asyncio.sleep(15)
        await self.world.start_all()

    async def rival(self, writes: dict[bytes, bytes | None]) -> None:
        """In some seeds, write or delete a key of the mistake during the undo."""
        if self.rng.random() < 0.7:
            return
        clerk, key, value = self.world.clerk(120), self.rng.choice(KEYS), self.rng.choice([b"later", None])
        await asyncio.sleep(self.rng.uniform(0, 1.0))
        writes[key] = value
        if value is not None:
            await clerk.put(key, value)
        elif not await clerk.delete(key):  # The key was absent, so nothing has changed.
            del writes[key]


def run_seed(seed: int) -> Counter[str]:
    """Run one seed, and return the counts of what it did and checked. Raises AssertionError."""
    rng = Random(seed)

    async def scenario() -> Counter[str]:
        return await Scenario(seed, rng).run()

    with (
        loop.logging_disabled(),
        mock.patch.object(change_log_reader, "PAGE_BYTES", rng.choice([1, 500, change_log_reader.PAGE_BYTES])),
        mock.patch.object(plan, "PAGE_KEYS", rng.choice([4, plan.PAGE_KEYS])),
    ):
        return loop.run(scenario(), limit=LIMIT_SECONDS, seed=seed)


if __name__ == "__main__":
    run_command(run_seed, default_seeds=100)
