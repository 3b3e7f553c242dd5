"""RocksDB databases for tests to corrupt."""

import asyncio
from collections.abc import Callable
from pathlib import Path

from shardkv.raft.protocol.messages import SnapshotMeta
from shardkv.storage.checkpoint import CheckpointSink, CheckpointSource
from shardkv.storage.rocks import RocksEngine
from shardkv.storage.tables import no_throttle

KEYS = 4000
META = SnapshotMeta(7, 2)


def filled(directory: Path) -> RocksEngine:
    """An engine whose keys are all in one table."""
    engine = RocksEngine(directory)
    engine._background.submit(lambda: None).result()  # Its first work must not race with the test.
    engine.write([], {b"d%06d" % n: b"%d" % n * 20 for n in range(KEYS)}, META)
    asyncio.run(engine.flush())
    return engine


def table_of(directory: Path) -> Path:
    (table,) = directory.glob("db-*/*.sst")
    return table


def flip(path: Path, at: int, count: int = 16) -> None:
    data = bytearray(path.read_bytes())
    for offset in range(at, min(at + count, len(data))):
        data[offset] ^= 0x5A
    path.write_bytes(bytes(data))


def reopened_after(directory: Path, corrupt: Callable[[Path], None]) -> RocksEngine:
    """Corrupt the table, and open an engine with an empty cache."""
    filled(directory).close()
    corrupt(table_of(directory))
    return RocksEngine(directory)


# ---- File checksums


def check_all(engine: RocksEngine) -> None:
    engine.refresh_checksums()
    for name in engine.files():
        engine.check_file(name, no_throttle)


# ---- Snapshots


async def stream_into(source: CheckpointSource, sink: CheckpointSink, spoil: Callable[[bytes], bytes]) -> None:
    data = spoil(await source.read(0, source.size))
    for offset in range(0, len(data), 10_000):
        await sink.write(data[offset : offset + 10_000])
    await sink.finish()


# ---- The scrub
