"""Point-in-time restore: missing data is always reported, a wrong clock hides no write, and a shard's latest
holder is used.
"""

import asyncio
from pathlib import Path

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.shardctrler.shard_map import Change, Group, Merge, Move
from shardkv.state import commands
from shardkv.state.ownership import State
from shardkv_addons.backup.history.archive import Segment, Watermark, watermark_name
from shardkv_addons.backup.manifest import BackupError, manifest_name
from tests.addons.backup.archived_logs import CLUSTER, HOUR, ONE, TWO, Log, made, restored
from tests.addons.backup.in_memory import InMemory
from tests.helpers.cases import cases

MOVED = Change(2, moves=(Move(2, b"m", b"", TWO, ONE),))
LEFT = Change(3, left=(2,))
MERGED = Change(4, merge=Merge(1, 2, holder=1))


class TwoGroups:
    """A backup of two groups, and their later writes."""

    def __init__(self, tmp_path: Path) -> None:
        self.store, self._path, self._count = InMemory(), tmp_path, 0
        self.one, self.two = Log(1), Log(2)
        self.one.put("before")
        asyncio.run(made(self.store, self.one, self.two))

    def archive(self, log: Log, **options: int) -> list[str]:
        return asyncio.run(log.archive(self.store, **options))

    def at(self, at_ms: int) -> set[str]:
        self._count += 1
        return set(asyncio.run(restored(self.store, self._path / f"{self._count}", at_ms)))


@pytest.fixture
def scenario(tmp_path: Path) -> TwoGroups:
    return TwoGroups(tmp_path)


# ---- Missing data is always reported


@pytest.mark.costly
def test_every_point_in_time_shows_what_was_written_by_then(scenario: TwoGroups) -> None:
    times = [scenario.one.put(f"k{n:02}") for n in range(49)]
    scenario.archive(scenario.one)
    scenario.archive(scenario.two, time_ms=scenario.one.now_ms)
    for n in (0, 1, 20, 48):
        assert scenario.at(times[n]) == {"before", *(f"k{m:02}" for m in range(n + 1))}
        assert len(scenario.at(times[n] - 1)) == n + 1


@pytest.mark.costly
@pytest.mark.parametrize("lost", [[-1], [-2], [3], [3, 4], [1], [-1, -2, -3]])
def test_a_missing_object_is_detected_anywhere_and_its_entries_are_named(
    scenario: TwoGroups, lost: list[int]
) -> None:
    times = [scenario.one.put(f"k{n:02}") for n in range(49)]
    names = scenario.archive(scenario.one)
    scenario.archive(scenario.two, time_ms=scenario.one.now_ms)
    segments = sorted((Segment.parse(names[n]) for n in lost), key=lambda segment: segment.first)  # type: ignore[union-attr]
    for segment in segments:
        assert segment is not None
        del scenario.store.objects[segment.name]
    first, last = max(segments[0].first, 6), segments[-1].last  # type: ignore[union-attr]
    with pytest.raises(BackupError, match=rf"group 1 \(incarnation 0+1\) .*entries {first} to {last}"):
        scenario.at(times[-1])


def test_a_time_before_a_gap_can_be_restored(scenario: TwoGroups) -> None:
    times = [scenario.one.put(f"k{n:02}") for n in range(49)]
    names = scenario.archive(scenario.one)
    scenario.archive(scenario.two, time_ms=scenario.one.now_ms)
    del scenario.store.objects[names[5]]  # This removes entries 26 to 30, which write k21 to k25.
    first = 26 - 5  # Entry 26 writes this key.
    assert len(scenario.at(times[first - 2])) == first
    with pytest.raises(BackupError, match="entries 26 to 30"):
        scenario.at(times[first - 1])  # An entry in the gap may have been written by then.


