"""Tests the balancer's thresholds with many groups, and with many shards in a group."""

from dataclasses import replace

import pytest

from shardkv.shardctrler.balance.liveness import ExcludedGroups
from shardkv.shardctrler.balance.loads import Peak
from shardkv.shardctrler.balance.state import HOUR_MS, BalancerState, OperationRecord
from tests.shardctrler.balance_scenes import Scene
from tests.shardctrler.load_reports import MB, START_MS


@pytest.mark.costly
@pytest.mark.parametrize(("groups", "shards"), [(4, 16), (4, 64), (30, 133), (150, 150)])
def test_a_load_on_many_shards_converges_and_moves_each_of_them_at_most_once(groups, shards):
    scene = Scene([400] * shards, *[[0]] * (groups - 1), size=1000)
    moves = scene.converge()
    assert scene.busiest <= 1.2
    assert moves == len({record.shard for record in scene.auto.operations}) < shards
    scene.now_ms += 2 * HOUR_MS
    assert not scene.routes(), "it stays still when the cooldowns have ended"


@pytest.mark.parametrize(("shards", "moves"), [(60, 0), (61, 4)])
def test_a_relief_begins_above_120_percent_and_ends_at_115(shards, moves):
    assert Scene([100] * shards, [100] * (100 - shards)).converge() == moves


@pytest.mark.parametrize(
    ("groups", "work", "acts"), [(150, 3100, True), (150, 2900, False), (4, 1200, True), (4, 1190, False)]
)
def test_one_busy_group_is_relieved_however_many_are_idle(groups, work, acts):
    decision = Scene([work / 10] * 10, *[[0]] * (groups - 1)).decide()
    assert bool(decision.operations) == acts
    assert ("too low" in decision.wait_reason) != acts


def test_a_load_is_not_spread_more_thinly_than_is_useful():
    assert not Scene(*[[35] * 10] * 10, *[[0]] * 20).routes()
    assert Scene(*[[37] * 10] * 10, *[[0]] * 20).routes()


@pytest.mark.parametrize(
    ("groups", "key", "to"), [(2, b"000015", 2), (4, b"0000175", 2), (5, b"000018", 2), (6, b"000015", 0)]
)
def test_a_target_gets_no_more_of_a_hot_shard_than_its_share(groups, key, to):
    scene = Scene([9000], *[[0]] * (groups - 1))
    scene.change(1, keys=tuple(b"00001%02d/name" % n for n in range(100)))  # Each gap can have a boundary.
    (split,) = scene.decide().operations
    assert (split.kind, split.to) == ("split", to)
    assert abs(int(split.key.ljust(7, b"0")) - int(key.ljust(7, b"0"))) <= 1


def test_a_hot_shard_is_split_instead_of_moving_the_quiet_ones_beside_it():
    scene = Scene([9000] + [50] * 20, *[[50] * 20] * 9, size=200 * MB)
    scene.sample(1)
    assert [(each.kind, each.shard) for each in scene.decide().operations] == [("split", 1)]


def test_the_shard_with_the_most_load_per_byte_moves_first():
    scene = Scene([1000, 900, 1000, 1000], [0] * 4, size=250 * MB)
    scene.change(2, size=130 * MB)
    assert scene.decide().operation.shard == 2


@pytest.mark.parametrize(("background", "acts"), [(50, False), (200, True)])
def test_quiet_shards_do_not_make_room_for_a_hot_key(background, acts):
    scene = Scene([4000] + [background] * 30, *[[50] * 30] * 3)
    scene.change(1, keys=(b"00001",) * 40)
    decision = scene.decide()
    assert bool(decision.operations) == acts and "pinned" not in decision.wait_reason


def test_quiet_shards_do_not_move_in_place_of_a_hot_one_with_a_cooldown():
    scene = Scene([1000, 1000] + [50] * 30, *[[50] * 30] * 3)
    scene.auto.operations = [OperationRecord(START_MS, 2, "move", id, source=2) for id in (1, 2)]
    assert not scene.routes()


def test_the_load_of_shards_that_a_report_omits_counts_as_movable():
    scene = Scene([10] * 20, [0])
    scene.fields[1]["work"] = 10_000
    assert scene.routes() == [(1, 2)]


@pytest.mark.parametrize(("work", "seconds", "routes"), [(220, 10, [(1, 10)]), (240, 10, []), (220, 9, [])])
def test_an_almost_idle_group_gets_load_although_none_is_overloaded(work, seconds, routes):
    scene = Scene(*[[250] * 4] * 9, [work])
    scene.fields[10]["seconds"] = seconds
    assert scene.routes() == routes


