"""Tests what `force_single_voter` writes into the log of a replica whose group has lost its quorum."""

from dataclasses import replace
from random import Random
from unittest.mock import Mock

import pytest

from shardkv.raft.membership.recover import SKIPPED_TERMS, force_single_voter
from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.messages import Entry, EntryKind, HardState, SnapshotMeta
from shardkv.raft.wal import open_wal
from tests.raft.envelopes import known
from tests.sim.checks.durability import recover
from tests.sim.environment.disk import SimDisk, SimFile
from tests.sim.environment.virtual_time import in_virtual_time

BEFORE = replace(known({1: 11, 2: 22}), abandoned={4: 44})
ENTRIES = [Entry(1, 1, EntryKind.NOOP, b""), Entry(2, 2, EntryKind.NOOP, b"")]
APPLIED = SnapshotMeta(1, 1)


async def disk_with_log():
    disk = SimDisk(Random(1))
    wal, _ = await open_wal(disk.open(), Random(1))
    await wal.append(HardState(3, 2), ENTRIES)
    wal.close()
    return disk


async def force(disk, address="", applied=APPLIED, membership=BEFORE, **options):
    return await force_single_voter(disk.open(), Random(2), 1, 11, address, applied, membership, **options)


@pytest.mark.parametrize(("address", "expected_address"), [("", "n1"), ("new", "new")])
@in_virtual_time
async def test_the_survivor_keeps_its_log_and_abandons_all_other_members(address, expected_address):
    disk = await disk_with_log()
    assert await force(disk, address) == (3, BEFORE)
    recovered = recover(disk.kept)
    *kept, forced = recovered.entries
    assert kept == ENTRIES
    assert recovered.hard_state == HardState(3 + SKIPPED_TERMS, 1)
    assert Membership.decode(forced.data) == Membership(
        frozenset({1}), addresses={1: expected_address}, incarnations={1: 11}, abandoned={2: 22, 3: 0, 4: 44}
    )


@in_virtual_time
async def test_the_callers_command_follows_the_membership():
    disk = await disk_with_log()
    await force(disk, command=lambda entries: b"after %d" % len(entries))
    assert recover(disk.kept).entries[-1] == Entry(4, 3 + SKIPPED_TERMS, EntryKind.COMMAND, b"after 2")


@in_virtual_time
async def test_a_log_that_a_snapshot_has_replaced_continues_after_that_snapshot():
    disk = await disk_with_log()
    await force(disk, applied=SnapshotMeta(9, 5))
    (forced,) = recover(disk.kept).entries
    assert (forced.index, forced.term) == (10, 5 + SKIPPED_TERMS)


@in_virtual_time
async def test_nothing_is_written_without_an_address():
    disk = await disk_with_log()
    files = disk.files
    with pytest.raises(ValueError, match="does not have this replica's address"):
        await force(disk, membership=BEFORE.without({1}))
    assert disk.files == files


@in_virtual_time
async def test_the_log_is_closed_afterwards(monkeypatch):
    disk = await disk_with_log()
    monkeypatch.setattr(SimFile, "close", Mock())
    await force(disk)
    SimFile.close.assert_called_once()
