"""What a follower drops when its disk is full, or when too many of its entries wait to be applied."""

from dataclasses import replace

import pytest

from shardkv.raft.protocol import space
from shardkv.raft.protocol.messages import AppendEntries, Envelope, InstallSnapshot
from shardkv.raft.protocol.space import Space, filter_by_space
from tests.raft.protocol.roles import HEARTBEAT, commands, follower

APPEND = replace(HEARTBEAT, entries=commands(1))
CHUNK = InstallSnapshot(last_index=9, last_term=1, total=1, offset=0, data=b"x", crc=0)


def accepted(core, level=Space.ENOUGH):
    """Return what is left of an append and a snapshot chunk."""
    envelopes = [Envelope(2, 1, 1, APPEND), Envelope(2, 1, 1, CHUNK)]
    return [envelope.message for envelope in filter_by_space(envelopes, core, level)]


def test_only_a_full_disk_drops_entries_and_snapshots():
    assert accepted(follower(), Space.LOW) == [APPEND, CHUNK]
    assert accepted(follower(), Space.FULL) == [HEARTBEAT]


@pytest.mark.parametrize(("committed", "message"), [(0, APPEND), (2, APPEND), (3, HEARTBEAT)])
def test_entries_are_dropped_above_the_limit_of_unapplied_bytes(committed, message):
    core = follower(entries=commands(1, 1, 1, 1), max_unapplied_bytes=20)
    core.deliver(2, AppendEntries(4, 1, (), leader_commit=committed, read_seq=0))
    assert accepted(core) == [message, CHUNK]


@pytest.mark.parametrize(("limit", "message"), [(20, APPEND), (19, HEARTBEAT)])
def test_the_whole_log_is_limited_while_the_state_machine_is_lost(limit, message, monkeypatch):
    monkeypatch.setattr(space, "MAX_LOST_LOG_BYTES", limit)
    assert accepted(follower(entries=commands(1, 1), state_lost=True)) == [message, CHUNK]
