"""How a restore measures its data, and divides it among groups whose disks differ or are shared."""

import asyncio
from contextlib import nullcontext
from random import Random
from unittest import mock

import pytest

from shardkv.shardctrler.balance.options import OPTIONS as BALANCER_OPTIONS
from shardkv.shardctrler.planner import MAX_SPLIT_KEY_BYTES
from shardkv.shardctrler.shard_map import Shard, inside
from shardkv.wire.status import ReplicaStatus, VolumeStatus
from shardkv_addons.backup.manifest import BackupError
from shardkv_addons.backup.restoring.layout import _choose_owners
from shardkv_addons.backup.restoring.slices import Slice, measure_slices
from shardkv_ops.admin.shard_map.slice_placement import Disks, sizes_by_group

KB = 1000
RESERVE_BYTES = 50 * KB


# ---- Measuring


def slices_of(pairs, ttls=(), boundaries=()):
    def within(prefix, records):
        return lambda start, end: ((prefix + key, value) for key, value in records if inside(key, start, end))

    spans = zip([b"", *boundaries], [*boundaries, b""], strict=True)
    shards = [Shard(number, *span) for number, span in enumerate(spans)]
    return asyncio.run(measure_slices(shards, within(b"d", pairs), within(b"x", ttls)))


def random_pairs(count, size, prefix=b""):
    rng = Random(0)
    return [(prefix + b"%04d" % number, rng.randbytes(size)) for number in range(count)]


def test_random_values_take_their_own_size():
    slices = slices_of(random_pairs(100, 1000))
    assert [each.start for each in slices] == [b"", b"002", b"004", b"006", b"008"], "none is a whole key"
    assert sum(each.min_bytes for each in slices) == pytest.approx(101_000, rel=0.02)
    assert all(each.min_bytes == each.max_bytes for each in slices)


def test_compressible_values_may_take_far_less():
    slices = slices_of([(key, bytes(1000)) for key, _ in random_pairs(100, 0)])
    assert sum(each.max_bytes for each in slices) == 100_500
    assert sum(each.min_bytes for each in slices) < 5000


@pytest.mark.parametrize("is_random_first", [True, False])
def test_the_size_does_not_depend_on_the_first_values_of_a_slice(is_random_first):
    values = [Random(number).randbytes(70_000) for number in range(4)]
    pairs = [(b"%d/%d" % (n, not is_random_first), value) for n, value in enumerate(values)]
    pairs += [(b"%d/%d" % (n, is_random_first), bytes(900_000)) for n in range(4)]
    with mock.patch("shardkv_addons.backup.restoring.slices.MIN_SLICE_BYTES", 950_000):
        slices = slices_of(sorted(pairs))
    assert 280_000 < sum(each.min_bytes for each in slices) < 500_000


def test_the_size_of_a_restored_slice_includes_its_ttls():
    (without,), (with_ttls,) = (slices_of(random_pairs(100, 16), ttls) for ttls in ((), random_pairs(100, 16)))
    assert with_ttls.min_bytes == pytest.approx(2 * without.min_bytes, rel=0.02)


def test_each_slice_has_data_and_lies_within_one_shard():
    slices = slices_of(random_pairs(40, 1000), boundaries=[b"0005", b"a"])
    assert [each.start for each in slices] == [b"", b"0005", b"003"]


@pytest.mark.parametrize(
    ("shared_bytes", "count"), [(MAX_SPLIT_KEY_BYTES - 4, 3), (MAX_SPLIT_KEY_BYTES - 3, 1)]
)
def test_a_slice_begins_at_a_key_that_the_map_accepts(shared_bytes, count):
    slices = slices_of([(key + b"/", b"") for key, _ in random_pairs(10, 0, prefix=b"k" * shared_bytes)])
    assert len(slices) == count and max(len(each.start) for each in slices) <= MAX_SPLIT_KEY_BYTES


# ---- Placing


