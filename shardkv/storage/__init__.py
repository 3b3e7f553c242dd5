"""The storage engines, in memory and on RocksDB: ordered keys and atomic batches, with no notion of shards.

Begin with `engine.py`, the interface. The state machine collects its changes in a `WriteBatch`, and writes that
together with the applied index. Nothing is durable before a flush, because the Raft log replays the rest.
`memory.py` implements the interface for the simulator, and `rocks.py` on RocksDB, with these files:

    Opening         `database.py` has RocksDB's options, and `table_metadata.py` bounds the memory of indexes
                    and filters.
    Writing         `deferred_writer.py` writes a batch only after the replies to its clients have been sent.
    Reading         `tables.py` has checked reads, `tombstones.py` keeps scans fast after many deletes, and
                    `prefetch.py` loads cold keys on other threads.
    Disk space      `reclaim.py` compacts the ranges of deleted keys, and `compaction_guard.py` pauses
                    the compactions that would not fit.
    Large shards    `sst.py` builds the tables in which they travel, `ingest.py` installs those, and
                    `small_tables.py` merges them if there are too many.
    Raft snapshots  `checkpoint.py` sends and receives a whole database as one stream.
    Corruption      `checksums.py` verifies a hash of every file, at the start and in the background.
                    `checksum_updater.py` hashes the new files.

`scratch_database.py` is the temporary database in which a restore rebuilds its groups.

It may import `raft/` and `wire/`.
"""
