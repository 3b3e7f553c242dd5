"""A reader by time gets every change of its period, or learns of the gap, even if a clock was set back."""

from random import Random

import pytest

from shardkv.state import commands
from shardkv.state.change_log import MINUTE_MS
from shardkv.state.machine import ShardMachine
from shardkv.wire.kv.features import Feature
from tests.sim.checks.change_log_rules import check_change_log
from tests.state.logged_writes import RETAINED
from tests.state.retaining_group import NOTHING, NOW_MS, START_MS, Group

LEVEL = Feature.SLICE_DATES.level
FULL_SLICE = 10_000  # A value of this size ends its slice.
BOTH_LEVELS = pytest.mark.parametrize(("level", "covered_from_ms"), [(LEVEL - 1, 51), (LEVEL, 101)])


def restart(group):
    group.machine = ShardMachine(1, group.machine.engine)
    group.log = group.machine.change_log


@BOTH_LEVELS
@pytest.mark.parametrize("first_bytes", [0, FULL_SLICE], ids=["within a slice", "between two slices"])
def test_a_trim_reports_the_changes_from_before_the_clock_was_set_back(level, covered_from_ms, first_bytes):
    group = Group(level)
    group.put(b"a/1", first_bytes, wall_ms=100)
    group.put(b"a/2", wall_ms=40)
    restart(group)
    group.put(b"a/3", FULL_SLICE, wall_ms=50)
    group.put(b"a/4", FULL_SLICE, wall_ms=200)
    group.apply(commands.trim_changes(15_000))
    assert group.logged_keys() == [b"a/4"]
    assert group.log.reader.covered_from_ms(RETAINED, NOW_MS) == START_MS + covered_from_ms


@BOTH_LEVELS
def test_a_slice_that_ends_after_the_clock_was_set_back_has_the_date_of_its_row(level, covered_from_ms):
    group = Group(level)
    group.put(b"a/1", wall_ms=100)
    group.apply(commands.trim_changes(0), wall_ms=50)
    assert group.log.reader.covered_from_ms(RETAINED, NOW_MS) == START_MS + covered_from_ms


def test_a_search_does_not_skip_a_change_from_before_the_clock_was_set_back():
    group = Group(LEVEL)
    group.put(b"a/1", wall_ms=10)
    group.put(b"a/2", wall_ms=100)
    for wall_ms in 20, 30, 40:
        group.put(b"a/3", FULL_SLICE, wall_ms=wall_ms)
    assert group.log.reader.index_before(START_MS + 60) == 0


def test_a_clock_that_ran_ahead_dates_only_its_own_slice_and_leaves_no_lasting_gap():
    group = Group(LEVEL)
    group.put(b"a/1", wall_ms=10**9)
    for wall_ms in 20, 30, 40:
        group.put(b"a/%d" % wall_ms, FULL_SLICE, wall_ms=wall_ms)
    assert [each.wall_ms - START_MS for each in group.log.state.slices] == [10**9, 30, 40]
    group.apply(commands.trim_changes(25_000))
    assert group.log.reader.covered_from_ms(RETAINED, NOW_MS) == START_MS + 31


@pytest.mark.parametrize("dates", [(10**9 + 1, 30, 40), (30, 40, 10**9 + 1)])
def test_more_slices_from_a_clock_that_ran_ahead_do_not_hide_the_rest_of_the_log(dates):
    group = Group(LEVEL)
    for wall_ms in (10**9, *dates):
        group.put(b"a/%d" % wall_ms, FULL_SLICE, wall_ms=wall_ms)
    group.apply(commands.trim_changes(35_000))
    assert group.log.reader.covered_from_ms(RETAINED, NOW_MS) == START_MS + 31


def test_a_gap_is_reported_although_all_remaining_slices_are_from_a_clock_that_was_set_back():
    group = Group(LEVEL)
    for wall_ms in 100, 40, 50:
        group.put(b"a/%d" % wall_ms, FULL_SLICE, wall_ms=wall_ms)
    group.apply(commands.trim_changes(15_000))
    assert group.log.reader.covered_from_ms(RETAINED, NOW_MS) == START_MS + 101


@pytest.mark.parametrize("seed", range(5))
def test_under_any_clock_a_row_is_found_or_dated_before_the_trimmed_time(seed):
    rng, group = Random(seed), Group(LEVEL, max_bytes=100_000)
    dates, at_ms, wall_ms = {}, 0, 0
    for _ in range(100):
        at_ms += rng.choice([1, 1, MINUTE_MS // 4])
        wall_ms += rng.choice([10, 10, 10, 10, 200, -150])
        command = rng.choice([None, None, None, None, NOTHING, commands.trim_changes(rng.randrange(5000))])
        if command is None:
            group.put(b"a/1", rng.choice([0, 0, 0, 1000]), at_ms=at_ms, wall_ms=wall_ms)
            dates[group.machine.applied.index] = START_MS + wall_ms
        else:
            group.apply(command, at_ms=at_ms, wall_ms=wall_ms)
        if rng.random() < 0.1:
            restart(group)
        check_change_log(group.machine)
        state = group.log.state
        assert all(date < state.base_wall_ms for index, date in dates.items() if index <= state.base)
        since_ms = START_MS + wall_ms - rng.randrange(300)
        after = group.log.reader.index_before(since_ms)
        assert all(date < since_ms for index, date in dates.items() if state.base < index <= after)


def test_an_entry_that_writes_after_its_own_commit_stops_the_replica(monkeypatch):
    group = Group(LEVEL)
    apply_frame = group.machine._apply_frame

    def apply_twice(data):
        apply_frame(data)
        group.log.end_entry(group.log.entry.index, START_MS)
        return apply_frame(data)

    monkeypatch.setattr(group.machine, "_apply_frame", apply_twice)
    with pytest.raises(AssertionError, match="an entry has only one row"):
        group.put(b"a/1")
