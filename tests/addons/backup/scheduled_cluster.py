"""A cluster and a store without I/O, on which tests run the schedule of backups."""

import asyncio
from dataclasses import replace
from itertools import count

from shardkv.shardctrler.shardctrler_pb2 import Claim
from shardkv_addons.backup.archiving.archiver import Archiver
from shardkv_addons.backup.creation.schedule import Schedule
from shardkv_addons.backup.manifest import manifest_name
from shardkv_addons.backup.retention import catalog, gc_lock
from tests.addons.backup.archived_logs import HOUR, Cluster, made, single_group_log
from tests.addons.backup.in_memory import InMemory

DAY = 24 * HOUR


class World(Cluster):
    """A cluster with a hand-written log, and its store. It also stands in for `Backup`."""

    addresses, warnings, other_joins = (), (), ()

    def __init__(self):
        super().__init__(single_group_log())
        self.store, self.ids, self.notes, self.rewrites = InMemory(), count(1), [], []

    async def create(self, rewrite=False):
        self.rewrites.append(rewrite)
        id = f"b{next(self.ids)}"
        async with gc_lock.pending_backup(self.store, id):
            await asyncio.sleep(0)
            self.log.put(id, term=self.log.entries[-1].term)
            manifest = await made(self.store, self.log)
            await self.store.delete(manifest_name(manifest.id))
            return await self.save(replace(manifest, id=id))

    async def joins(self, timeout):
        return [Claim(gid=1, joined=1, incarnation=1), *self.other_joins]

    async def save(self, manifest):
        await self.store.put(manifest_name(manifest.id), manifest.encode())
        return manifest

    async def start(self, keep=None):
        archiver = Archiver(self, self, self.store, lambda: self.log.now_ms)
        await archiver.start()
        await archiver.run_round()
        return Schedule(self, self, self.store, archiver, lambda: self, DAY / 1000, keep, self.notes.append)

    async def run(self, keep=None, after_ms=0):
        """Run a new schedule once, as after a restart, and return the backups."""
        self.log.now_ms += after_ms
        await (await self.start(keep)).run_once()
        return await self.backups()

    async def backups(self):
        return sorted(manifest.id for manifest in (await catalog.scan(self.store))[0])
