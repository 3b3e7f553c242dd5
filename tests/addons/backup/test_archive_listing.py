"""Commands list the archive one group at a time, and only from the backup that they use."""

import asyncio
import tracemalloc
from dataclasses import replace

import pytest
from obstore.exceptions import GenericError
from obstore.store import MemoryStore

from shardkv import shardkv_pb2 as pb
from shardkv.wire.calls import ok_reply
from shardkv_addons.backup.archiving.archiver import Archiver, Break
from shardkv_addons.backup.history.archive import (
    LOOKBACK_FACTOR,
    ArchivedGroup,
    Segment,
    Watermark,
    list_group,
    list_series,
    read_all_ends,
    segments_of,
    watermark_name,
)
from shardkv_addons.backup.history.recovery_window import RecoveryWindows
from shardkv_addons.backup.manifest import Damaged, GroupBackup, Manifest, manifest_name
from shardkv_addons.backup.restoring.incident_advice import how_to_restore_later_writes, past_incident_warnings
from shardkv_addons.backup.restoring.incident_times import Timeline
from shardkv_addons.backup.restoring.restore import Restore
from shardkv_addons.backup.restoring.restore_point import LATEST, choose_restore_point
from shardkv_addons.backup.retention import catalog
from shardkv_addons.backup.stores import object_store
from shardkv_addons.backup.stores.encryption import BackupKey, EncryptedStore, WrongKey, check_store_key
from shardkv_addons.backup.stores.object_store import ObjectStore
from shardkv_addons.backup.stores.open import open_store
from shardkv_addons.backup.stores.store import DirectoryStore
from tests.addons.backup.archived_logs import (
    CLUSTER,
    HOUR,
    START,
    Cluster,
    Log,
    logs_at,
    made,
    puts,
    single_group_log,
)
from tests.addons.backup.in_memory import InMemory
from tests.addons.backup.object_servers import CREDENTIALS, object_server
from tests.helpers.memory import tracing_memory
from tests.helpers.runners import on_a_real_loop

GROUP = ArchivedGroup(1, f"{1:016x}")


class Counting(ObjectStore):
    """A store that lists from an offset, like S3, and counts the names that it lists of the archive."""

    def __init__(self):
        super().__init__("memory:", MemoryStore())
        self.listed = 0

    async def list(self, prefix):
        async for item in super().list(prefix):
            self.listed += item.name.startswith("archive/")
            yield item

    async def visit_names(self, prefix, visit, offset=""):
        def count(name):
            self.listed += 1
            visit(name)

        await super().visit_names(prefix, count, offset)


@pytest.fixture(params=["only list", "directory", "objects", "encrypted"])
def store(request, tmp_path):
    if request.param == "directory":
        return DirectoryStore(f"file://{tmp_path}", create=False)
    if request.param == "encrypted":
        return EncryptedStore(Counting(), BackupKey(bytes(32)))
    return Counting() if request.param == "objects" else InMemory()


async def put_names(store, spans, group=GROUP):
    """Store empty segments with these first and last entries, and a watermark at their end."""
    for first, last in spans:
        await store.put(Segment(CLUSTER, group, first, last, "0" * 64).name, b"")
    watermark = Watermark(max(last for _, last in spans), 1, START + HOUR, 0)
    await store.put(watermark_name(CLUSTER, group), watermark.encode(group))


async def spans_since(store, since):
    (series,) = await list_group(store, CLUSTER, (await read_all_ends(store, CLUSTER))[GROUP], since)
    return [(segment.first, segment.last) for segment in series.segments]


async def peak_bytes(work):
    with tracing_memory():
        await work
        return tracemalloc.get_traced_memory()[1]


# ---- What a listing has


async def check_every_start(store):
    spans = [(1, 99), (100, 100), (101, 50_000), (50_001, 50_010), (50_011, 50_500), (60_000, 60_001)]
    await put_names(store, spans)
    await put_names(store, [(1, 70_000)], ArchivedGroup(2, GROUP.incarnation))
    for since in (0, 1, 99, 100, 101, 50_000, 50_001, 50_500, 50_501, 60_001):
        assert await spans_since(store, since) == [span for span in spans if span[1] >= since]
    assert await spans_since(store, 90_000) == spans[-1:]


def test_a_listing_begins_with_the_segment_of_the_requested_entry(store) -> None:
    asyncio.run(check_every_start(store))


