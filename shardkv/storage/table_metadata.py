"""Bounds the memory for the *metadata* of open tables, which is their indexes and Bloom filters.

A table has one of two layouts. RocksDB reads both, whatever its options are, and so do our earlier versions.

    whole        The open table keeps all of its metadata in memory, outside the block cache. That is about 0.5%
                 of its size with values of 1 KB, and 3% with small ones.
    partitioned  The open table keeps only a list of the partitions. These have 4 KiB each, and are read through
                 the block cache like data. So metadata that exceeds the cache costs one small read per miss.

Partitions cost a get 0.6 µs for each table that it probes. So a database writes whole tables while it is small,
and partitioned ones from then on. Versions up to 0.9 wrote only whole tables, which last until they are
compacted.

RocksDB's `cache_index_and_filter_blocks` stays off. With it, each miss would read all metadata of a whole
table, which may be megabytes.
"""

import os
from bisect import bisect_right
from dataclasses import replace
from itertools import accumulate
from pathlib import Path

from rocksdict import Rdict

from shardkv.storage.database import RocksOptions

# A database is small up to this multiple of its cache. Its metadata is then a fraction of the cache's size.
SMALL_DATA_PER_CACHE = 4
# This many whole tables may be open with any cache, as in the versions that wrote no other tables.
MIN_OPEN_WHOLE_TABLES = 256

# A table ends with its filter, its index, its properties, its metaindex block and its footer. The metaindex has
# the filter's name, followed by its offset as a varint.
METAINDEX_AND_FOOTER_BYTES = 512
PARTITIONED_FILTER = b"partitionedfilter.rocksdb.BuiltinBloomFilter"
WHOLE_FILTER = b"fullfilter.rocksdb.BuiltinBloomFilter"
TABLE_BYTES_PER_INDEX_BYTE = 100  # An estimate for the tables without a filter.


def fit_options(options: RocksOptions, path: Path) -> RocksOptions:
    """The options with which to open the database at `path`, given the tables that it has."""
    if options.scratch:
        return options
    sizes = [_table_sizes(table) for table in path.glob("*.sst")]
    data_bytes = sum(size for size, _ in sizes)
    resident = sorted((metadata for _, metadata in sizes if metadata), reverse=True)
    # RocksDB may keep any of the tables open, so assume that it keeps those with the most metadata.
    fitting_tables = bisect_right(list(accumulate(resident)), options.block_cache_bytes)
    max_whole_tables = max(MIN_OPEN_WHOLE_TABLES, fitting_tables)
    open_files = options.open_files
    if len(resident) > max_whole_tables:
        open_files = min(open_files, max_whole_tables)
    return replace(options, open_files=open_files, partitioned=is_large(options, data_bytes))


def is_large(options: RocksOptions, data_bytes: int) -> bool:
    """Whether a database whose tables have this size must write partitioned ones."""
    return data_bytes > SMALL_DATA_PER_CACHE * options.block_cache_bytes


def partition_new_tables(database: Rdict) -> None:
    """Turn on `RocksOptions.partitioned` in an open database. Raises RocksDB's errors."""
    layout = "{index_type=kTwoLevelIndexSearch;partition_filters=true}"
    database.set_options({"block_based_table_factory": layout})


def _table_sizes(table: Path) -> tuple[int, int]:
    """The table's size, and about how much metadata it keeps outside the cache: 0 if it is partitioned."""
    try:
        with table.open("rb", buffering=0) as file:
            size = os.fstat(file.fileno()).st_size
            file.seek(max(0, size - METAINDEX_AND_FOOTER_BYTES))
            tail = file.read()
    except OSError:  # RocksDB reports this if it needs the table.
        return 0, 0
    if PARTITIONED_FILTER in tail:
        return size, 0
    _, has_filter, handle = tail.rpartition(WHOLE_FILTER)
    if not has_filter:
        return size, size // TABLE_BYTES_PER_INDEX_BYTE
    return size, max(0, size - _first_varint(handle))


def _first_varint(data: bytes) -> int:
    number = 0
    for position, byte in enumerate(data):
        number |= (byte & 0x7F) << (7 * position)
        if byte < 0x80:
            break
    return number
