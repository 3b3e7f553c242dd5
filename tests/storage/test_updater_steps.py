"""When the checksum updater hashes a table, with its background steps run by the test."""

import threading
from contextlib import closing, suppress
from unittest.mock import Mock

import pytest

from shardkv.storage import checksum_updater
from shardkv.storage.checksum_updater import ChecksumUpdater, HashedDatabase
from shardkv.storage.checksums import Checksums
from shardkv.storage.database import RocksOptions, open_database, rocks_options
from shardkv.storage.tables import Interrupted, live_tables


@pytest.fixture
def hashed(tmp_path, monkeypatch):
    """A database with one table, and no hashes yet."""
    monkeypatch.setattr(checksum_updater, "HASH_SLEEP_SECONDS", 0)
    with open_database(tmp_path, rocks_options(RocksOptions(), None)) as database:
        database[b"key"] = b"value"
        database.flush()
        yield HashedDatabase(database, Checksums(tmp_path, {}))


def updater_of(hashed, **arguments):
    defaults = {
        "is_enabled": True,
        "closing": threading.Event(),
        "report_fault": lambda error: error,
        "on_new_files": Mock(),
    }
    return closing(ChecksumUpdater(hashed, **defaults | arguments))


@pytest.mark.parametrize(("is_enabled", "notifications"), [(False, 0), (True, 1)])
def test_an_enabled_updater_handles_new_files_once(hashed, is_enabled, notifications):
    on_new_files = Mock()
    with updater_of(hashed, is_enabled=is_enabled, on_new_files=on_new_files) as updater:
        updater.refresh()
        updater.refresh()
    assert hashed.checksums.are_complete() is is_enabled
    assert on_new_files.call_count == notifications


@pytest.mark.parametrize(("start", "is_hashed"), [(b"key", False), (b"key\0", True)])
def test_closing_leaves_a_table_unhashed_unless_its_last_key_was_verified(hashed, start, is_hashed):
    hashed.unverified_tables = live_tables(hashed.database)
    is_closing = threading.Event()
    is_closing.set()
    with updater_of(hashed, closing=is_closing) as updater, suppress(Interrupted):
        updater.verify_unhashed_tables(lambda step: step(), start)
    assert hashed.checksums.are_complete() is is_hashed
