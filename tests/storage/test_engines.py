"""Engines, state files and batches: the same tests for RocksDB and the in-memory engine."""

import asyncio
import struct
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random

import google_crc32c
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shardkv.raft.disk import RealDirectory
from shardkv.raft.errors import CorruptState, StorageError
from shardkv.raft.protocol.messages import SnapshotMeta
from shardkv.storage import rocks
from shardkv.storage.engine import Engine, Range, WriteBatch
from shardkv.storage.memory import MemoryEngine
from shardkv.storage.rocks import RocksEngine
from tests.helpers.cases import examples
from tests.helpers.live_files import table_bytes
from tests.sim.environment.disk import SimDisk
from tests.sim.environment.virtual_time import in_virtual_time

# ---- Engines


@pytest.fixture(params=["memory", "rocks"])
def open_engine(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Callable[[str], Engine]]:
    """Open engines in directories of these names, and close them all at the end."""
    opened: dict[str, tuple[Engine, RealDirectory | None]] = {}

    def close(name: str) -> None:
        engine, directory = opened.pop(name)
        engine.close()
        if directory is not None:
            directory.close()

    def open_one(name: str) -> Engine:
        if name in opened:
            close(name)
        if request.param == "rocks":
            opened[name] = (RocksEngine(tmp_path / name), None)
        else:
            directory = RealDirectory(tmp_path / name)
            opened[name] = (MemoryEngine(directory), directory)
        return opened[name][0]

    yield open_one
    for name in list(opened):
        close(name)


def test_an_engine_keeps_order_and_deletes_ranges(open_engine: Callable[[str], Engine]) -> None:
    engine = open_engine("a")
    keys = [bytes([n]) + b"k" for n in range(0x30, 0x60)]
    engine.write([], {key: key * 2 for key in reversed(keys)}, SnapshotMeta(1, 1))
    assert [key for key, _ in engine.scan(b"0", b"a")] == keys
    assert [key for key, _ in engine.scan(keys[3], keys[6])] == keys[3:6]
    assert engine.multi_get([keys[0], b"none"]) == [keys[0] * 2, None]
    engine.write([(keys[3], keys[6])], {keys[4]: b"new", keys[0]: None}, SnapshotMeta(2, 1))
    assert [key for key, _ in engine.scan(b"0", keys[7])] == [keys[1], keys[2], keys[4], keys[6]]
    assert engine.get(keys[4]) == b"new", "what is put in a batch survives the batch's range deletion"
    assert engine.applied == SnapshotMeta(2, 1)


def test_flushed_data_survives_with_its_applied_index(open_engine: Callable[[str], Engine]) -> None:
    engine = open_engine("a")
    engine.write([], {b"k": b"1"}, SnapshotMeta(7, 2))
    assert asyncio.run(engine.flush()) == 7
    again = open_engine("a")
    assert again.applied == SnapshotMeta(7, 2) and again.get(b"k") == b"1"


def test_a_snapshot_makes_another_engine_the_same(open_engine: Callable[[str], Engine]) -> None:
    source, target = open_engine("a"), open_engine("b")
    pairs = {b"%05d" % n: Random(n).randbytes(100) for n in range(3000)}
    source.write([], dict(pairs), SnapshotMeta(9, 3))
    target.write([], {b"old": b"old"}, SnapshotMeta(2, 1))

    async def stream() -> None:
        snapshot = await source.open_snapshot()
        source.write([], {b"00000": b"later"}, SnapshotMeta(10, 3))
        sink = target.open_sink(snapshot.meta)
        for offset in range(0, snapshot.size, 10_000):
            await sink.write(await snapshot.read(offset, 10_000))
        await sink.finish()
        assert target.get(b"old") == b"old", "nothing changes before it is installed"
        target.install(snapshot.meta, sink)
        snapshot.close()

    asyncio.run(stream())
    assert dict(target.scan(b"0", b"a")) == pairs
    assert target.applied == SnapshotMeta(9, 3)
    again = open_engine("b")
    assert again.applied == SnapshotMeta(9, 3) and again.get(b"old") is None


