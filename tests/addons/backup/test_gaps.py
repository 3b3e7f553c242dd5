"""A gap in the archive takes back no time that could be restored, and `backup list` names it."""

import asyncio
import json
import sys
from dataclasses import replace
from datetime import datetime

import pytest
from click.testing import CliRunner

from shardkv.wire.util.text import MAX_TIME_MS, format_time
from shardkv_addons.backup.archiving.archiver import Archiver
from shardkv_addons.backup.cli.backup import _read_listing, list_backups
from shardkv_addons.backup.history.archive import list_series, log_before_gap, save_gap_watermark
from shardkv_addons.backup.history.entry_times import TOLERANCE_MS
from shardkv_addons.backup.history.recovery_window import RecoveryWindows
from shardkv_addons.backup.manifest import BackupError, manifest_name
from shardkv_addons.backup.restoring.restore import Restore
from shardkv_addons.backup.retention import catalog
from shardkv_addons.backup.stores.store import DirectoryStore, is_backup_object
from tests.addons.backup.archived_logs import (
    CLUSTER,
    HOUR,
    Cluster,
    Log,
    logs_at,
    made,
    puts,
    restored,
    single_group_log,
)
from tests.addons.backup.in_memory import InMemory
from tests.check.sources import ROOT
from tests.compat.releases import LAST_RELEASE, code_of, run_with
from tests.helpers.runners import on_a_real_loop


class Site:
    """One group, with its backups and its archive."""

    def __init__(self):
        self.store, self.cluster = InMemory(), Cluster(single_group_log())
        self.log = self.cluster.log

    async def back_up(self):
        manifest = await made(self.store, self.log)
        await self.store.delete(manifest_name(manifest.id))
        manifest.id = f"20261125T000000Z-{len(self.log.entries):06x}"
        await self.store.put(manifest_name(manifest.id), manifest.encode())
        return manifest

    async def archive_quiet_hour(self):
        """Returns the time that the archive has reached."""
        self.log.now_ms += HOUR
        await self.cluster.archive(self.store)
        return self.log.now_ms

    async def cause_gap(self, later_writes=2):
        puts(self.log, "bulk", 5)
        self.cluster.base = len(self.log.entries)
        for number in range(later_writes):
            self.log.put(f"later{number}")
        await self.cluster.archive(self.store)

    async def end_ms(self, manifest):
        return await RecoveryWindows(self.store).end_ms(manifest)

    def copies(self):
        return [name for name in self.store.objects if name.endswith("/watermark") and name.count("-") == 3]


@pytest.mark.parametrize("writes", [0, 3])
@pytest.mark.parametrize("later_writes", [0, 2])
@on_a_real_loop
async def test_the_window_ends_at_the_last_watermark_before_a_gap(tmp_path, writes, later_writes):
    site = Site()
    manifest = await site.back_up()
    for number in range(writes):
        site.log.put(f"wanted{number}")
    end_ms = await site.archive_quiet_hour()
    await site.cause_gap(later_writes)
    await site.archive_quiet_hour()
    assert await site.end_ms(manifest) == end_ms
    assert len(await restored(site.store, tmp_path, end_ms)) == writes
    with pytest.raises(BackupError, match="has a gap" if later_writes else "ends at"):
        await restored(site.store, tmp_path, end_ms + 1)
    assert await RecoveryWindows(site.store).final_gaps(manifest) == [(end_ms, MAX_TIME_MS, 1)]


@on_a_real_loop
async def test_each_backup_can_be_restored_up_to_its_own_gap_until_it_is_deleted():
    site, ends = Site(), []
    for _ in range(3):
        ends.append((await site.back_up(), await site.archive_quiet_hour()))
        await site.cause_gap()
    await site.back_up()
    assert all(map(is_backup_object, site.store.objects))
    assert await list_series(site.store, CLUSTER) == {site.log.name: [site.log.name]}
    while ends:
        assert len(site.copies()) == len(ends)
        assert [await site.end_ms(manifest) for manifest, _ in ends] == [end_ms for _, end_ms in ends]
        await catalog.delete(site.store, ends.pop(0)[0].id)
    assert not site.copies()


