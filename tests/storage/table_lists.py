"""A stand-in for a RocksDB database whose tables have exactly the bounds, sizes and levels that a test sets."""


def table(first, last, size=100, level=6, entries=0, deletions=0):
    """An item of `Rdict.live_files`. Both keys are in the table."""
    return {
        "name": f"/{level}-{first.hex()}.sst",
        "start_key": first,
        "end_key": last,
        "size": size,
        "level": level,
        "num_entries": entries,
        "num_deletions": deletions,
    }


class TableList:
    """The methods of `Rdict` that describe a database."""

    def __init__(self, *tables, memtable_bytes=0):
        self.tables = list(tables)
        self.memtable_bytes = memtable_bytes
        self.base_level = 6
        self.base_compression_ratio = -1.0  # RocksDB reports this if it knows none.
        self.version = 1
        self.listings = 0

    def live_files(self):
        self.listings += 1
        return list(self.tables)

    def property_int_value(self, name):
        properties = {
            "rocksdb.current-super-version-number": self.version,
            "rocksdb.cur-size-all-mem-tables": self.memtable_bytes,
            "rocksdb.base-level": self.base_level,
        }
        return properties[name]

    def property_value(self, name):
        assert name == f"rocksdb.compression-ratio-at-level{self.base_level}"
        return str(self.base_compression_ratio)
