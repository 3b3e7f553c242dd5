"""Which backups an archive continues, and which logs the archiver reads, retains and keeps for them."""

import asyncio
from dataclasses import replace

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv_addons.backup.archiving.archiver import Archiver
from shardkv_addons.backup.manifest import manifest_name
from shardkv_addons.backup.retention import catalog
from tests.addons.backup.archived_logs import HOUR, Cluster, Log, made, puts, single_group_log
from tests.addons.backup.in_memory import InMemory
from tests.sim.environment.virtual_time import in_virtual_time


@pytest.fixture(autouse=True)
def without_threads(monkeypatch):
    async def inline(work, *arguments):
        return work(*arguments)

    monkeypatch.setattr(asyncio, "to_thread", inline)


class ChangingCluster(Cluster):
    """Its map is configuration 2, with the changes in `fields`."""

    def __init__(self):
        super().__init__(single_group_log())
        self.store, self.fields, self.leased_indexes = InMemory(), {}, []

    async def query(self, num, timeout):
        return replace(await super().query(num, timeout), **{"num": 2, "incarnations": {1: 1}, **self.fields})

    async def call(self, address, method, payload, timeout):
        if method == "kv.log" and (request := pb.LogRequest.FromString(payload)).lease.archiver:
            self.leased_indexes.append(request.lease.archived_index)
        return await super().call(address, method, payload, timeout)

    async def start_archiver(self):
        archiver = Archiver(self, self, self.store, lambda: self.log.now_ms)
        await archiver.start()
        return archiver

    async def archiver_with_gap(self):
        """An archiver that has missed the last entries. They were compacted before its second round."""
        archiver = await self.start_archiver()
        await archiver.run_round()
        puts(self.log, "missed", 3)
        self.base = len(self.log.entries)
        await archiver.run_round()
        return archiver


@in_virtual_time
async def test_the_archive_continues_a_backup_that_has_the_last_entry_of_the_gap():
    cluster = ChangingCluster()
    archiver = await cluster.archiver_with_gap()
    manifest = await made(cluster.store, cluster.log)
    assert manifest.groups[1].last == cluster.base and archiver.continues(manifest)
    manifest.groups[1].last -= 1
    assert not archiver.continues(manifest)


@pytest.mark.parametrize("has_predecessor", [False, True])
@pytest.mark.parametrize(
    ("fields", "is_continued"),
    [({}, False), ({"num": 1}, True), ({"groups": {}}, True), ({"incarnations": {1: 2}}, True)],
    ids=["joined after the backup", "unknown to a map as old as the backup", "left", "replaced"],
)
@in_virtual_time
async def test_the_gap_of_a_group_outside_a_backup_matters_only_if_it_has_joined_since(
    has_predecessor, fields, is_continued
):
    cluster = ChangingCluster()
    archiver = await cluster.archiver_with_gap()
    manifest = await made(cluster.store, cluster.log)
    predecessor = replace(manifest.groups[1], incarnation="f" * 16)
    manifest.groups = {1: predecessor} if has_predecessor else {}
    cluster.fields = fields
    await archiver.run_round()
    assert archiver.continues(manifest) == is_continued


@in_virtual_time
async def test_a_restarted_archiver_continues_the_oldest_backup_if_no_entry_is_missing():
    cluster = ChangingCluster()
    manifest = await made(cluster.store, cluster.log)
    puts(cluster.log, "k", 9)
    await cluster.archive(cluster.store)
    assert (await cluster.start_archiver()).continues(manifest)


@in_virtual_time
async def test_a_running_archiver_no_longer_continues_a_backup_from_before_a_recovery():
    cluster = ChangingCluster()
    manifest = await made(cluster.store, cluster.log)
    puts(cluster.log, "lost", 3)
    archiver = await cluster.start_archiver()
    await archiver.run_round()
    cluster.recover(3)
    puts(cluster.log, "new", 2, term=2)
    await archiver.run_round()
    assert not archiver.continues(manifest)


@in_virtual_time
async def test_a_group_has_a_lease_before_its_first_round_and_until_the_archiver_stops():
    cluster = ChangingCluster()
    archiver = await cluster.start_archiver()
    async with archiver.retaining_logs():
        await asyncio.sleep(1)
        await archiver.run_round()
    await asyncio.sleep(60)
    assert cluster.leased_indexes == [0, len(cluster.log.entries)]


@in_virtual_time
async def test_the_log_of_a_group_that_joined_after_the_oldest_backup_is_kept_whatever_the_dates_say():
    store, one, two = InMemory(), Log(1), Log(2)
    puts(two, "x", 9)
    later = await made(store, one, two)
    earlier = replace(later, id="earlier", groups={1: later.groups[1]}, time_ms=later.time_ms + HOUR)
    for manifest in earlier, replace(later, config_num=2):
        await store.put(manifest_name(manifest.id), manifest.encode())
    segments = await two.archive(store)
    await catalog.collect_garbage(store)
    assert store.objects.keys() >= set(segments)
