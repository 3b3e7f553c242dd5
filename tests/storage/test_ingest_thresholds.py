"""When an ingester opens a gap for a shard's tables, and when it makes the leader wait."""

import asyncio
from unittest.mock import Mock

import pytest
from rocksdict import Rdict

from shardkv.storage import ingest
from shardkv.storage.engine import Table
from shardkv.storage.ingest import CROWDED_TABLES, Ingester
from shardkv.storage.reclaim import STEP_BYTES, CompactionLimit
from tests.sim.environment.virtual_time import in_virtual_time
from tests.storage.table_lists import table

START, END = b"m", b"p"
MARKER_BYTES = TABLE_BYTES = 100


class Target:
    """An ingester whose tables all miss the last level, and whose background work waits for the test."""

    def __init__(self, directory):
        self.directory = directory
        self.database = Mock(Rdict)
        self.database.live_files.return_value = []
        self.database.property_int_value.return_value = 0
        self.database.property_value.return_value = "0"
        self.queued = []
        self.is_paused = False
        self.ingester = Ingester(
            CompactionLimit(self.database), directory, self.queued.append, 256, lambda: self.is_paused
        )

    @property
    def gaps(self):
        """Each gap has a marker key of its own."""
        return len({call.args[0] for call in self.database.put.call_args_list})

    def ingest(self, size):
        self.ingester.ingest(self.directory / "table.sst", Table(bytes(size), 0, START, START), END)
        while self.queued:
            self.queued.pop(0)()


@pytest.fixture
def target(tmp_path, monkeypatch):
    monkeypatch.setattr(ingest, "MARKER_BYTES", MARKER_BYTES)
    monkeypatch.setattr(ingest, "TABLE_BYTES", TABLE_BYTES)
    return Target(tmp_path)


@pytest.mark.parametrize(
    ("first", "last", "gaps"), [(b"b", b"l", 0), (b"b", START, 1), (b"o", b"z", 1), (END, b"z", 0)]
)
def test_one_gap_is_opened_if_a_table_of_the_last_level_reaches_into_the_range(target, first, last, gaps):
    target.database.live_files.return_value = [table(first, last, size=1)]
    target.ingester.prepare(START, END)
    target.ingester.prepare(START, END)
    assert target.gaps == gaps


@pytest.mark.parametrize(("memtable_bytes", "gaps"), [(MARKER_BYTES - 2, 0), (MARKER_BYTES - 1, 1)])
def test_a_gap_is_opened_if_memtables_and_upper_levels_together_have_much_data(target, memtable_bytes, gaps):
    target.database.live_files.return_value = [table(b"b", b"z", size=1, level=0)]
    target.database.property_int_value.return_value = memtable_bytes
    target.ingester.prepare(START, END)
    assert target.gaps == gaps


def test_no_marker_is_written_outside_a_narrow_range(target):
    target.database.live_files.return_value = [table(b"b", b"z")]
    target.ingester.prepare(START, START + b"\0")
    assert target.gaps == 0


def test_a_gap_is_reopened_after_each_full_table_of_missed_bytes(target):
    for gaps in range(2):
        target.ingest(TABLE_BYTES - 1)
        assert target.gaps == gaps
        target.ingest(1)
        assert target.gaps == gaps + 1


def test_the_first_table_makes_compactions_small(target):
    target.ingest(1)
    target.ingest(1)
    target.database.set_options.assert_called_once_with({"max_compaction_bytes": str(STEP_BYTES)})


@pytest.mark.parametrize(
    ("tables", "is_paused", "seconds"),
    [(CROWDED_TABLES - 1, False, 0), (CROWDED_TABLES, False, 1), (CROWDED_TABLES, True, 0)],
)
@in_virtual_time
async def test_the_leader_waits_up_to_its_timeout_for_a_compaction_of_level_0(
    target, tables, is_paused, seconds
):
    target.is_paused = is_paused
    target.database.property_value.return_value = str(tables)
    loop = asyncio.get_running_loop()
    began = loop.time()
    await target.ingester.wait_until_ready(1)
    assert loop.time() - began == pytest.approx(seconds, abs=0.01)


def test_a_paused_database_ingests_tables_although_level_0_is_crowded(target):
    """Pairs that were written one by one would stay uncompressed."""
    target.is_paused = True
    target.database.property_value.return_value = str(CROWDED_TABLES)
    target.ingest(1)
    assert target.database.ingest_external_file.called and not target.database.write.called
