"""A manual compaction starts only if its output fits on the disk, and runs in small steps."""

from unittest.mock import Mock

import pytest

from shardkv.storage.database import RocksOptions, open_database, rocks_options
from shardkv.storage.reclaim import (
    DEFAULT_COMPACTION_BYTES,
    STEP_BYTES,
    CompactionLimit,
    compact,
    compact_dropped,
)
from shardkv.storage.tables import Interrupted, no_throttle
from tests.storage.table_lists import TableList, table

STEP = (b"d", b"f")
PAIR_BYTES = 1000


@pytest.fixture(scope="module")
def pairs(tmp_path_factory):
    with open_database(tmp_path_factory.mktemp("pairs"), rocks_options(RocksOptions(), None)) as database:
        for key in b"c", b"d", b"e", b"e\0", b"x":
            database[key] = bytes(PAIR_BYTES - len(key))
        yield database


class CompactionRecorder(TableList):
    """Reads real pairs, but only records each compaction, with the limit that applied to it."""

    def __init__(self, pairs, *tables, memtable_bytes=0):
        super().__init__(*tables, memtable_bytes=memtable_bytes)
        self.iter = pairs.iter
        self.limit_bytes = DEFAULT_COMPACTION_BYTES
        self.compactions = []

    def flush(self):
        if self.memtable_bytes:
            self.tables.append(table(b"d", b"e", self.memtable_bytes, level=0))
            self.memtable_bytes = 0

    def set_options(self, options):
        self.limit_bytes = int(options["max_compaction_bytes"])

    def compact_range(self, start, end, options):
        self.compactions.append(((start, end), self.limit_bytes))


@pytest.mark.parametrize(
    ("tables", "needed_bytes"),
    [
        pytest.param([table(b"x", b"y", 10, level=0)], 10, id="all of level 0"),
        pytest.param([table(b"c", b"d", 10, level=5), table(b"d", b"e", 20)], 30, id="one shared key"),
        pytest.param([table(b"d", b"e", 10, level=5), table(b"b", b"c"), table(b"e\0", b"y")], 10, id="gap"),
        pytest.param(
            [table(b"f", b"y", level=4), table(b"d", b"e", 10, level=5), table(b"x", b"y")], 10, id="beyond"
        ),
        pytest.param([table(b"d", b"e", 1 << 20, level=0)], 2 * PAIR_BYTES, id="mostly deleted"),
    ],
)
def test_a_compaction_needs_space_for_the_smaller_of_its_input_and_its_live_pairs(pairs, tables, needed_bytes):
    database = CompactionRecorder(pairs, *tables)
    limit = CompactionLimit(database)
    assert not compact(limit, STEP, needed_bytes - 1, no_throttle)
    assert compact(limit, STEP, needed_bytes, no_throttle)
    assert database.compactions == [(STEP, STEP_BYTES)]
    assert database.limit_bytes == DEFAULT_COMPACTION_BYTES


@pytest.mark.parametrize(
    ("free_bytes", "is_flushed", "is_compacted"),
    [(9, False, False), (10, True, False), (19, True, False), (20, True, True)],
)
def test_the_flush_before_a_compaction_needs_space_of_its_own(pairs, free_bytes, is_flushed, is_compacted):
    database = CompactionRecorder(pairs, memtable_bytes=10)
    assert compact(CompactionLimit(database), STEP, free_bytes, no_throttle) is is_compacted
    assert bool(database.tables) is is_flushed


def test_the_count_of_live_pairs_can_be_interrupted(pairs):
    database = CompactionRecorder(pairs, memtable_bytes=10)
    with pytest.raises(Interrupted):
        compact(CompactionLimit(database), STEP, 0, Mock(side_effect=Interrupted))


def test_only_dropped_ranges_with_data_are_compacted_and_in_finer_steps(pairs):
    database = CompactionRecorder(pairs, memtable_bytes=10)
    compact_dropped(CompactionLimit(database), [STEP, (b"m", b"n")])
    ((span, limit_bytes),) = database.compactions
    assert span == STEP
    assert limit_bytes < STEP_BYTES