@pytest.mark.costly
@pytest.mark.parametrize("what", ["gone", "an older one", "of another term", "format 1", "damaged"])
def test_a_watermark_that_does_not_prove_the_end_is_not_trusted(scenario: TwoGroups, what: str) -> None:
    times = [scenario.one.put(f"k{n:02}") for n in range(20)]
    scenario.archive(scenario.one)
    scenario.archive(scenario.two, time_ms=scenario.one.now_ms)
    name, last = watermark_name(CLUSTER, scenario.one.name), len(scenario.one.entries)
    match what:
        case "gone":
            del scenario.store.objects[name]
        case "an older one":
            mark = Watermark(last - 10, 1, times[5], times[5])
            scenario.store.objects[name] = mark.encode(scenario.one.name)
        case "of another term":
            mark = Watermark(last, 2, times[-1], times[-1])
            scenario.store.objects[name] = mark.encode(scenario.one.name)
        case "format 1":
            scenario.store.objects[name] = b'{"time_ms": %d, "last": %d}' % (times[-1], last)
        case "damaged":
            scenario.store.objects[name] = scenario.store.objects[name].replace(b'"last": ', b'"last": 1')
    with pytest.raises(BackupError, match=r"watermark|ends at"):
        scenario.at(times[-1])


def test_a_time_outside_the_archive_is_rejected(scenario: TwoGroups) -> None:
    times = [scenario.one.put(f"k{n:02}") for n in range(20)]
    scenario.archive(scenario.one)
    scenario.archive(scenario.two, time_ms=times[5])
    assert scenario.at(times[5])
    with pytest.raises(BackupError, match=r"group 2 .* ends at"):
        scenario.at(times[6])


@pytest.mark.costly
@pytest.mark.parametrize("wrong_ms", [2 * HOUR, -2 * HOUR])
@pytest.mark.parametrize("at", cases([3, 0, 8], fast=1))
def test_one_write_stamped_two_hours_off_hides_no_other_one(
    scenario: TwoGroups, wrong_ms: int, at: int
) -> None:
    times = [scenario.one.put(f"k{n}", wrong_ms=wrong_ms if n == at else 0) for n in range(9)]
    scenario.archive(scenario.one)
    scenario.archive(scenario.two, time_ms=scenario.one.now_ms)
    for n in range(9):
        assert scenario.at(times[n]) == {"before", *(f"k{m}" for m in range(n + 1))}


@pytest.mark.costly
@pytest.mark.parametrize("wrong_ms", [900_000, -900_000])
@pytest.mark.parametrize("term", cases([3, 2, 4], fast=1))
def test_a_leader_whose_clock_is_off_for_its_whole_term_hides_nothing(
    scenario: TwoGroups, wrong_ms: int, term: int
) -> None:
    """The wrong clock may also be that of the first term after the backup, or of the last one."""
    times = [
        scenario.one.put(f"{t}{n}", wrong_ms=wrong_ms if t == term else 0, term=t)
        for t in (2, 3, 4)
        for n in range(4)
    ]
    scenario.archive(scenario.one)
    scenario.archive(scenario.two, time_ms=scenario.one.now_ms)
    for n in range(12):
        assert len(scenario.at(times[n])) == n + 2


# ---- Groups that have left


@pytest.mark.costly
@pytest.mark.parametrize("last_term", [3, 4])
def test_a_write_that_ends_the_lag_after_an_outage_is_restored(scenario: TwoGroups, last_term: int) -> None:
    log = scenario.one
    log.put("k0")
    log.lag_ms = 78_000
    log.now_ms += log.lag_ms
    times = [log.put(f"k{n}", term=term) for n, term in enumerate([2, 3, 3, 3], 1)]
    log.lag_ms = 0
    times.append(log.put("k5", term=last_term))
    scenario.archive(log)
    scenario.archive(scenario.two, time_ms=log.now_ms)
    for n, time_ms in enumerate(times, 1):
        assert scenario.at(time_ms) == {"before", *(f"k{m}" for m in range(n + 1))}


