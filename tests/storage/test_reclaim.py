"""The engine frees the space of deleted keys on request, and never needs more space than it was given."""

import asyncio
import random
import threading
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from shardkv.storage import rocks
from shardkv.storage.engine import WriteBatch
from shardkv.storage.reclaim import DeletedSpans
from shardkv.storage.rocks import RocksEngine
from tests.helpers.live_files import table_bytes
from tests.helpers.waiting import until
from tests.storage.rocks_files import META, check_all

KEYS = [b"d%04d" % n for n in range(400)]
MB = 1_000_000


def filled(directory: Path) -> RocksEngine:
    """An engine with 4 MB of incompressible values in its last level."""
    engine, rng = RocksEngine(directory), Random(1)
    engine.write([], {key: rng.randbytes(10_000) for key in KEYS}, META)
    assert reclaim(engine, 100 * MB)
    return engine


def reclaim(engine: RocksEngine, free_bytes: int) -> bool:
    return all(asyncio.run(engine.free_space(step, free_bytes)) for step in engine.take_deleted(b"d", b"e"))


@pytest.mark.costly
@pytest.mark.parametrize("how", ["range", "keys", "scattered", "before a restart"])
def test_deleted_keys_free_their_space(tmp_path: Path, how: str) -> None:
    engine = filled(tmp_path)
    kept = KEYS[::10] if how == "scattered" else KEYS[:40]
    if how == "range":
        engine.write([(KEYS[40], b"e")], {}, META)
    else:
        engine.write([], dict.fromkeys(set(KEYS) - set(kept)), META)
    if how == "before a restart":
        engine.close()
        engine = RocksEngine(tmp_path)
    assert reclaim(engine, MB), "the input is larger than the free space, but the output is not"
    assert 0 < table_bytes(tmp_path) < MB // 2 and not engine.take_deleted(b"d", b"e")
    check_all(engine)
    engine.close()
    engine = RocksEngine(tmp_path)
    assert list(engine.keys(b"d", b"e")) == kept
    engine.close()


def test_a_range_that_was_just_deleted_can_be_freed_without_a_delay(tmp_path: Path) -> None:
    async def scenario() -> None:
        engine.write([(KEYS[40], b"e")], {}, META)
        engine.reclaim_at_once(KEYS[40], b"e")
        until(lambda: table_bytes(tmp_path) < MB // 2, seconds=20)  # The event loop does not run meanwhile.

    with closing(filled(tmp_path)) as engine:
        asyncio.run(scenario())


def test_a_compaction_that_would_fill_the_disk_is_not_started(tmp_path: Path) -> None:
    engine = filled(tmp_path)
    tables = set(tmp_path.glob("db-*/*.sst"))
    engine.write([], dict.fromkeys(KEYS[::10]), META)
    assert not reclaim(engine, MB)
    assert tables <= set(tmp_path.glob("db-*/*.sst"))
    engine.close()


def test_only_deletes_in_the_requested_range_cause_work() -> None:
    spans = DeletedSpans()
    assert spans.take(b"d", b"e") == [(b"d", b"e")]
    spans.add([b"s1", b"y2"], [(b"x", b"y")])
    assert spans.take(b"d", b"e") == []
    spans.add([b"d7", b"s1", b"d3"], [(b"d1", b"d2")])
    assert spans.take(b"d", b"e") == [(b"d1", b"d7\0")]


def test_a_database_without_tables_can_be_compacted(tmp_path: Path) -> None:
    engine = RocksEngine(tmp_path)
    assert reclaim(engine, MB)
    engine.close()


def tables_after_sweep(engine: RocksEngine, directory: Path, delete: Callable[[], None]) -> set[Path]:
    """Delete, and wait until the sweep that this schedules has ended."""

    async def main() -> None:
        delete()
        assert engine._is_sweep_scheduled
        while engine._is_sweep_scheduled:
            await asyncio.sleep(0.005)
        for _ in range(3):  # Each step queues the next one.
            await asyncio.wrap_future(engine._background.submit(lambda: None))
            await engine.flush()

    asyncio.run(main())
    return set(directory.glob("db-*/*.sst"))


@pytest.fixture
def short_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rocks, "RECLAIM_DELAY_SECONDS", (0.01, 0.02))


@pytest.mark.costly
@pytest.mark.parametrize("how", ["page", "keys", "among many small keys", "before a restart"])
def test_a_quiet_engine_frees_deleted_data_by_itself(tmp_path: Path, short_delay: None, how: str) -> None:
    random.seed(1)
    engine = filled(tmp_path)
    if how == "among many small keys":
        engine.write([], {b"d%04d/%d" % (n % 400, n): b"" for n in range(8000)}, META)
    batch = WriteBatch(engine)

    def delete() -> None:
        if how in ("page", "before a restart"):
            batch.delete_page(KEYS[40:], 360 * 10_000)
        else:
            batch.changes.update(dict.fromkeys(KEYS[40:]))
        batch.commit(META)

    if how == "before a restart":
        delete()
        engine.close()
        engine = RocksEngine(tmp_path)
    tables_after_sweep(engine, tmp_path, engine._schedule_sweep if how == "before a restart" else delete)
    assert 0 < table_bytes(tmp_path) < MB and engine.get(KEYS[39]) and not engine.get(KEYS[40])
    check_all(engine)
    engine.close()


def test_scattered_deletes_rewrite_nothing_until_they_add_up(
    tmp_path: Path, short_delay: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shardkv.storage.reclaim.MIN_DEAD_BYTES", 1)
    engine = filled(tmp_path)
    (table,) = tmp_path.glob("db-*/*.sst")
    batch = WriteBatch(engine)

    def delete(keys: list[bytes]) -> None:
        batch.delete_page(keys, 10_000 * len(keys))
        batch.commit(META)

    assert table in tables_after_sweep(engine, tmp_path, lambda: delete(KEYS[:60]))
    assert table not in tables_after_sweep(engine, tmp_path, lambda: delete(KEYS[-60:]))
    assert engine._dead.take_due(engine._db, []) is None, "the freed bytes would be compacted again and again"
    engine.close()


def test_a_flush_does_not_wait_for_the_compaction_of_a_dropped_range(tmp_path, monkeypatch):
    """The Raft log cannot be trimmed before the flush returns."""
    may_end = threading.Event()
    monkeypatch.setattr(rocks, "compact_dropped", lambda *_: may_end.wait())
    with closing(RocksEngine(tmp_path)) as engine:
        engine.write([], {b"d": b""}, META)
        engine.reclaim(b"e", b"f")
        try:
            assert asyncio.run(asyncio.wait_for(engine.flush(), 60)) == META.index
        finally:
            may_end.set()
