"""Timestamps of log entries: a wrong wall clock affects no other entries, and its own entries still get the
right time.
"""

from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shardkv.raft.protocol.clock import SLEW, ReplicatedClock
from shardkv_addons.backup.history.entry_times import TOLERANCE_MS, EntryTimes
from tests.addons.backup.archived_logs import time_of
from tests.helpers.cases import examples

START = 1_700_000_000_000
HOUR = 3_600_000
QUARTER = 900_000


def log(*terms: tuple[int, int, int], step: int = 1000, clock: int = START) -> tuple[EntryTimes, list[int]]:
    """Build a log, and return its timestamps and the true times.

    Each term is its number of entries, the error of its leader's wall clock, and the milliseconds for which the
    group was idle before.
    """
    moments, truth, now = EntryTimes(), [], START
    for term, (entries, wrong, slept) in enumerate(terms, 1):
        now += slept
        for _ in range(entries):
            now, clock = now + step, clock + step
            truth.append(now)
            moments.add(len(truth), term, clock, now + wrong)
    return moments, truth


def assert_close(moments: EntryTimes, truth: list[int], tolerance: int = TOLERANCE_MS) -> None:
    for index, true in enumerate(truth, 1):
        assert abs(time_of(moments, index) - true) <= tolerance, index


def test_correct_clocks_are_used_unchanged() -> None:
    moments, truth = log((50, 0, 0), (50, 3, 700), (50, -4, 9000))
    assert [time_of(moments, 1), time_of(moments, 60)] == [truth[0], truth[59] + 3]
    for index in (1, 49, 50, 51, 100, 101, 150):
        assert moments.last_entry_at(time_of(moments, index)) == index
        assert moments.last_entry_at(time_of(moments, index) - 1) == index - 1


@pytest.mark.parametrize("wrong", [2 * HOUR, -2 * HOUR, 365 * 24 * HOUR])
@pytest.mark.parametrize("at", [1, 2, 10, 19, 20])
@pytest.mark.parametrize("count", [1, 3])
def test_an_entry_stamped_hours_off_hides_no_other_and_keeps_its_order(wrong: int, at: int, count: int) -> None:
    moments, truth = EntryTimes(), []
    for n in range(1, 21):
        truth.append(START + 1000 * n)
        moments.add(n, 1, truth[-1], truth[-1] + (wrong if at <= n < at + count else 0))
    assert_close(moments, truth)
    for index, true in enumerate(truth, 1):
        assert moments.last_entry_at(true) == index


@pytest.mark.parametrize("wrong", [QUARTER, -QUARTER, 2 * HOUR])
@pytest.mark.parametrize("sizes", [(40, 40, 40), (3, 500, 2), (500, 1, 500), (1, 1, 1), (40, 40, 40, 40, 40)])
def test_a_leader_whose_clock_is_wrong_for_its_whole_term_is_corrected(
    wrong: int, sizes: tuple[int, ...]
) -> None:
    moments, truth = log(*((size, wrong if n % 2 else 0, 500) for n, size in enumerate(sizes)))
    assert_close(moments, truth, TOLERANCE_MS + 500 * len(sizes))
    assert moments.last_entry_at(truth[-1]) == len(truth) and moments.last_entry_at(truth[0]) == 1


@pytest.mark.parametrize("wrong", [QUARTER, -QUARTER])
def test_the_last_leader_is_corrected_by_the_other_clocks_at_archive_time(wrong: int) -> None:
    moments, truth = log((40, 0, 0), (40, wrong, 0))
    moments.anchor(truth[-1] + 500, truth[-1] + 500)
    assert_close(moments, truth)
    assert moments.last_entry_at(truth[-1]) == 80


