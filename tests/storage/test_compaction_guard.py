"""Automatic compactions pause while they do not fit, and a failed one restarts the replica when that helps.

The databases are real. The free space and RocksDB's count of errors are set by the tests.
"""

import asyncio
import errno
from contextlib import closing
from random import Random
from unittest.mock import Mock

import pytest

from shardkv.raft.protocol.messages import SnapshotMeta
from shardkv.storage import compaction_guard
from shardkv.storage.compaction_guard import RESTART_DELAY_SECONDS, TRIAL, CompactionGuard
from shardkv.storage.database import STALL_TABLES, RocksOptions
from shardkv.storage.ingest import CROWDED_TABLES
from shardkv.storage.reclaim import MIN_DEAD_BYTES, largest_compaction_bytes
from shardkv.storage.rocks import RocksEngine
from shardkv.storage.tables import WITHOUT_WAL
from tests.helpers.waiting import until
from tests.storage.rocks_files import META, filled, stream_into
from tests.storage.sample_tables import END, START, table_of
from tests.storage.table_lists import TableList, table

VALUE_BYTES = 20_000
DUE_TABLES = 4  # With this many tables in level 0, RocksDB compacts.
LITTLE, PLENTY = VALUE_BYTES, 1 << 30


class SmallDisk:
    """An engine whose disk has `free_bytes` of space."""

    def __init__(self, directory):
        self.directory, self.free_bytes, self.now = directory, PLENTY, 0.0
        self.faults = []
        self.engine = RocksEngine(directory)

    def add_tables(self, count, overwrites=False):
        for number in range(count):
            key = b"d%02d" % (0 if overwrites else number)
            self.engine.write([], {key: Random(number).randbytes(VALUE_BYTES)}, SnapshotMeta(number + 1, 1))
            self.engine._db.flush()

    def reopen_with(self, tables, free_bytes, overwrites=False, options=None):
        self.engine._db.set_options({"disable_auto_compactions": "true"})
        self.add_tables(tables, overwrites)
        self.engine.close()
        self.free_bytes = free_bytes
        self.engine = RocksEngine(self.directory, options)
        self.engine.on_fault = self.faults.append

    def poll(self, after_seconds=0.0):
        self.now += after_seconds
        self.engine.check_space()
        self.settle()

    def settle(self):
        self.engine._background.submit(lambda: None).result()

    def is_restart_requested(self):
        self.poll()
        self.poll(after_seconds=RESTART_DELAY_SECONDS[1])
        return [fault.errno for fault in self.faults] == [errno.ENOSPC]

    @property
    def level_0(self):
        return int(self.engine._db.property_value("rocksdb.num-files-at-level0"))

    @property
    def is_paused(self):
        """What RocksDB itself has recorded."""
        newest = max(self.directory.glob("db-*/OPTIONS-*[0-9]"))
        return "disable_auto_compactions=true" in newest.read_text()


@pytest.fixture
def disk(tmp_path, monkeypatch):
    disk = SmallDisk(tmp_path)
    monkeypatch.setattr("shardkv.wire.util.volumes.free_bytes", lambda path: disk.free_bytes)
    monkeypatch.setattr(compaction_guard, "monotonic", lambda: disk.now)
    yield disk
    disk.engine.close()


@pytest.fixture
def failed(disk, monkeypatch):
    """A running database, one of whose compactions has just run out of space."""
    disk.reopen_with(DUE_TABLES - 1, LITTLE)
    monkeypatch.setattr(CompactionGuard, "has_failed", True)
    return disk


@pytest.mark.parametrize(
    ("tables", "free_bytes", "is_paused"),
    [(DUE_TABLES, LITTLE, True), (DUE_TABLES, PLENTY, False), (DUE_TABLES - 1, LITTLE, False)],
)
def test_a_database_opens_paused_if_a_due_compaction_does_not_fit(disk, tables, free_bytes, is_paused):
    disk.reopen_with(tables, free_bytes)
    assert disk.is_paused is is_paused
    assert bool(disk.engine.needed_free_bytes()) is is_paused


