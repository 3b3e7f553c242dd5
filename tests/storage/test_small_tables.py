"""Ingested tables are merged only as far as a database has too many tables."""

import asyncio
from collections import deque

import pytest

from shardkv.storage import ingest, small_tables
from shardkv.storage.database import RocksOptions, open_database, rocks_options
from shardkv.storage.reclaim import CompactionLimit, DeadBytes
from shardkv.storage.tables import live_tables
from tests.storage.sample_tables import END, pairs_of, table_of


class Receiver:
    """A database that ingests tables, and runs its background jobs only on request."""

    def __init__(self, directory, database) -> None:
        self.directory, self.database = directory, database
        self.jobs, self.pairs = deque(), {}

    def start(self, open_files: int) -> None:
        limit = CompactionLimit(self.database)
        self.ingester = ingest.Ingester(limit, self.directory, self.jobs.append, open_files)

    def receive(self, numbers, prefix: bytes = b"dk", end: bytes = END, keys: int = 10) -> None:
        for number in numbers:
            pairs = pairs_of(prefix + b"%03d" % number, keys)
            table, path = table_of(pairs), self.directory / "table.sst"
            path.write_bytes(table.data)
            self.ingester.ingest(path, table, end)
            self.pairs |= pairs

    def run_jobs(self) -> list[int]:
        """Returns the number of keys in each table afterwards."""
        while self.jobs:
            self.jobs.popleft()()
        assert dict(self.database.items()) == self.pairs
        tables = sorted(self.database.live_files(), key=lambda table: table["start_key"])
        return [table["num_entries"] for table in tables]

    def finish(self) -> list[int]:
        self.ingester.finish()
        return self.run_jobs()

    async def is_ready(self) -> bool:
        waiting = asyncio.create_task(self.ingester.wait_until_ready(60))
        await asyncio.sleep(0)
        return not waiting.cancel()


@pytest.fixture
def receiver(tmp_path):
    with open_database(tmp_path / "db", rocks_options(RocksOptions(), None)) as database:
        yield Receiver(tmp_path, database)


@pytest.mark.parametrize(("open_files", "max_tables"), [(6, 100), (100, 3)])
def test_tables_are_rewritten_only_beyond_the_lower_limit(receiver, monkeypatch, open_files, max_tables):
    monkeypatch.setattr(small_tables, "MAX_TABLES", max_tables)
    receiver.start(open_files)
    receiver.receive(range(3))
    ingested = live_tables(receiver.database)
    receiver.finish()
    assert live_tables(receiver.database) == ingested
    receiver.start(open_files)  # The tables from before a restart count too.
    receiver.receive([3])
    assert receiver.finish() == [40]


def test_the_longest_run_is_merged_first_and_a_large_table_is_left_alone(receiver, monkeypatch):
    monkeypatch.setattr(small_tables, "SMALL_TABLE_BYTES", 5000)
    receiver.start(open_files=8)
    receiver.receive([0, 1])
    receiver.receive([2], keys=100)
    receiver.receive([3, 4, 5])
    assert receiver.finish() == [10, 10, 100, 30]


def test_a_step_merges_a_bounded_size_and_no_single_table(receiver, monkeypatch):
    receiver.start(open_files=0)
    receiver.receive(range(5))
    largest = max(table["size"] for table in receiver.database.live_files())
    monkeypatch.setattr(small_tables, "STEP_BYTES", 2 * largest)
    last = max(live_tables(receiver.database))
    assert receiver.finish() == [20, 20, 10]
    assert last in live_tables(receiver.database)


def test_merges_keep_the_gap_open_until_the_last_table(receiver, monkeypatch):
    monkeypatch.setattr(ingest, "MAX_SMALL_TABLES", 3)
    receiver.start(open_files=0)
    receiver.receive([0], prefix=b"dz", end=b"e")
    receiver.receive([0, 1])
    assert receiver.run_jobs() == [20, 10]
    assert receiver.finish() == [30]


def test_a_pass_keeps_a_gap_that_is_prepared_after_it_began(receiver):
    receiver.start(open_files=0)
    receiver.receive([0, 1, 3, 4])
    receiver.ingester.finish()
    receiver.ingester.prepare(b"dk002", b"dk003")
    assert receiver.run_jobs() == [20, 20]


def test_a_merge_that_does_not_fit_on_the_disk_is_left_to_a_later_pass(receiver, monkeypatch):
    free_bytes = 100
    monkeypatch.setattr(ingest.Ingester, "_usable_bytes", lambda self: free_bytes)
    receiver.start(open_files=0)
    receiver.receive([0, 1])
    assert receiver.finish() == [10, 10]
    free_bytes = 1 << 20
    assert receiver.finish() == [20]


def test_the_leader_waits_while_merges_lag_by_a_whole_pass(receiver, monkeypatch):
    monkeypatch.setattr(ingest, "MAX_SMALL_TABLES", 2)
    receiver.start(open_files=0)
    receiver.receive(range(3))
    assert asyncio.run(receiver.is_ready())
    receiver.receive([3])
    assert not asyncio.run(receiver.is_ready())
    receiver.run_jobs()
    assert asyncio.run(receiver.is_ready())


@pytest.mark.costly
def test_the_number_of_tables_stays_bounded_during_a_long_copy(receiver, monkeypatch):
    monkeypatch.setattr(ingest, "MAX_SMALL_TABLES", 8)
    monkeypatch.setattr(small_tables, "SMALL_TABLE_BYTES", 5000)
    receiver.start(open_files=24)
    for number in range(80):
        receiver.receive([number])
        assert len(receiver.run_jobs()) < 12 + 8
    assert len(receiver.finish()) <= 12


def test_deletes_add_up_over_tables_that_are_too_small_to_be_worth_a_compaction(receiver, monkeypatch):
    receiver.start(open_files=100)
    receiver.receive(range(6))
    receiver.receive([6], keys=100)
    smallest = min(table["size"] for table in receiver.database.live_files())
    monkeypatch.setattr("shardkv.storage.reclaim.MIN_DEAD_BYTES", smallest)
    dead, starts = DeadBytes(), [min(pairs_of(b"dk%03d" % number)) for number in range(7)]
    samples = [(start, smallest * 3 // 4) for start in starts[:6]]
    assert dead.take_due(receiver.database, samples) == (b"", starts[4])
    assert dead.take_due(receiver.database, []) == (starts[4], starts[6])
    assert dead.take_due(receiver.database, []) is None
