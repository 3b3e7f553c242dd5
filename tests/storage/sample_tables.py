"""Builds SST files like those in which shards arrive."""

from contextlib import closing
from random import Random

from shardkv.storage.database import RocksOptions, rocks_options
from shardkv.storage.engine import Table
from shardkv.storage.sst import SstWriter

START, END, EVERYTHING = b"dk", b"dl", (b"b", b"\xff")


def pairs_of(prefix: bytes, count: int = 100) -> dict[bytes, bytes]:
    rng = Random(prefix)
    return {prefix + b"%05d\0\xff" % n: rng.randbytes(100 if n % 9 else 0) for n in range(count)}


def table_of(pairs: dict[bytes, bytes], deleted: bytes = b"") -> Table:
    with closing(SstWriter(rocks_options(RocksOptions(), None))) as writer:
        writer.add(pairs)
        if deleted:
            del writer._writer[deleted]
        return writer.finish()._replace(last=deleted or max(pairs))
