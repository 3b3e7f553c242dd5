"""The boundaries of the change buffer: what it evicts, where a page ends, and which watchers a change wakes."""

import pytest

from shardkv.raft.protocol.messages import Entry, EntryKind, SnapshotMeta
from shardkv.state import change_buffer
from shardkv.state.change_buffer import (
    EVENT_BYTES,
    ChangeBuffer,
    ChangesGone,
    RangeRestored,
    ShardArrived,
    partition_ranges,
)

CAPACITY = 16  # The number of shard events that fit into the buffer in these tests.
ALL_KEYS = [(b"", b"")]


@pytest.fixture(autouse=True)
def small_buffer(monkeypatch):
    monkeypatch.setattr(change_buffer, "MAX_BUFFER_BYTES", CAPACITY * EVENT_BYTES)


def append_entry(buffer, *items, term=1):
    """Append the next entry. Each item is a key that it writes, or a shard event."""
    index = buffer.last + 1
    for item in items:
        if isinstance(item, bytes):
            buffer.append_writes(index, 0, [([item], [b"1"])], 0)
        else:
            buffer.append_event(index, 0, item)
    buffer.advance([Entry(index, term, EntryKind.COMMAND, b"")])


def buffer_of(*items):
    """A buffer with one entry for each item."""
    buffer = ChangeBuffer(SnapshotMeta(0, 1))
    for item in items:
        append_entry(buffer, item)
    return buffer


def arrivals(count):
    return [ShardArrived(b"", b"", shard, 1) for shard in range(1, count + 1)]


# ---- Eviction


def test_a_buffer_that_overflows_evicts_its_oldest_eighth():
    assert buffer_of(*arrivals(CAPACITY)).base == 0
    buffer = buffer_of(*arrivals(CAPACITY + 1))
    assert buffer.base == 2
    assert buffer.arrival_index(3, 1) == 3
    with pytest.raises(ChangesGone):
        buffer.arrival_index(2, 1)


def test_a_summary_does_not_skip_evicted_entries_silently():
    events = arrivals(CAPACITY + 1)
    buffer = buffer_of(*events)
    assert buffer.summary_after(buffer.base).events == events[buffer.base :]
    with pytest.raises(ChangesGone):
        buffer.summary_after(buffer.base - 1)


def test_elections_do_not_grow_the_buffer_without_bound():
    buffer = buffer_of()
    for term, event in enumerate(arrivals(3 * CAPACITY), 1):
        append_entry(buffer, event, term=term)
    assert buffer.term_of(buffer.base) == buffer.base
    assert len(buffer._terms) <= CAPACITY + 1


def test_a_buffer_counts_as_full_above_three_quarters_of_its_limit():
    assert not buffer_of(*arrivals(12)).is_full
    assert buffer_of(*arrivals(13)).is_full


def test_a_page_of_the_change_log_evicts_nothing():
    page = ChangeBuffer.for_page(0, 1, [(0, 1)])
    page.append_writes(1, 0, [([b"a"], [b"1"])], size=2 * CAPACITY * EVENT_BYTES)
    assert page.changes_after(ALL_KEYS, 0, 0, 100).changes == [(1, b"a", b"1")]


# ---- Pages


def test_a_full_page_still_has_all_items_of_its_last_entry():
    buffer = buffer_of()
    append_entry(buffer, b"a", b"b")
    append_entry(buffer, b"c")
    page = buffer.changes_after(ALL_KEYS, 0, 0, max_bytes=1)
    assert (page.changes, page.upto) == ([(1, b"a", b"1"), (1, b"b", b"1")], 1)


def test_the_changes_of_two_terms_are_on_separate_pages():
    buffer = buffer_of(b"a")
    append_entry(buffer, b"b", term=2)
    assert buffer.changes_after(ALL_KEYS, 0, 0, 100).changes == [(1, b"a", b"1")]
    assert buffer.changes_after(ALL_KEYS, 1, 0, 100).changes == [(2, b"b", b"1")]


@pytest.mark.parametrize(("end", "keys", "upto"), [(b"m", [b"a", b"b"], 3), (b"n", [b"a"], 2)])
def test_a_page_ends_at_an_event_only_if_that_ends_a_watched_range(end, keys, upto):
    buffer = buffer_of(b"a", RangeRestored(b"m", b""), b"b")
    page = buffer.changes_after([(b"a", end)], 0, 0, 100)
    assert [key for _, key, _ in page.changes] == keys
    assert page.upto == upto


def test_a_page_without_ranges_has_no_changes():
    assert buffer_of(b"a").changes_after([], 0, 0, 100).changes == []


@pytest.mark.parametrize(
    ("watched", "hole", "remaining", "removed"),
    [
        ((b"a", b"c"), (b"c", b"e"), [(b"a", b"c")], []),
        ((b"a", b"e"), (b"c", b"e"), [(b"a", b"c")], [(b"c", b"e")]),
        ((b"c", b"g"), (b"c", b"e"), [(b"e", b"g")], [(b"c", b"e")]),
        ((b"", b""), (b"c", b"e"), [(b"", b"c"), (b"e", b"")], [(b"c", b"e")]),
        ((b"", b""), (b"c", b""), [(b"", b"c")], [(b"c", b"")]),
    ],
)
def test_a_watched_range_keeps_its_pieces_outside_a_hole(watched, hole, remaining, removed):
    assert partition_ranges([watched], RangeRestored(*hole)) == (remaining, removed)


# ---- Waking watchers


@pytest.mark.parametrize(
    ("start", "end", "is_woken"),
    [(b"a", b"b", False), (b"b", b"c", True), (b"d", b"e", True), (b"e", b"m", False), (b"e", b"n", True)],
)
def test_a_watcher_is_woken_only_by_keys_and_events_in_its_ranges(start, end, is_woken):
    summary = buffer_of(b"d", b"b", RangeRestored(b"m", b"")).summary_after(0)
    assert summary.affects([(start, end)]) == is_woken
