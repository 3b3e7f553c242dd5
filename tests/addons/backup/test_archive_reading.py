"""A restore reads the archive only as far as it needs, so later entries and later damage do not affect it."""

import asyncio
import tracemalloc
from itertools import count

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv_addons.backup.history.archive import READ_AHEAD_OBJECTS, Segment, watermark_name
from shardkv_addons.backup.history.entry_times import JITTER_MS, TOLERANCE_MS
from shardkv_addons.backup.history.log_reader import read_history
from shardkv_addons.backup.history.log_samples import CONTEXT_SAMPLES, LogSamples, Sample
from shardkv_addons.backup.history.recovery_window import RecoveryWindows
from shardkv_addons.backup.manifest import BackupError
from tests.addons.backup.archived_logs import (
    CLUSTER,
    HOUR,
    START,
    Cluster,
    Log,
    list_segments,
    logs_at,
    made,
    puts,
    restored,
    single_group_log,
)
from tests.addons.backup.in_memory import InMemory

DAMAGE = ["missing", "corrupt", "unreadable"]


class CountingStore(InMemory):
    """Counts the reads of segments."""

    def __init__(self):
        super().__init__()
        self.reads = self.running = self.max_running = 0
        self.unreadable = set()

    async def get(self, name):
        if name in self.unreadable:
            raise BackupError(f"{name} was not read: Input/output error")
        if Segment.parse(name):
            self.reads += 1
            self.running += 1
            self.max_running = max(self.max_running, self.running)
            try:
                await asyncio.sleep(0)
            finally:
                self.running -= 1
        return await super().get(name)

    def damage(self, kind, *names):
        for name in names:
            if kind == "missing":
                del self.objects[name]
            elif kind == "corrupt":
                self.objects[name] = self.objects[name][:-5]
            else:
                self.unreadable.add(name)


class BackedUpLog:
    """A backup of one group, which ends at entry 3."""

    def __init__(self):
        self.store, self.log = CountingStore(), single_group_log()
        self.manifest = asyncio.run(made(self.store, self.log))
        self.applied = self.log.machine.applied
        self.log.machine.apply = lambda entries: None  # Only the log is needed from here on.
        self.times = {}  # The true time of each entry.

    def write(self, entries, every_ms=1000, **options):
        for _ in range(entries):
            self.log.now_ms += every_ms - 1000
            self.times[len(self.log.entries)] = self.log.put("k", **options)

    def archive(self, **options):
        return asyncio.run(self.log.archive(self.store, **options))

    def last_at(self, at_ms, is_final=False):
        async def read():
            name = self.log.name
            log = (await logs_at(self.store, CLUSTER, at_ms))[name]
            history = await read_history(self.store, self.manifest, name, log, self.applied, at_ms, is_final)
            assert not self.store.running
            return history.cutoff(at_ms)

        cutoff = asyncio.run(read())
        if cutoff.failure:
            raise BackupError(cutoff.failure)
        return cutoff.last


@pytest.fixture
def keys_at(tmp_path):
    numbers = count()
    return lambda store, at_ms: set(asyncio.run(restored(store, tmp_path / str(next(numbers)), at_ms)))


# ---- Costs


@pytest.mark.parametrize("every_ms", [1000, HOUR])
def test_ten_times_as_many_later_entries_cost_no_further_read(every_ms):
    reads = []
    for later in 100, 1000:
        group = BackedUpLog()
        group.write(20 + later, every_ms)
        group.archive()
        assert group.last_at(group.times[20]) == 20
        assert group.store.max_running == READ_AHEAD_OBJECTS
        reads.append(group.store.reads)
    assert reads[0] == reads[1] <= 20


@pytest.mark.costly
def test_ten_times_as_many_writes_before_the_time_need_about_the_same_memory():
    peaks = []
    for entries in 600, 6000:
        group = BackedUpLog()
        group.write(entries, every_ms=100)
        group.archive(size=150)
        tracemalloc.start()
        try:
            assert group.last_at(group.times[entries - 225]) == entries - 225
            peaks.append(tracemalloc.get_traced_memory()[1])
        finally:
            tracemalloc.stop()
    assert peaks[1] < 2 * peaks[0]