def test_a_scratch_database_is_never_paused(disk):
    disk.reopen_with(DUE_TABLES, LITTLE, options=RocksOptions(scratch=True))
    assert not disk.is_paused


def test_an_installed_snapshot_cancels_a_trial_and_resumes_its_compactions(disk, tmp_path_factory):
    disk.reopen_with(DUE_TABLES, 22_000, overwrites=True)
    disk.poll()
    assert (disk.directory / TRIAL).exists()
    disk.free_bytes = PLENTY

    async def install(sender):
        source, sink = await sender.open_snapshot(), disk.engine.open_sink(META)
        await stream_into(source, sink, lambda data: data)
        disk.engine.install(META, sink)
        source.close()

    with closing(filled(tmp_path_factory.mktemp("sender"))) as sender:
        asyncio.run(install(sender))
    disk.settle()
    assert not disk.is_paused and not (disk.directory / TRIAL).exists()


def test_compressed_tables_count_with_the_size_that_a_compaction_gives_them(disk):
    value_bytes = 100 * VALUE_BYTES
    disk.engine._db.set_options({"bottommost_compression": "kLZ4Compression"})
    for index in 1, 2:
        disk.engine.write([], {b"d": bytes(value_bytes)}, SnapshotMeta(index, 1))
        disk.engine._db.compact_range(None, None)
    disk.reopen_with(DUE_TABLES, value_bytes // 2)
    assert disk.engine.size_bytes < disk.free_bytes < value_bytes < disk.engine.needed_free_bytes()


def test_the_pause_of_an_idle_database_ends_with_the_space_that_it_has_asked_for(disk):
    (disk.directory / TRIAL).write_text(str(PLENTY))  # So no trial ends the pause sooner.
    disk.reopen_with(DUE_TABLES, LITTLE)
    needed_bytes = disk.engine.needed_free_bytes()
    assert 1.3 < needed_bytes / disk.engine.property("live-sst-files-size") < 1.4
    disk.free_bytes = needed_bytes - 1
    disk.poll()
    assert disk.is_paused
    disk.free_bytes = needed_bytes
    disk.poll()
    assert (disk.is_paused, disk.engine.needed_free_bytes()) == (False, 0)
    until(lambda: disk.level_0 == 0)


def test_overwritten_data_is_compacted_although_its_input_does_not_fit(disk):
    disk.reopen_with(DUE_TABLES, 3 * VALUE_BYTES, overwrites=True)
    disk.poll()
    assert disk.level_0 == 0
    disk.poll()
    assert not disk.is_paused


def pretend(monkeypatch, properties):
    """Let guards read these values of RocksDB's properties."""
    read = CompactionGuard._property
    monkeypatch.setattr(CompactionGuard, "_property", lambda self, name: properties.get(name, read(self, name)))


@pytest.mark.parametrize(
    ("free_bytes", "earlier_trial", "is_disk_full", "is_tried"),
    [
        (22_000, None, False, True),
        (19_000, None, False, False),
        (22_000, None, True, False),
        (22_000, "11000", False, False),
        (22_000, "10999", False, True),
        (22_000, "", False, True),
    ],
    ids=["fits", "too large", "FULL", "tried before", "space has doubled", "torn record"],
)
def test_a_compaction_that_may_fit_gets_one_trial(disk, free_bytes, earlier_trial, is_disk_full, is_tried):
    if earlier_trial is not None:
        (disk.directory / TRIAL).write_text(earlier_trial)
    disk.reopen_with(DUE_TABLES, free_bytes, overwrites=True)
    disk.engine.is_disk_full = lambda: is_disk_full
    disk.poll()
    assert disk.is_paused is not is_tried
    if is_tried:
        assert (disk.directory / TRIAL).read_text() == str(free_bytes)
        until(lambda: disk.poll() or not (disk.directory / TRIAL).exists())
        assert disk.level_0 == 0 and not disk.engine._guard.needs_polling


def test_a_trial_that_cannot_be_recorded_does_not_begin(disk):
    disk.reopen_with(DUE_TABLES, 22_000, overwrites=True)
    (disk.directory / TRIAL).mkdir()
    disk.poll()
    assert disk.is_paused and not disk.faults


@pytest.mark.parametrize("name", ["compaction-pending", "num-running-compactions", "background-errors"])
def test_a_trial_stays_recorded_until_it_has_succeeded(disk, monkeypatch, name):
    disk.reopen_with(DUE_TABLES, 22_000, overwrites=True)
    disk.poll()
    until(lambda: disk.level_0 == 0 and not disk.engine.property("num-running-compactions"))
    pretend(monkeypatch, {name: 1})
    disk.engine._guard.poll(False, lambda count: None)
    assert (disk.directory / TRIAL).exists()


@pytest.mark.parametrize(
    ("free_bytes", "errors", "stays_recorded"),
    [(5500, 0, False), (5499, 0, True), (22_000, 1, True)],
    ids=["harmless", "disk nearly filled", "failed"],
)
def test_a_stop_cancels_a_trial_that_has_done_no_harm(disk, monkeypatch, free_bytes, errors, stays_recorded):
    disk.reopen_with(DUE_TABLES, 22_000, overwrites=True)
    disk.poll()
    disk.free_bytes = free_bytes
    pretend(monkeypatch, {"background-errors": errors})
    disk.reopen_with(0, 22_000)
    assert (disk.directory / TRIAL).exists() is stays_recorded


def test_a_stop_keeps_the_record_of_an_earlier_trial(disk):
    (disk.directory / TRIAL).write_text("22000")
    disk.reopen_with(DUE_TABLES, 22_000, overwrites=True)
    disk.reopen_with(0, 22_000)
    assert (disk.directory / TRIAL).exists()


def test_live_data_below_the_base_level_does_not_prevent_a_trial(disk, monkeypatch):
    disk.add_tables(DUE_TABLES - 1)
    disk.engine._db.compact_range(None, None)
    monkeypatch.setattr("shardkv.storage.reclaim._base_level", lambda database: 5)
    disk.reopen_with(DUE_TABLES, 22_000, overwrites=True)
    disk.poll()
    assert (disk.directory / TRIAL).exists()


def test_keys_with_a_long_common_prefix_count_with_their_size_in_a_table(disk):
    disk.engine._db.set_options({"disable_auto_compactions": "true"})
    pairs = {b"d" * 1000 + b"%03d" % number: b"" for number in range(200)}
    for index in range(1, DUE_TABLES + 1):
        disk.engine.write([], pairs, SnapshotMeta(index, 1))
        disk.engine._db.flush()
    disk.reopen_with(0, disk.engine.property("live-sst-files-size") // 2)
    assert disk.is_paused and disk.free_bytes < sum(map(len, pairs))
    disk.poll()
    assert not disk.is_paused


def test_a_failed_flush_pauses_nothing_but_a_later_error_does(disk, monkeypatch):
    disk.reopen_with(DUE_TABLES - 1, LITTLE)
    pretend(monkeypatch, properties := {})
    for errors, is_flush_pending, is_paused in (2, 1, False), (2, 0, False), (3, 0, True):
        properties |= {"background-errors": errors, "mem-table-flush-pending": is_flush_pending}
        disk.poll()
        assert disk.is_paused is is_paused


def test_live_data_is_counted_again_only_once_the_free_space_has_doubled(disk, monkeypatch):
    disk.reopen_with(DUE_TABLES, LITTLE)
    monkeypatch.setattr(compaction_guard, "compact", compact := Mock())
    for free_bytes, attempts in (LITTLE, 1), (2 * LITTLE, 1), (2 * LITTLE + 1, 2), (PLENTY, 2):
        disk.free_bytes = free_bytes
        disk.poll()
        assert compact.call_count == attempts


@pytest.mark.costly
def test_a_pause_stalls_and_throttles_nothing_and_ends_without_a_stall(disk):
    disk.reopen_with(DUE_TABLES, LITTLE)
    disk.add_tables(STALL_TABLES - DUE_TABLES)
    assert (disk.level_0, disk.engine.uncompacted_tables()) == (STALL_TABLES, 0)
    database = disk.engine._guard._database = Mock(wraps=disk.engine._db)
    database.set_options = Mock()  # So no automatic compaction can empty level 0.
    disk.free_bytes = PLENTY
    disk.poll()
    database.set_options.assert_called_once_with({"disable_auto_compactions": "false"})
    assert disk.level_0 == 0


@pytest.mark.costly
def test_tables_that_arrive_during_the_merge_that_ends_a_pause_do_not_crowd_level_0(disk, monkeypatch):
    """The merge does not include them, so they would stall writes as soon as the pause ends."""
    merge_level_0, level_0_at_end = compaction_guard.merge_level_0, []

    def merge_while_tables_arrive(database):
        merge_level_0(database)
        for number in range(STALL_TABLES):
            arriving = table_of({START + b"%02d" % number: b""})
            path = disk.directory / "arriving.sst"
            path.write_bytes(arriving.data)
            disk.engine._ingester.ingest(path, arriving, END)
        level_0_at_end.append(disk.level_0)

    monkeypatch.setattr(compaction_guard, "merge_level_0", merge_while_tables_arrive)
    disk.engine.write([], {END: b""}, SnapshotMeta(1, 1))  # The merged table spans the arriving ones.
    disk.reopen_with(STALL_TABLES, PLENTY)
    disk.poll()
    assert level_0_at_end == [CROWDED_TABLES]
    assert not disk.is_paused and not disk.engine._guard.is_resuming


@pytest.mark.costly
def test_tables_that_arrive_during_a_pause_stay_within_the_open_files(disk):
    """A scan opens all tables of level 0 at once, whatever RocksDB's limit of open files is."""
    open_files = 4 * CROWDED_TABLES
    disk.engine.write([], {b"da": b"", END: b""}, SnapshotMeta(1, 1))
    disk.engine._db.compact_range(None, None)  # The last level now spans the arriving tables.
    disk.reopen_with(DUE_TABLES, LITTLE, options=RocksOptions(open_files=open_files))
    keys = [START + b"%02d" % number for number in range(2 * open_files)]
    for key in keys:
        arriving = table_of({key: b""})
        path = disk.directory / "arriving.sst"
        path.write_bytes(arriving.data)
        disk.engine._ingester.ingest(path, arriving, END)
    assert disk.is_paused and disk.level_0 == open_files // 2
    assert [key for key, _ in disk.engine.scan(START, END)] == keys


@pytest.mark.costly
def test_a_database_opens_without_waiting_for_the_merge_that_ends_a_long_pause(disk):
    disk.reopen_with(STALL_TABLES, PLENTY)
    assert (disk.level_0, disk.is_paused) == (STALL_TABLES, True)
    disk.poll()
    assert (disk.level_0, disk.is_paused) == (0, False)


def test_a_paused_database_starts_no_compaction_of_tombstones(disk):
    disk.reopen_with(DUE_TABLES, LITTLE)
    disk.engine._drop_tombstones(b"d00", b"d99")
    assert disk.level_0 == DUE_TABLES


@pytest.mark.parametrize(("level_0", "last_level"), [(DUE_TABLES, 2), (0, 1)], ids=["paused", "running"])
def test_a_paused_database_merges_no_small_tables(disk, monkeypatch, level_0, last_level):
    """The tables are tiny, but their merge would include all of level 0."""
    monkeypatch.setattr("shardkv.storage.small_tables.MAX_TABLES", 0)
    for prefix in b"c0", b"c1":
        disk.engine._db.put(prefix, b"", WITHOUT_WAL)
        disk.engine._db.compact_range(prefix, prefix + b"\0")
    disk.reopen_with(level_0, LITTLE)
    disk.engine._ingester.finish()
    disk.settle()
    assert disk.engine._db.property_value("rocksdb.num-files-at-level6") == str(last_level)
    assert disk.level_0 == level_0


@pytest.mark.parametrize(("end", "tables"), [(b"d01", DUE_TABLES), (b"d99", 0)])
def test_a_paused_database_compacts_a_dropped_shard_only_if_the_rest_fits(disk, end, tables):
    disk.reopen_with(DUE_TABLES, 2 * LITTLE)
    disk.engine.write([(b"d00", end)], {}, SnapshotMeta(9, 1))
    disk.engine.reclaim(b"d00", end)
    disk.settle()
    assert disk.level_0 == tables, "a futile attempt must not even flush"


def test_a_failure_pauses_compactions_but_restarts_nothing_while_it_would_recur(failed):
    assert not failed.is_restart_requested()
    assert failed.is_paused
    assert failed.engine.needed_free_bytes() > failed.free_bytes


def test_a_pause_that_cannot_be_recorded_stops_nothing(failed):
    failed.engine._guard._database = Mock(wraps=failed.engine._db)
    failed.engine._guard._database.set_options.side_effect = Exception("IO error: No space left on device")
    failed.poll()
    assert not failed.faults
    failed.engine._guard._database = failed.engine._db


@pytest.mark.parametrize(
    ("change", "does_help"),
    [
        (lambda disk: setattr(disk, "free_bytes", PLENTY), True),
        (lambda disk: disk.engine.count_deleted(b"d00", 1, MIN_DEAD_BYTES), True),
        (lambda disk: disk.engine.count_deleted(b"d00", 1, MIN_DEAD_BYTES - 1), False),
        (lambda disk: disk.engine.reclaim(b"x", b"y"), True),
        (lambda disk: disk.engine.reclaim_at_once(b"x", b"y"), True),
    ],
    ids=["space", "deletes", "few deletes", "dropped shard", "trimmed changes"],
)
def test_a_failed_database_restarts_after_a_change_that_can_help(failed, change, does_help):
    change(failed)
    assert failed.is_restart_requested() is does_help


def test_a_restart_waits_for_its_delay_and_for_the_end_of_a_full_disk(failed):
    failed.engine.count_deleted(b"d00", 1, MIN_DEAD_BYTES)
    failed.engine.is_disk_full = lambda: True
    assert not failed.is_restart_requested()
    failed.engine.is_disk_full = lambda: False
    failed.poll()
    failed.poll(after_seconds=RESTART_DELAY_SECONDS[0] / 2)
    assert not failed.faults
    failed.poll(after_seconds=RESTART_DELAY_SECONDS[1])
    assert failed.faults


@pytest.mark.parametrize(
    ("tables", "base_level", "ratio", "largest_bytes"),
    [
        pytest.param([], 6, -1, 0, id="empty"),
        pytest.param([table(b"a", b"b", 10), table(b"c", b"d", 20)], 6, 1, 20, id="last level"),
        pytest.param([table(b"a", b"c", 1, 0), table(b"a", b"x", 2, 0), table(b"m", b"n")], 6, 1, 103, id="0"),
        pytest.param(
            [table(b"a", b"x", 1, 0), table(b"m", b"n"), table(b"o", b"p")], 5, 1, 100, id="empty base"
        ),
        pytest.param([table(b"a", b"m", 1, 5), table(b"m", b"n"), table(b"o", b"p")], 5, 1, 101, id="overlap"),
        pytest.param([table(b"a", b"x", 1, 0), table(b"m", b"n")], 6, 3, 301, id="compressed base"),
    ],
)
def test_the_largest_compaction_is_estimated_from_the_tables(tables, base_level, ratio, largest_bytes):
    database = TableList(*tables)
    database.base_level, database.base_compression_ratio = base_level, ratio
    assert largest_compaction_bytes(database) == largest_bytes
