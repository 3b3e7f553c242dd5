"""Tests the session entries that deduplicate writes, and the exact times at which they expire."""

from itertools import combinations

import pytest

from shardkv.wire.sessions import MAX_AHEAD_MS, SessionClock, SessionEntry, used_ms_of

TTL_MS = 100
NOW_MS = 1000
SEQS = range(10)
REPLIES = {5: b"", 0: b"zero", 2: b"", 1: b"one", 3: b"three", 7: b"seven"}


def entry_with(replies, acked_below=0, used_ms=0):
    entry = SessionEntry(acked_below, used_ms)
    for seq, reply in replies.items():
        entry.add(seq, reply)
    return entry


def replies_in(entry):
    replies = {seq: entry.reply_to(seq) for seq in SEQS if entry.reply_to(seq) is not None}
    assert entry.count == len(replies)
    return replies


@pytest.mark.parametrize("replies", [{}, {2: b""}, {2: b"two"}, REPLIES])
def test_a_stored_entry_recognizes_exactly_its_writes(replies):
    stored = entry_with(replies, used_ms=NOW_MS).encode()
    assert used_ms_of(stored) == NOW_MS
    entry = SessionEntry.decode(stored)
    assert replies_in(entry) == replies
    for first, second in combinations(SEQS, 2):
        assert entry.has_none_of([first, second]) == (first not in replies and second not in replies)


def test_an_empty_reply_takes_only_the_space_of_its_number():
    assert len(entry_with({1: b""}).encode()) == len(SessionEntry().encode()) + 8


@pytest.mark.parametrize("below", [1, 2, 3, 5, 7, 8, 2**63])
def test_the_low_water_mark_drops_earlier_replies_and_never_decreases(below):
    entry = entry_with(REPLIES)
    entry.acknowledge(below)
    entry.acknowledge(below - 1)
    assert entry.acked_below == below
    assert replies_in(entry) == {seq: reply for seq, reply in REPLIES.items() if seq >= below}


@pytest.mark.parametrize("is_reversed", [False, True])
def test_merged_entries_keep_the_later_use_and_all_replies_from_the_higher_mark_on(is_reversed):
    older = entry_with({1: b"", 2: b"two", 4: b"", 5: b"five", 8: b""}, acked_below=1, used_ms=10)
    newer = entry_with({3: b"", 6: b"six", 8: b""}, acked_below=3, used_ms=20)
    merged, other = (newer, older) if is_reversed else (older, newer)
    merged.merge(other)
    assert (merged.acked_below, merged.used_ms) == (3, 20)
    assert replies_in(merged) == {3: b"", 4: b"", 5: b"five", 6: b"six", 8: b""}


@pytest.mark.parametrize(
    ("age_ms", "may_begin", "has_expired"),
    [(TTL_MS - 1, True, False), (TTL_MS, False, False), (TTL_MS + 1, False, True)],
)
def test_a_write_is_too_old_to_begin_before_its_entry_expires(age_ms, may_begin, has_expired):
    clock = SessionClock(TTL_MS)
    clock.advance(NOW_MS)  # The first timestamp is not a jump.
    clock.advance(NOW_MS - 1)  # An earlier one is ignored.
    assert clock.may_begin(NOW_MS - age_ms) == may_begin
    assert clock.has_expired(NOW_MS - age_ms) == has_expired


@pytest.mark.parametrize(("step_ms", "grace_ms"), [(TTL_MS // 2, 0), (TTL_MS // 2 + 1, TTL_MS)])
def test_a_jump_of_more_than_half_the_ttl_suspends_expiry_for_one_ttl(step_ms, grace_ms):
    clock = SessionClock(TTL_MS, NOW_MS)
    clock.advance(NOW_MS + step_ms)
    for _ in range(grace_ms):
        assert not clock.has_expired(0)
        clock.advance(clock.now_ms + 1)
    assert clock.has_expired(0)


@pytest.mark.parametrize(
    ("ahead_ms", "extension_ms"), [(-1, 0), (MAX_AHEAD_MS, MAX_AHEAD_MS), (MAX_AHEAD_MS + 1, 0)]
)
def test_a_client_whose_time_is_plausibly_ahead_keeps_its_entry_longer(ahead_ms, extension_ms):
    assert SessionClock(TTL_MS, NOW_MS).used_ms(NOW_MS + ahead_ms) == NOW_MS + extension_ms
