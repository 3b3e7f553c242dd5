"""Indexes and filters take bounded memory, and a get reads little of them, at any size of the data."""

import asyncio
import re
import sys
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from rocksdict import SstFileWriter

from shardkv.storage import table_metadata
from shardkv.storage.database import RocksOptions, rocks_options
from shardkv.storage.rocks import RocksEngine
from shardkv.storage.table_metadata import MIN_OPEN_WHOLE_TABLES, PARTITIONED_FILTER, fit_options
from shardkv.storage.tables import overlap_fraction
from tests.storage.logged_options import options_in_use
from tests.storage.rocks_files import META, check_all, filled, stream_into, table_of

TINY_CACHE = RocksOptions(block_cache_bytes=16 << 10, open_files=1000)
WHOLE = RocksOptions(partitioned=False)


def write(engine, keys):
    engine.write([], {b"d%06d" % n: b"v" * 20 for n in range(keys)}, META)
    asyncio.run(engine.flush())


def is_newest_partitioned(engine):
    return PARTITIONED_FILTER in max(engine._path.glob("*.sst")).read_bytes()


def make_tables(directory, options, numbers):
    """Create equal table files, and return the size of one."""
    first, *others = (directory / f"{number:06}.sst" for number in numbers)
    writer = SstFileWriter(rocks_options(options, None))
    writer.open(str(first))
    for n in range(4000):
        writer[b"d%06d" % n] = b"v"
    writer.finish()
    for other in others:
        other.hardlink_to(first)
    return first.stat().st_size


def test_a_database_writes_partitioned_tables_once_it_is_large(tmp_path):
    with closing(RocksEngine(tmp_path, TINY_CACHE)) as engine:
        write(engine, 100)
        write(engine, 4000)
        assert not is_newest_partitioned(engine)
        options_files = set(engine._path.glob("OPTIONS-*"))
        write(engine, 100)
        assert is_newest_partitioned(engine)
        assert set(engine._path.glob("OPTIONS-*")) == options_files, "it switches only once"
        check_all(engine)
    assert options_in_use(RocksEngine(tmp_path, TINY_CACHE))["partition_filters"] == "1"
    with closing(RocksEngine(tmp_path)) as engine:  # With this cache, it has the table options of 0.9.
        assert engine.multi_get([b"d000001", b"d000001x", b"d003999"]) == [b"v" * 20, None, b"v" * 20]


def test_a_database_is_small_up_to_four_times_its_cache(tmp_path):
    size = make_tables(tmp_path, WHOLE, range(4))
    assert not fit_options(RocksOptions(block_cache_bytes=size), tmp_path).partitioned
    assert fit_options(RocksOptions(block_cache_bytes=size - 1), tmp_path).partitioned
    assert fit_options(RocksOptions(scratch=True), tmp_path).partitioned


def test_a_received_database_gets_the_options_for_its_own_size(tmp_path):
    sender, receiver = filled(tmp_path / "sender"), RocksEngine(tmp_path / "receiver", TINY_CACHE)

    async def move():
        with closing(await sender.open_snapshot()) as source:
            sink = receiver.open_sink(META)
            await stream_into(source, sink, lambda data: data)
            receiver.install(META, sink)

    asyncio.run(move())
    sender.close()
    used = options_in_use(receiver)
    assert used["partition_filters"] == "1"
    assert (used["max_open_files"], used["table_cache_numshardbits"]) == ("1000", "0")


@pytest.mark.costly
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux counts the reads of a thread")
@pytest.mark.parametrize("keys", [10_000, 100_000])
@pytest.mark.parametrize("is_partitioned", [False, True])
def test_a_get_reads_a_few_blocks_although_the_metadata_exceeds_the_cache(tmp_path, keys, is_partitioned):
    def read_bytes():
        return int(re.findall(r"rchar: (\d+)", Path("/proc/thread-self/io").read_text())[0])

    with closing(RocksEngine(tmp_path)) as engine:
        if is_partitioned:
            table_metadata.partition_new_tables(engine._db)
        write(engine, keys)
    with closing(RocksEngine(tmp_path, TINY_CACHE)) as engine:
        before = read_bytes()
        for n in range(100):
            assert engine.get(b"d%06d" % (n * 7919 % keys)) == b"v" * 20
        assert (read_bytes() - before) / 100 < 14_000
        _, estimate = table_metadata._table_sizes(table_of(tmp_path))
        assert engine.property("estimate-table-readers-mem") == pytest.approx(estimate, rel=0.1, abs=6000)
        assert (estimate == 0) == is_partitioned


@pytest.mark.costly
@pytest.mark.parametrize(
    ("whole_tables", "fitting_tables", "open_files"),
    [
        (MIN_OPEN_WHOLE_TABLES, 1, 1000),
        (MIN_OPEN_WHOLE_TABLES + 1, 1, MIN_OPEN_WHOLE_TABLES),
        (300, 299, 299),
        (300, 300, 1000),
    ],
)
@pytest.mark.parametrize("layout", [WHOLE, replace(WHOLE, scratch=True)], ids=["filters", "no filters"])
def test_many_whole_tables_stay_open_only_if_their_metadata_fits(
    tmp_path, layout, whole_tables, fitting_tables, open_files
):
    make_tables(tmp_path, layout, range(whole_tables))
    make_tables(tmp_path, RocksOptions(), range(1000, 1010))
    (tmp_path / "002000.sst").symlink_to("unreadable")
    size, metadata_bytes = table_metadata._table_sizes(tmp_path / "000000.sst")
    assert 0 < metadata_bytes < size
    options = RocksOptions(block_cache_bytes=fitting_tables * metadata_bytes, open_files=1000)
    assert fit_options(options, tmp_path).open_files == open_files
    assert fit_options(replace(options, open_files=24), tmp_path).open_files == 24


@pytest.mark.parametrize(
    ("start", "end", "fraction"), [(b"a", b"z", 1), (b"a", b"d", 0.25), (b"f", b"z", 0.25), (b"d", b"f", 0.5)]
)
def test_a_table_counts_for_a_range_by_the_part_of_its_span_in_it(start, end, fraction):
    assert overlap_fraction(b"c", b"g", start, end) == fraction
