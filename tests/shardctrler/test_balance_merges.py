"""Merges keep up with splits, so the number of shards depends on the live data and not on the cluster's age."""

from dataclasses import replace

import pytest

from shardkv.shardctrler.balance.loads import Peak, ShardLoad
from shardkv.shardctrler.balance.options import OPTIONS
from shardkv.shardctrler.balance.rules import max_moves_per_hour
from shardkv.shardctrler.balance.state import OperationRecord
from shardkv.shardctrler.shard_map import Config
from tests.shardctrler.balance_scenes import Scene
from tests.shardctrler.load_reports import MB, START_MS
from tests.sim.models.balance_model import BalanceModel, key_at, position_of

DAY = 86_400
BASE_LIMIT = max_moves_per_hour(1)


def idle_group(shards, merged_away=0, **last_hour):
    scene = Scene([0] * shards)
    *others, last = scene.config.shards()
    renumbered = replace(last, id=last.id + merged_away)
    scene.loads[renumbered.id] = scene.loads.pop(last.id)
    scene.config = Config.of(2, [*others, renumbered], scene.config.groups.values())
    for kind, count in last_hour.items():
        scene.auto.operations += [OperationRecord(START_MS, 2, kind, 9999)] * count
    return scene


def changed(scene, kind="merge"):
    peaks = {id: Peak(0, [0.0], load.size) for id, load in scene.loads.items()}
    return [each.shard for each in scene.decide(peaks=peaks).operations if each.kind == kind]


@pytest.mark.parametrize("kind", ["split", "tail"])
@pytest.mark.parametrize("left", [0, 1, 3])
def test_each_split_allows_a_merge(kind, left):
    scene = idle_group(40, merge=BASE_LIMIT + 500 - left, **{kind: 500})
    assert len(changed(scene)) == left


@pytest.mark.parametrize(("shards", "left", "expected"), [(40, 0, 0), (40, 3, 3), (9, 3, 1), (8, 3, 0)])
def test_each_merge_of_an_earlier_hour_allows_another_while_there_is_a_surplus(shards, left, expected):
    merges = BASE_LIMIT + 100 - left
    assert len(changed(idle_group(shards, merged_away=100 + merges, merge=merges))) == expected


def test_a_group_merges_as_many_disjoint_pairs_as_it_can_split_shards_in_the_same_decision():
    scene = idle_group(40)
    scene.change(40, size=300 * MB)
    assert changed(scene, "split") == [40]
    assert changed(scene) == list(range(1, 2 * OPTIONS.max_splits_per_group, 2))


class Stream(BalanceModel):
    """Time-ordered keys that are kept for a while. A key's position is its time in days."""

    def has_keys(self, position):
        return False  # Other tests check that keys do not return to a group.

    def run_hour(self, bytes_per_second, kept_seconds):
        for _ in range(int(3600 / self.seconds)):
            newest = (self.now_ms - self.loads.since_ms) / 1000 / DAY
            loads = {}
            for shard in self.config.shards():
                low = max(position_of(shard.start), newest - kept_seconds / DAY)
                high = min(position_of(shard.end) if shard.end else 1, newest)
                size = int(max(0, high - low) * DAY * bytes_per_second)
                loads[shard.id] = ShardLoad(0, size, (), key_at((low + high) / 2))
            self.report(loads)
        return len(self.config.by_id)


@pytest.mark.costly
def test_the_number_of_shards_levels_off_under_time_ordered_keys():
    model = Stream(2, 2, seconds=10)
    shards = [model.run_hour(3 * MB, kept_seconds=1800) for _ in range(4)]
    assert shards[3] <= 1.1 * shards[1], shards
