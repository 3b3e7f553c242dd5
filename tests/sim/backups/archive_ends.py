"""The last phase of `backup_soak.py`, which ends an archive in the middle of bursts of transactions.

Each group has a clock of its own, and the archiver reaches each after another delay. So a round can copy one
group's step of a transaction or a migration, and miss the step of another group that it depends on. Sometimes
one group learns its decisions only seconds late, just when the round reads it. After each round, the latest
time must restore, and may go back only by the difference of the clocks.
"""

import asyncio
import tempfile
from collections import Counter
from contextlib import closing, suppress
from fnmatch import fnmatch
from pathlib import Path
from random import Random

from shardkv.client import AsyncShardClerk
from shardkv.shardctrler.client import AdminRefused
from shardkv.wire.kv import frames
from shardkv_addons.backup.archiving.archiver import Archiver
from shardkv_addons.backup.cli.restore_options import run_at_complete_time
from shardkv_addons.backup.creation.create import Backup
from shardkv_addons.backup.history.entry_times import WINDOW_MS
from shardkv_addons.backup.manifest import BackupError
from shardkv_addons.backup.restoring.restore import Restore
from shardkv_addons.backup.restoring.restore_point import LATEST, RestorePoint, choose_restore_point
from tests.addons.backup.in_memory import InMemory
from tests.sim.backups.writers import Model, seconds, true_ms
from tests.sim.environment.network import CallMessage, SimDialer
from tests.sim.processes import CONTROLLER, Process, Settings
from tests.sim.world import World

GIDS = (1, 2, 3)
BURSTS = 4
BURST_SECONDS = 0.15
ARCHIVER = "archiver:1"


async def restore_pairs(store: InMemory, point: RestorePoint) -> tuple[int, list[tuple[bytes, bytes]]]:
    """Rebuild a point as the commands do. Returns the time that was used, and the pairs."""

    async def attempt(point: RestorePoint, directory: Path) -> list[tuple[bytes, bytes]]:
        with closing(Restore(store, directory)) as restore:
            return list(restore.pairs(await restore.rebuild(point.manifest, point.time_ms)))

    with tempfile.TemporaryDirectory() as scratch:
        used, pairs = await run_at_complete_time(attempt, point, Path(scratch), lambda warning: None)
    return used.time_ms, pairs


class WatchedStore(InMemory):
    """Lets a fault end at the moment at which a group's archive does."""

    def __init__(self) -> None:
        super().__init__()
        self._stored = asyncio.Queue[str]()

    async def put(self, name: str, data: bytes) -> None:
        await super().put(name, data)
        self._stored.put_nowait(name)

    async def next_watermark(self, gid: int) -> None:
        self._stored = asyncio.Queue()
        while not fnmatch(await self._stored.get(), f"archive/*/{gid}-*/watermark"):
            pass


class CloseClocks(World):
    """A world in which each group has one replica, whose clock lags by at most `max_skew_ms`."""

    def __init__(self, seed: int, max_skew_ms: int) -> None:
        self._max_skew_ms = max_skew_ms
        super().__init__(seed, Settings(controllers=1, replicas=1, shards=6))

    def _add(self, gid: int, replica: int, peers: dict[int, str]) -> Process:
        process = super()._add(gid, replica, peers)
        process.skew_ms = self.rng.randint(-self._max_skew_ms, 0)
        return process


class ArchiveEnds:
    def __init__(self, seed: int) -> None:
        rng = self.rng = Random(seed)
        self.max_skew_ms = rng.choice([5, 20, 100, 400])
        self.world = CloseClocks(seed, self.max_skew_ms)
        self.store = WatchedStore()
        self.model = Model(self.world, rng)
        self.archiver = Archiver(
            self.world.controller, SimDialer(self.world.network, ARCHIVER), self.store, true_ms
        )
        self.counts = Counter[str]()

    async def run(self) -> Counter[str]:
        world, rng = self.world, self.rng
        await world.start_all()
        await world.join(*GIDS[:2])
        await world.settle()
        await world.wait_for_levels()
        await Backup(world.controller, world._dialer, self.store, Random(rng.random())).create()
        await self.archiver.start()
        clerks = [world.clerk() for _ in range(2)]
        for _ in range(BURSTS):
            await asyncio.sleep(rng.uniform(0.5, 3))
            await self.archive_during_burst(clerks)
            await self.check_latest()
        world.check_failures()
        await world.close()
        return self.counts

    async def archive_during_burst(self, clerks: list[AsyncShardClerk]) -> None:
        world, rng = self.world, self.rng
        gids = sorted((await world.config()).groups)
        most_ahead = max(gids, key=lambda gid: world.of(gid)[0].skew_ms)
        gid = rng.choice([most_ahead, rng.choice(gids)])  # The round reads this group first.
        for process in world.processes.values():
            is_near = process.gid in (gid, CONTROLLER)
            world.network.slow[ARCHIVER, process.address] = 0.0 if is_near else rng.uniform(0, 0.06)
        async with asyncio.TaskGroup() as tasks:
            if rng.random() < 0.5:
                tasks.create_task(self.delay_decisions(gid))
                tasks.create_task(self.model.write(clerks[0], transaction_share=1.0))
                await asyncio.sleep(WINDOW_MS / 1000 + rng.uniform(0, 1))
            if rng.random() < 0.5:
                tasks.create_task(self.change_map())
            for clerk in clerks:
                tasks.create_task(self.write_burst(clerk))
            await asyncio.sleep(rng.uniform(0, BURST_SECONDS / 4))
            await self.archiver.run_round()

    async def delay_decisions(self, gid: int) -> None:
        """Hold back all decisions and queries from and to a group, until a round has archived its log."""
        network, held = self.world.network, list[CallMessage]()
        addresses = {process.address for process in self.world.of(gid)}

        def hold_back(message: CallMessage) -> bool:
            is_held = not addresses.isdisjoint((message.caller, message.server)) and _resolves(message)
            if is_held:
                held.append(message)
            return is_held

        network.hold_back = hold_back
        await self.store.next_watermark(gid)
        network.hold_back = None
        self.counts["late decision"] += bool(held)
        for message in held:
            message.deliver()

    async def write_burst(self, clerk: AsyncShardClerk) -> None:
        until_ms = true_ms() + 1000 * BURST_SECONDS
        while true_ms() < until_ms:
            await self.model.write(clerk, transaction_share=0.9)
            await asyncio.sleep(self.rng.uniform(0, 0.01))

    async def change_map(self) -> None:
        config, gid = await self.world.config(), self.rng.choice(GIDS)
        with suppress(AdminRefused):
            if gid in config.groups:
                await self.world.move(self.rng.choice(sorted(config.by_id)), gid)
            else:
                await self.world.join(gid)

    async def check_latest(self) -> None:
        point = await choose_restore_point(self.store, "", LATEST)
        slack_ms = self.max_skew_ms + 1
        try:
            used_ms, pairs = await restore_pairs(self.store, point)
            assert point.time_ms - used_ms <= slack_ms, f"it has gone back to {seconds(used_ms)}"
            self.model.check(pairs, used_ms, slack_ms)
        except (AssertionError, BackupError) as error:
            raise AssertionError(f"restore of a burst ({seconds(point.time_ms)}): {error}") from error
        self.counts["restore of a burst"] += 1
        self.counts["restore that has gone back"] += used_ms < point.time_ms


def _resolves(message: CallMessage) -> bool:
    if message.is_reply or message.method not in ("kv.write", "shard.settle"):
        return False
    return any(frames.SETTLE in section.kinds for section in frames.unpack_sections(message.request))
