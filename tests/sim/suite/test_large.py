"""A reduced `make bench-large` that checks counts, and the checks on which the large benchmarks rely."""

import math
from dataclasses import replace

import pytest

from bench.many_groups import BATCH_KEYS, compare, pair
from shardkv.shardctrler import planner
from shardkv.shardctrler.shard_map import Config, Group
from tests.sim import loop
from tests.sim.large.__main__ import format_result
from tests.sim.large.data import GROUP_MOVE_RATE, MOVE_RATE, Data, key_at
from tests.sim.large.phases import Scenario
from tests.sim.large.sizes import MINUTE, QUICK_MACHINES, Size

REDUCED = Size(
    machines=3,
    slots=6,
    bytes=25e9,
    shortcuts=replace(QUICK_MACHINES, load_seconds=MINUTE, hot_window_seconds=5.0),
    hot_bytes=1e9,
    steady_seconds=2 * MINUTE,
    clients=50,
    charges_cpu=False,
)


def simulate(size, *parts):
    results = []

    async def main():
        await Scenario(size, 1, results.append).run(parts)

    with loop.logging_disabled():
        loop.run(main(), math.inf)
    print(*map(format_result, results), sep="\n")
    assert [result.name for result in results if not result.is_done] == []
    return {result.name: result for result in results}


@pytest.mark.costly
def test_a_bulk_load_and_a_shifting_hot_range_spread_over_all_groups():
    results = simulate(REDUCED, "load", "hot", "clients")
    assert results["bulk load"].figures["groups used"] == 6
    for name in "hot range", "hot range shifts":
        assert 0 < results[name].moved_bytes <= 2 * results[name].min_moved_bytes
    assert results["load stays"].figures["moves in the second half"] == 0
    assert results["clients restart"].figures["clients with a map"] == REDUCED.clients
    assert [name for name, result in results.items() if result.elections] == ["founding"]


@pytest.mark.costly
def test_machines_come_and_go_without_needless_copies():
    results = simulate(replace(REDUCED, slots=3, bytes=5e9), "machines")
    added = results["machine added"]
    assert (added.figures["groups"], added.figures["replicas on it"]) == (4, 3)
    assert 0 < added.moved_bytes <= 1.5 * added.min_moved_bytes
    for name in "machine added", "machine lost", "machine replaced", "machine retired":
        assert 0 < results[name].copied_bytes <= 1.5 * results[name].min_copied_bytes


# ---- The model


class Quarters:
    """Group 1 of three has 4 GB in the shards 1 to 4."""

    def __init__(self):
        self.config, self.data = Config(), Data()
        self.change(planner.initialize, 1)
        self.change(planner.join, [Group(gid, (f"g{gid}:1",)) for gid in (1, 2, 3)])
        self.data.migrate(1)
        for shard in 1, 2, 3:
            self.change(planner.split, shard, key_at(shard / 4), shard + 1)
        self.data.bytes = 4e9

    def change(self, plan, *arguments):
        change = plan(self.config, *arguments)
        self.config.apply(change)
        self.data.learn(change)


@pytest.mark.parametrize(("moves", "rate"), [(1, MOVE_RATE), (2, 2 * MOVE_RATE), (4, GROUP_MOVE_RATE)])
def test_the_model_limits_the_rate_of_each_move_and_of_each_group(moves, rate):
    model = Quarters()
    for shard in range(1, moves + 1):
        model.change(planner.move, shard, 2 + shard % 2)
    model.data.migrate(1)
    assert model.data.moved_bytes == rate
    assert model.data.size_of(1) == 4e9


def test_the_model_queues_a_second_move_of_a_shard():
    model = Quarters()
    model.change(planner.move, 1, 2)
    model.change(planner.move, 1, 3)
    assert model.data.peers_of(2) == ({1}, {3})
    while model.data.migrating:
        model.data.migrate(MINUTE)
    assert (model.data.moved_bytes, model.data.size_of(3)) == (2e9, 1e9)
    assert model.data.peers_of(2) == (set(), set())


@pytest.mark.parametrize("operation", [(planner.split, 1, key_at(0.1), 5), (planner.merge, 1)])
def test_the_model_fails_if_a_migrating_shard_is_split_or_merged(operation):
    model = Quarters()
    model.change(planner.move, 1, 2)
    model.change(planner.move, 2, 2)
    with pytest.raises(AssertionError, match="is migrating"):
        model.change(*operation)


# ---- The comparison of `bench.many_groups`


def test_a_restore_may_have_any_part_of_its_last_batch():
    numbers = [*range(BATCH_KEYS), 2 * BATCH_KEYS - 1]
    assert compare(map(pair, numbers), BATCH_KEYS, 2 * BATCH_KEYS) == len(numbers)


@pytest.mark.parametrize(
    "pairs",
    [
        pytest.param([], id="an acknowledged key is missing"),
        pytest.param([pair(0), pair(BATCH_KEYS)], id="an earlier batch is incomplete"),
        pytest.param([pair(0), pair(0)], id="a key is repeated"),
        pytest.param([(pair(0)[0], pair(0)[1] + b"x")], id="a value differs"),
    ],
)
def test_a_restore_that_differs_is_rejected(pairs):
    with pytest.raises(ValueError, match="the key b'user/"):
        compare(pairs, 1, 2 * BATCH_KEYS)


def test_a_restore_with_a_later_key_is_rejected():
    with pytest.raises(ValueError, match="should not be there"):
        compare([pair(0), pair(1)], 1, 1)