def disks_of(groups, room_kb, used_kb=0):
    """`groups` names each replica's disk by a letter. The replica on the disk "-" does not reply."""

    def status(disk):
        free_bytes = room_kb[disk] * KB + RESERVE_BYTES
        volume = VolumeStatus(id=disk, total_bytes=1 << 40, reserve_bytes=RESERVE_BYTES)
        return ReplicaStatus(free_bytes=free_bytes, volume=volume, state_bytes=used_kb * KB)

    statuses = {
        gid: {f"{disk}:{gid}{at}": None if disk == "-" else status(disk) for at, disk in enumerate(names)}
        for gid, names in enumerate(groups, 1)
    }
    return Disks(statuses, statuses)


def placed_kb(disks, total_kb):
    owners = disks.place([KB] * total_kb)
    assert owners == sorted(owners), "each group gets one run of slices"
    return {gid: size // KB for gid, size in sizes_by_group(owners, [KB] * total_kb).items()}


@pytest.mark.parametrize(
    ("groups", "room_kb", "total_kb", "expected"),
    [
        (["A", "A", "A"], {"A": 100}, 90, {1: 30, 2: 30, 3: 30}),
        (["AAA", "BCD"], {"A": 300, "B": 100, "C": 200, "D": 200}, 100, {1: 50, 2: 50}),
        (["A", "B"], {"A": 0, "B": 100}, 90, {2: 90}),
        (["A", "-"], {"A": 100}, 90, {1: 45, 2: 45}),
        # While equal parts of each disk are enough, every group gets some data.
        (["AB", "AC", "BD"], {"A": 100, "B": 100, "C": 999, "D": 999}, 120, {1: 40, 2: 40, 3: 40}),
        # The first group would use up both small disks.
        (["AB", "AC", "BD"], {"A": 100, "B": 100, "C": 999, "D": 999}, 196, {2: 98, 3: 98}),
    ],
)
def test_the_data_is_divided_by_the_room_on_the_disks(groups, room_kb, total_kb, expected):
    assert placed_kb(disks_of(groups, room_kb), total_kb) == expected


def test_one_group_uses_the_room_that_a_small_machine_denies_the_others():
    disks = disks_of(["ABC", "BCD", "CDA", "DAB"], {"A": 30, "B": 500, "C": 500, "D": 500})
    placed = placed_kb(disks, 480)
    assert disks.fullest_share({gid: size * KB for gid, size in placed.items()}) <= 1


def test_the_data_of_every_replica_on_a_disk_counts_as_room():
    assert disks_of(["A", "A"], {"A": 20}, used_kb=40).fullest_share({1: 50 * KB}) == 0.5


@pytest.mark.parametrize(("group", "fits"), [("ABC", True), ("ABD", True), ("ADE", False), ("-DA", True)])
def test_a_group_accepts_data_while_a_majority_has_room(group, fits):
    disks = disks_of([group], {"A": 10, "B": 10, "C": 10, "D": 9, "E": 9})
    assert disks.fits_majorities({1: 10 * KB}, counts_logs=True) == fits


@pytest.mark.parametrize(
    ("room_kb", "sizes_kb", "is_balanced"),
    [
        (100, (50, 0), True),
        (100, (51, 0), False),
        (100, (84, 76), True),
        (100, (86, 74), False),
        (100, (101, 97), False),
        (1000, (187, 19), True),
        (1000, (190, 16), False),
    ],
)
def test_a_layout_is_kept_unless_the_plan_is_clearly_better(monkeypatch, room_kb, sizes_kb, is_balanced):
    monkeypatch.setitem(vars(BALANCER_OPTIONS), "min_size_difference_bytes", 64 << 10)
    sizes = {gid: size * KB for gid, size in enumerate(sizes_kb, 1)}
    planned = dict.fromkeys(sizes, sum(sizes.values()) / 2)
    assert disks_of(["A", "B"], dict.fromkeys("AB", room_kb)).is_balanced(sizes, planned) == is_balanced


@pytest.mark.parametrize(("data_mib", "needed_mib"), [(16, 16), (20, 24), (80, 144), (1000, 1064)])
def test_a_replica_needs_room_for_its_log_too(data_mib, needed_mib):
    disks = disks_of(["A"], {"A": 1_000_000})
    assert disks.fullest_share({1: data_mib << 20}) == (needed_mib << 20) / 1e9


def test_a_small_disk_gets_less_than_its_share_if_its_log_needs_the_room():
    disks = disks_of(["A", "B"], {"A": 150_000, "B": 900_000})
    sizes = [1000 * KB] * 900
    assert disks.fullest_share(sizes_by_group(disks.place(sizes), sizes)) <= 1


@pytest.mark.parametrize(("mapped", "is_refused"), [([1, 2], False), ([1, 1], True)])
def test_only_the_present_map_is_tried_without_room_for_the_logs(mapped, is_refused):
    disks = disks_of(["A", "B"], dict.fromkeys("AB", 110_000))
    slices = [Slice(start, 100_000 * KB, 100_000 * KB) for start in (b"", b"m")]
    with pytest.raises(BackupError, match=r"would need 167\.1 MB") if is_refused else nullcontext():
        assert _choose_owners(disks, slices, mapped) == mapped


@pytest.mark.parametrize(("room_kb", "expected"), [(100, [1, 2]), (50, [1, 1])])
def test_data_is_refused_only_if_it_does_not_fit_when_compressed(room_kb, expected):
    """The present map is kept only if no layout holds the uncompressed data."""
    slices = [Slice(start, 10 * KB, 90 * KB) for start in (b"", b"m")]
    assert _choose_owners(disks_of(["A", "B"], dict.fromkeys("AB", room_kb)), slices, [1, 1]) == expected


@pytest.mark.parametrize(("room_kb", "expected"), [(200, [1, 1]), (199, [1, 2])])
def test_with_a_full_disk_in_every_group_the_majorities_decide(room_kb, expected):
    disks = disks_of(["ABC", "ADE"], {"A": 0} | dict.fromkeys("BCDE", room_kb))
    slices = [Slice(start, 100 * KB, 100 * KB) for start in (b"", b"m")]
    assert _choose_owners(disks, slices, [1, 1]) == expected


def test_a_refusal_names_only_the_worst_of_many_disks():
    disks = disks_of("ABCDEFG", dict.fromkeys("ABCDEFG", 10))
    text = disks.describe_shortage({gid: (9 + gid) * KB for gid in range(1, 8)})
    assert text.startswith("the disk of G:70 would need 16.0 kB, and has 10.0 kB above its reserve; ")
    assert text.count("would need") == 5 and text.endswith("in all, 6 disks are too small")


# ---- Advice


@pytest.mark.parametrize(
    ("group", "data_kb", "room_kb", "growth"),
    [
        ("A", 100, 200, None),
        ("A", 100, 199, "21.0 kB"),
        ("AA", 100, 399, "41.0 kB"),
        ("A", 100_000, 267_109, None),
        ("A", 100_000, 267_108, "26.7 MB"),
    ],
)
def test_a_disk_is_tight_without_room_for_twice_its_data_and_the_logs(group, data_kb, room_kb, growth):
    advice = disks_of([group], {"A": room_kb}).advise_growth({1: data_kb * KB})
    assert advice.endswith(f"enlarge the disk of A:10 by {growth}") if growth else advice == ""


@pytest.mark.parametrize("count", [5, 6])
def test_the_advice_names_only_the_tightest_of_many_disks(count):
    disks = disks_of("ABCDEF", dict.fromkeys("ABCDEF", 10))
    advice = disks.advise_growth({gid: 10 * gid * KB for gid in range(1, count + 1)})
    assert advice.count("the disk of") == 5 and ("A:10" in advice) == (count == 5)
    assert advice.endswith("the other disks by up to as much") == (count == 6)


def test_a_refusal_advises_room_for_twice_the_uncompressed_data():
    with pytest.raises(BackupError, match=r"would need 20\.0 kB.* enlarge the disk of A:10 by 210\.0 kB"):
        _choose_owners(disks_of(["A"], {"A": 10}), [Slice(b"", 20 * KB, 100 * KB)], [1])
