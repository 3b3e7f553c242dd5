"""Checks that mirrors show whole transactions under faults: `python -m tests.sim.soaks.mirror_soak --seeds N`.

Each write appends a unique token to its keys. After every update of a mirror, a token that it shows at one key
must be at all other keys of that write within its range. Mirrors are opened throughout, and write themselves.
Small limits make them list in pages, read the change log, and discard what they hold.
"""

import asyncio
from collections import Counter
from contextlib import suppress
from itertools import count
from random import Random
from unittest import mock

from shardkv import AsyncMirror, ShardKVError
from shardkv.client.mirrors import holds
from shardkv.server import watching
from shardkv.server.reads import pages
from shardkv.state import change_buffer, change_log_reader
from tests.server.retained_changes import retain
from tests.sim import loop
from tests.sim.faults.schedule import Faults
from tests.sim.processes import Settings
from tests.sim.seeds import run_command
from tests.sim.soaks.soak import LIMIT_SECONDS, SETTLE_SECONDS, join_if_empty
from tests.sim.world import World

KEYS = [bytes([first]) + b"/%d" % number for first in range(0x10, 0x100, 0x40) for number in range(3)]
STEPS = 10
CATCH_UP_SECONDS = 30.0  # In a healthy cluster, a mirror shows a write within this time, even under load.


class Scenario:
    def __init__(self, seed: int, rng: Random) -> None:
        self.rng, self.counts = rng, Counter[str]()
        self.world = World(seed, Settings(controllers=1, replicas=rng.choice([1, 1, 3]), shards=4, twins=True))
        self.written: dict[bytes, list[bytes]] = {}  # The keys of each write, by its token.
        self.mirrors: list[tuple[AsyncMirror, list[bytes]]] = []  # Each comes with the keys in its range.
        self.numbers, self.is_writing = count(), True

    async def run(self) -> Counter[str]:
        world, rng = self.world, self.rng
        await world.start_all()
        await world.join(*[1, 2, 3][: rng.choice([2, 3])])
        await world.settle()
        await world.wait_for_levels()
        if rng.random() < 0.5:
            await retain(world, b"")
        # Some links are slow, so that the parts of a transaction commit and arrive far apart.
        delays = {}
        world.network.distance = lambda *link: delays.setdefault(frozenset(link), rng.choice([0, 0, 0, 0.03]))
        async with asyncio.TaskGroup() as tasks:
            writers = [tasks.create_task(self.write(world.clerk(5))) for _ in range(3)]
            readers = []
            faults = Faults(world, rng, change_rate=0.5)
            for step in range(STEPS):
                if step % 3 == 0:
                    readers.append(tasks.create_task(self.follow()))
                await asyncio.sleep(rng.uniform(0, 0.5))
                await faults.step()
            await faults.stop()
            await join_if_empty(world, 1)
            await world.settle(SETTLE_SECONDS)
            while len(self.mirrors) < len(readers):
                await asyncio.sleep(0.1)
            await self.check_progress()
            self.is_writing = False
            await asyncio.gather(*writers)
            await self.check_progress()
            await self.check_for_leaks()
            for reader in readers:
                reader.cancel()
        await world.converge(SETTLE_SECONDS)
        world.compare_replicas()
        await world.close()
        return self.counts + world.twins.counts

    def new_token(self, keys: list[bytes]) -> bytes:
        token = b"%d" % next(self.numbers)
        self.written[token] = keys
        return token + b";"

    async def write(self, clerk) -> None:
        rng = self.rng
        while self.is_writing:
            with suppress(ShardKVError):
                if self.mirrors and rng.random() < 0.15:
                    await self.write_through_mirror(clerk)
                else:
                    await self.transact(clerk)
            await asyncio.sleep(rng.uniform(0, 0.1))

    async def transact(self, clerk) -> None:
        rng = self.rng
        first = rng.randrange(len(KEYS))
        near = rng.choice([KEYS, KEYS[first : first + 3]])  # Neighbours are likely to be in one group.
        keys = rng.sample(near, min(len(near), rng.choice([1, 2, 2, 3])))
        token, atomic = self.new_token(keys), clerk.atomic()
        for key in keys:
            atomic.append(key, token)
        if rng.random() < 0.3:
            atomic.expect_absent(rng.choice(KEYS) + b"/absent")  # This may be a participant that only reads.
        await atomic.commit()

    async def write_through_mirror(self, clerk) -> None:
        """Append with the version that the mirror shows, or with one that may be newer."""
        mirror, keys = self.rng.choice(self.mirrors)
        key = self.rng.choice(keys)
        entry = mirror.get_entry(key) if self.rng.random() < 0.5 else await clerk.get_entry(key)
        if entry is not None:
            value = entry.value + self.new_token([key])
            if await mirror.put_if(key, value, entry.version, timeout=5):
                assert mirror[key].startswith(value), "a mirror does not show its own write"
                self.counts["writes through a mirror"] += 1

    async def follow(self) -> None:
        first, last = self.rng.choice([(0, len(KEYS) - 1), sorted(self.rng.sample(range(len(KEYS)), 2))])
        keys, shown = KEYS[first : last + 1], {}
        mirror = await self.world.clerk(SETTLE_SECONDS).mirror(start=keys[0], end=keys[-1] + b"~")
        self.mirrors.append((mirror, keys))

        def check() -> None:
            nonlocal shown
            before, shown = shown, dict(mirror)
            assert all(shown.get(key, b"").startswith(value) for key, value in before.items()), "it went back"
            tokens = {key: set(shown.get(key, b"").split(b";")[:-1]) for key in keys}
            for token in set().union(*tokens.values()):
                missing = [key for key in self.written[token] if key in tokens and token not in tokens[key]]
                assert not missing, f"a mirror shows the transaction {token!r} without its write of {missing}"
            self.counts["states of a mirror"] += 1

        await mirror.wait(check)

    async def check_progress(self) -> None:
        """Every mirror must reach the current state, even if transactions never pause."""
        current = await self.world.clerk(SETTLE_SECONDS).multi_get(KEYS)
        for mirror, keys in self.mirrors:

            def has_caught_up(mirror=mirror, keys=keys) -> bool:
                return all(mirror.get(key, b"").startswith(current[key] or b"") for key in keys)

            assert await mirror.wait(has_caught_up, CATCH_UP_SECONDS), "a mirror holds changes for ever"

    async def check_for_leaks(self) -> None:
        await self.world.decide_all(SETTLE_SECONDS)
        await asyncio.sleep(3)
        for mirror, _ in self.mirrors:
            held = mirror._feed._holds
            assert not (held._holds or held._by_key or held._by_transaction), "a hold has leaked"


def run_seed(seed: int) -> Counter[str]:
    """Run one seed, and return the counts of what it did and checked. Raises AssertionError."""
    rng = Random(seed)

    def sometimes(module: object, name: str, small: int):
        return mock.patch.object(module, name, rng.choice([small, getattr(module, name)]))

    async def scenario() -> Counter[str]:
        return await Scenario(seed, rng).run()

    with (
        loop.logging_disabled(),
        sometimes(pages, "SCAN_PAGE_PAIRS", 2),
        sometimes(change_buffer, "MAX_BUFFER_BYTES", 8000),
        sometimes(change_log_reader, "PAGE_BYTES", 2000),
        sometimes(watching, "REPLY_BYTES", 500),
        sometimes(holds, "MAX_HELD_BYTES", 20 * holds.HOLD_BYTES),
    ):
        return loop.run(scenario(), limit=LIMIT_SECONDS, seed=seed)


if __name__ == "__main__":
    run_command(run_seed, default_seeds=300)