def test_a_view_shows_one_point_in_time_however_it_is_read(open_engine: Callable[[str], Engine]) -> None:
    engine = open_engine("a")
    pairs = {b"d%05d" % n: b"1" for n in range(2000)}
    engine.write([], dict(pairs), SnapshotMeta(9, 3))
    view = engine.view()
    before = list(zip(view.scan(b""), range(1000), strict=False))
    engine.write([(b"d00500", b"d01500")], {b"d00001": b"2", b"d01999x": b"2"}, SnapshotMeta(10, 3))
    asyncio.run(engine.flush())
    assert [pair for pair, _ in before] == sorted(pairs.items())[:1000]
    assert list(view.scan(b"")) == sorted(pairs.items()), "a second scan returns the same pairs"
    assert list(view.scan(b"d00500")) == sorted(pairs.items())[500:]
    assert view.applied == SnapshotMeta(9, 3)
    view.close()
    assert engine.get(b"d00001") == b"2"


def test_a_truncated_snapshot_is_rejected(open_engine: Callable[[str], Engine]) -> None:
    source, target = open_engine("a"), open_engine("b")
    source.write([], {b"k": b"v" * 1000}, SnapshotMeta(9, 3))

    async def stream() -> None:
        snapshot = await source.open_snapshot()
        sink = target.open_sink(snapshot.meta)
        await sink.write(await snapshot.read(0, snapshot.size - 1))
        with pytest.raises(ValueError):
            await sink.finish()
        sink.abort()
        snapshot.close()

    asyncio.run(stream())
    assert target.get(b"k") is None


def test_the_disk_space_of_a_deleted_range_is_freed(tmp_path: Path) -> None:
    engine = RocksEngine(tmp_path)
    engine.write([], {b"d%05d" % n: Random(n).randbytes(1000) for n in range(5000)}, SnapshotMeta(1, 1))
    asyncio.run(engine.flush())
    assert table_bytes(tmp_path) > 4_000_000
    engine.write([(b"d", b"e")], {}, SnapshotMeta(2, 1))
    engine.reclaim(b"d", b"e")
    engine.close()  # This waits for the background work.
    assert table_bytes(tmp_path) < 100_000


