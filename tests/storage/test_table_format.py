"""The format of RocksDB's tables is pinned, and a table of a newer format is not taken for corruption."""

import asyncio
import struct
from pathlib import Path

import pytest
from rocksdict import BlockBasedOptions

from shardkv.raft.errors import CorruptState, NewerFormat
from shardkv.storage import database, tables
from shardkv.storage.checksums import Checksums, hash_file
from shardkv.storage.rocks import RocksEngine
from tests.storage.rocks_files import filled, reopened_after, table_of

VERSION = slice(-12, -8)  # In the footer, before the magic number.
FUTURE = 99


def set_version(table: Path) -> None:
    data = bytearray(table.read_bytes())
    data[VERSION] = struct.pack("<I", FUTURE)
    table.write_bytes(data)


def write_as_newer_rocksdb(table: Path) -> None:
    set_version(table)
    Checksums.create(table.parent, Checksums.load(table.parent).files | {table.name: hash_file(table)})


def test_tables_have_the_pinned_format_whatever_the_default_is(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def with_other_default() -> BlockBasedOptions:
        options = BlockBasedOptions()
        options.set_format_version(5)
        return options

    monkeypatch.setattr(database, "BlockBasedOptions", with_other_default)
    filled(tmp_path).close()
    assert struct.unpack("<I", table_of(tmp_path).read_bytes()[VERSION]) == (6,)


def test_a_table_of_a_newer_format_is_named_and_kept(tmp_path: Path) -> None:
    with pytest.raises(NewerFormat, match=f"format_version {FUTURE}.*rocksdict") as raised:
        reopened_after(tmp_path, write_as_newer_rocksdb)
    assert raised.value.file == str(table_of(tmp_path))


def test_a_changed_version_number_is_corruption(tmp_path: Path) -> None:
    with pytest.raises(CorruptState):
        reopened_after(tmp_path, set_version)


def test_a_version_number_that_changes_while_the_database_is_open_is_corruption(tmp_path: Path) -> None:
    filled(tmp_path).close()
    engine = RocksEngine(tmp_path)
    try:
        set_version(table_of(tmp_path))
        with pytest.raises(CorruptState):
            asyncio.run(engine.open_snapshot())  # This opens the table again.
    finally:
        engine.close()


def test_not_found_is_recognized_as_rocksdb_spells_it(tmp_path: Path) -> None:
    fault = tables.classify_error(Exception("NotFound: no MANIFEST"), tmp_path)
    assert isinstance(fault, CorruptState) and fault.reason == "no MANIFEST"
