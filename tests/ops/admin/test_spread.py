"""`admin join` and `admin rebalance` split shards until every group has one, and say what moved."""

import json
from random import Random
from typing import Any
from unittest import mock

import pytest

from shardkv.client import Unavailable
from shardkv_ops.admin.shard_map import spread
from shardkv_ops.admin.shard_map.spread import midpoint
from tests.helpers.refusals import assert_refused
from tests.sim.workloads.console import Console
from tests.sim.world import World, in_world


async def join(world: World, *gids: int) -> list[str]:
    """Start the groups, and return the command line that lets them join."""
    words = ["admin", "join"]
    for gid in gids:
        words += [str(gid), ",".join(await world.start_group(gid))]
    return words


@pytest.mark.costly
@in_world(groups=(1, 2), replicas=1, controllers=1, shards=2)
async def test_join_splits_the_largest_shard_at_its_median(world: World) -> None:
    clerk = world.clerk()
    async with clerk.batch() as batch:
        batch.put("0", "in the smaller shard")
        for number in range(9000):  # Counting these keys takes more than two pages.
            batch.put(f"user/{number:04}", "v")
    with mock.patch("shardkv.server.reads.pages.COUNT_PAGE_KEYS", 4096):
        joined = await Console(world).type(*await join(world, 3), "--wait", "--timeout", "60", "-o", "json")
    document = json.loads(joined.stdout)
    assert document["splits"] == [{"shard": 2, "key": "user/45", "new_shard": 3}]
    assert document["moves"] == [{"shard": 3, "start": "user/45", "end": "", "from": 2, "to": 3}]
    assert document["served"] and document["num"] == (await world.config()).num
    assert await clerk.count() == 9001
    assert not world.of(0)[0].controller.machine.auto.manual_boundaries, "the balancer may remove this boundary"


@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_the_median_is_exact_if_the_first_page_of_the_count_is_short(world: World) -> None:
    clerk, (shard,) = world.clerk(), (await world.config()).in_order
    async with clerk.batch() as batch:
        for number in range(100):
            batch.put(f"{number:02}", "v")

    async def count(*bounds: bytes, timeout: float, on_progress: Any) -> int:
        on_progress(1, b"01")
        return 100

    with mock.patch.object(clerk, "count", count):
        assert await spread._median(clerk, mock.Mock(shard=shard), 10, lambda text: None) == (b"5", 50, 100)


@pytest.mark.costly
@in_world(groups=(1,), replicas=1, controllers=1, shards=2)
async def test_several_groups_join_an_empty_cluster(world: World) -> None:
    joined = await Console(world).type(*await join(world, 2, 3, 4, 5), "--wait")
    assert joined.exit_code == 0 and joined.stdout.count("is split at") == 3, joined.output
    assert set((await world.config()).counts().values()) == {1}


@in_world(groups=(1, 2), replicas=1, controllers=1, shards=1)
async def test_a_split_at_the_median_shows_no_whole_key(world: World) -> None:
    async with world.clerk().batch() as batch:
        for number in range(106):
            batch.put(f"session/{number:03}", "v")
    assert "is split at 'session/05'" in (await Console(world).type("admin", "rebalance")).stdout


@in_world(groups=(1, 2, 3), replicas=1, controllers=1, shards=1)
async def test_rebalance_splits_once_and_a_rejected_join_changes_nothing(world: World) -> None:
    console, before = Console(world), await world.config()
    await world.clerk().put(b"\xff\xfe", "the only key")
    assert_refused(await console.type("admin", "join", "3", "elsewhere:1"), 1, "group 3 has already joined")
    assert await world.config() == before
    first = await console.type("admin", "rebalance", "--wait")
    assert "shard 1 is split at 'O'" in first.stdout
    after = await world.config()
    assert after.counts() == {1: 1, 2: 1, 3: 1}
    assert (await console.type("admin", "rebalance")).stdout == f"configuration {after.num}\n"


@pytest.mark.costly
@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_join_says_so_if_no_shard_can_be_split(world: World) -> None:
    console = Console(world)
    world.kill(world.of(1)[0])
    joined = await console.type(*await join(world, 2))
    assert "some groups have no shard yet" in joined.stderr
    await world.start(world.of(1)[0])
    assert (await console.type("admin", "rebalance", "--wait")).exit_code == 0
    assert (await world.config()).counts() == {1: 1, 2: 1}


@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_join_continues_if_another_operator_makes_the_same_split(world: World) -> None:
    async def overtaken(*arguments: Any) -> tuple[bytes, int, int]:
        if len((await world.config()).by_id) == 1:
            await world.split(1, midpoint(b"", b""))
        return await median(*arguments)

    median = spread._median
    with mock.patch.object(spread, "_median", overtaken):
        joined = await Console(world).type(*await join(world, 2), "--wait")
    assert joined.exit_code == 0, joined.output
    assert (await world.config()).counts() == {1: 1, 2: 1}


@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_a_failed_split_fails_the_command_only_with_wait(world: World) -> None:
    with mock.patch.object(spread, "_median", side_effect=Unavailable("no leader")):
        joined = await Console(world).type(*await join(world, 2), "-o", "json")
        waited = await Console(world).type("admin", "rebalance", "--wait")
    assert joined.exit_code == 0 and json.loads(joined.stdout)["ok"] and "admin rebalance" in joined.stderr
    assert_refused(waited, 3, "some groups may have no shard")


def test_the_midpoint_is_inside_every_range_that_can_be_split() -> None:
    assert midpoint(b"", b"") == b"O" and midpoint(b"user/a", b"user/e") == b"user/c"
    rng = Random(0)
    for _ in range(3000):
        start, end = sorted(bytes(rng.choices(b"\0\1 ab~\xfe\xff", k=rng.randrange(7))) for _ in range(2))
        end = b"" if start == end or rng.random() < 0.2 else end
        key = midpoint(start, end)
        assert (start < key and (not end or key < end)) if end != start + b"\0" else not key