def test_ranges_that_are_deleted_one_after_the_other_are_compacted_together(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A leaving group deletes one shard after the other, and each compaction also rewrites the neighbours'
    data.
    """
    monkeypatch.setattr(rocks, "RECLAIM_DELAY_SECONDS", (0.01, 0.02))
    engine, compacted, done = RocksEngine(tmp_path), list[list[Range]](), asyncio.Event()
    monkeypatch.setattr(engine, "_compact", compacted.append)
    monkeypatch.setattr(engine, "_submit", lambda work: (work(), done.set()))

    async def scenario() -> None:
        for start in (b"d3", b"d1", b"d2", b"s7"):
            engine.reclaim(start, start[:1] + bytes([start[1] + 1]))
        await done.wait()

    asyncio.run(scenario())
    assert compacted == [[(b"d1", b"d4"), (b"s7", b"s8")]]
    engine.close()


@pytest.mark.costly
def test_a_table_is_rewritten_once_after_several_ranges_in_it_were_deleted(tmp_path: Path) -> None:
    """Rewriting it once per range would make client writes wait for the disk."""
    engine = RocksEngine(tmp_path)
    engine.write([], {b"d%05d" % n: Random(n).randbytes(1000) for n in range(5000)}, SnapshotMeta(1, 1))
    asyncio.run(engine.flush())
    ranges = [(b"d011", b"d012"), (b"d025", b"d026"), (b"d038", b"d039")]
    before = _created_tables(tmp_path)
    engine.write(ranges, {}, SnapshotMeta(2, 1))
    engine._compact(ranges)
    assert _created_tables(tmp_path) == before + 2, (
        "one table has the range tombstones, and one has the remaining keys"
    )
    engine.close()


def _created_tables(path: Path) -> int:
    return next(path.rglob("LOG")).read_text().count('"table_file_creation"')


def _state_of_one_pair(path: Path) -> tuple[RealDirectory, bytes]:
    """The directory of a memory engine, and the bytes of its state file."""
    directory = RealDirectory(path)
    engine = MemoryEngine(directory)
    engine.write([], {b"k": b"v"}, SnapshotMeta(56, 1))
    asyncio.run(engine.flush())
    return directory, (path / "state").read_bytes()


def test_every_bit_of_a_state_file_is_inside_its_checksum(tmp_path: Path) -> None:
    """A flipped bit in the applied index would make a follower acknowledge entries that it does not have."""
    directory, data = _state_of_one_pair(tmp_path)
    for bit in range(8 * len(data)):
        flipped = bytearray(data)
        flipped[bit // 8] ^= 1 << bit % 8
        (tmp_path / "state").write_bytes(flipped)
        with pytest.raises(CorruptState, match="state: corrupt"):
            MemoryEngine(directory)
    for size in range(len(data)):
        (tmp_path / "state").write_bytes(data[:size])
        with pytest.raises(CorruptState):
            MemoryEngine(directory)
    (tmp_path / "state").write_bytes(data)
    assert MemoryEngine(directory).applied == SnapshotMeta(56, 1)
    directory.close()


def test_a_state_file_of_the_old_format_is_rejected_by_name(tmp_path: Path) -> None:
    directory = RealDirectory(tmp_path)
    old = struct.pack("<8sIQQQI", b"SKVSTATE", 1, 56, 1, 1, google_crc32c.value(b"x")) + b"x"
    (tmp_path / "state").write_bytes(old)
    with pytest.raises(StorageError, match="format version 1, this program reads 2") as refused:
        MemoryEngine(directory)
    assert not isinstance(refused.value, CorruptState), "the file is intact, so no repair may replace it"
    directory.close()


@given(
    st.lists(
        st.one_of(
            st.tuples(st.just("put"), st.binary(min_size=1, max_size=2), st.binary(max_size=3)),
            st.tuples(st.just("delete"), st.binary(min_size=1, max_size=2), st.just(b"")),
            st.tuples(st.just("range"), st.binary(max_size=2), st.binary(max_size=2)),
            st.tuples(st.sampled_from(["new", "forget", "commit"]), st.just(b""), st.just(b"")),
        ),
        max_size=30,
    )
)
@settings(max_examples=examples(200), deadline=None)
def test_a_batch_reads_what_it_will_write(steps: list[tuple[str, bytes, bytes]]) -> None:
    engine, model = MemoryEngine(SimDisk(Random(1)).open()), dict[bytes, bytes]()
    batch = WriteBatch(engine)
    new: list[bytes] = []  # Keys that were put only once.
    for number, (kind, key, value) in enumerate(steps):
        match kind:
            case "put":
                batch.put(key, value)
                model[key] = value
            case "delete":
                batch.delete(key)
                model.pop(key, None)
            case "range":
                batch.delete_range(key, value)
                model = {k: v for k, v in model.items() if not key <= k < value}
            case "new":
                new.append(b"new%02d" % number)
                batch.put(new[-1], b"")
                model[new[-1]] = b""
            case "forget" if new:
                batch.single_delete(new[0])
                model.pop(new.pop(0), None)
            case _:
                batch.commit(SnapshotMeta(1, 1))
        assert batch.scan(b"", b"\xff\xff\xff") == sorted(model.items())
        assert list(batch.walk(b"", b"\xff\xff\xff")) == sorted(model.items())
        assert all(batch.get(k) == v for k, v in model.items())
        asked = [*model, b"a", b"", b"zz"]
        assert batch.get_many(asked) == [model.get(k) for k in asked]
    batch.commit(SnapshotMeta(1, 1))
    assert dict(engine.scan(b"", b"\xff\xff\xff")) == model


# ---- The durable index


@in_virtual_time
async def test_a_state_is_durable_no_further_than_it_is_applied() -> None:
    """A received snapshot is in the state file before it is installed, and may never be installed."""
    sending_engine, target = (MemoryEngine(SimDisk(Random(1)).open()) for _ in range(2))
    for engine, index in ((sending_engine, 9), (target, 5)):
        engine.write([], {b"dk": b"%d" % index}, SnapshotMeta(index, 1))
    source = await sending_engine.open_snapshot()
    sink = target.open_sink(source.meta)
    await sink.write(await source.read(0, source.size))
    await sink.finish()
    assert await target.flush() == 5, "the log must not be compacted above the applied index"
    target.install(source.meta, sink)
    assert await target.flush() == 9 and target.get(b"dk") == b"9"
