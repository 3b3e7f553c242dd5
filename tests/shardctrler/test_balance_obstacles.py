"""Tests that empty shards and pins mislead no rule of the balancer."""

import pytest

from shardkv.shardctrler.balance.cooldowns import Cooldowns
from shardkv.shardctrler.balance.loads import Peak
from shardkv.shardctrler.balance.move_limits import MoveLimits
from shardkv.shardctrler.balance.state import OperationRecord
from shardkv.shardctrler.balance.view import ClusterView
from shardkv.wire.util.steps import run_at_once
from tests.shardctrler.balance_scenes import Scene
from tests.shardctrler.load_reports import MB


def decide_with_many_shards(size: int, work: float, records=()):
    """Shard 1 has nearly all load. The 19 others exceed the limit, and each has this size and work."""
    scene = Scene([50_000.0] + [work] * 9, [work] * 10, size=size)
    scene.sample(1)
    scene.auto.operations += records
    scene.auto.pinned.update(range(2, 21))
    peaks = {id: Peak(0, [load.work], load.size, load.work) for id, load in scene.loads.items()}
    return scene.decide(peaks=peaks)


@pytest.mark.parametrize(
    ("size", "work", "splits"), [(0, 0.0, True), (MB - 1, 99.0, True), (MB, 0.0, False), (0, 100.0, False)]
)
def test_only_shards_in_use_count_towards_the_limit(size: int, work: float, splits: bool) -> None:
    decision = decide_with_many_shards(size, work)
    assert [operation.kind for operation in decision.operations] == ["split"] * splits
    assert ("the limit on shards is reached" in decision.wait_reason) != splits


@pytest.mark.parametrize("was_for_load", [False, True])
def test_empty_shards_count_for_an_hour_after_a_split_by_load(was_for_load: bool) -> None:
    records = [OperationRecord(0, 1, "split", id, id + 1, size=int(was_for_load)) for id in range(3, 19, 2)]
    assert (decide_with_many_shards(0, 0.0, records).operation is None) == was_for_load


def test_a_split_by_load_in_place_can_be_told_from_one_by_size() -> None:
    scene = Scene([50_000.0], *[[0.0]] * 9)
    scene.sample(1)
    (split,) = scene.decide().operations
    assert split.kind == "split" and not split.to and split.size


def test_the_sampled_shards_of_a_group_are_those_with_keys_that_it_still_owns() -> None:
    scene = Scene([500.0] * 3, [500.0])
    for id in 1, 2, 4:
        scene.sample(id)
    windows = scene.windows()
    windows[1][-1].shards.update({4: scene.loads[4], 99: scene.loads[4]})  # These have moved and were merged.
    statistics = scene.statistics(windows=windows)
    cooldowns = run_at_once(Cooldowns.in_steps(statistics.auto, statistics.now_ms))
    limits = MoveLimits(statistics, {gid: each[-1] for gid, each in windows.items()})
    view = ClusterView(statistics, [1, 2], cooldowns, limits)
    assert [shard.id for shard, _ in view.all_sampled_shards(1)] == [1, 2]


@pytest.mark.parametrize("is_pinned", [False, True])
def test_a_hot_key_is_reported_and_does_not_drain_its_group(is_pinned: bool) -> None:
    scene = Scene([5000.0] + [80.0] * 11, [80.0] * 12, [80.0] * 12)
    scene.change(1, keys=(b"0",) * 100)
    scene.auto.pin(scene.config, 1, is_pinned)
    decision = scene.decide()
    assert not decision.operations and any("is a hot key" in note for note in decision.notes)
