"""A table's way from its writer, through the staging directory, into a database."""

import asyncio
import os
from contextlib import closing

import pytest

from shardkv.raft.errors import CorruptState
from shardkv.storage import sst
from shardkv.storage.database import RocksOptions, open_database, rocks_options
from shardkv.storage.sst import SstWriter, TableStage, ingest_file, read_pairs


def build(pairs):
    with closing(SstWriter(rocks_options(RocksOptions(), None))) as writer:
        writer.add(pairs)
        return writer.finish()


def test_a_writer_without_pairs_makes_no_table():
    assert build({}) is None


def test_a_stored_table_is_synced_in_full_and_that_file_moves_into_the_database(tmp_path, monkeypatch):
    synced_sizes = []
    monkeypatch.setattr(sst, "sync_file", lambda file: synced_sizes.append(os.fstat(file).st_size))
    stage = TableStage(tmp_path / "tables")
    table = build({b"key": b"value"})
    digest = asyncio.run(stage.store(table))
    assert synced_sizes == [len(table.data)]
    with open_database(tmp_path / "db", rocks_options(RocksOptions(), None)) as database:
        ingest_file(database, stage.take_file(table._replace(hash=digest)))
        assert database[b"key"] == b"value"
    assert list((tmp_path / "tables").iterdir()) == []
    stage.clear()
    assert not (tmp_path / "tables").exists()


def test_reading_a_table_does_not_take_a_corrupt_block_for_its_end():
    table = build({b"b": bytes(5000), b"c": b"middle" + bytes(5000), b"d": bytes(5000)})
    corrupt = table._replace(data=table.data.replace(b"middle", b"MIDDLE"))
    with pytest.raises(CorruptState):
        list(read_pairs(corrupt))