@pytest.mark.processes
@pytest.mark.more_cases
def test_an_s3_server_lists_from_an_offset_below_the_prefix_of_the_url(monkeypatch) -> None:
    async def scenario(store) -> None:
        await check_every_start(store)
        directory, names = f"archive/{CLUSTER}/{GROUP}/", []
        offset = f"{directory}{60_000:016x}"
        await store.visit_names(directory, names.append, offset)
        assert names == [await store.first_name_after(directory, offset), watermark_name(CLUSTER, GROUP)]
        assert await store.first_name_after(directory, names[-1]) == ""

    for name, value in CREDENTIALS.items():
        monkeypatch.setenv(name, value)
    with object_server() as endpoint:
        asyncio.run(scenario(open_store("s3://bucket/some/place", endpoint, "us-east-1")))


def test_a_long_segment_of_a_second_archiver_before_the_offset_is_found(store) -> None:
    spans = [(1, 1000), (500, 510), (1001, 1002)]
    asyncio.run(put_names(store, spans))
    assert asyncio.run(spans_since(store, 505)) == spans


def test_a_series_without_a_watermark_is_listed(store) -> None:
    asyncio.run(put_names(store, [(1, 4), (5, 6), (9, 9)]))
    asyncio.run(store.delete(watermark_name(CLUSTER, GROUP)))
    assert asyncio.run(spans_since(store, 6)) == [(5, 6), (9, 9)]


@on_a_real_loop
async def test_a_series_is_left_out_once_its_watermark_is_pruned_too(store) -> None:
    await put_names(store, [(1, 4)])
    ends = (await read_all_ends(store, CLUSTER))[GROUP]
    (segment,) = await segments_of(store, CLUSTER, GROUP)
    await store.delete(segment.name)
    assert await spans_since(store, 0) == []
    await store.delete(watermark_name(CLUSTER, GROUP))
    assert await list_group(store, CLUSTER, ends) == []
    assert await read_all_ends(store, CLUSTER) == {}


@pytest.mark.parametrize("store", ["directory", "objects"], indirect=True)
@on_a_real_loop
async def test_foreign_files_in_the_archive_are_reported_and_ignored(store) -> None:
    files = {f"archive/{CLUSTER}/.DS_Store", f"archive/{CLUSTER}/{GROUP}/old/5-6-ab"}
    for name in [*files, f"archive/{CLUSTER}/copy/watermark"]:
        await store.put(name, b"")
    await put_names(store, [(1, 4)])
    assert await list_series(store, CLUSTER) == {GROUP: [GROUP]}
    assert await spans_since(store, 0) == [(1, 4)]
    assert store.foreign == {*files, f"archive/{CLUSTER}/copy/"}


def test_a_listing_that_an_outage_interrupts_has_each_segment_once(monkeypatch) -> None:
    store, spans = Counting(), [(1, 1), (2, 2), (3, 3)]
    asyncio.run(put_names(store, spans))
    real_list = object_store.obstore.list

    async def interrupted(*arguments, **options):
        monkeypatch.setattr(object_store.obstore, "list", real_list)
        yield await anext(real_list(*arguments, **options, chunk_size=2))
        raise GenericError("connection reset")

    monkeypatch.setattr(object_store.obstore, "list", interrupted)
    monkeypatch.setattr(object_store, "RETRY_SECONDS", 0)
    assert asyncio.run(spans_since(store, 0)) == spans


def test_the_key_of_a_store_without_backups_is_found_in_its_archive() -> None:
    store = Counting()
    asyncio.run(put_names(EncryptedStore(store, BackupKey(bytes(32))), [(1, 1)]))
    with pytest.raises(WrongKey):
        asyncio.run(check_store_key(store, writing=False))


@pytest.mark.parametrize("missing", [[], [1], [2, 5]])
@on_a_real_loop
async def test_a_restarted_archiver_knows_the_end_of_the_last_gap(missing) -> None:
    store, cluster = InMemory(), Cluster(single_group_log())
    puts(cluster.log, "a", 4)
    names = await cluster.log.archive(store, size=1)
    for index in missing:
        await store.delete(names[index - 1])
    archiver = Archiver(cluster, cluster, store)
    await archiver.start()
    assert archiver.breaks == ({GROUP: Break(missing[-1])} if missing else {})


def test_a_segment_with_other_entries_than_its_name_states_is_corrupt() -> None:
    store = InMemory()
    (name,) = asyncio.run(single_group_log().archive(store))
    renamed = replace(Segment.parse(name), last=9)
    store.objects[renamed.name] = store.objects[name]
    with pytest.raises(Damaged, match="not those in its name"):
        asyncio.run(renamed.read(store))


