"""Tests that the heat map of the load by key and time is bounded, complete, and hot where the load is."""

import asyncio
import math
from functools import partial
from itertools import groupby
from random import Random
from typing import Any

import pytest
from aiohttp.test_utils import make_mocked_request
from hypothesis import given
from hypothesis import strategies as st

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.balance.balancer import window_from_report
from shardkv.shardctrler.balance.heat import (
    MAX_COLUMNS,
    MIN_HOT_WORK,
    POINTS_PER_COLUMN,
    HeatMap,
    average_points,
)
from shardkv.shardctrler.balance.loads import LoadStatistics, ShardLoad, Window
from shardkv.shardctrler.client import AccessDenied
from shardkv.shardctrler.queries.visibility import KeyVisibility
from shardkv.shardctrler.shard_map import Config, Shard
from shardkv_addons.web.server import heat_routes
from shardkv_ops.cli.shard_map.heat import downsample
from shardkv_ops.observe.live.view import HeatView, heat_json
from tests.helpers.runners import on_a_real_loop
from tests.sim.workloads.console import Console
from tests.sim.world import in_world


def config_of(count: int) -> Config:
    return config_at(*(b"%05d" % n for n in range(1, count)))


def config_at(*boundaries: bytes) -> Config:
    starts = [b"", *boundaries]
    shards = [
        Shard(n, start, end) for n, (start, end) in enumerate(zip(starts, [*starts[1:], b""], strict=True), 1)
    ]
    return Config.of(1, shards, [])


def note(heat: HeatMap, now_ms: int, config: Config, loads: dict[int, ShardLoad]) -> None:
    total = sum(load.work for load in loads.values())
    assert not list(heat.record(now_ms, config.in_order, lambda shard: loads.get(shard.id), total))


def rows_of(config, loads):
    """The load of each row, by its start, in a map with one column. Other shards are idle."""
    heat = HeatMap()
    note(heat, 0, config, dict.fromkeys(config.by_id, ShardLoad(0.0, 0)) | loads)
    rows, (works,) = heat.grid(config.in_order)
    return dict(zip(rows, map(round, works), strict=True))


