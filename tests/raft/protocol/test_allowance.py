"""Which entries a follower with a FULL disk stores, so that a new leader can commit its first entry."""

import pytest

from shardkv.raft.protocol.allowance import FREE_SPACE_DIVISOR, MIN_ALLOWANCE_BYTES, FullDiskAllowance
from shardkv.raft.protocol.messages import AppendEntries, Entry, EntryKind, Envelope, InstallSnapshot
from shardkv.raft.protocol.space import Space, filter_by_space
from tests.raft.protocol.roles import commands, follower


class FullFollower:
    """A follower that has two entries of term 1."""

    def __init__(self, free_bytes=0, **options):
        self.core = follower(entries=commands(1, 1), **options)
        self.allowance = FullDiskAllowance()
        self.allowance.free_bytes = free_bytes

    def filter(self, term, message):
        return list(filter_by_space([Envelope(2, 1, term, message)], self.core, Space.FULL, self.allowance))

    def receive(self, *entries, term=2, previous=(2, 1), commit=0):
        """Return the index and the term at which the log ends afterwards."""
        (envelope,) = self.filter(term, AppendEntries(*previous, entries, commit, 0))
        self.core.step(envelope)
        self.core.work()
        return self.core.log.last_index, self.core.log.last_term


def command(index, term, size=10):
    return Entry(index, term, EntryKind.COMMAND, bytes(size))


def no_op(index, term=2):
    return Entry(index, term, EntryKind.NOOP, b"")


def test_the_entries_up_to_the_first_of_the_leader_are_stored_and_no_later_one():
    full = FullFollower()
    assert full.receive(command(3, 1), no_op(4), command(5, 2)) == (4, 2)
    assert full.core.sent[-1].message.match_index == 4
    assert full.receive(command(5, 2), previous=(4, 2)) == (4, 2)
    assert full.receive(no_op(5), previous=(4, 2)) == (4, 2)


def test_committed_entries_are_stored_too():
    assert FullFollower().receive(command(3, 1), no_op(4), commit=3) == (4, 2)


def test_nothing_is_stored_for_a_leader_that_has_committed_without_this_follower():
    full = FullFollower()
    full.receive(previous=(4, 2), commit=3)
    assert full.receive(command(3, 1), no_op(4), commit=4) == (2, 1)
    assert full.receive(command(3, 1), no_op(4), commit=3) == (2, 1), "a delayed append changes nothing"
    assert full.receive(command(3, 1), no_op(4), no_op(5, 3), term=3, commit=4) == (5, 3)


@pytest.mark.parametrize(
    ("free_bytes", "limit"),
    [(0, MIN_ALLOWANCE_BYTES), (2 * FREE_SPACE_DIVISOR * MIN_ALLOWANCE_BYTES, 2 * MIN_ALLOWANCE_BYTES)],
)
def test_the_stored_bytes_are_limited_by_the_free_space(free_bytes, limit):
    assert FullFollower(free_bytes).receive(command(3, 1, limit), no_op(4)) == (4, 2)
    assert FullFollower(free_bytes).receive(command(3, 1, limit + 1), no_op(4)) == (2, 1)


def test_the_limit_covers_all_terms_but_never_an_entry_without_data():
    full = FullFollower(2 * FREE_SPACE_DIVISOR * MIN_ALLOWANCE_BYTES)
    assert full.receive(command(3, 1, 2 * MIN_ALLOWANCE_BYTES), no_op(4)) == (4, 2)
    assert full.receive(command(5, 2, 1), no_op(6, 3), term=3, previous=(4, 2)) == (4, 2)
    full.allowance.free_bytes = 0
    assert full.receive(no_op(5, 4), term=4, previous=(4, 2)) == (5, 4)


def test_rejected_repeated_and_outdated_appends_do_not_use_up_the_limit():
    full = FullFollower()
    half = MIN_ALLOWANCE_BYTES // 2
    assert full.receive(command(4, 1, half), previous=(3, 1)) == (2, 1)
    for _ in range(2):
        assert full.receive(command(3, 1, half)) == (3, 1)
    assert full.receive(command(4, 1, half), term=1, previous=(3, 1)) == (3, 1)
    assert full.receive(command(4, 1, half), no_op(5), previous=(3, 1)) == (5, 2)


def test_an_append_may_begin_with_compacted_entries():
    full = FullFollower()
    full.receive(term=1, commit=2)
    full.core.compact(2)
    compacted = command(1, 1, 2 * MIN_ALLOWANCE_BYTES), command(2, 1)
    assert full.receive(*compacted, no_op(3), previous=(0, 0), commit=2) == (3, 2)


def test_a_conflicting_entry_is_replaced():
    assert FullFollower().receive(no_op(2), previous=(1, 1)) == (2, 2)


def test_a_full_follower_drops_snapshot_chunks():
    chunk = InstallSnapshot(last_index=9, last_term=1, total=1, offset=0, data=b"x", crc=0)
    assert FullFollower().filter(2, chunk) == []