def moved(scenario: TwoGroups, *, merged: bool) -> None:
    """Group 2 migrates its shard to group 1 and leaves, and its log is not archived to the end."""
    scenario.two.put("x")
    scenario.two.put("y")
    scenario.archive(scenario.two)  # The group is archived while it still serves.
    scenario.one.now_ms = scenario.two.now_ms
    scenario.one.learn(MOVED)
    scenario.one.install_all(2, 2, [("x", "1"), ("y", "1")])
    scenario.one.learn(LEFT)
    if merged:
        scenario.one.learn(MERGED)


@pytest.mark.parametrize("merged", [False, True])
def test_a_time_after_a_group_has_left_is_restored_from_the_groups_with_its_ranges(
    scenario: TwoGroups, merged: bool
) -> None:
    moved(scenario, merged=merged)
    last = scenario.one.put("z", shard=1 if merged else 2)
    scenario.archive(scenario.one)
    assert scenario.at(last) == {"before", "x", "y", "z"}
    del scenario.store.objects[watermark_name(CLUSTER, scenario.two.name)]
    assert scenario.at(last) == {"before", "x", "y", "z"}, (
        "a fault in a log that is not needed must not fail the restore"
    )


def test_a_newer_holder_that_is_migrating_out_wins_over_an_older_one_that_seemed_to_serve(
    scenario: TwoGroups,
) -> None:
    moved(scenario, merged=False)
    last = scenario.one.put("z", shard=2)
    three = Group(3, ("c:1",), 4)
    scenario.one.learn(Change(4, moves=(Move(2, b"m", b"", ONE, three),), joined=(three,)))
    assert scenario.one.machine.ownership.descriptors[2].state is State.LENDING
    scenario.archive(scenario.one)
    assert scenario.at(scenario.one.now_ms) == scenario.at(last) == {"before", "x", "y", "z"}


def test_the_epoch_of_a_merged_shard_is_that_of_its_newer_part() -> None:
    log = Log(1)
    log.learn(MOVED)
    log.install_all(2, 2, [])
    log.learn(LEFT)
    log.learn(MERGED)
    row = log.machine.ownership.descriptors[1]
    assert (row.end, row.epoch) == (b"", 2)


def closed(scenario: TwoGroups) -> None:
    """Group 2 has frozen its shard, and group 1 may have taken it over."""
    scenario.two.put("x")
    scenario.two.learn(MOVED)
    scenario.two.write(commands.freeze(2, 2))
    assert scenario.two.machine.ownership.descriptors[2].state is State.FROZEN
    scenario.archive(scenario.two)


def test_the_copy_of_a_frozen_source_is_used_only_if_the_target_did_not_serve(scenario: TwoGroups) -> None:
    closed(scenario)
    scenario.one.now_ms = scenario.two.now_ms
    scenario.one.learn(MOVED)
    before = scenario.one.now_ms
    scenario.archive(scenario.one)
    with pytest.raises(BackupError, match="group 1"):
        scenario.at(before + 1)  # What the target did by then is not archived.
    assert scenario.at(scenario.two.now_ms) == {"before", "x"}
    scenario.one.install_all(2, 2, [("x", "1")])
    last = scenario.one.put("new", shard=2)
    names = scenario.archive(scenario.one)
    assert scenario.at(last) == {"before", "x", "new"}
    del scenario.store.objects[names[-1]]
    with pytest.raises(BackupError, match=r"group 1 .* lacks entries"):
        scenario.at(last)


