"""Backups of a simulated cluster whose map keeps changing, and what they must contain."""

import asyncio
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import count
from math import inf
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from unittest import mock

from shardkv.shardctrler.client import AdminRefused, ControllerClient
from shardkv_addons.backup.creation.create import Backup
from shardkv_addons.backup.retention import catalog
from tests.addons.backup.archived_logs import restored
from tests.addons.backup.in_memory import InMemory
from tests.doubles import inline
from tests.sim.cluster.engine import unpack_table
from tests.sim.environment.network import SimDialer
from tests.sim.loop import world_time


class Run:
    """One backup, which runs in the background. Awaiting it gives the manifest."""

    def __init__(self, world, rate=0.0, store=None):
        self.store, self.notes = store or InMemory(), []
        dialer = SimDialer(world.network, "backup:1")
        controller = ControllerClient(world.controllers, dialer, Random(1))
        self.work = Backup(controller, dialer, self.store, Random(1), rate, on_note=self.notes.append)
        self.began, self.ended = world_time(), inf
        self.task = asyncio.create_task(self._create())

    async def _create(self):
        manifest = await self.work.create()
        self.ended = world_time()
        await catalog.verify(self.store, manifest)
        return manifest

    def __await__(self):
        return self.task.__await__()

    @property
    def repeated(self):
        """The groups that were read again."""
        return [note.partition(":")[0] for note in self.notes if "starting again" in note]

    async def restore(self, at_ms=None):
        with TemporaryDirectory() as directory:
            return await restored(self.store, Path(directory), at_ms)


@contextmanager
def simulated_backups():
    """Do without threads, and let a restore ingest the simulator's tables."""
    with (
        mock.patch.object(asyncio, "to_thread", inline),
        mock.patch("shardkv.storage.scratch_database.read_pairs", unpack_table),
    ):
        yield


def random_key(rng):
    return chr(rng.randrange(33, 127)) + f"/{rng.getrandbits(40)}"


async def fill(world, keys=40, size=10):
    """Write keys all over the key space, and return them."""
    pairs = {chr(33 + 94 * n // keys) + f"/{n}": f"{n}".ljust(size) for n in range(keys)}
    clerk = world.clerk()
    await asyncio.gather(*(clerk.put(key, value) for key, value in pairs.items()))
    return pairs


@dataclass
class Write:
    keys: list[str]
    began: float
    acknowledged: float = inf


async def keep_writing(world, writes, pause_seconds=0.05):
    """Commit transactions of new keys, one after the other."""
    clerk = world.clerk(600)
    while True:
        write = Write([random_key(world.rng) for _ in range(world.rng.randint(1, 3))], world_time())
        writes.append(write)
        transaction = clerk.atomic()
        for key in write.keys:
            transaction.append(key, "x")
        assert await transaction.commit()
        write.acknowledged = world_time()
        await asyncio.sleep(pause_seconds)


def check_writes(found, writes, run):
    """Each write is restored once and whole, or not at all. Those from before the backup are restored."""
    for write in writes:
        values = {found.get(key) for key in write.keys}
        assert values in ({"x"}, {None}), write
        if write.acknowledged < run.began:
            assert values == {"x"}, write


async def keep_changing_the_map(world):
    """Move, split, merge, join and leave. A group that has given away its shards is shut down at once."""
    rng, new_gids = world.rng, count(10)
    while True:
        await asyncio.sleep(rng.uniform(0, 0.3))
        config = await world.config()
        shard, gid = rng.choice(sorted(config.by_id)), rng.choice(sorted(config.groups))
        with suppress(AdminRefused):
            match rng.choices(["move", "split", "merge", "join", "leave"], [12, 4, 6, 1, 1])[0]:
                case "move":
                    await world.move(shard, gid)
                case "split":
                    key = random_key(rng).encode()
                    await world.split(config.lookup(key).id, key, force=True)
                case "merge":
                    await world.merge(shard, force=True)
                case "join" if len(config.groups) < 4:
                    await world.join(next(new_gids))
                case "leave" if len(config.groups) > 2:
                    await world.leave(gid)
        running = {process.gid for process in world.processes.values() if process.gid and process.server}
        for departed in sorted(running - config.groups.keys()):
            if world.owes_nothing(departed):
                for process in world.of(departed):
                    world.kill(process)
