"""Mirrors that write, while shards move, split and merge, and replicas restart and lose their changes."""

import asyncio
from collections import Counter
from contextlib import suppress

import pytest

from shardkv import AsyncMirror, AsyncShardClerk
from shardkv.shardctrler.client import AdminRefused
from tests.helpers.cases import cases
from tests.sim.soaks import mirror_soak
from tests.sim.world import World, in_world

pytestmark = pytest.mark.costly


COUNTERS = [bytes([first]) + b"/counter" for first in (0x10, 0x50, 0x90, 0xD0)]
FLAGS = [bytes([first]) + b"/flag" for first in (0x30, 0xB0)]  # These are created and deleted in turn.


class Controller:
    """Two tasks that write through one mirror, and check all that it shows."""

    def __init__(self, world: World, mirror: AsyncMirror, counts: Counter[str]) -> None:
        self.world, self.mirror, self.counts = world, mirror, counts
        self.lowest = Counter[bytes]()  # The lowest version that the mirror may still show for each key.
        self.is_running = True

    def check(self) -> None:
        for key in (*COUNTERS, *FLAGS):
            entry = self.mirror.get_entry(key)
            if entry is not None:
                assert entry.version >= self.lowest[key], "a version has fallen, or an own write is missing"
                self.lowest[key] = entry.version
            else:
                assert key in FLAGS or not self.lowest[key], "a counter has vanished"

    async def work(self) -> None:
        while self.is_running:
            await self.write(self.world.rng.choice([*COUNTERS, *FLAGS]))
            await asyncio.sleep(self.world.rng.expovariate(2))

    async def write(self, key: bytes) -> None:
        mirror = self.mirror
        entry = mirror.get_entry(key)
        version = 0 if entry is None else entry.version
        if key in FLAGS and entry is not None:
            lowest = await mirror.delete_if(key, version) and version + 1
        else:
            lowest = await mirror.put_if(key, str(1 if entry is None else int(entry.value) + 1), version)
        if lowest:
            self.lowest[key] = max(self.lowest[key], lowest)
            self.counts["increments" if key in COUNTERS else "flags"] += 1
        elif key in COUNTERS:
            self.counts["conflicts"] += 1
            assert await mirror.wait(lambda: mirror.get_entry(key) != entry, 300), "a change was missed"
        self.check()


async def disturb(world: World, victim: AsyncShardClerk) -> None:
    rng, config = world.rng, await world.config()
    shard = rng.choice(list(config.shards()))
    with suppress(AdminRefused):
        match rng.choice(["move", "split", "merge", "election", "restart"]):
            case "move":
                await world.move(shard.id, 3 - shard.gid)
            case "split":
                await world.split(shard.id, shard.start + bytes([rng.randrange(1, 256)]), force=True)
            case "merge":
                await world.merge(shard.id, force=True)
            case "election":
                await world.restart(await world.leader(shard.gid))
            case "restart":
                await restart_behind_a_watch(world, shard.gid, victim)


async def restart_behind_a_watch(world: World, gid: int, victim: AsyncShardClerk) -> None:
    """Stall a clerk's watch while its writes go on, and restart a group, so that the watch must list again."""
    manager, resumed = victim._core._watches, asyncio.Event()

    async def stalled_poll(*arguments):
        await resumed.wait()
        return await type(manager)._poll(manager, *arguments)

    manager._poll = stalled_poll
    await asyncio.sleep(3)
    for process in world.of(gid):
        await process.group.machine.flush()
        await world.crash(process)
    for process in world.of(gid):
        await world.start(process)
    resumed.set()


@pytest.mark.parametrize("seed", cases(range(1, 7), fast=1))
def test_mirrors_keep_their_guarantees(seed: int) -> None:
    @in_world(seed=seed, controllers=1, shards=2)
    async def scenario(world: World) -> None:
        clerks, counts = [world.clerk(300) for _ in range(3)], Counter[str]()
        await clerks[0].put_if(FLAGS[0], "1", 0)
        await clerks[0].put_if(FLAGS[1], "1", 0)
        controllers = [Controller(world, await clerk.mirror(""), counts) for clerk in clerks]
        checks = [asyncio.create_task(each.mirror.wait(each.check)) for each in controllers]
        workers = [asyncio.create_task(each.work()) for each in controllers * 2]
        for _ in range(8):
            await disturb(world, world.rng.choice(clerks))
            await asyncio.sleep(2)
        for controller in controllers:
            controller.is_running = False
        await asyncio.gather(*workers)
        await world.settle()
        stored = {key: (entry.value, entry.version) async for key, entry in clerks[0].scan_entries()}
        assert sum(int(stored[key][0]) for key in COUNTERS) == counts["increments"]
        assert counts["conflicts"] and counts["flags"]
        await asyncio.sleep(20)
        for mirror in (each.mirror for each in controllers):
            assert {key: (mirror[key], mirror.get_entry(key).version) for key in mirror} == stored
        for check in checks:
            assert not check.done(), check.exception()
            check.cancel()

    scenario()


@pytest.mark.parametrize("seed", cases(range(6), fast=1))
def test_mirrors_show_whole_transactions_under_faults(seed: int) -> None:
    assert mirror_soak.run_seed(seed)["states of a mirror"] > 20
