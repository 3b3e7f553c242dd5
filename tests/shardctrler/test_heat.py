"""Tests that the heat map of the load by key and time is bounded, complete, and hot where the load is."""

from __future__ import annotations

import asyncio
import math
from random import Random
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shardkv.cli.commands.heat import downsample
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.balance.heat import (
    BANDS_PER_COLUMN,
    MAX_COLUMNS,
    HeatMap,
    coarsen_bands,
    join_bands,
    refine_bands,
)
from shardkv.shardctrler.balance.loads import LoadStatistics, ShardLoad, Window
from shardkv.shardctrler.client import AccessDenied
from shardkv.shardctrler.shard_map import Config, Shard
from shardkv.web.server import heat_routes


def config_of(count: int) -> Config:
    starts = [b"", *(b"%05d" % n for n in range(1, count))]
    shards = [
        Shard(n, start, end) for n, (start, end) in enumerate(zip(starts, [*starts[1:], b""], strict=True), 1)
    ]
    return Config.of(1, shards, [])


def note(heat: HeatMap, now_ms: int, config: Config, loads: dict[int, ShardLoad]) -> None:
    total = sum(load.work for load in loads.values())
    assert not list(heat.record_column(now_ms, config.shards(), lambda shard: loads.get(shard.id), total))


@pytest.mark.costly
def test_a_day_of_a_large_shard_map_gives_a_small_heat_map() -> None:
    heat, config, rng = HeatMap(), config_of(200), Random(1)
    for minute in range(0, 24 * 60, 2):
        if not heat.is_due(minute * 60_000):
            continue
        hot = 1 + minute * 200 // (24 * 60)
        keys = tuple(b"%05d/%d" % (hot - 1, rng.randrange(99)) for _ in range(20))
        loads = {id: ShardLoad(1.0, 0) for id in range(1, 201, 7)} | {hot: ShardLoad(1000.0, 0, keys)}
        note(heat, minute * 60_000, config, loads)
    assert 40 <= len(heat.columns) <= MAX_COLUMNS
    assert max(len(column.bands) for column in heat.columns) <= 2 * BANDS_PER_COLUMN + 1
    rows, works = heat.grid(24)
    assert rows[0] == b"" and rows == sorted(set(rows)) and 12 <= len(rows) <= 25
    hottest = [max(range(len(rows)), key=column.__getitem__) for column in works]
    assert hottest[0] < 3 and hottest[-1] > len(rows) - 4 and hottest == sorted(hottest)


def test_a_shard_that_is_copied_or_was_just_split_keeps_its_load() -> None:
    loads, heat = LoadStatistics(0), HeatMap()
    keys = tuple(b"%02d" % n for n in range(10, 50))
    loads.add_report(1, Window(1, 1.0, 400.0, 0, {1: ShardLoad(400.0, 0, keys)}), 0)
    loads.add_report(2, Window(1, 1.0, 0.0, 0, {}), 0)
    copied = Shard(1, b"", b"", gid=2, holder=1)  # Group 2 has not received the shard yet.
    assert not list(heat.record_column(0, [copied], loads.last_load, loads.total_work))
    split = [Shard(1, b"", b"20", gid=1), Shard(2, b"20", b"40", gid=2), Shard(3, b"40", b"", gid=2)]
    assert not list(heat.record_column(10_000, split, loads.last_load, loads.total_work))
    boundaries = sorted({boundary for column in heat.columns for boundary, _ in column.bands})
    for column in heat.columns:
        works = refine_bands(column.bands, boundaries)
        assert math.isclose(sum(works), 400.0)
        assert coarsen_bands(boundaries, works, [b"", b"20", b"40"]) == pytest.approx(
            [100.0, 200.0, 100.0], abs=50.0
        )


@pytest.mark.parametrize("width", [0, 1, 7, 51, 95, 96, 400])
def test_a_narrow_terminal_shows_the_newest_load_too(width: int) -> None:
    works = [[1.0, 0.0]] * 95 + [[1.0, 96.0]]
    shown = downsample(works, width)
    assert len(shown) <= max(1, width) and all(work[0] == 1.0 for work in shown)
    assert shown[-1][1] >= 1.0 and not any(work[1] for work in shown[:-1])


bands = st.dictionaries(st.binary(min_size=1, max_size=3), st.floats(0, 1e6), max_size=40).map(
    lambda found: sorted((found | {b"": 1.0}).items())
)


@given(bands, bands, st.integers(1, 10))
def test_no_work_is_lost(one: list[tuple[bytes, float]], other: list[tuple[bytes, float]], parts: int) -> None:
    total = sum(work for _, work in one)
    joined = join_bands(one, parts)
    assert len(joined) <= 2 * parts + 1 and joined[0][0] == b""
    assert math.isclose(sum(work for _, work in joined), total)
    borders = sorted({border for border, _ in (*joined, *other)})
    works = refine_bands(joined, borders)
    assert len(works) == len(borders) and math.isclose(sum(works), total)
    assert math.isclose(sum(coarsen_bands(borders, works, [start for start, _ in joined])), total)


def test_many_browsers_share_one_request_to_the_controllers_and_see_its_rejection() -> None:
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

    async def look() -> None:
        data: Any = heat_routes(ask)[1].handler
        answers = await asyncio.gather(*(data(None) for _ in range(20)))
        assert asked == [1] and {answer.status for answer in answers} == {200}
        refused[0] = True
        assert (await heat_routes(ask)[1].handler(None)).status == 503

    asyncio.run(look())
