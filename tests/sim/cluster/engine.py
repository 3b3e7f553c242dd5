"""The storage engine of simulated groups: a `MemoryEngine` with the snapshots and tables of `RocksEngine`.

A simulated table is its packed pairs and their CRC, so its bytes are deterministic. As in RocksDB, an ingest is
durable at once, while the writes before it are not. The state file can only be written asynchronously. So an
ingest stores an *image* beside it: the last durable state, and the tables since then. At the next start,
`recover_image` puts that image in the state file's place, unless a flush has overtaken it.
"""

import asyncio
import zlib
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from random import Random

from shardkv.raft.catch_up.snapshot import BytesSource, SnapshotSink
from shardkv.raft.errors import CorruptState
from shardkv.raft.machine import STATE_FILE
from shardkv.raft.protocol.messages import Index, SnapshotMeta
from shardkv.storage.engine import Range, Table
from shardkv.storage.memory import PAIR_LENGTHS, MemoryEngine, pack_pairs
from shardkv.storage.prefetch import Prefetcher
from tests.sim.checks.durability import read_state
from tests.sim.checks.raft_files import pack_state, unpack_state
from tests.sim.environment.disk import SimDirectory, SimDisk
from tests.sim.environment.slow_reads import ReadSpeed, SimBlockCache

IMAGE_FILE = "image"
CRC_BYTES = 4


def _crc(data: bytes) -> bytes:
    return zlib.crc32(data).to_bytes(CRC_BYTES, "big")


def pack_table(pairs: Mapping[bytes, bytes]) -> Table:
    packed = pack_pairs(pairs.items())
    data = packed + _crc(packed)
    return Table(data, zlib.crc32(data), min(pairs), max(pairs))


def unpack_table(table: Table) -> dict[bytes, bytes]:
    """The pairs of a table. Raises CorruptState, as a read of an ingested corrupt table would."""
    packed, pairs, offset = bytes(table.data[:-CRC_BYTES]), {}, 0
    if _crc(packed) != table.data[-CRC_BYTES:]:
        raise CorruptState("table", "a block does not match its checksum")
    while offset < len(packed):
        key_length, value_length = PAIR_LENGTHS.unpack_from(packed, offset)
        middle = offset + PAIR_LENGTHS.size + key_length
        pairs[packed[middle - key_length : middle]] = packed[middle : middle + value_length]
        offset = middle + value_length
    return pairs


class SimTableWriter:
    def __init__(self) -> None:
        self._pairs: dict[bytes, bytes] = {}

    def add(self, pairs: Mapping[bytes, bytes]) -> None:
        for key, value in pairs.items():
            assert value is not None and key > next(reversed(self._pairs), b""), "RocksDB rejects this pair"
            self._pairs[key] = value

    def finish(self) -> Table | None:
        return pack_table(self._pairs) if self._pairs else None

    def close(self) -> None: ...


def recover_image(disk: SimDisk) -> None:
    """Make the state file what RocksDB would recover. Call this before a process opens its disk."""
    if IMAGE_FILE not in disk.names or not (image := (files := disk.files)[IMAGE_FILE]):
        return
    disk.put(IMAGE_FILE, b"")
    with suppress(CorruptState):  # A corrupt database is quarantined together with its tables.
        if not disk.has_bad_sector(STATE_FILE) and unpack_state(image)[0].index >= read_state(files):
            disk.put(STATE_FILE, image)


class TwinEngine(MemoryEngine):
    """The engine of a twin (`checks/twins.py`). It never crashes, so it needs no image."""

    def ingest(self, table: Table, end: bytes, durable_index: Index) -> None:
        self._pairs.update(unpack_table(table))


class SimEngine(MemoryEngine):
    has_tables = True

    def __init__(self, directory: SimDirectory, rng: Random, counts: Counter[str], speed: ReadSpeed) -> None:
        self._rng, self._counts, self._speed = rng, counts, speed
        super().__init__(directory)
        self._image = self.applied, self.dump()
        self._reset_cache()

    def _reset_cache(self) -> None:
        self._cache = SimBlockCache(self._speed, self._pairs.get)
        self.prefetcher = Prefetcher(self._cache, self._speed.now)

    def get(self, key: bytes) -> bytes | None:
        return self.multi_get([key])[0] if self._speed.seconds else super().get(key)

    def multi_get(self, keys: Sequence[bytes]) -> list[bytes | None]:
        values = super().multi_get(keys)
        if self._speed.seconds:
            began = self._speed.now()
            for key in keys:
                self._cache.load_now(key)
            self.prefetcher.observe(self._speed.now() - began, values)
        return values

    def write(
        self, deleted: Sequence[Range], changes: dict[bytes, bytes | None], applied: SnapshotMeta
    ) -> None:
        super().write(deleted, changes, applied)
        if self._speed.seconds:
            self._cache.add(changes)  # They are in a memtable.

    def install(self, meta: SnapshotMeta, sink: SnapshotSink) -> None:
        super().install(meta, sink)
        self._reset_cache()

    async def open_snapshot(self) -> BytesSource:
        """Encode the same state in different bytes each time, as RocksDB does on different replicas."""
        pairs = list(self._pairs.items())
        self._rng.shuffle(pairs)
        return BytesSource(self.applied, pack_state(self.applied, pack_pairs(pairs)))

    async def _make_durable(self, meta: SnapshotMeta, packed: bytes) -> None:
        if meta.index > self._durable:
            await super()._make_durable(meta, packed)
            if meta.index > self._image[0].index:
                self._image = unpack_state(packed)

    def table_writer(self) -> SimTableWriter:
        return SimTableWriter()

    async def check_table(self, table: Table) -> bytes | None:
        await self._take_time()
        with suppress(CorruptState):
            if zlib.crc32(table.data) == table.crc:
                keys = list(unpack_table(table))
                if (keys[0], keys[-1]) == (table.first, table.last):
                    return _crc(table.data)
        self._counts["rejected tables"] += 1
        return None

    def prepare_ingest(self, start: bytes, end: bytes) -> None:
        """The background flush comes too late, in time, or just after the marker for a gap."""
        outcome, marker = self._rng.choice(["late", "late", "in time", "marker"]), start + b"\0marker"
        if outcome != "late":
            self._image = self.applied, self.dump()
            self._store_image({marker: b""} if outcome == "marker" and marker < end else {})

    async def wait_for_ingest(self, seconds: float) -> None:
        await self._take_time()

    def ingest(self, table: Table, end: bytes, durable_index: Index) -> None:
        pairs = unpack_table(table)
        assert table.hash == _crc(table.data), "the table was not checked"
        assert not (strays := list(self.keys(table.first, end))), f"the range is not empty: {strays}"
        if self._image[0].index < durable_index:
            self._image = self.applied, self.dump()
        if self._rng.random() < 0.8:  # A busy engine writes the pairs instead, so a crash loses them.
            self._store_image(pairs)
        self.key_counts.clear()
        self._pairs.update(pairs)
        self._counts["ingested tables"] += 1

    def _store_image(self, added: Mapping[bytes, bytes]) -> None:
        meta, data = self._image = self._image[0], self._image[1] + pack_pairs(added.items())
        self._directory.put(IMAGE_FILE, pack_state(meta, data))

    async def _take_time(self) -> None:
        await asyncio.sleep(self._rng.choice([0, 0.001, 0.02]))