def test_a_source_that_served_again_is_restored_with_its_last_writes_or_not_at_all(scenario: TwoGroups) -> None:
    """Checking only the target, which has restarted the copy, would lose the writes that the source
    acknowledged later.
    """
    closed(scenario)
    scenario.one.now_ms = scenario.two.now_ms
    scenario.one.learn(MOVED)
    scenario.one.write(commands.abandon(2, 2, 0))
    scenario.two.write(commands.thaw(2, 2, 1))
    last = scenario.two.put("y", shard=2)
    assert scenario.two.machine.ownership.descriptors[2].state is State.LENDING
    scenario.one.put("a")
    scenario.archive(scenario.one)
    with pytest.raises(BackupError, match="group 2"):
        scenario.at(last)
    scenario.archive(scenario.two)
    assert scenario.at(last) == {"before", "x", "y"}


def test_an_unfinished_restore_at_an_old_holder_does_not_block_a_restore(scenario: TwoGroups) -> None:
    step = pb.RestoreStep(kind=pb.RestoreStep.BEGIN, shard=2, run="r", name="n", generation=1)
    scenario.two.write(commands.restore(step.SerializeToString()))
    assert scenario.two.machine.ownership.descriptors[2].restore_lock is not None
    began = scenario.two.now_ms
    scenario.archive(scenario.two)
    scenario.one.now_ms = began
    scenario.archive(scenario.one)
    with pytest.raises(BackupError, match="a restore was writing shard 2"):
        scenario.at(began)
    scenario.one.learn(MOVED)
    scenario.one.install_all(2, 2, [("x", "1")])
    last = scenario.one.put("z", shard=2)
    scenario.archive(scenario.one)
    assert scenario.at(last) == {"before", "x", "z"}


def test_the_copy_of_a_source_is_rejected_if_the_archive_of_the_target_has_a_gap(scenario: TwoGroups) -> None:
    """The archives of the source and of all other groups are complete."""
    three = Log(3)
    given = Change(2, moves=(Move(2, b"m", b"", TWO, Group(3, ("c:1",), 1)),))
    scenario.two.put("x")
    scenario.two.learn(given)
    scenario.two.write(commands.freeze(2, 2))
    three.now_ms = scenario.two.now_ms
    three.learn(given)
    three.put("", shard=9)  # This write is rejected, and only fills the first object.
    three.install_all(2, 2, [("x", "1")])
    last = three.put("new", shard=2)
    names = scenario.archive(three)
    scenario.archive(scenario.one, time_ms=last)
    scenario.archive(scenario.two, time_ms=last)
    assert scenario.at(last) == {"before", "x", "new"}
    del scenario.store.objects[names[-1]]
    with pytest.raises(BackupError, match=r"group 3 .* lacks entries 6 to 7"):
        scenario.at(last)


def test_the_copy_of_a_source_is_rejected_if_the_target_has_no_archive(scenario: TwoGroups) -> None:
    closed(scenario)
    del scenario.store.objects[manifest_name("20261125T000000Z-000000")]
    asyncio.run(made(scenario.store, scenario.two))  # The backup lacks the target too.
    with pytest.raises(BackupError, match=r"group 1|were moving between groups"):
        scenario.at(scenario.two.now_ms)


@pytest.mark.parametrize("is_target", [True, False])
def test_a_frozen_shard_is_restored_if_its_target_has_not_joined_yet_by_its_own_clock(
    scenario: TwoGroups, is_target: bool
) -> None:
    """Only the later install shows that the log is the target's, and not another group's with its number."""
    source, target, three = scenario.two, Log(3), Group(3, ("c:1",), 2)
    joined = Change(2, joined=(three,), moves=(Move(2, b"m", b"", TWO, three),))
    source.put("x")
    source.learn(joined)
    source.write(commands.freeze(2, 2))
    assert source.machine.ownership.descriptors[2].state is State.FROZEN
    at_ms = target.now_ms = source.now_ms
    if is_target:
        target.install_all(2, 2, [("x", "1")])
    for log in (scenario.one, source, target):
        scenario.archive(log, time_ms=at_ms + 1000)
    if is_target:
        assert scenario.at(at_ms) == {"before", "x"}
    else:
        with pytest.raises(BackupError, match="no log of group 3"):
            scenario.at(at_ms)