@on_a_real_loop
async def test_a_new_series_applies_only_from_its_first_entry_after_the_recovery() -> None:
    store, log = InMemory(), single_group_log()
    await log.archive(store)
    log.name = replace(GROUP, series=1)
    await log.archive(store)
    assert (await logs_at(store, CLUSTER, START + HOUR))[GROUP].recovered_ms == 0
    recovered_ms = log.put("new", term=2)
    await log.archive(store)
    assert not (await logs_at(store, CLUSTER, recovered_ms - 1))[GROUP].has_forked
    assert (await logs_at(store, CLUSTER, recovered_ms))[GROUP].has_forked


def test_a_series_gets_no_entries_of_a_group_that_takes_its_number_during_a_round() -> None:
    class Replaced(Cluster):
        async def call(self, address, method, payload, timeout):
            if method == "ctl.status" or pb.LogRequest.FromString(payload).after:
                return await super().call(address, method, payload, timeout)
            entries = self.log.entries
            reply = pb.LogReply(incarnation=2, claimed=True, applied_index=len(entries), entries=entries)
            return ok_reply(reply.SerializeToString())

    store = InMemory()
    asyncio.run(Replaced(single_group_log()).archive(store))
    assert not store.objects


# ---- What it costs


@pytest.mark.more_cases
@pytest.mark.parametrize("at", [None, "a time", LATEST])
def test_a_restore_costs_the_same_after_ten_times_as_many_earlier_segments(at, tmp_path) -> None:
    later = 20

    async def restore(store, target) -> None:
        point = await choose_restore_point(store, "", target)
        timeline, work = Timeline(store, point.cluster), Restore(store, tmp_path)
        try:
            ranges = await work.rebuild(point.manifest, point.time_ms)
            assert len(list(work.pairs(ranges))) == (1 + later if at else 1)
            assert not await past_incident_warnings(timeline, point, [GROUP], work.is_drained, "")
            assert at or await how_to_restore_later_writes(timeline, point, "")
        finally:
            work.close()

    async def cost(earlier):
        store, log = Counting(), single_group_log()
        await store.put(manifest_name("old"), replace(await made(store, log), id="old").encode())
        for _ in range(earlier):
            log.put("same")
        await made(store, log)
        end_ms = puts(log, "later", later)
        await log.archive(store, size=1)
        peak = await peak_bytes(restore(store, end_ms if at == "a time" else at))
        return store.listed, peak

    (few_names, few_bytes), (many_names, many_bytes) = asyncio.run(cost(100)), asyncio.run(cost(1000))
    listings = 2 if at == LATEST else 1
    # The other two names are the watermark, and the segment with the backup's last entry.
    assert few_names == many_names == listings * (LOOKBACK_FACTOR + later + 2)
    assert many_bytes < few_bytes + 50_000


@pytest.mark.more_cases
def test_the_earlier_names_in_a_directory_take_no_memory(tmp_path) -> None:
    async def cost(count):
        store = DirectoryStore(f"file://{tmp_path}/{count}", create=True)
        await put_names(store, [(count, count)])
        for index in range(1, count):
            (tmp_path / str(count) / Segment(CLUSTER, GROUP, index, index, "0" * 64).name).touch()
        return await peak_bytes(spans_since(store, count))

    assert asyncio.run(cost(200)) + 50_000 > asyncio.run(cost(2000))


@pytest.mark.more_cases
@pytest.mark.parametrize("command", ["list", "prune", "archive"])
def test_the_other_commands_list_each_name_once_and_keep_those_of_one_group(command) -> None:
    segments = 300

    async def run(store, backups) -> None:
        if command == "list":
            windows = RecoveryWindows(store)
            await windows.prepare(backups)
            assert all([await windows.end_ms(each) for each in backups])
        elif command == "prune":
            assert await catalog.collect_garbage(store) == (0, len(backups[0].groups))
        else:
            await Archiver(cluster, cluster, store).start()

    async def cost(groups):
        store = Counting()
        backups = [Manifest(f"b{number}", CLUSTER, 1, START + number, 2) for number in range(3)]
        for gid in range(1, groups + 1):
            log.name = ArchivedGroup(gid, f"{gid:016x}")
            await log.archive(store, size=1)
            for index, backup in enumerate(backups, 2):
                backup.groups[gid] = GroupBackup(index, 1, log.name.incarnation, last=index, rest_digest=digest)
        for backup in backups:
            await store.put(manifest_name(backup.id), backup.encode())
        peak = await peak_bytes(run(store, backups))
        assert store.listed == groups * (segments + 1)
        return peak

    log = Log(1)
    cluster, digest = Cluster(log), asyncio.run(log.backup(InMemory(), START)).rest_digest
    puts(log, "a", segments - len(log.entries))
    assert 2 * asyncio.run(cost(1)) > asyncio.run(cost(10))