@pytest.mark.parametrize("content", [None, b"{"])
@on_a_real_loop
async def test_without_an_intact_copy_the_window_ends_before_the_last_entry(tmp_path, content):
    site = Site()
    manifest = await site.back_up()
    last_ms = puts(site.log, "wanted", 3)
    await site.archive_quiet_hour()
    await site.cause_gap()
    (copy,) = site.copies()
    await (site.store.put(copy, content) if content else site.store.delete(copy))
    assert await site.end_ms(manifest) == last_ms - 1
    assert len(await restored(site.store, tmp_path, last_ms - 1)) == 2


@on_a_real_loop
async def test_entries_that_are_newer_than_the_last_watermark_still_extend_the_window(tmp_path):
    site = Site()
    manifest = await site.back_up()
    await site.archive_quiet_hour()
    watermarks = {name: data for name, data in site.store.objects.items() if name.endswith("/watermark")}
    last_ms = puts(site.log, "wanted", 3)
    await site.cluster.archive(site.store)
    site.store.objects |= watermarks  # The archiver was killed before it wrote the watermark.
    await site.cause_gap()
    assert site.copies() and await site.end_ms(manifest) == last_ms - 1
    assert len(await restored(site.store, tmp_path, last_ms - 1)) == 2


@on_a_real_loop
async def test_a_second_archiver_does_not_save_a_watermark_from_behind_the_gap():
    site = Site()
    manifest = await site.back_up()
    end_ms, last = await site.archive_quiet_hour(), len(site.log.entries)
    await site.cause_gap()
    await save_gap_watermark(site.store, CLUSTER, site.log.name, last, site.cluster.base)
    assert await site.end_ms(manifest) == end_ms


@on_a_real_loop
async def test_an_archiver_that_lags_saves_the_watermark_of_one_that_has_got_further():
    site = Site()
    manifest = await site.back_up()
    lagging = Archiver(site.cluster, site.cluster, site.store, lambda: site.log.now_ms)
    await lagging.start()
    await lagging.run_round()
    site.log.put("wanted")
    end_ms = await site.archive_quiet_hour()
    puts(site.log, "bulk", 5)
    site.cluster.base = len(site.log.entries) - 1
    await lagging.run_round()
    assert await site.end_ms(manifest) == end_ms


@on_a_real_loop
async def test_the_backup_of_another_cluster_with_the_same_name_has_no_gap():
    site = Site()
    await site.archive_quiet_hour()
    other = await made(site.store, Log(2))  # Releases up to 0.17 write a backup to any location.
    await site.cause_gap()
    assert await RecoveryWindows(site.store).final_gaps(other) == []


@on_a_real_loop
async def test_a_segment_that_is_lost_before_a_gap_still_ends_the_window():
    site = Site()
    manifest = await site.back_up()
    puts(site.log, "wanted", 12)
    end_ms = await site.archive_quiet_hour()
    await site.cause_gap()
    await site.store.delete(sorted(name for name in site.store.objects if name.startswith("archive/"))[3])
    assert manifest.time_ms < await site.end_ms(manifest) < end_ms - HOUR


@on_a_real_loop
async def test_a_backup_without_the_group_gains_nothing_from_a_gap_in_a_pruned_log():
    site = Site()
    puts(site.log, "pruned", 8)
    await site.archive_quiet_hour()
    await site.cause_gap()
    (log,) = (await logs_at(site.store, CLUSTER, site.log.now_ms)).values()
    assert await log_before_gap(site.store, log, 0)
    assert await log_before_gap(site.store, replace(log, segments=log.segments[1:]), 0) is None