# ---- Clocks


@pytest.mark.costly
@pytest.mark.parametrize("wrong_ms", [0, HOUR, -HOUR])
def test_a_leader_with_a_wrong_clock_neither_ends_the_reading_nor_blurs_the_time(wrong_ms):
    group = BackedUpLog()
    for term in 1, 2, 3:
        group.write(150, every_ms=100, term=term, wrong_ms=wrong_ms if term == 2 else 0)
    group.archive()
    for index in 77, 153, 154, 222, 303, 377:
        assert group.last_at(group.times[index]) == index
        assert group.last_at(group.times[index] - 1) == index - 1


def test_after_an_outage_the_log_is_read_until_the_group_has_caught_up():
    group = BackedUpLog()
    group.write(20)
    group.log.lag_ms = 60_000
    group.log.now_ms += 60_000
    group.write(200, term=2)
    group.log.lag_ms = 0
    group.write(500, term=2)
    group.archive()
    assert group.last_at(group.times[50]) == 50
    assert group.store.reads < 60


@pytest.mark.parametrize(
    ("wall_ms", "offset_ms", "anchor_offset_ms", "is_later"),
    [
        (START, 0, 0, False),
        (START + 1, 0, 0, True),
        (START + 1, HOUR + TOLERANCE_MS, HOUR, True),
        (START + 1, HOUR - TOLERANCE_MS - 1, HOUR, False),
        (START + 1, TOLERANCE_MS, HOUR, True),
        (START + 1, -TOLERANCE_MS - 1, HOUR, False),
        (START + 1, 1, -TOLERANCE_MS, True),
        (START + 1, 1, -TOLERANCE_MS - 1, False),
    ],
)
def test_only_a_confirmed_clock_shows_that_the_time_has_passed(wall_ms, offset_ms, anchor_offset_ms, is_later):
    samples = LogSamples(START, Sample(0, 1, START, START), Sample(99, 1, START, START + anchor_offset_ms))
    for index in range(1, CONTEXT_SAMPLES + 1):
        assert not samples.is_sufficient
        samples.add(Sample(index, 1, wall_ms - offset_ms, wall_ms))
        assert samples.has_passed_target == is_later
    assert not samples.is_sufficient, "the window reaches further"
    for index in range(20, 20 + CONTEXT_SAMPLES):
        samples.add(Sample(index, 1, wall_ms - offset_ms + TOLERANCE_MS, wall_ms + TOLERANCE_MS))
    assert samples.is_sufficient == is_later
    samples.add(Sample(50, 2, START, START))
    assert not samples.has_passed_target


@pytest.mark.parametrize(
    ("term", "step_ms", "ahead_ms", "is_later"),
    [(2, JITTER_MS, 0, True), (2, -JITTER_MS - 1, 0, False), (3, 0, 0, False), (2, 0, 5000, False)],
)
def test_a_reading_confirms_the_clock_of_a_group_that_lags_after_an_outage(term, step_ms, ahead_ms, is_later):
    samples = LogSamples(START, None, None)
    wall_ms = START + 5000
    clock_ms = wall_ms - HOUR
    reading = pb.ClockReading(term=2, clock_ms=clock_ms, wall_ms=wall_ms, majority_ms=wall_ms - ahead_ms)
    samples.add_readings([reading])
    samples.add(Sample(1, term, clock_ms, wall_ms + step_ms))
    assert samples.has_passed_target == is_later


@pytest.mark.parametrize(("term", "step_ms", "is_kept"), [(2, 0, True), (1, -101, True), (1, 100, False)])
def test_the_samples_around_a_change_are_kept(term, step_ms, is_kept):
    samples = LogSamples(START, None, None)
    for index in range(1, 100):
        samples.add(Sample(index, 1, START + index, START + index))
    for index in range(100, 200):
        samples.add(Sample(index, term, START + index, START + index + step_ms))
    times = samples.estimate()
    kept = [index for index in range(50, 150) if times.next_after(index - 1) == index]
    assert kept == (list(range(100 - CONTEXT_SAMPLES, 100 + CONTEXT_SAMPLES)) if is_kept else [])


