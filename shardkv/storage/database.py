"""Opens RocksDB databases: their options, the one function that opens them, and the file that names one.

Options come from this code alone, and never from what a database has stored. So each start applies the present
cache size, and forgets the temporary values of `set_options`.

Versions up to 0.7 wrote tables without Bloom filters after a restart. RocksDB reads both kinds, and adds the
filter when it next compacts such a table. They are not rewritten for that: those that last are in the last
level, where a filter only saves one read for an absent key.
"""

import logging
from dataclasses import dataclass
from pathlib import Path

import google_crc32c
from rocksdict import (
    AccessType,
    BlockBasedIndexType,
    BlockBasedOptions,
    Cache,
    DBCompressionType,
    Options,
    Rdict,
)

from shardkv.raft import CorruptState, unreadable_as_corruption
from shardkv.wire.util.files import replace_durably

log = logging.getLogger(__name__)

# A table is compacted at once if 90% of this many consecutive keys are tombstones.
TOMBSTONE_WINDOW_KEYS = 2000
MAX_LOG_BYTES = 4 << 20  # RocksDB's file LOG is rotated at this size.
# RocksDB begins a new MANIFEST at this size. Each flush hashes that file, and the default would be 1 GB.
MAX_MANIFEST_FILE_BYTES = 16 << 20
BLOOM_BITS_PER_KEY = 10  # A filter then lets 1% of the absent keys pass.
MERGED_MEMTABLES = 16  # This many memtables are merged in one flush.
# With this many tables in level 0, RocksDB slows down and then stops all writes, which blocks the event loop.
# Its defaults are 20 and 36. These values leave room for `server/writes/compaction_throttle.py` to act first.
STALL_TABLES, STOP_TABLES = 40, 56
SYNC_BYTES = 1 << 20  # A table or a received file is synced whenever this many bytes are unsynced.
OPTIONS = Path(__file__).with_name("rocksdb")  # A directory with a RocksDB options file.
# rocksdict truncates and rewrites this file whenever it opens a database, even read-only, and does not sync it.
# So a power loss can leave anything in it. That is harmless, because the options that we pass take precedence.
ROCKSDICT_CONFIG = "rocksdict-config.json"
# Pinned, because RocksDB raises its default from time to time. Snapshots are copies of tables, so a replica
# with a newer RocksDB would write tables that its peers, and its own previous version, cannot read.
TABLE_FORMAT_VERSION = 6


@dataclass(frozen=True, slots=True)
class RocksOptions:
    """The memory for one replica's database, in bytes, and the number of its files that stay open."""

    write_buffer_bytes: int = 64 << 20
    block_cache_bytes: int = 64 << 20
    scratch: bool = False  # A temporary database, without file checksums and without Bloom filters.
    open_files: int = 256
    partitioned: bool = True  # Whether new tables get partitioned indexes and filters (`table_metadata.py`).