@on_a_real_loop
async def test_the_time_of_a_failure_may_follow_a_gap_only_by_the_tolerance_of_clocks(tmp_path):
    site = Site()
    manifest = await site.back_up()
    puts(site.log, "wanted", 3)
    limit_ms = await site.archive_quiet_hour() + TOLERANCE_MS
    await site.cause_gap()
    work = Restore(site.store, tmp_path)
    try:
        assert len(list(work.pairs(await work.rebuild(manifest, limit_ms, (b"", b""))))) == 3
        with pytest.raises(BackupError, match="has a gap"):
            await work.rebuild(manifest, limit_ms + 1, (b"", b""))
    finally:
        work.close()


@pytest.mark.parametrize("later_writes", [0, 2])
def test_backup_list_names_a_gap_until_the_next_backup(monkeypatch, later_writes):
    site = Site()
    monkeypatch.setattr("shardkv_addons.backup.cli.backup.open_given_store", lambda *_: site.store)

    def listed():
        """Returns the lines about gaps, and each backup's gaps from the JSON output."""
        text, as_json = (
            CliRunner().invoke(list_backups, ["URL", *more]).stdout for more in ([], ["-o", "json"])
        )
        assert "except" not in text
        gaps = [[(gap["after"], gap["before"]) for gap in each["gaps"]] for each in json.loads(as_json)]
        return [line for line in text.splitlines() if line.startswith("gap:")], gaps

    asyncio.run(site.back_up())
    site.log.put("wanted")
    asyncio.run(site.back_up())
    after = format_time(asyncio.run(site.archive_quiet_hour()))
    assert listed() == ([], [[], []])

    asyncio.run(site.cause_gap(later_writes))
    (line,), ([gap], [same]) = listed()
    assert f"between {after} and your next backup" in line and line.endswith("group 1")
    assert gap == same and gap[0] == after and datetime.fromisoformat(gap[1]).year == 9999

    before = format_time(asyncio.run(site.back_up()).time_ms)
    assert listed() == ([line], [[gap], [gap], []]), "the archive does not continue that backup yet"
    site.log.put("continued")
    asyncio.run(site.archive_quiet_hour())
    (line,), gaps = listed()
    assert f"between {after} and {before}" in line
    assert gaps == [[(after, before)], [(after, before)], []]


def test_a_backup_within_a_gap_does_not_end_it():
    async def listed_gaps():
        listed, _ = await _read_listing(site.store)
        return [gap[:2] for each in listed for gap in each.final_gaps]

    async def scenario():
        await site.back_up()
        after_ms = await site.archive_quiet_hour()
        puts(site.log, "unarchived", 5)
        within_ms = (await site.back_up()).time_ms
        await site.cause_gap(later_writes=0)
        assert await listed_gaps() == [(after_ms, MAX_TIME_MS)]
        site.log.put("next")
        await site.archive_quiet_hour()
        assert await listed_gaps() == [(after_ms, within_ms), (within_ms, MAX_TIME_MS)]

    site = Site()
    asyncio.run(scenario())


@pytest.mark.processes
def test_the_last_release_reads_an_archive_with_a_saved_watermark_without_a_warning(tmp_path, tmp_path_factory):
    async def fill():
        site = Site()
        site.store = DirectoryStore(str(tmp_path), create=True)
        await site.back_up()
        puts(site.log, "wanted", 3)
        await site.archive_quiet_hour()
        await site.cause_gap()

    asyncio.run(fill())
    assert len(list(tmp_path.rglob("watermark"))) == 2
    command = [sys.executable, "-P", "-m", "shardkv", "backup", "list", str(tmp_path), "-o", "json"]
    old = run_with(code_of(LAST_RELEASE, tmp_path_factory), command)
    assert (old.returncode, old.stderr) == (0, "")
    new = run_with(ROOT, command)
    assert json.loads(old.stdout)[0]["archived_until"] == json.loads(new.stdout)[0]["archived_until"]
