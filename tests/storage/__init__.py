"""The tests of the storage engines: reads, writes, checkpoints, SST files, compaction and corruption.

They run in the test process, many on a real RocksDB database in a temporary directory. Begin with
`test_engines.py`, whose fixture `open_engine` runs a test on both RocksDB and the in-memory engine.

    rocks_files.py      fills RocksDB databases, and corrupts their files
    sample_tables.py    builds SST files like those in which shards arrive
    table_lists.py      imitates a database whose tables have the bounds, sizes and levels that a test sets
    engine_reads.py     lists every kind of read that an engine offers
    logged_options.py   reads the options that RocksDB really uses
"""
