"""`--wait` shows the progress of all moves, and by default waits for as long as there is progress."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from shardkv.cli.commands import admin
from shardkv.observe.migrations import MoveProgress
from shardkv.observe.overview import AwaitedShards
from shardkv.shardctrler.shard_map import Config, Group, Shard
from tests.cases import cases
from tests.observe.statuses import overview_of
from tests.sim import loop
from tests.sim.world import in_world

SHARD_BYTES = 10**9


def overview_at(config: Config, copied: int):
    """The target copies the shards one after the other, and has copied that many bytes in all."""
    shards = {}
    for number, shard in enumerate(config.shards()):
        done = min(max(0, copied - number * SHARD_BYTES), SHARD_BYTES)
        shards[str(shard.id)] = {"state": "SERVING", "epoch": shard.epoch}
        if done < SHARD_BYTES:
            left = SHARD_BYTES - done if done else 0
            shards[str(shard.id)] |= {"state": "PULLING", "peer": 2, "copied_bytes": done, "left_bytes": left}
    leader = {"role": "leader", "config_num": config.num, "users_version": 0, "shards": shards}
    return overview_of(config, {}, {1: {"g1-1:1": leader}})


@pytest.mark.costly
@pytest.mark.parametrize(
    ("is_limited", "stalls_at", "is_served", "seconds"),
    cases([(False, 1000, True, 200), (True, 1000, False, 60), (False, 90, False, 150)], fast=2),
)
def test_only_the_default_timeout_starts_again_with_each_progress(
    is_limited, stalls_at, is_served, seconds
) -> None:
    @in_world(groups=(1,), replicas=1, controllers=1, shards=4)
    async def scenario(world) -> None:
        config, clock = await world.config(), asyncio.get_running_loop().time
        moves = MoveProgress(clock)

        async def overview(timeout, with_sizes):
            return overview_at(config, int(min(clock() - moves.began_at, stalls_at) * 20e6))

        session = SimpleNamespace(overview=overview)
        assert await admin._wait_until_served(session, moves, 10.0, 60.0, is_limited, "json") is is_served
        assert clock() - moves.began_at == pytest.approx(seconds, abs=2)

    scenario()


def test_the_time_left_includes_the_shards_that_wait_for_their_turn() -> None:
    @in_world(groups=(1,), replicas=1, controllers=1, shards=4)
    async def scenario(world) -> None:
        config, now = await world.config(), 0
        moves = MoveProgress(lambda: now)
        for now in range(2):
            moves.update(overview_at(config, now * 57_000))
        assert moves.describe() == "about 0 % copied in all"
        for now in range(10, 61, 10):
            moves.update(overview_at(config, now * 20_000_000))
        assert moves.describe() == "about 30 % copied and 140 s left in all"

    scenario()


def moving(num, starts, copied):
    """The shards begin at `starts`, by id. Those in `copied` are moving. The group lags behind the map."""
    ends = [*list(starts.values())[1:], b""]
    shards = [Shard(id, start, end, 1, 0, 1) for (id, start), end in zip(starts.items(), ends, strict=True)]
    rows = {str(id): {"state": "SERVING"} for id in starts}
    rows |= {str(id): {"state": "PULLING", "copied_bytes": size} for id, size in copied.items()}
    leader = {"role": "leader", "config_num": max(1, num - 1), "shards": rows}
    return overview_of(Config.of(num, shards, [Group(1, ("a:1",))]), {}, {1: {"a:1": leader}})


@pytest.mark.parametrize(("arrives_at", "is_served", "seconds"), [(5, True, 5), (1000, False, 10)])
def test_endless_other_moves_neither_prolong_a_wait_nor_hide_a_stuck_move(arrives_at, is_served, seconds):
    async def scenario():
        clock = asyncio.get_running_loop().time
        moves = MoveProgress(clock)

        async def overview(timeout, with_sizes):
            second = int(clock() - moves.began_at)
            own = {1: 0} if second < arrives_at else {}
            return moving(1 + second, {1: b"", 2: b"g", 3: b"p"}, own | {2 + second % 2: second})

        session = SimpleNamespace(overview=overview)
        assert await admin._wait_until_served(session, moves, 10.0, 10.0, False, "json") is is_served
        assert clock() - moves.began_at == pytest.approx(seconds, abs=2)

    loop.run(scenario())


@pytest.mark.parametrize(
    ("num", "starts", "ids"),
    [
        pytest.param(1, {1: b"", 2: b"g"}, {1, 2}, id="the same map"),
        pytest.param(2, {1: b"", 2: b"g", 3: b"p"}, {2, 3}, id="its split"),
        pytest.param(2, {1: b"", 3: b"c", 2: b"g"}, {2}, id="another split"),
        pytest.param(2, {1: b""}, {1}, id="a merge"),
    ],
)
def test_a_wait_follows_its_keys_through_changes_of_the_map(num, starts, ids):
    awaited = AwaitedShards()
    awaited.update(moving(1, {1: b"", 2: b"g"}, {2: 0}))
    for _ in range(2):
        awaited.update(moving(num, starts, dict.fromkeys(starts, 0)))
        assert awaited.ids == ids
