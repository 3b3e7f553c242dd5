"""Dates logs that real `ReplicatedClock`s have stamped, through restarts and steps of the wall clocks."""

from random import Random

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.raft.protocol.clock import ReplicatedClock
from shardkv_addons.backup.history.entry_times import TOLERANCE_MS, EntryTimes, Reading
from shardkv_addons.backup.history.log_samples import LogSamples, Sample
from tests.addons.backup.archived_logs import time_of

START = 1_700_000_000_000
HOUR = 3_600_000
ROUND_MS = 10_000


class Group:
    """The timestamps of one group's log after a backup."""

    def __init__(self, has_archiver=False):
        self.has_archiver = has_archiver
        self.now_ms = self.applied_ms = self.monotonic_ms = START
        self.error_ms = 0  # The leader's wall clock is this far ahead.
        self.common_error_ms = 0  # All wall clocks are this far ahead in addition.
        self.term = 0
        self.truth = []
        self.times = EntryTimes()
        self.times.anchor(START, START)
        self.elect()

    def wall_ms(self):
        return self.now_ms + self.common_error_ms + self.error_ms

    def elect(self, error_ms=0):
        """A restarted replica leads, so the group's time resumes at the last entry."""
        self.term += 1
        self.error_ms = error_ms
        self.clock = ReplicatedClock(self.wall_ms, lambda: self.monotonic_ms / 1000)
        self.clock.now_ms(self.applied_ms)

    def wait(self, duration_ms):
        for _ in range(duration_ms // 1000):
            self.now_ms += 1000
            self.monotonic_ms += 1000
            if self.has_archiver and self.now_ms % ROUND_MS == 0:
                self.read_clocks()

    def read_clocks(self):
        clock_ms = self.clock.now_ms(self.applied_ms)
        self.times.add_reading(Reading(self.term, clock_ms, self.wall_ms(), self.wall_ms() - self.error_ms))

    def write(self, count, pause_ms=1000, catches_up=False):
        for _ in range(count):
            self.wait(pause_ms)
            self.applied_ms = self.clock.stamp_ms(self.applied_ms, self.now_ms if catches_up else 0)
            self.truth.append(self.now_ms)
            self.times.add(len(self.truth), self.term, self.applied_ms, self.wall_ms())

    def errors_ms(self):
        """Add the watermark, and return how much too late each entry is dated."""
        self.wait(ROUND_MS)
        self.times.anchor(self.clock.now_ms(self.applied_ms), self.now_ms + self.common_error_ms)
        return [time_of(self.times, index) - true_ms for index, true_ms in enumerate(self.truth, 1)]

    def max_error_ms(self):
        return max(map(abs, self.errors_ms()))


# ---- Without readings


@pytest.mark.parametrize("entries", [1, 40])
@pytest.mark.parametrize("quiet_ms", [6000, HOUR])
def test_a_restarted_leader_between_two_others_is_not_taken_for_a_wrong_clock(entries, quiet_ms):
    group = Group()
    group.write(entries)
    group.wait(quiet_ms)
    group.elect()
    group.write(entries)
    group.elect()
    group.write(entries, catches_up=True)
    assert group.max_error_ms() == 0


@pytest.mark.parametrize("is_corrected", [False, True])
@pytest.mark.parametrize("entries", [1, 5, 40])
@pytest.mark.parametrize("step_ms", [-5000, -30_000, -HOUR, HOUR])
def test_a_clock_that_is_set_between_rare_writes_misdates_none(step_ms, entries, is_corrected):
    """In 40 minutes, the group's time slews 24 s towards the wrong clock."""
    group = Group()
    group.write(3, 60_000)
    group.error_ms = step_ms
    group.write(entries, 60_000)
    if is_corrected:
        group.error_ms = 0
        group.write(3, 60_000)
    assert group.max_error_ms() <= 600


def test_a_leader_that_is_corrected_after_an_outage_is_dated_by_its_own_later_entries():
    group = Group()
    group.write(20)
    group.wait(60_000)
    group.elect(HOUR)
    group.write(5)
    group.error_ms = 0
    group.write(20)
    assert group.max_error_ms() <= 100


def test_a_watermark_from_before_a_change_of_leader_contradicts_nothing():
    group = Group()
    group.write(3)
    watermark = group.applied_ms, group.now_ms
    group.wait(8000)
    group.elect()
    group.write(3)
    group.times.anchor(*watermark)
    assert group.times.last_ms() == group.truth[-1]


@pytest.mark.parametrize(("has_archiver", "entries"), [(False, 16), (True, 2)])
def test_a_machine_that_is_suspended_keeps_its_times(has_archiver, entries):
    group = Group(has_archiver)
    for _ in range(4):
        group.write(entries, 6000)
        group.now_ms += HOUR
    assert group.max_error_ms() == 0


# ---- With readings


@pytest.mark.parametrize("error_ms", [-30_000, -TOLERANCE_MS - 1, TOLERANCE_MS + 1, 30_000])
def test_readings_reveal_a_wrong_clock_that_the_log_does_not_contradict(error_ms):
    for has_archiver in (False, True):
        group = Group(has_archiver)
        group.wait(60_000)
        group.elect(error_ms)
        group.write(3, 40_000)
        group.wait(40_000)
        assert group.errors_ms() == [0 if has_archiver else error_ms] * 3


def test_a_clock_within_the_tolerance_is_used_unchanged():
    group = Group(has_archiver=True)
    group.error_ms = TOLERANCE_MS
    group.write(20)
    assert set(group.errors_ms()) == {TOLERANCE_MS}


def test_a_single_reading_says_nothing_about_much_earlier_entries():
    group = Group()
    group.write(3)
    group.error_ms = -30_000
    group.wait(HOUR)
    group.read_clocks()
    assert group.max_error_ms() == 0


def test_readings_follow_a_clock_that_drifts():
    group = Group(has_archiver=True)
    for _ in range(100):
        group.error_ms += 100
        group.write(1, 20_000)
    assert group.max_error_ms() <= TOLERANCE_MS


@pytest.mark.parametrize("step_ms", [-HOUR, HOUR])
@pytest.mark.parametrize("is_undone", [False, True])
def test_a_step_of_all_clocks_is_followed_unless_it_is_undone(step_ms, is_undone):
    group = Group(has_archiver=True)
    group.write(25)
    group.common_error_ms = step_ms
    group.write(30)
    if is_undone:
        group.common_error_ms = 0
    group.write(30)
    assert group.errors_ms() == pytest.approx([0] * 25 + [group.common_error_ms] * 60, abs=100)


@pytest.mark.costly
@pytest.mark.parametrize("seed", range(5))
def test_with_readings_no_entry_is_misdated_by_more_than_a_round(seed):
    rng = Random(seed)
    for _ in range(20):
        group = Group(has_archiver=True)
        group.read_clocks()
        for _ in range(6):
            group.wait(rng.choice([0, 0, 8000, 60_000]))
            if rng.random() < 0.5:
                group.elect()
            group.error_ms = rng.choice([0, 0, 0, -5000, 5000, -30_000, 30_000, -HOUR, HOUR])
            group.write(rng.choice([1, 3, 20]), rng.choice([1000, 15_000]), catches_up=rng.random() < 0.5)
        assert group.max_error_ms() <= ROUND_MS


def test_a_restore_reads_on_while_a_reading_shows_that_the_leader_is_ahead():
    samples = LogSamples(START, None, None)
    samples.add_readings([pb.ClockReading(term=1, clock_ms=START, wall_ms=START, majority_ms=START - 5000)])
    samples.add(Sample(1, 1, START + 5000, START + 5000))
    assert not samples.has_passed_target
    samples.add(Sample(2, 1, START + 5001, START + 5001))
    assert samples.has_passed_target
    assert samples.estimate().last_entry_at(START) == 1