@pytest.mark.parametrize("wrong", [QUARTER, -QUARTER])
def test_the_first_leader_is_corrected_by_the_time_of_the_backup(wrong: int) -> None:
    moments = EntryTimes()
    moments.anchor(START, START)
    truth = [START + 1000 * n for n in range(1, 81)]
    for n, true in enumerate(truth, 1):
        moments.add(n, 1 + n // 41, true, true + (wrong if n <= 40 else 0))
    assert_close(moments, truth)


@pytest.mark.parametrize("wrong", [2 * HOUR, -2 * HOUR])
def test_first_entries_of_a_clock_that_was_corrected_later_get_the_right_time(wrong: int) -> None:
    """The group's own time is wrong at first, too."""
    moments, truth = EntryTimes(), [START + 1000 * n for n in range(1, 101)]
    for n, true in enumerate(truth, 1):
        moments.add(n, 1, true + wrong, true + (wrong if n <= 5 else 0))
    assert_close(moments, truth)
    assert moments.last_entry_at(truth[6]) == 7


def test_a_first_leader_that_is_ahead_for_its_whole_term_is_corrected_by_those_after() -> None:
    moments, truth = EntryTimes(), [START + 1000 * n for n in range(1, 101)]
    for n, true in enumerate(truth, 1):
        moments.add(n, 1 + n // 34, true + QUARTER, true + (QUARTER if n < 34 else 0))
    assert_close(moments, truth)


@pytest.mark.parametrize("slept", [HOUR, 24 * HOUR])
def test_an_idle_period_is_not_mistaken_for_a_wrong_clock(slept: int) -> None:
    """The group's time stood still while it had no leader."""
    moments, truth = log((40, 0, 0), (40, 0, slept), (40, 0, 0))
    assert_close(moments, truth)
    assert moments.last_entry_at(truth[40] - 1) == moments.last_entry_at(truth[39]) == 40
    last, _ = log((40, 0, 0), (1, 0, slept))
    assert last.last_entry_at(START + 40_000 + slept // 2) == 40, "this also holds if only one entry follows"


def test_a_forward_jump_of_the_group_time_is_not_mistaken_for_a_wrong_clock() -> None:
    """The group was down for an hour and made a few writes. Then a client brought it the time of other
    groups.
    """
    moments, truth = EntryTimes(), []
    for n in range(1, 121):
        true = START + 1000 * n + (HOUR if n > 40 else 0)
        truth.append(true)
        moments.add(n, 1 if n <= 40 else 2, true - (HOUR if 40 < n <= 80 else 0), true)
    assert_close(moments, truth)


@settings(max_examples=examples(100), deadline=None)
@given(st.data())
def test_a_few_wrong_timestamps_do_not_change_those_of_other_entries(data: st.DataObject) -> None:
    count = data.draw(st.integers(3, 200))
    wrong = data.draw(
        st.dictionaries(st.integers(1, count), st.integers(-(10**9), 10**9), max_size=min(15, (count - 1) // 2))
    )
    moments = EntryTimes()
    for n in range(1, count + 1):
        moments.add(n, 1, START + 100 * n, START + 100 * n + wrong.get(n, 0))
    for n in range(1, count + 1):
        if n not in wrong:
            assert time_of(moments, n) == START + 100 * n


# ---- After an outage, the group's time lags behind the wall clock until it catches up

OUTAGE = 78_000


def times_of(samples: list[tuple[int, int, int]]) -> tuple[EntryTimes, list[int]]:
    """Build a log with correct wall clocks. A sample is a term, the ms since the one before, and the lag."""
    times, truth, now = EntryTimes(), [], START
    times.anchor(now, now)
    for term, elapsed, lag in samples:
        now += elapsed
        truth.append(now)
        times.add(len(truth), term, now - lag, now)
    times.anchor(now + 10_000 - samples[-1][2], now + 10_000)
    return times, truth


@pytest.mark.parametrize("lag_after", [0, OUTAGE // 2])
@pytest.mark.parametrize("new_leader", [0, 1])
@pytest.mark.parametrize(("before", "after"), [(5, 1), (1, 5), (40, 3), (40, 15), (40, 40)])
def test_writes_after_the_group_has_caught_up_keep_their_time(before, after, new_leader, lag_after) -> None:
    """They were once dated later by the length of the outage, so a restore of the latest time lacked them."""
    samples = [(1, 1000, 0), (2, OUTAGE, OUTAGE), (3, 1000, OUTAGE), *[(4, 1000, OUTAGE)] * before]
    times, truth = times_of(samples + [(4 + new_leader, 1000, lag_after)] * after)
    assert_close(times, truth, tolerance=0)


@pytest.mark.parametrize("elapsed", [30_000, 150_000, 600_000])
def test_rare_writes_keep_their_time_while_the_group_catches_up_slowly(elapsed: int) -> None:
    lags = [HOUR - int(SLEW * elapsed * number) for number in range(1, 41)]
    times, truth = times_of([(1, 1000, 0), (2, HOUR, HOUR), *[(2, elapsed, lag) for lag in lags]])
    assert_close(times, truth, tolerance=0)


@pytest.mark.parametrize("lag", [0, OUTAGE])
@pytest.mark.parametrize("wrong", [30_000, -30_000])
@pytest.mark.parametrize("at", [2, 3])
def test_a_wrong_entry_between_rare_writes_is_no_jump(lag: int, wrong: int, at: int) -> None:
    times, truth = EntryTimes(), [START + 60_000 * n for n in range(1, 6)]
    for n, true in enumerate(truth, 1):
        times.add(n, 1, true - lag, true + wrong * (n == at))
    assert_close(times, truth, tolerance=0)


@pytest.mark.costly
@pytest.mark.parametrize("seed", range(20))
def test_with_correct_clocks_every_entry_keeps_its_time(seed: int) -> None:
    """The real clocks of successive leaders stamp rare and frequent writes, through outages and jumps."""
    rng = Random(seed)
    for _ in range(25):
        times, truth, now = EntryTimes(), [], [START]
        applied_ms = START
        times.anchor(START, START)
        for term in range(1, rng.randint(2, 7)):
            without_leader = rng.choice([500, 500, 5000, OUTAGE, HOUR]) * rng.uniform(0.5, 2)
            now[0] += int(without_leader)
            clock = ReplicatedClock(lambda now=now: now[0], lambda now=now: now[0] / 1000)
            for _ in range(rng.choice([1, 2, 5, 40])):
                now[0] += rng.choice([10, 1000, 150_000])
                client_ms = rng.choice([0] * 6 + [now[0], now[0] - rng.randrange(OUTAGE)])
                applied_ms = clock.stamp_ms(applied_ms, client_ms)
                truth.append(now[0])
                times.add(len(truth), term, applied_ms, now[0])
        now[0] += 10_000
        times.anchor(clock.now_ms(applied_ms), now[0])
        assert times.last_entry_at(now[0]) == len(truth)
        assert_close(times, truth, tolerance=0)


@pytest.mark.parametrize("entries", [1, 4, 40])
def test_a_jump_does_not_let_a_leader_that_is_ahead_outvote_the_watermark(entries: int) -> None:
    times, truth = EntryTimes(), [START + OUTAGE + 1000 * n for n in range(1, 2 * entries + 1)]
    times.anchor(START, START)
    for n, true in enumerate(truth, 1):
        lag = OUTAGE if n <= entries else 0
        times.add(n, 1, true - lag, true + QUARTER)
    watermark_ms = truth[-1] + 1000
    times.anchor(watermark_ms, watermark_ms)
    assert times.last_entry_at(watermark_ms) == len(truth)


def test_a_watermark_that_is_behind_does_not_outvote_the_backup_and_a_leader() -> None:
    times, truth = EntryTimes(), [START + OUTAGE + 1000 * n for n in range(1, 6)]
    times.anchor(START, START)
    for n, true in enumerate(truth, 1):
        times.add(n, 1, true - OUTAGE, true)
    times.anchor(truth[-1] - OUTAGE, truth[-1] - QUARTER)
    assert_close(times, truth, tolerance=0)


@pytest.mark.parametrize("entries", [1, 40])
def test_writes_between_two_outages_of_the_same_length_keep_their_time(entries: int) -> None:
    first_outage = [(1, 1000, 0), (2, OUTAGE, OUTAGE), (3, 1000, OUTAGE)]
    times, truth = times_of([*first_outage, *[(4, 1000, 0)] * entries, (5, OUTAGE, OUTAGE)])
    assert_close(times, truth, tolerance=0)


def test_a_leader_that_is_ahead_loses_no_write_if_the_group_lagged_at_the_backup() -> None:
    times = EntryTimes()
    times.anchor(START - HOUR, START)
    times.add(1, 1, START + 1000, START + 1000 + QUARTER)
    times.anchor(START + 2000, START + 2000)
    assert time_of(times, 1) == START + 1000