def test_groups_that_nothing_helps_do_not_starve_the_others():
    scene = Scene(*[[9000]] * 15, [4000] * 2, *[[0]] * 20)
    assert (16, 17) in [route for turn in range(3) for route in scene.routes(decisions=turn)]


def test_a_source_waits_for_an_idle_group_unless_that_has_been_busy_for_long():
    scene = Scene([500] * 10, [2000], [0], [0])
    scene.migrate(3, 4)
    assert not scene.routes() and "group 3" in scene.decide().wait_reason
    assert scene.routes(excluded=ExcludedGroups(busy=frozenset({3, 4}))) == [(1, 2)]


@pytest.mark.parametrize(("slow_windows", "acts"), [(3, False), (30, True)])
def test_a_group_that_has_just_become_slow_has_no_lasting_overload(slow_windows, acts):
    scene = Scene(*[[500] * 10] * 3, size=200 * MB)
    windows = {
        gid: [replace(each[0], seconds=1, write_seconds=0.002)] * 30 for gid, each in scene.windows().items()
    }
    windows[1][-slow_windows:] = [replace(windows[1][0], write_seconds=0.02)] * slow_windows
    assert bool(scene.routes(windows=windows)) == acts


@pytest.mark.parametrize(("shards", "size", "limit"), [(4, MB, 28), (30, MB, 50), (4, 200 * MB, 31)])
def test_the_hourly_limit_stops_only_its_group_and_grows_with_its_shards(shards, size, limit):
    scene = Scene(*[[1000] * shards] * 2, *[[0] * shards] * 2, size=size)
    for count, age_ms, acts in ((limit - 1, 0, True), (limit, HOUR_MS - 1, False), (limit, HOUR_MS, True)):
        records = [OperationRecord(START_MS - age_ms, 1, "move", 900 + n, source=1) for n in range(count)]
        scene.auto.operations = records
        assert scene.routes()[0][0] == (1 if acts else 2)


def test_one_decision_splits_many_large_shards_and_the_largest_first():
    scene = Scene(*[[0] * 10] * 6, size=256 * MB)
    scene.change(55, size=300 * MB)
    assert scene.decide().operation.shard == 55
    assert scene.routes() == [(gid, 0) for gid in (6, 1, 2, 3) for _ in range(8)]


@pytest.mark.parametrize(("shards", "merges"), [((6, 6, 6), 3), ((5, 5, 4), 2), ((4, 4, 4), 0)])
def test_groups_merge_at_the_same_time_down_to_four_shards_each(shards, merges):
    scene = Scene(*([0] * count for count in shards))
    peaks = dict.fromkeys(scene.loads, Peak(0, [0.0], MB))
    assert scene.routes(peaks=peaks) == [(gid, gid) for gid in range(1, merges + 1)]


def test_sizes_are_balanced_by_several_pairs_of_groups_once_the_excess_has_lasted():
    scene = Scene([0] * 6, [0] * 5, [0] * 2, [0], size=200 * MB)
    assert scene.routes() == [(1, 4), (2, 3)]
    scene.fields[1]["seconds"] = 9
    assert scene.routes() == [(2, 4)]


def test_records_are_kept_for_an_hour():
    auto = BalancerState()
    for at_ms in (0, 1, 1, 2, HOUR_MS + 1):
        auto.record(OperationRecord(at_ms, 1, "split", 1))
    assert [record.at_ms for record in auto.operations] == [2, HOUR_MS + 1]


def test_an_overload_without_a_healthy_target_is_explained():
    scene = Scene([500] * 10, [0], [0])
    decision = scene.decide(excluded=ExcludedGroups(busy=frozenset({2, 3})))
    assert not decision.operations and "slow, busy or short of space" in decision.wait_reason


@pytest.mark.parametrize(("source_busy", "target_busy", "targets"), [(0, 0, {2, 3}), (1, 0, {3}), (0, 1, {3})])
def test_load_moves_within_a_machine_only_if_both_groups_saw_an_idle_processor(
    source_busy, target_busy, targets
):
    scene = Scene([500] * 10, [0], [0])
    scene.fields[1].update(machine=7, processors=8, busy=source_busy)
    scene.fields[2].update(machine=7, processors=8, busy=target_busy)
    assert {target for _, target in scene.routes()} == targets


def test_a_shard_with_little_load_per_byte_does_not_move_while_the_others_may_not_return():
    scene = Scene([100] * 30 + [1], [0] * 31, size=200 * MB)
    left_at_ms = START_MS - HOUR_MS // 4
    scene.auto.operations = [OperationRecord(left_at_ms, 2, "move", id, source=2) for id in range(1, 31)]
    assert not scene.routes()
    del scene.auto.operations[0]
    assert [each.shard for each in scene.decide().operations] == [1]
