"""`bench` loads all groups evenly or says why it cannot, and measures each of them."""

import asyncio
import hashlib
import math
import tracemalloc
from collections import Counter
from dataclasses import replace
from itertools import accumulate
from random import Random
from types import SimpleNamespace

import pytest

from shardkv.shardctrler.shard_map import Config, Group, Shard
from shardkv_addons.benchmark.driver import LoadPlan, Recorder, clear, drive, drive_threads, preload
from shardkv_addons.benchmark.idle_groups import explain_uneven_load
from shardkv_addons.benchmark.leftovers import random_run_name, remove_leftovers
from shardkv_addons.benchmark.results import Interval, RunResults
from shardkv_addons.benchmark.workload import (
    SHAPES,
    TABULATED_RANKS,
    WORKLOADS,
    ZIPF_EXPONENT,
    OperationGenerator,
    Workload,
    zipfian_ranks,
)
from shardkv_ops.admin.api.calls import to_shard_map
from tests.sim.world import in_world

PUTS = Workload(*WORKLOADS["put"], 3000, 1, name=random_run_name())


def map_of(*boundaries):
    """A map with one group for each shard."""
    ranges = enumerate(zip((b"", *boundaries), (*boundaries, b""), strict=True), 1)
    shards = [Shard(gid, start, end, gid, 1, gid) for gid, (start, end) in ranges]
    return to_shard_map(Config.of(1, shards, [Group(shard.gid, (f"g{shard.gid}:1",)) for shard in shards]))


def groups_in(shard_map):
    return lambda key: shard_map.shard_for(key).gid


GROWN = map_of(b"OO", b"gg")  # Growth from one group to three leaves a half and two quarters.


@pytest.mark.parametrize(
    ("shard_map", "prefix", "keys", "counts"),
    [
        (GROWN, b"", 3, {1: 1, 2: 1, 3: 1}),
        (GROWN, b"", 30_000, {1: 10_000, 2: 10_000, 3: 10_000}),
        (GROWN, b"app/", 30, {2: 30}),
        (map_of(b"app/a", b"app/ab"), b"app/", 30, {1: 10, 2: 10, 3: 10}),
        (map_of(b"m", b"\x80"), b"", 30, {1: 15, 2: 15}),
    ],
)
def test_each_reachable_group_gets_the_same_number_of_keys(shard_map, prefix, keys, counts):
    workload = replace(PUTS, keys=keys, prefix=prefix).spread_over(groups_in(shard_map))
    all_keys = set(workload.keys_of(range(keys)))
    assert Counter(shard_map.shard_for(key).gid for key in all_keys) == counts
    assert {key[:-12] for key in all_keys} <= set(workload.prefixes())
    assert {shard_map.shard_for(key).gid for key in workload.sample_keys()} == counts.keys()


def test_a_transaction_across_groups_has_keys_of_two_groups_and_loads_all_evenly():
    source = OperationGenerator(PUTS.spread_over(groups_in(GROWN)), 0, 1, Random(1))
    keys = [source.draw_key() for _ in range(900)]
    pairs = Counter((GROWN.shard_for(key).gid, GROWN.shard_for(source.far_from(key)).gid) for key in keys)
    assert len(pairs) == 6 and all(first != second for first, second in pairs)
    assert min(pairs.values()) > 100


def test_with_one_group_a_far_key_is_in_the_other_half_of_the_keys():
    source = OperationGenerator(PUTS.spread_over(groups_in(map_of())), 0, 1, Random(1))
    pairs = [sorted((key, source.far_from(key))) for key in (source.draw_key() for _ in range(100))]
    assert max(lower for lower, _ in pairs) < min(upper for _, upper in pairs)


def test_a_kept_series_has_the_keys_of_release_0_18_on_any_map():
    digest = hashlib.sha256()
    for shape in SHAPES:
        series = replace(PUTS, shape=shape, name="series", is_kept=True, prefix=b"app/")
        digest.update(b"\n".join(series.spread_over(groups_in(map_of(b"app/a"))).keys_of(range(1000))))
    assert digest.hexdigest()[:16] == "fc58e4fb2920ef69"


@pytest.mark.costly
@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_both_cleanups_find_keys_that_were_placed_by_the_map(world):
    clerk, workload = world.clerk(), replace(PUTS, keys=30).spread_over(groups_in(GROWN))
    source = OperationGenerator(workload, 0, 1, Random(1))
    await clerk.put("eu/other/000000000001", "stays")
    await preload(clerk, source, workload.keys_of(range(30)), 4)
    assert await clear(clerk, workload, {}) == 30
    await preload(clerk, source, workload.keys_of(range(30)), 4)
    cleanup = await remove_leftovers(clerk, workload.name, b"", print)
    assert (cleanup.deleted, cleanup.ambiguous, await clerk.count()) == (30, 0, 1)