def keys_below(prefix, count):
    return tuple(b"%s%02d" % (prefix, n * 100 // count) for n in range(count))


def test_the_loaded_prefix_is_the_hottest_row_and_idle_ranges_are_empty():
    loads = {
        1: ShardLoad(40.0, 0, keys_below(b"a", 4)),
        2: ShardLoad(320.0, 0, keys_below(b"orders/", 28) + keys_below(b"m", 4)),
    }
    assert rows_of(config_at(b"k", b"t"), loads) == {
        b"": 40, b"k": 40, b"orders/": 280, b"orders0": 0, b"t": 0,
    }  # fmt: skip


def test_a_hot_key_is_hotter_than_a_spread_load_and_is_not_named_in_full():
    loads = {1: ShardLoad(120.0, 0, (b"hot/secret",) * 30), 2: ShardLoad(80.0, 0, keys_below(b"x", 20))}
    rows = rows_of(config_at(b"k"), loads)
    assert {start: work for start, work in rows.items() if work} == {b"hot/secre": 120, b"x": 80}


def test_shards_below_a_long_prefix_have_their_own_rows():
    starts = [b"p" * 300 + letter for letter in (b"a", b"b", b"c")]
    loads = {n: ShardLoad(100.0 * n, 0, keys_below(start, 10)) for n, start in enumerate(starts, 2)}
    assert rows_of(config_at(*starts), loads) == dict(zip([b"", *starts], [0, 200, 300, 400], strict=True))


@pytest.mark.parametrize(
    "load",
    [
        pytest.param(ShardLoad(500.0, 0), id="no samples"),
        pytest.param(ShardLoad(MIN_HOT_WORK - 1, 0, (b"k5/key",)), id="a light load"),
        pytest.param(ShardLoad(500.0, 0, keys_below(b"k5/", 7) + keys_below(b"k7/", 3)), id="two prefixes"),
    ],
)
def test_a_row_is_not_divided_without_evidence(load):
    assert rows_of(config_at(b"k4", b"k9"), {2: load}) == {b"": 0, b"k4": load.work, b"k9": 0}


def test_a_row_is_divided_from_the_least_load_that_has_enough_samples():
    assert rows_of(config_at(), {1: ShardLoad(MIN_HOT_WORK, 0, (b"k5/key",))})[b"k5/ke"] == MIN_HOT_WORK


def test_many_shards_with_equal_loads_give_equal_rows():
    rows = rows_of(config_of(240), dict.fromkeys(range(1, 241), ShardLoad(1.0, 0)))
    assert list(rows.values()) == [10] * 24


def test_earlier_samples_locate_a_light_load_until_it_ends():
    loads, shard = LoadStatistics(0), Shard(1, b"", b"")
    many = keys_below(b"c", 40)
    for work, keys, kept in [
        (9.0, (b"a",), (b"a",)), (9.0, (b"b",), (b"b", b"a")), (900.0, many, many), (0.0, (), ()),
    ]:  # fmt: skip
        loads.add_report(1, Window(1, 1.0, work, 0, {1: ShardLoad(work, 0, keys)}), 0)
        assert loads.last_load(shard, 0).keys == kept


@pytest.mark.costly
def test_a_column_has_the_mean_of_its_readings_and_keeps_a_burst_at_its_keys():
    heat, config = HeatMap(), config_at(b"m")
    quiet = {1: ShardLoad(0.0, 0), 2: ShardLoad(20.0, 0)}
    note(heat, 0, config, quiet)
    note(heat, 2000, config, quiet | {1: ShardLoad(900.0, 0, keys_below(b"burst/", 32))})
    for now_ms in 3000, 9000, 10_000:
        note(heat, now_ms, config, quiet)
    rows, (first, second) = heat.grid(config.in_order)
    assert {row: round(work) for row, work in zip(rows, first, strict=True) if work} == {
        b"burst/": 200,
        b"m": 20,
    }
    assert sum(second) == 20


@pytest.mark.costly
def test_an_even_load_stays_even_in_a_column_with_many_readings():
    heat, config, rng = HeatMap(), config_of(16), Random(2)
    heat.step_ms = 160_000
    for now_ms in range(0, heat.step_ms, 1000):
        loads = {
            shard.id: ShardLoad(300.0, 0, tuple(b"%05d/%08x" % (n, rng.getrandbits(32)) for _ in range(32)))
            for n, shard in enumerate(config.in_order)
        }
        note(heat, now_ms, config, loads)
    _, (works,) = heat.grid(config.in_order)
    assert sum(270 < work < 330 for work in works) == 16, works


def test_many_light_points_are_joined():
    joined = average_points([[(b"%04d" % n, 1.0) for n in range(4 * POINTS_PER_COLUMN)]])
    assert [work for _, work in joined] == [4.0] * POINTS_PER_COLUMN


def test_the_load_of_a_group_ends_when_its_reports_do():
    loads, shard = LoadStatistics(0), Shard(1, b"", b"", gid=1)
    loads.add_report(1, Window(1, 1.0, 80.0, 0, {1: ShardLoad(80.0, 7)}), 0)
    assert loads.last_load(shard, 5000) == ShardLoad(80.0, 7)
    assert loads.last_load(shard, 10_000) == ShardLoad(0.0, 7)
    assert (loads.total_work(5000), loads.total_work(10_000)) == (80.0, 0)
    loads.add_report(1, Window(1, 1.0, 3.0, 0, {}), 0)  # This report omits the shard.
    assert loads.last_load(shard, 0) == ShardLoad(3.0, 7)
    loads.prune([], {1: shard}, 10_000)
    assert loads.last_load(shard, 0) == ShardLoad(0.0, 7)


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, replicas=1, shards=600, auto="dry-run")
async def test_a_load_that_has_ended_disappears_although_a_report_cannot_list_all_shards(world):
    shards, clerk = (await world.config()).in_order, world.clerk()
    for shard, rate, seconds in (shards[590], 100, 5), (shards[10], 10, 25):
        for _ in range(rate * seconds):
            await clerk.get(shard.start + b"hot")
            await asyncio.sleep(1 / rate)
    heat = await world.controller.heat(5.0)
    assert max(heat.columns[0].work[-3:]) > 1
    assert [row for row, work in zip(heat.rows, heat.columns[-2].work, strict=True) if work] == [b""]


@pytest.mark.parametrize("auto", ["off", "dry-run"])
def test_a_steady_load_stays_steady_while_its_group_leaves(auto):
    @in_world(groups=(1, 2), controllers=1, replicas=1, shards=2, auto=auto)
    async def scenario(world):
        clerk, shard = world.clerk(), (await world.config()).lookup(b"key")
        for step in range(350):
            if step == 175:
                await world.leave(shard.gid)
            await clerk.get("key")
            await asyncio.sleep(0.2)
        columns = (await world.controller.heat(5.0)).columns[2:]
        assert len(columns) > 3 and all(4 < sum(column.work) < 6 for column in columns), columns
        assert not any(column.unknown_rows for column in columns)

    scenario()


@pytest.mark.parametrize(("next_ms", "is_unknown"), [(1000, True), (10_000, False)])
def test_a_group_that_is_told_to_report_rarely_is_not_late(next_ms, is_unknown):
    loads, report = LoadStatistics(0), pb.LoadReport(gid=1, window_ms=1000)
    loads.add_report(1, window_from_report(report, config_of(1), 0, next_ms), 0)
    assert loads.is_unknown(Shard(1, b"", b"", gid=1), 10_000) == is_unknown


def test_the_source_of_a_move_reports_the_load_until_the_target_does():
    loads, moving = LoadStatistics(0), Shard(1, b"", b"", gid=2)
    loads.add_report(1, Window(1, 1.0, 80.0, 0, {1: ShardLoad(80.0, 0)}), 0)
    loads.record_latest(1, Window(2, 1.0, 30.0, 0, outgoing={1: 30.0}))
    assert loads.last_load(moving, 0).work == 30.0
    loads.add_report(2, Window(2, 1.0, 50.0, 0, {1: ShardLoad(50.0, 0)}), 0)
    loads.record_latest(1, Window(2, 1.0, 30.0, 0, outgoing={1: 30.0}))
    assert loads.last_load(moving, 0).work == 50.0


@in_world(groups=(1, 2), controllers=1, replicas=1, shards=2, auto="dry-run")
async def test_the_load_of_a_dead_group_is_unknown_and_that_of_an_idle_one_is_not(world):
    row = [shard.gid for shard in (await world.config()).in_order].index(2)
    await asyncio.sleep(30)
    world.kill(world.of(2)[0])
    await asyncio.sleep(40)
    await world.start(world.of(2)[0])
    await asyncio.sleep(30)
    heat = await world.controller.heat(5.0)
    assert [rows for rows, _ in groupby(list(column.unknown_rows) for column in heat.columns)] == [
        [],
        [row],
        [],
    ]
    lines = (await Console(world).type("admin", "heat")).output.splitlines()
    assert "?" in lines[1 - row] and "?" not in lines[row] and lines[-1].startswith("? marks")


def test_a_row_is_unknown_if_one_of_its_shards_was_so_for_its_whole_column():
    heat, shards = HeatMap(), config_of(48).in_order
    for now_ms, unknown in [(0, {4, 48}), (1000, {1, 4, 48}), (2000, {1, 48})]:
        list(
            heat.record(
                now_ms, shards, lambda _: None, 0.0, is_unknown=lambda shard, ids=unknown: shard.id in ids
            )
        )
    assert heat.columns[0].unknown_rows(heat.grid(shards)[0]) == [23]


def test_an_unknown_row_that_a_user_may_not_see_marks_the_row_that_it_joins():
    heat = pb.HeatReply(rows=[b"", b"secret", b"z"], public_rows=[b"z"])
    heat.columns.add(work=[0, 0, 0], unknown_rows=[1])
    assert heat_json(heat, KeyVisibility((b"app/",)))["columns"][0]["unknown_rows"] == [0]


def test_readings_miss_no_report_unless_the_map_is_large():
    heat = HeatMap()
    note(heat, 5000, config_of(1), {})
    assert [heat.is_due(now_ms, 1000, 16) for now_ms in (5499, 5500)] == [False, True]
    assert [heat.is_due(now_ms, 1000, 100_000) for now_ms in (14_999, 15_000)] == [False, True]


def test_a_day_of_a_large_shard_map_gives_a_small_heat_map() -> None:
    heat, config, rng = HeatMap(), config_of(200), Random(1)
    for minute in range(0, 24 * 60, 2):
        if not heat.is_due(minute * 60_000, 10**9, 200):
            continue
        hot = 1 + minute * 200 // (24 * 60)
        keys = tuple(b"%05d/%d" % (hot - 1, rng.randrange(99)) for _ in range(20))
        loads = {id: ShardLoad(1.0, 0) for id in range(1, 201, 7)} | {hot: ShardLoad(1000.0, 0, keys)}
        note(heat, minute * 60_000, config, loads)
    assert 40 <= len(heat.columns) <= MAX_COLUMNS
    assert max(len(column.points) for column in heat.columns) <= 2 * POINTS_PER_COLUMN + 1
    rows, works = heat.grid(config.in_order)
    assert rows[0] == b"" and rows == sorted(set(rows)) and 12 <= len(rows) <= 32
    hottest = [max(range(len(rows)), key=column.__getitem__) for column in works]
    assert hottest[0] < 3 and hottest[-1] > len(rows) - 4 and hottest == sorted(hottest)


def test_a_shard_that_is_copied_or_was_just_split_keeps_its_load() -> None:
    loads, heat = LoadStatistics(0), HeatMap()
    load_of = partial(loads.last_load, now_ms=0)
    keys = tuple(b"%02d/" % n for n in range(10, 50))
    loads.add_report(1, Window(1, 1.0, 40.0, 0, {1: ShardLoad(40.0, 0, keys)}), 0)
    loads.add_report(2, Window(1, 1.0, 0.0, 0, {}), 0)
    copied = Shard(1, b"", b"", gid=2, holder=1)  # Group 2 has not received the shard yet.
    assert not list(heat.record(0, [copied], load_of, loads.total_work(0)))
    split = [Shard(1, b"", b"20", gid=1), Shard(2, b"20", b"40", gid=2), Shard(3, b"40", b"", gid=2)]
    assert not list(heat.record(10_000, split, load_of, loads.total_work(0)))
    assert heat.grid(split) == ([b"", b"20", b"40"], [[10.0, 20.0, 10.0]] * 2)

    # Once the new shards have reports, the earlier samples of the old one no longer count for them.
    loads.add_report(1, Window(2, 1.0, 50.0, 0, {1: ShardLoad(50.0, 0)}), 0)
    loads.add_report(2, Window(2, 1.0, 0.0, 0, dict.fromkeys((2, 3), ShardLoad(0.0, 0))), 0)
    assert not list(heat.record(20_000, split, load_of, loads.total_work(0)))
    assert heat.grid(split)[1][-1] == [50.0, 0.0, 0.0]


@pytest.mark.parametrize("width", [0, 1, 7, 51, 95, 96, 400])
def test_a_narrow_terminal_shows_the_newest_load_too(width: int) -> None:
    works = [[1.0, 0.0]] * 95 + [[1.0, 96.0]]
    shown = downsample(works, width)
    assert len(shown) <= max(1, width) and all(work[0] == 1.0 for work in shown)
    assert shown[-1][1] >= 1.0 and not any(work[1] for work in shown[:-1])


points = st.lists(st.tuples(st.binary(max_size=3), st.floats(1e-3, 1e6)), max_size=40)


@given(points, points)
def test_averaging_two_heat_columns_preserves_their_work(
    one: list[tuple[bytes, float]], other: list[tuple[bytes, float]]
) -> None:
    mean = average_points([one, other])
    assert mean == sorted(dict(mean).items())
    assert math.isclose(2 * sum(work for _, work in mean), sum(work for _, work in one + other))


@on_a_real_loop
async def test_many_browsers_share_one_request_to_the_controllers_and_see_its_rejection() -> None:
    """Page loads must not each cost the controller's leader a heat map, and a rejection must not become an
    error 500.
    """
    asked, refused = [0], [False]

    async def ask() -> pb.HeatReply:
        asked[0] += 1
        await asyncio.sleep(0.01)
        if refused[0]:
            raise AccessDenied("no")
        return pb.HeatReply(rows=[b""])

    request = make_mocked_request("GET", "/api/heat")
    data: Any = heat_routes(HeatView(ask))[1].handler
    answers = await asyncio.gather(*(data(request) for _ in range(20)))
    assert asked == [1] and {answer.status for answer in answers} == {200}
    refused[0] = True
    assert (await heat_routes(HeatView(ask))[1].handler(request)).status == 503
