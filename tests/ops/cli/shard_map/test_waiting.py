"""`--wait` shows the progress of all moves, and by default waits for as long as there is progress."""

import asyncio
import re
from types import SimpleNamespace

import pytest

from shardkv.shardctrler.shard_map import Config, Group, Shard
from shardkv_ops.admin.shard_map.map_wait import MapWait
from shardkv_ops.observe.collecting.overview import AwaitedShards
from shardkv_ops.observe.diagnosing.migrations import MoveProgress, describe_migrations
from tests.helpers.cases import cases
from tests.ops.observe.statuses import overview_of
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.world import in_world

SHARD_BYTES = 10**9


async def is_served_within(overview, seconds: float, is_limited: bool) -> bool:
    """Wait as `--wait` does, in a cluster whose overviews come from the function `overview`."""

    async def query(num, timeout):
        return (await overview(timeout)).config

    session = SimpleNamespace(overview=overview, controller=SimpleNamespace(query=query))
    wait = MapWait(session, AwaitedShards(), 10.0, seconds, is_limited)
    return (await wait.until_served((), lambda overview: None, lambda text: None)).is_served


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
@in_world(groups=(1,), replicas=1, controllers=1, shards=4)
async def test_only_the_default_timeout_starts_again_with_each_progress(
    world, *, is_limited, stalls_at, is_served, seconds
) -> None:
    config, clock = await world.config(), asyncio.get_running_loop().time
    began_at = clock()

    async def overview(timeout, with_sizes=True):
        return overview_at(config, int(min(clock() - began_at, stalls_at) * 20e6))

    assert await is_served_within(overview, 60.0, is_limited) is is_served
    assert clock() - began_at == pytest.approx(seconds, abs=2)


@in_world(groups=(1,), replicas=1, controllers=1, shards=4)
async def test_the_time_left_includes_the_shards_that_wait_for_their_turn(world) -> None:
    config, now = await world.config(), 0
    moves = MoveProgress(lambda: now)
    for now in range(2):
        moves.update(overview_at(config, now * 57_000))
    assert moves.describe() == "about 0 % copied in all"
    for now in range(10, 61, 10):
        moves.update(overview_at(config, now * 20_000_000))
    assert moves.describe() == "about 30 % copied and 140 s left in all"


def moving(num, starts, copied):
    """The shards begin at `starts`, by id. Those in `copied` are moving. The group lags behind the map."""
    ends = [*list(starts.values())[1:], b""]
    shards = [Shard(id, start, end, 1, 0, 1) for (id, start), end in zip(starts.items(), ends, strict=True)]
    rows = {str(id): {"state": "SERVING"} for id in starts}
    rows |= {str(id): {"state": "PULLING", "copied_bytes": size} for id, size in copied.items()}
    leader = {"role": "leader", "config_num": max(1, num - 1), "shards": rows}
    return overview_of(Config.of(num, shards, [Group(1, ("a:1",))]), {}, {1: {"a:1": leader}})


@pytest.mark.parametrize(("arrives_at", "is_served", "seconds"), [(5, True, 5), (1000, False, 10)])
@in_virtual_time
async def test_endless_other_moves_neither_prolong_a_wait_nor_hide_a_stuck_move(arrives_at, is_served, seconds):
    clock = asyncio.get_running_loop().time
    began_at = clock()

    async def overview(timeout, with_sizes=True):
        second = int(clock() - began_at)
        own = {1: 0} if second < arrives_at else {}
        return moving(1 + second, {1: b"", 2: b"g", 3: b"p"}, own | {2 + second % 2: second})

    assert await is_served_within(overview, 10.0, is_limited=False) is is_served
    assert clock() - began_at == pytest.approx(seconds, abs=2)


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


def pulling(reports, epoch=1):
    """Group 1 pulls the shards 1, 2 and so on. `reports` has the copied and the remaining bytes of each."""
    starts = [b"", b"g", b"p"][: len(reports)]
    ends = [*starts[1:], b""]
    shards = [Shard(n + 1, starts[n], ends[n], 1, epoch, 1) for n in range(len(reports))]
    row = {"state": "PULLING", "epoch": epoch, "copying": "data", "bytes_per_second": 0}
    rows = {
        str(n + 1): row | {"copied_bytes": copied, "left_bytes": left}
        for n, (copied, left) in enumerate(reports)
    }
    leader = {"role": "leader", "config_num": epoch, "shards": rows}
    return overview_of(Config.of(epoch, shards, [Group(1, ("a:1",))]), {}, {1: {"a:1": leader}})


def percent_in(text):
    found = re.search(r"(\d+) % copied", text)
    return int(found[1]) if found else None


@pytest.mark.parametrize(
    ("reports", "expected"),
    [
        pytest.param([(10, 90), (50, 50), (90, 10)], [10, 50, 90], id="exact estimates"),
        pytest.param([(50, 50), (60, 240), (180, 120)], [50, 52, 76], id="writes add data"),
        pytest.param([(50, 50), (0, 0), (10, 40), (40, 10)], [50, None, 60, 90], id="a new leader"),
        pytest.param([(50, 50), (10, 40)], [50, 60], id="a new leader between two polls"),
        pytest.param([(10, 0), (20, 80), (40, 0), (60, 40)], [None, 20, None, 60], id="no estimate at times"),
        pytest.param([(100, 1), (200, 2), (300, 0)], [99, 99, None], id="nearly done"),
    ],
)
def test_the_percentage_of_a_move_never_falls(reports, expected):
    moves, shown = MoveProgress(lambda: 0.0), []
    for report in reports:
        moves.update(overview := pulling([report]))
        shown += map(percent_in, describe_migrations(overview, moves.copies))
    assert shown == expected


def test_a_later_migration_of_the_shard_has_its_own_percentage():
    moves = MoveProgress(lambda: 0.0)
    moves.update(pulling([(90, 10)]))
    moves.update(overview := pulling([(10, 90)], epoch=2))
    assert [*map(percent_in, describe_migrations(overview, moves.copies))] == [10]


def test_the_percentage_of_all_moves_never_falls():
    moves, shown = MoveProgress(lambda: 0.0), []
    for reports in (
        [(0, 0), (0, 0)],
        [(50, 50), (0, 0)],
        [(60, 40), (10, 990)],  # The second shard is larger than the average so far.
        [(70, 30), (510, 490)],
        [(5, 25), (5, 485)],  # The target has a new leader.
        [(25, 5), (405, 85)],
    ):
        moves.update(pulling(reports))
        shown.append(percent_in(moves.describe()))
    assert shown == [None, 25, 26, 63, 64, 94]


@pytest.mark.parametrize(("own", "ids", "skipped"), [(1, {1}, {2, 3}), (2, {2, 3}, {1})])
def test_a_wait_for_a_dead_group_follows_only_its_own_keys_through_a_split(own, ids, skipped):
    awaited = AwaitedShards(lambda shard: shard.id == own)
    for num, starts in (1, {1: b"", 2: b"g"}), (2, {1: b"", 2: b"g", 3: b"p"}):
        awaited.update(overview_of(moving(num, starts, {}).config, {}, {1: {"a:1": None}}))
    assert (awaited.ids, awaited.skipped) == (ids, skipped)
