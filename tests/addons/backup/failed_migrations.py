"""Loses groups around a migration in a simulated cluster, and follows the printed advice to get the keys back.

A scenario is a sequence of the words in `Scenario.step`. It begins after a backup, with all keys at group 1.
"""

import asyncio
import re
import shlex
from contextlib import suppress
from unittest import mock

from shardkv.server.migration.options import MigrationOptions
from shardkv.state.ownership import DATA, Cursor
from shardkv_addons.backup.archiving.archiver import Archiver
from shardkv_addons.backup.creation.create import Backup
from shardkv_addons.backup.history.entry_times import TOLERANCE_MS
from shardkv_addons.backup.manifest import BackupError
from tests.addons.backup.in_memory import InMemory
from tests.doubles import inline
from tests.sim import loop
from tests.sim.backups.writers import true_ms
from tests.sim.faults.disasters import Operator, Survivor
from tests.sim.processes import CONTROLLER, Settings
from tests.sim.world import World

KEYS = [b"1/%d" % number for number in range(8)]
PADDING = b" " * 200  # A copy then takes several chunks.


class Scenario:
    def __init__(self, store, seed):
        settings = Settings(controllers=1, replicas=1, shards=3, migration=MigrationOptions(chunk_bytes=300))
        self.world, self.store = World(seed, settings), store
        self.survivors = {}
        self.lost = set()
        self.writes = 0

    async def begin(self):
        world = self.world
        for process in world.processes.values():
            process.skew_ms = 0
        await world.start_all()
        await world.join(1, 2)
        await world.settle()
        await world.wait_for_levels()
        self.clerk, self.operator = world.clerk(), Operator(world, self.lost)
        await self.step("backup")
        self.archiver = Archiver(world.controller, world._dialer, self.store, true_ms)
        await self.archiver.start()
        await self.archiver.run_round()

    async def step(self, word):
        world = self.world
        shard = (await world.config()).lookup(KEYS[0])
        action, _, number = word.partition(":")
        gid = int(number or 0)
        match action:
            case "write":  # The nth write sets all keys to n.
                self.writes += 1
                for key in KEYS:
                    await self.clerk.put(key, b"%d" % self.writes + PADDING)
            case "backup":
                await Backup(world.controller, world._dialer, self.store, world.rng).create()
            case "round":
                await self.archiver.run_round()
            case "join":
                await world.join(gid)
            case "leave":
                await world.leave(gid)
            case "move":
                await world.move(shard.id, gid)
            case "move-and-lag":  # The target's survivor stops in the middle of the copy.
                await world.move(shard.id, gid)
                descriptors = (await world.leader(gid)).group.machine.ownership.descriptors
                while shard.id not in descriptors or descriptors[shard.id].cursor < Cursor(DATA, b"d1/2"):
                    await asyncio.sleep(0.0005)
                self.survivors[gid] = Survivor(world, gid)
            case "split":
                await world.split(shard.id, KEYS[4], force=True)
            case "merge":
                await world.merge(shard.id, force=True)
            case "lag":  # The group's survivor stops here.
                self.survivors[gid] = Survivor(world, gid)
            case "gap":  # The group writes, and drops its log before the archiver has read that.
                key = next(each.start for each in (await world.config()).in_order if each.gid == gid)
                await self.clerk.delete(key + b"!absent")
                await self.step(f"compact:{gid}")
                await self.step(f"restart:{gid}")
                await self.clerk.delete(key + b"!absent")
            case "compact":
                await (await world.leader(gid)).raft.compactor._flush_and_compact()
            case "restart":  # This deletes the compacted entries that were kept for the archiver.
                await world.restart(await world.leader(gid))
            case "slow-clock":  # The clock is behind, but still counts as correct.
                (await world.leader(gid)).skew_ms = -TOLERANCE_MS * 9 // 10
            case "lose":  # The failure takes all disks of this group.
                self.lost.add(gid)
        await world.settle()
        await asyncio.sleep(1)

    async def archive(self):
        await asyncio.sleep(5)
        with suppress(BackupError):
            await self.archiver.run_round()

    async def fail_and_repair(self):
        for gid in self.lost:
            self.world.wipe_group(gid)
        for survivor in self.survivors.values():
            survivor.lose_others()
        if CONTROLLER not in self.survivors:
            await self.archive()
        await asyncio.sleep(10)
        self.outage_ms = true_ms()
        await asyncio.sleep(10)
        for survivor in self.survivors.values():
            await survivor.recover()
        await self.archive()
        await self.operator.repair()
        await self.archive()

    async def values(self):
        found = await self.clerk.multi_get(KEYS)
        return [int(found[key] or 0) for key in KEYS]

    async def run(self, line):
        done = await self.operator.type(*shlex.split(line))
        assert done.exit_code == 0, (line, done.output, done.exception)
        return done.output

    async def put_back(self):
        """Run the commands that the repair has printed, or else the manual's. Returns their output."""
        printed = re.findall(r"(?m)^  shardkv (backup put-back .*)", "\n".join(self.operator.transcript))
        return "".join([await self.run(line) for line in printed or ["backup put-back URL --before-loss"]])

    async def advised_times(self, *times):
        """The times that `put-back` advises, in errors or warnings, when it is given these."""
        advised = set()
        for time in times:
            done = await self.operator.type("backup", "put-back", "URL", "--dry-run", "--at", time)
            advised.update(re.findall(r"--at (2[\d:.T-]+Z)", done.output))
        return sorted(advised)

    async def restore(self, time):
        await self.clerk.delete_range(b"", b"")
        await self.run(f"restore URL --at {time}")
        return await self.values()


def simulate(words, check, seed=0):
    """Play a scenario, and await `check(scenario)`."""
    store = InMemory()

    async def main():
        scenario = Scenario(store, seed)
        await scenario.begin()
        for word in words.split():
            await scenario.step(word)
        await check(scenario)
        await scenario.world.close()

    with (
        loop.logging_disabled(),
        mock.patch.object(asyncio, "to_thread", inline),
        mock.patch("shardkv_addons.backup.cli.backup.open_given_store", return_value=store),
        mock.patch("shardkv_addons.backup.cli.restore.open_given_store", return_value=store),
    ):
        loop.run(main(), limit=2000)