def rocks_options(options: RocksOptions, cache: Cache | None) -> Options:
    """RocksDB's options for one database."""
    try:
        rocks, _ = Options.load_latest(str(OPTIONS))
    except Exception as error:
        # Upgrading the package removes the file from under a running server. That does not make its databases
        # corrupt.
        log.warning("RocksDB's tables will go to the disk in one piece: %s", error)
        rocks = Options(raw_mode=True)
    rocks.create_if_missing(True)
    rocks.set_paranoid_checks(True)
    # Small memtables fit into the processor's caches, where a write takes two thirds of the time. Many of them
    # are flushed as one table, so compactions have no extra work. A Bloom filter lets gets skip memtables
    # without their key, but a scan must seek in each: with 11 full ones it takes 40 µs instead of 25.
    rocks.set_write_buffer_size(options.write_buffer_bytes // MERGED_MEMTABLES)
    rocks.set_min_write_buffer_number_to_merge(MERGED_MEMTABLES)
    rocks.set_max_write_buffer_number(3 * MERGED_MEMTABLES)
    rocks.set_memtable_whole_key_filtering(True)
    rocks.set_memtable_prefix_bloom_ratio(0.05)
    # Do not compress young data, because it is merged again soon.
    none = DBCompressionType.none()
    lz4 = DBCompressionType.lz4()
    rocks.set_compression_per_level([none, none, lz4, lz4, lz4, lz4, lz4])
    rocks.set_level_compaction_dynamic_level_bytes(True)
    rocks.set_max_background_jobs(2)
    if not options.scratch:
        rocks.set_level_zero_slowdown_writes_trigger(STALL_TABLES)
        rocks.set_level_zero_stop_writes_trigger(STOP_TABLES)
    # Compact a table with a run of tombstones at once; see `tombstones.py`. Scattered tombstones do not count.
    rocks.add_compact_on_deletion_collector_factory(TOMBSTONE_WINDOW_KEYS, TOMBSTONE_WINDOW_KEYS * 9 // 10, 0.0)
    # Write to the disk continuously, each time waiting for the previous write-back (`strict_bytes_per_sync` in
    # `OPTIONS`). Otherwise each sync of a log on that disk, even by another process, waits a tenth of a second
    # for the tens of megabytes of a table.
    rocks.set_bytes_per_sync(SYNC_BYTES)
    # `OPTIONS` also sets `avoid_unnecessary_blocking_io`. Otherwise the last read that uses the input tables of
    # a compaction deletes them, which blocks the event loop for seconds per gigabyte.
    rocks.set_keep_log_file_num(2)
    rocks.set_max_log_file_size(MAX_LOG_BYTES)
    rocks.set_max_manifest_file_size(MAX_MANIFEST_FILE_BYTES)
    rocks.set_max_open_files(options.open_files)
    # With several shards, the cache of open tables would round the limit up, and yet close tables below it.
    rocks.set_table_cache_num_shard_bits(0)
    table = BlockBasedOptions()
    table.set_format_version(TABLE_FORMAT_VERSION)
    if not options.scratch:
        table.set_bloom_filter(BLOOM_BITS_PER_KEY, False)
    if options.partitioned:
        table.set_index_type(BlockBasedIndexType.two_level_index_search())
        table.set_partition_filters(True)
    if cache is not None:
        table.set_block_cache(cache)
    rocks.set_block_based_table_factory(table)
    return rocks


def open_database(path: Path, options: Options, is_read_only: bool = False) -> Rdict:
    """Open or create a database with exactly these options. Raises RocksDB's errors."""
    access = AccessType.read_only() if is_read_only else AccessType.read_write()
    # Without `column_families`, rocksdict would take most options from the database's own OPTIONS file. It
    # would then use no Bloom filter, and a cache of 8 MiB.
    return Rdict(str(path), options, column_families={"default": options}, access_type=access)


# ---- The CURRENT file


CURRENT = "CURRENT"


def write_current(directory: Path, name: str) -> None:
    """Make `name` the current database, durably."""
    replace_durably(directory / CURRENT, _encode_current(name))


def read_current(directory: Path) -> str:
    """The name of the current database. Empty in a new directory. Raises CorruptState."""
    path = directory / CURRENT
    if not path.exists():
        if any(directory.glob("db-*/CURRENT")):
            raise CorruptState(str(path), "the file is missing, although there is a database")
        return ""
    with unreadable_as_corruption(str(path)):
        packed = path.read_bytes()
    name = packed.partition(b" ")[0].decode(errors="replace")
    if _encode_current(name) != packed:
        raise CorruptState(str(path), f"the file contains {packed!r}, which does not match its checksum")
    if not (directory / name).is_dir():
        raise CorruptState(str(path), f"the file names {name}, which is missing")
    return name


def _encode_current(name: str) -> bytes:
    """The contents of CURRENT. It has a checksum, because a flipped bit must not select the wrong database: all
    others are deleted.
    """
    return b"%s %08x\n" % (name.encode(), google_crc32c.value(name.encode()))
