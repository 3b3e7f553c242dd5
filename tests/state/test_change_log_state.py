"""When the change log updates its stored state: its terms, its minutes, and the dates of its slices."""

from unittest import mock

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.raft.protocol.messages import Entry, EntryKind
from shardkv.state import layout
from shardkv.state.change_log import MINUTE_MS
from shardkv.wire.kv.features import Feature
from tests.state.retaining_group import NOTHING, START_MS, Group, row_bytes

DATED = Feature.SLICE_DATES.level
FULL_SLICE_BYTES = 10_000  # A value of this size ends its slice.


def spy_on_writes(group):
    engine = group.machine.engine
    return mock.patch.object(engine, "write", wraps=engine.write)


def stored_states(write):
    """The log's state in each engine write that has stored it, by the applied index of that write."""
    return {
        applied.index: pb.ChangeLogState.FromString(changes[layout.CHANGE_LOG])
        for (_, changes, applied), _ in write.call_args_list
        if layout.CHANGE_LOG in changes
    }


def test_a_new_term_is_stored_with_its_first_entry_and_not_before():
    group = Group()
    with spy_on_writes(group) as write:
        group.apply(NOTHING, term=2)
    assert {index: state.terms[-1].term for index, state in stored_states(write).items()} == {3: 2}


def test_a_log_that_is_turned_off_and_on_counts_its_minutes_from_then():
    group = Group(DATED)
    group.retain(at_ms=10)
    group.retain(b"a/", at_ms=20)
    assert (group.log.state.minute, group.log.state.minute_ms) == (1, START_MS + 20)


def test_an_entry_without_a_wall_time_begins_no_minute():
    group = Group()
    group.put(b"a/1")
    group.machine.clock.advance(START_MS + MINUTE_MS)
    group.machine.apply([Entry(4, 2, EntryKind.NOOP, b"")])
    assert group.log.state.minute == 1
    group.apply(NOTHING, at_ms=MINUTE_MS, term=2)
    assert group.log.state.minute == 2


@pytest.mark.parametrize(
    ("level", "dates_ms", "peaks_ms"),
    [
        (DATED, [10, 20, 30], []),
        (DATED, [10, 10, 10], []),
        (DATED, [10, 9], [10]),
        (DATED, [10, 9, 10, 9], [10]),
        (DATED, [10, 9, 11, 9], [10, 11]),
        (DATED - 1, [10, 9], []),
    ],
)
def test_a_small_row_rewrites_the_state_only_if_the_clock_steps_back_from_a_new_peak(level, dates_ms, peaks_ms):
    group = Group(level)
    with spy_on_writes(group) as write:
        for wall_ms in dates_ms:
            group.put(b"a/1", wall_ms=wall_ms)
    assert [state.peak_wall_ms - START_MS for state in stored_states(write).values()] == peaks_ms


def test_a_row_that_exactly_fills_the_log_does_not_rewrite_the_state():
    group = Group(max_bytes=row_bytes(20_000) + row_bytes(0))
    group.put(b"a/1", 20_000)
    with spy_on_writes(group) as write:
        group.put(b"a/2")
    assert not stored_states(write)


@pytest.mark.parametrize("key", [b"a/2", b"b"], ids=["with a row", "without rows"])
def test_a_slice_is_not_dated_by_a_row_of_the_slice_before_it(key):
    group = Group(DATED)
    group.put(b"a/1", FULL_SLICE_BYTES, wall_ms=100)
    group.put(key, wall_ms=40)
    group.apply(NOTHING, at_ms=MINUTE_MS, wall_ms=50)
    assert [each.wall_ms - START_MS for each in group.log.state.slices] == [100, 50]