# ---- Damage


@pytest.mark.costly
@pytest.mark.parametrize("kind", DAMAGE)
@pytest.mark.parametrize("end", [7, None], ids=["one segment", "all later segments"])
@pytest.mark.parametrize("every_ms", [3000, HOUR], ids=["busy", "idle"])
def test_a_damaged_segment_fails_only_the_times_that_may_need_it(kind, end, every_ms):
    group = BackedUpLog()
    group.write(60, every_ms)
    names = group.archive()
    group.store.damage(kind, *names[6:end])  # The damage begins at entry 31.
    for index in 4, 20, 29:
        assert group.last_at(group.times[index]) == index
    for index in 30, 33, 50:
        with pytest.raises(BackupError, match="entries 31 to" if kind == "missing" else names[6]):
            group.last_at(group.times[index])


@pytest.mark.parametrize("kind", DAMAGE[:2])
def test_a_damaged_watermark_fails_only_the_times_without_a_later_entry(kind):
    group = BackedUpLog()
    group.write(10, every_ms=3000)
    group.archive()
    group.store.damage(kind, watermark_name(CLUSTER, group.log.name))
    assert group.last_at(group.times[12]) == 12
    with pytest.raises(BackupError, match="has no watermark" if kind == "missing" else "watermark is corrupt"):
        group.last_at(group.times[13])


@pytest.mark.parametrize("kind", DAMAGE)
def test_the_end_of_a_lost_group_needs_all_its_segments(kind):
    group = BackedUpLog()
    group.write(100)
    names = group.archive(time_ms=group.times[10])
    assert group.last_at(group.times[10], is_final=True) == 103
    group.store.damage(kind, names[-2])
    with pytest.raises(BackupError, match=f"has a gap|{names[-2]}"):
        group.last_at(group.times[10], is_final=True)


def test_the_recovery_window_ends_before_missing_last_segments():
    group = BackedUpLog()
    group.write(20)
    group.store.damage("missing", group.archive()[-1])
    end_ms = asyncio.run(RecoveryWindows(group.store).end_ms(group.manifest))
    assert end_ms == group.times[20] - 1 and group.last_at(end_ms) == 19


@pytest.mark.parametrize("kind", DAMAGE[:2])
def test_the_log_of_a_group_that_joined_later_may_be_damaged_completely(keys_at, kind):
    group, joined = BackedUpLog(), Log(2, learns=False)
    group.write(10)
    group.archive()
    names = asyncio.run(joined.archive(group.store, time_ms=START + HOUR))
    group.store.damage(kind, *names)
    assert keys_at(group.store, group.times[5]) == {"k"}


def test_damage_at_a_fork_fails_only_a_restore_across_that_fork(keys_at):
    store, cluster = CountingStore(), Cluster(single_group_log())
    asyncio.run(made(store, cluster.log))
    before = puts(cluster.log, "a", 2)
    puts(cluster.log, "b", 15)
    asyncio.run(cluster.archive(store))
    cluster.recover(14)
    across = puts(cluster.log, "c", 5, term=5)
    asyncio.run(cluster.archive(store))
    (_, old), (_, new) = sorted(asyncio.run(list_segments(store, CLUSTER)).items())
    at_fork = next(segment for segment in old if segment.first == new[0].first)
    store.damage("corrupt", at_fork.name)
    with pytest.raises(BackupError, match=f"{at_fork.name} is corrupt"):
        keys_at(store, across)
    intact = dict(store.objects)
    store.damage("corrupt", *(segment.name for segment in new), watermark_name(CLUSTER, new[0].group))
    assert keys_at(store, before) == {"a0", "a1"}
    store.objects = intact
    asyncio.run(made(store, cluster.log))
    after = puts(cluster.log, "d", 2, term=5)
    asyncio.run(cluster.archive(store))
    assert "d1" in keys_at(store, after)
