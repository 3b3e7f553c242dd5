"""Hashing and verifying many tables delays neither flushes nor other background work."""

import asyncio
import threading
from contextlib import closing
from random import Random

import pytest

from shardkv.raft.errors import CorruptState
from shardkv.storage import checksum_updater, checksums, rocks
from shardkv.storage.checksums import Checksums
from shardkv.storage.reclaim import EVERYTHING, rewrite
from shardkv.storage.rocks import RocksEngine
from shardkv.storage.tables import live_tables
from tests.helpers.waiting import until
from tests.storage.rocks_files import META, filled, flip, stream_into


def write_table(engine, step=1):
    """Flush a table that spans all keys, and return its name."""
    before, rng = live_tables(engine._db), Random(step)
    engine.write([], {b"d%04d" % n: rng.randbytes(1000) for n in range(0, 401, step)}, META)
    asyncio.run(engine.flush())
    (name,) = live_tables(engine._db) - before
    return name


def test_flushes_end_while_large_tables_are_being_hashed(tmp_path, monkeypatch):
    may_hash, hashed, hash_file = threading.Event(), [], checksums.hash_file

    def hash_slowly(path, *arguments, **options):
        if path.suffix == ".sst":
            hashed.append(path.name)
            assert may_hash.wait(60)
        return hash_file(path, *arguments, **options)

    monkeypatch.setattr(checksums, "hash_file", hash_slowly)
    monkeypatch.setattr(checksum_updater, "MAX_AWAITED_HASH_BYTES", 100_000)
    with closing(RocksEngine(tmp_path)) as engine:
        tables = [write_table(engine)]
        until(lambda: hashed)
        tables.append(write_table(engine))
        stored = Checksums.load(tmp_path / "db-1").files
        may_hash.set()
        (manifest,) = tmp_path.glob("db-1/MANIFEST-*")
        assert stored[manifest.name].size == manifest.stat().st_size
        assert stored.keys().isdisjoint(tables)
        until(lambda: set(tables) <= engine.files().keys())
        assert hashed == tables, "each table is read once"
        assert write_table(engine, step=10) in engine.files(), "a flush still hashes a small table"


def test_no_hashes_are_stored_in_a_replaced_database_while_it_is_removed(tmp_path, monkeypatch):
    could_hash, rmtree = [], rocks.shutil.rmtree

    def remove(path, **options):
        if path == tmp_path / "receiver" / "db-1":
            could_hash.append(not receiver._updater.lock.locked())
        rmtree(path, **options)

    async def replace_database():
        with closing(await sender.open_snapshot()) as source:
            sink = receiver.open_sink(META)
            await stream_into(source, sink, lambda data: data)
            receiver.install(META, sink)

    with closing(filled(tmp_path / "sender")) as sender, closing(filled(tmp_path / "receiver")) as receiver:
        monkeypatch.setattr(rocks.shutil, "rmtree", remove)
        asyncio.run(replace_database())
    assert could_hash == [False]


@pytest.fixture
def unhashed(tmp_path):
    """The path of a table without a hash, which spans several tables of the last level."""
    with closing(RocksEngine(tmp_path)) as engine:
        engine._db.set_options({"target_file_size_base": "50000"})
        write_table(engine)
        rewrite(engine._db, EVERYTHING)
        assert len(live_tables(engine._db)) > 3
        name = write_table(engine, step=2)
    known = Checksums.load(tmp_path / "db-1").files
    del known[name]
    Checksums.create(tmp_path / "db-1", known)
    return tmp_path / "db-1" / name


@pytest.fixture
def queued(unhashed, monkeypatch):
    """The engine's background work, which the test runs itself."""
    work = []
    monkeypatch.setattr(RocksEngine, "_submit", lambda _, step: work.append(step))
    return work


def test_an_unhashed_table_is_verified_in_steps_and_hashed_after_the_last(tmp_path, unhashed, queued):
    with closing(RocksEngine(tmp_path)) as engine:
        for _ in live_tables(engine._db) - {unhashed.name}:
            engine.refresh_checksums()
            assert unhashed.name not in engine.files()
            queued.pop()()
        assert not queued and unhashed.name in engine.files()


def test_the_verification_ends_once_the_table_is_compacted_away(tmp_path, queued):
    with closing(RocksEngine(tmp_path)) as engine:
        queued.pop()()
        rewrite(engine._db, EVERYTHING)
        queued.pop()()
        assert not queued


@pytest.mark.costly
@pytest.mark.parametrize("offset", [10_000, 100_000, 200_000])
def test_corruption_is_found_in_any_step(tmp_path, unhashed, offset):
    flip(unhashed, offset)
    reported = []
    with closing(RocksEngine(tmp_path)) as engine:
        engine.on_fault = reported.append
        until(lambda: reported)
    assert isinstance(reported[0], CorruptState)
    assert unhashed.name not in Checksums.load(tmp_path / "db-1").files
