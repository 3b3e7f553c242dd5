"""Readers of an archive are correct while the archiver extends it and `backup delete` prunes it."""

import asyncio
from dataclasses import replace
from itertools import count

import pytest

from shardkv_addons.backup.history.recovery_window import RecoveryWindows
from shardkv_addons.backup.manifest import BackupError, manifest_name
from shardkv_addons.backup.restoring.restore import Restore
from shardkv_addons.backup.retention import catalog
from tests.addons.backup.archived_logs import Cluster, Log, made, puts, restored, single_group_log
from tests.addons.backup.in_memory import InMemory
from tests.helpers.cases import cases
from tests.helpers.runners import on_a_real_loop


class Racing(InMemory):
    """Runs another command just before the reader's request with a given number."""

    def race(self, number, other):
        self.countdown, self.other = number, other

    async def _step(self):
        self.countdown -= 1
        if self.countdown == 0:
            await self.other()

    countdown = 0

    async def get(self, name):
        await self._step()
        return await super().get(name)

    async def list(self, prefix):
        await self._step()
        async for item in super().list(prefix):
            yield item


async def backup_named(store, id, *logs):
    manifest = await made(store, *logs)
    await store.delete(manifest_name(manifest.id))
    manifest = replace(manifest, id=id)
    await store.put(manifest_name(id), manifest.encode())
    return manifest


@pytest.mark.costly
@pytest.mark.parametrize("reader", ["window", "restore", "archiver"])
@pytest.mark.parametrize("writer", cases(["archiver", "pruning"], fast=1))
def test_a_reader_succeeds_wherever_a_writer_interrupts_it(reader, writer, tmp_path) -> None:
    async def is_interrupted(number: int) -> bool:
        store, cluster, departed = Racing(), Cluster(single_group_log()), Log(2, learns=False)
        await cluster.archive(store)
        await departed.archive(store)
        puts(cluster.log, "0", 1)
        await backup_named(store, "old", cluster.log)
        puts(cluster.log, "a", 6)
        manifest = await backup_named(store, "new", cluster.log)
        end = puts(cluster.log, "b", 3)
        await cluster.archive(store)

        async def write() -> None:
            if writer == "pruning":
                assert (await catalog.delete(store, "old"))[1] > 0
            else:
                puts(cluster.log, "c", 5)
                await cluster.archive(store)

        store.race(number, write)
        if reader == "window":
            windows = RecoveryWindows(store)
            assert await windows.end_ms(manifest) >= end and not windows.damaged
        elif reader == "restore":
            assert len(await restored(store, tmp_path / str(number), end)) == 10
        else:
            await cluster.archive(store)
        return store.countdown <= 0

    assert next(number for number in count(1) if not asyncio.run(is_interrupted(number))) > 3


@on_a_real_loop
async def test_a_segment_that_a_listing_skips_after_the_watermark_is_no_gap(tmp_path) -> None:
    store, log = InMemory(), single_group_log()
    await made(store, log)
    end = puts(log, "a", 2)
    puts(log, "b", 10)
    names = await log.archive(store)
    await log.archive(store, until=5, time_ms=end)
    await store.delete(names[1])
    assert len(await restored(store, tmp_path, end)) == 2


@on_a_real_loop
async def test_pruning_keeps_the_whole_log_of_a_group_that_joined_after_the_oldest_backup() -> None:
    store, first, later = InMemory(), Log(1), Log(2)
    await backup_named(store, "deleted", first)
    await backup_named(store, "oldest", first)
    puts(later, "x", 20)
    await backup_named(store, "newest", first, later)
    names = await later.archive(store)
    await catalog.delete(store, "deleted")
    assert set(names) <= store.objects.keys()


@on_a_real_loop
async def test_pruning_keeps_the_whole_log_of_a_group_that_has_the_number_of_an_earlier_one() -> None:
    store, first, lost, successor = InMemory(), Log(1), Log(2), Log(2)
    successor.name = replace(successor.name, incarnation=f"{7:016x}")
    await backup_named(store, "deleted", first, lost)
    await backup_named(store, "oldest", first, lost)
    puts(successor, "x", 20)
    await backup_named(store, "newest", first, successor)
    names = await successor.archive(store)
    await catalog.delete(store, "deleted")
    assert set(names) <= store.objects.keys()


@on_a_real_loop
async def test_a_backup_that_is_deleted_while_it_is_read_is_not_called_corrupt() -> None:
    store = InMemory()
    manifest = await made(store, single_group_log())
    await catalog.delete(store, manifest.id)
    with pytest.raises(BackupError, match="was deleted while it was being read"):
        async with catalog.reading(store, manifest):
            await catalog.verify(store, manifest)


@on_a_real_loop
async def test_a_lost_range_gets_every_archived_write_whatever_the_other_archives_lack(tmp_path) -> None:
    store, other, lost = InMemory(), Log(1), Log(2)
    manifest = await made(store, other, lost)
    watermark_ms = puts(lost, "x", 5)
    puts(lost, "y", 3)  # The archiver read these after it had noted the watermark's time.
    await lost.archive(store, time_ms=watermark_ms)
    puts(other, "a", 12)
    await store.delete((await other.archive(store))[1])
    work = Restore(store, tmp_path)
    try:
        assert len(list(work.pairs(await work.rebuild(manifest, watermark_ms, (b"m", b"")), b"m"))) == 8
    finally:
        work.close()


@on_a_real_loop
async def test_a_gap_in_the_archive_of_the_lost_range_itself_is_an_error(tmp_path) -> None:
    store, other, lost = InMemory(), Log(1), Log(2)
    manifest = await made(store, other, lost)
    puts(other, "a", 12)
    end_ms = puts(lost, "x", 12)
    await other.archive(store)
    await store.delete((await lost.archive(store))[1])
    work = Restore(store, tmp_path)
    try:
        with pytest.raises(BackupError, match="group 2"):
            await work.rebuild(manifest, end_ms, (b"m", b""))
    finally:
        work.close()
