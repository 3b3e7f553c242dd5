"""How a restore measures its data, and divides it among groups whose disks differ or are shared."""

from __future__ import annotations

import asyncio
from random import Random

import pytest

from shardkv.backup.restoring._placement import Disks, sizes_by_group
from shardkv.backup.restoring._slices import measure_slices
from shardkv.shardctrler.planner import MAX_SPLIT_KEY_BYTES
from shardkv.shardctrler.shard_map import Shard, inside
from shardkv.wire.status import ReplicaStatus, VolumeStatus

MB = 1_000_000
RESERVE_BYTES = 50 * MB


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
    assert len(slices) == 6
    assert sum(each.min_bytes for each in slices) == pytest.approx(101_000, rel=0.02)
    assert all(each.min_bytes == each.max_bytes for each in slices)


def test_compressible_values_may_take_far_less():
    slices = slices_of([(key, bytes(1000)) for key, _ in random_pairs(100, 0)])
    assert sum(each.max_bytes for each in slices) == 100_500
    assert sum(each.min_bytes for each in slices) < 5000


def test_ttls_take_space_too():
    (without,), (with_ttls,) = (slices_of(random_pairs(100, 16), ttls) for ttls in ((), random_pairs(100, 16)))
    assert with_ttls.min_bytes == pytest.approx(2 * without.min_bytes, rel=0.02)


def test_each_slice_has_data_and_lies_within_one_shard():
    slices = slices_of(random_pairs(30, 1000), boundaries=[b"0005", b"a"])
    assert [each.start for each in slices] == [b"", b"0005", b"0022"]


@pytest.mark.parametrize(
    ("shared_bytes", "count"), [(MAX_SPLIT_KEY_BYTES - 4, 3), (MAX_SPLIT_KEY_BYTES - 3, 1)]
)
def test_a_slice_begins_at_a_key_that_the_map_accepts(shared_bytes, count):
    slices = slices_of(random_pairs(10, 0, prefix=b"k" * shared_bytes))
    assert len(slices) == count and max(len(each.start) for each in slices) <= MAX_SPLIT_KEY_BYTES


# ---- Placing


def disks_of(groups, room_mb, used_mb=0):
    """`groups` names each replica's disk by a letter. The replica on the disk "-" does not reply."""

    def status(disk):
        free_bytes = room_mb[disk] * MB + RESERVE_BYTES
        volume = VolumeStatus(id=disk, total_bytes=10_000 * MB, reserve_bytes=RESERVE_BYTES)
        return ReplicaStatus(free_bytes=free_bytes, volume=volume, state_bytes=used_mb * MB)

    statuses = {
        gid: {f"{disk}:{gid}{at}": None if disk == "-" else status(disk) for at, disk in enumerate(names)}
        for gid, names in enumerate(groups, 1)
    }
    return Disks(statuses, statuses)


def placed_mb(disks, total_mb):
    owners = disks.place([MB] * total_mb)
    assert owners == sorted(owners), "each group gets one run of slices"
    return {gid: size // MB for gid, size in sizes_by_group(owners, [MB] * total_mb).items()}


@pytest.mark.parametrize(
    ("groups", "room_mb", "total_mb", "expected"),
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
def test_the_data_is_divided_by_the_room_on_the_disks(groups, room_mb, total_mb, expected):
    assert placed_mb(disks_of(groups, room_mb), total_mb) == expected


def test_one_group_uses_the_room_that_a_small_machine_denies_the_others():
    disks = disks_of(["ABC", "BCD", "CDA", "DAB"], {"A": 30, "B": 500, "C": 500, "D": 500})
    placed = placed_mb(disks, 480)
    assert disks.fullest_share({gid: size * MB for gid, size in placed.items()}) <= 1


def test_the_data_of_every_replica_on_a_disk_counts_as_room():
    assert disks_of(["A", "A"], {"A": 20}, used_mb=40).fullest_share({1: 50 * MB}) == 0.5


@pytest.mark.parametrize(("group", "fits"), [("ABC", True), ("ABD", True), ("ADE", False), ("-DA", True)])
def test_a_group_accepts_data_while_a_majority_has_room(group, fits):
    disks = disks_of([group], {"A": 10, "B": 10, "C": 10, "D": 9, "E": 9})
    assert disks.fits_majorities({1: 10 * MB}) == fits


@pytest.mark.parametrize(
    ("room_mb", "sizes_mb", "is_balanced"),
    [
        (100, (50, 0), True),
        (100, (51, 0), False),
        (100, (84, 76), True),
        (100, (86, 74), False),
        (100, (101, 97), False),
        (1000, (187, 19), True),
        (1000, (191, 15), False),
    ],
)
def test_a_layout_is_kept_unless_the_plan_is_clearly_better(room_mb, sizes_mb, is_balanced):
    sizes = {gid: size * MB for gid, size in enumerate(sizes_mb, 1)}
    planned = dict.fromkeys(sizes, sum(sizes.values()) / 2)
    assert disks_of(["A", "B"], dict.fromkeys("AB", room_mb)).is_balanced(sizes, planned) == is_balanced


def test_a_refusal_names_only_the_worst_of_many_disks():
    disks = disks_of("ABCDEFG", dict.fromkeys("ABCDEFG", 10))
    text = disks.describe_shortage({gid: (9 + gid) * MB for gid in range(1, 8)})
    assert text.startswith("the disk of G:70 would need 16.0 MB, and has 10.0 MB above its reserve; ")
    assert text.count("would need") == 5 and text.endswith("in all, 6 disks are too small")