@pytest.mark.parametrize(
    ("fields", "counts", "reason"),
    [
        ({"is_kept": True}, (1500, 750, 750), "group 1: 50%, group 2: 25%, group 3: 25%"),
        ({"is_kept": True}, (1500, 750, 750), "keys of a kept series"),
        ({"shape": "uuid"}, (1800, 1200, 0), "--key-shape uuid"),
        ({"keys": 4}, (1500, 750, 750), "too few keys"),
        ({}, (1500, 750, 750), "the map has changed"),
        ({"distribution": "zipfian"}, (1500, 750, 750), "zipfian distribution"),
        ({}, (1100, 950, 950), None),
        ({}, (10, 5, 5), None),  # This may be chance.
        ({}, (3000, 0, 0), None),  # Idle groups have their own warning.
        ({}, (0, 0, 0), None),
    ],
)
def test_an_uneven_load_gets_a_warning_with_its_reason(fields, counts, reason):
    interval = Interval(by_group=Counter(dict(enumerate(counts, 1))))
    interval.by_kind[0].add_all([0.001] * sum(counts))
    lines = explain_uneven_load(
        RunResults({0: interval}), replace(PUTS, **fields).spread_over(groups_in(GROWN)), GROWN
    )
    assert [reason in line for line in lines] == ([] if reason is None else [True]), lines


@pytest.mark.parametrize("blocking", [False, True])
def test_each_latency_counts_for_the_group_of_its_key(blocking):
    served, total = Counter(), Interval()

    def put(key, value, ttl):
        served[GROWN.shard_for(key).gid] += 1
        return None if blocking else asyncio.sleep(0)

    def emit(index, interval):
        total.merge(Interval.decode(interval.encode()))

    recorder = Recorder(dict, emit, lambda key: (0, GROWN.shard_for(key).gid))
    source, plan = OperationGenerator(PUTS, 0, 1, Random(1)), LoadPlan(1, 100, None, None, 0, "leader")
    if blocking:
        drive_threads(SimpleNamespace(put=put), source, plan, recorder)
    else:
        asyncio.run(drive(SimpleNamespace(put=put), source, plan, recorder))
    assert {gid: each.count for gid, each in total.group_latencies.items()} == served
    assert total.operations == 100


def test_the_json_shows_which_group_was_slow_and_when():
    results = RunResults(seconds=1.0, groups={1, 2, 3})
    recorder = Recorder(dict, results.add)
    for now, slow_seconds in ((0.5, 0.001), (1.0, 0.25)):
        recorder.latencies[0][1].append(0.001)
        recorder.latencies[0][2].append(slow_seconds)
        recorder.flush_ended(now)
    shown = results.as_json()
    assert [group["p99_ms"] for group in shown["by_group"].values()] == [1, 250, 0]
    assert [part["by_group"]["2"]["p99_ms"] for part in shown["timeline"]] == [1, 250]


@pytest.mark.parametrize("count", [1, 100, TABULATED_RANKS + 1, 5 * TABULATED_RANKS])
def test_zipfian_ranks_are_those_of_a_complete_table(count):
    weights = [0.0, *accumulate(math.pow(rank, -ZIPF_EXPONENT) for rank in range(1, count + 1))]
    ranks = [*range(0, count, 7), count - 1]
    draws = [
        (weights[rank] + part * (weights[rank + 1] - weights[rank])) / weights[-1]
        for rank in ranks
        for part in (0.01, 0.99)
    ]
    draw = zipfian_ranks(count, iter([*draws, math.nextafter(1, 0)]).__next__)
    assert [(draw(), draw()) for _ in ranks] == [(rank, rank) for rank in ranks]
    assert draw() == count - 1


@pytest.mark.parametrize("distribution", ["zipfian", "latest"])
def test_memory_does_not_grow_with_the_keys(distribution, monkeypatch):
    monkeypatch.setattr("shardkv_addons.benchmark.workload.MAX_LATEST_KEYS", 100)
    tracemalloc.start()
    try:
        source = OperationGenerator(replace(PUTS, distribution=distribution, keys=10**6), 0, 1, Random(1))
        for number in range(5000):
            source.record_insert(b"%1000d" % number)
        used_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert used_bytes < 3_000_000
