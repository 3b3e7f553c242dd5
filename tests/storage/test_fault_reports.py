"""How RocksDB's errors become typed errors, and which of them reach the engine's owner."""

import errno
import os
from pathlib import Path
from unittest.mock import Mock

import pytest
from rocksdict import DbClosedError

from shardkv.raft.errors import CorruptState, NewerFormat
from shardkv.storage.database import TABLE_FORMAT_VERSION
from shardkv.storage.tables import FaultReporter, classify_error, is_in_use

DIRECTORY = Path("/data/db-1")
TABLE = "/data/db-1/000009.sst"
EIO = os.strerror(errno.EIO)


def unsupported_format(version):
    return Exception(f"Corruption: Corrupt or unsupported format_version: {version} in {TABLE}")


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (f"Corruption: checksum mismatch in {TABLE} offset 7", "a block at byte 7 does not match its checksum"),
        (f"Corruption: checksum mismatch in {TABLE}", "a block does not match its checksum"),
        (f"IO error: While pread offset 7: {TABLE}: {EIO}", f"the disk cannot read the file at byte 7: {EIO}"),
        (f"IO error: While open: {TABLE}: No such file or directory", "the file is missing"),
        (f"Corruption: Bad table magic number in {TABLE}", "Bad table magic number"),
    ],
)
def test_corruption_names_its_file_and_has_a_plain_reason(text, reason):
    fault = classify_error(Exception(text), DIRECTORY)
    assert isinstance(fault, CorruptState)
    assert (fault.file, fault.reason) == (TABLE, reason)


def test_corruption_without_details_names_the_database_and_keeps_its_text():
    fault = classify_error(Exception("Corruption"), DIRECTORY)
    assert (fault.file, fault.reason) == (str(DIRECTORY), "Corruption")


@pytest.mark.parametrize(
    ("text", "number"),
    [
        (f"IO error: While appending to file: {TABLE}: {EIO}", errno.EIO),
        (f"IO error: While appending to file: {TABLE}: No space left on device", errno.ENOSPC),
        (f"IO error: While open a file for random read: {TABLE}: Too many open files", errno.EMFILE),
    ],
)
def test_a_failed_write_or_a_lack_of_resources_is_not_corruption(text, number):
    fault = classify_error(Exception(text), DIRECTORY)
    assert isinstance(fault, OSError)
    assert fault.errno == number


def test_only_a_version_above_ours_is_a_newer_format():
    assert isinstance(classify_error(unsupported_format(TABLE_FORMAT_VERSION), DIRECTORY), CorruptState)
    assert isinstance(classify_error(unsupported_format(TABLE_FORMAT_VERSION + 1), DIRECTORY), NewerFormat)


def test_a_database_is_in_use_if_any_process_holds_its_lock():
    assert is_in_use(Exception("IO error: While lock file: /data/db-1/LOCK: Resource temporarily unavailable"))
    assert is_in_use(Exception("IO error: lock hold by current process"))
    assert not is_in_use(Exception("Corruption: block checksum mismatch"))


@pytest.mark.parametrize("bug", [ValueError("Corruption"), DbClosedError("closed")])
def test_a_bug_is_not_reported_as_a_fault_of_the_disk(bug):
    reporter = FaultReporter()
    reporter.on_fault = Mock()
    assert reporter.report(bug, DIRECTORY) is bug
    reporter.on_fault.assert_not_called()


def test_an_owner_gets_the_first_earlier_fault_and_all_later_ones_until_it_unsubscribes():
    reporter = FaultReporter()
    faults = []
    first = reporter.report(OSError("first"), DIRECTORY)
    reporter.report(OSError("second"), DIRECTORY)
    reporter.on_fault = faults.append
    third = reporter.report(OSError("third"), DIRECTORY)
    reporter.on_fault = None
    reporter.report(OSError("fourth"), DIRECTORY)
    assert faults == [first, third]
