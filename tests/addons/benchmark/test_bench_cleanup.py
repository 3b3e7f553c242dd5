"""`bench` shows its progress, and leaves neither keys nor shard boundaries behind."""

import asyncio
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import pytest

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.balance.split_keys import has_sequential_keys
from shardkv.shardctrler.shard_map import Config
from shardkv_addons.benchmark.cli.bench_view import LiveView
from shardkv_addons.benchmark.driver import _async_operations, _blocking_operations, clear
from shardkv_addons.benchmark.workload import (
    DELETE_RANGE,
    SHAPES,
    WORKLOADS,
    OperationGenerator,
    Workload,
    parse_mix,
)
from shardkv_ops.admin.api.calls import to_shard_map
from shardkv_ops.admin.shard_map.temporary_boundaries import MAX_MIGRATED_KEYS
from tests.sim.workloads.administration import administration
from tests.sim.workloads.console import Console
from tests.sim.world import World, in_world


@pytest.mark.costly
@pytest.mark.parametrize("shape", SHAPES)
def test_the_deletes_do_not_look_like_sequential_keys(shape: str) -> None:
    """On a busy machine, the deletes last for several load reports."""
    deleted: list[bytes] = []

    async def delete(key: bytes) -> int:
        deleted.append(key)
        return 1

    workload = Workload(*WORKLOADS["put"], keys=10_000, value_bytes=1, shape=shape)
    asyncio.run(clear(cast(Any, SimpleNamespace(delete=delete, delete_prefix=delete)), workload, {}))
    assert len(set(deleted)) == len(deleted) > 9000
    assert not has_sequential_keys([deleted[start : start + 2000] for start in (6000, 4000, 2000)])


@pytest.mark.parametrize("operations", [_async_operations, _blocking_operations])
@pytest.mark.parametrize("shape", SHAPES)
def test_range_deletes_spare_the_users_keys(shape: str, operations: Any) -> None:
    workload = Workload(parse_mix("delete-range=1"), "uniform", keys=10, value_bytes=1, shape=shape)
    clerk = SimpleNamespace(delete_range=lambda start, end: (start, end))
    key = workload.key_function()(7)
    start, end = operations(clerk, OperationGenerator(workload, 0, 1, Random(1)), "leader")[DELETE_RANGE](key)
    assert start <= key < end
    users_keys = [b"greeting", b"7g"] if shape == "spread" else [b"greeting", key + b"/mine", key[:-1] + b"~"]
    assert not [other for other in users_keys if start <= other < end]


async def balance(world: World, **fields: Any) -> None:
    """Change the map as the balancer does."""
    replica = world.of(0)[0].controller.replica
    change = pb.Act(num=(await world.config()).num, reason="load", **fields)
    session = change.num.to_bytes(16, "big")
    request = pb.AdminRequest(session=session, seq=1, issued_ms=replica.now_ms(), act=change)
    assert not pb.AdminReply.FromString(await replica.propose(request.SerializeToString())).refusal
    await world.settle()


async def split_automatically(world: World, key: bytes, to: int = 0) -> None:
    await balance(world, split=pb.SplitShard(shard=(await world.config()).lookup(key).id, key=key), to=to)


async def clean_up(
    world: World, before: Config, name: str = "bench:1", keys: list[bytes] | None = None
) -> list[bytes]:
    admin = administration(world, name, timeout=60, seed=name)
    return await admin.remove_boundaries(to_shard_map(before), keys, print)


async def starts(world: World) -> list[bytes]:
    return [shard.start for shard in (await world.config()).shards()]


@pytest.mark.costly
@in_world(groups=(1, 2), replicas=1, controllers=1, shards=2)
async def test_only_automatic_boundaries_without_much_data_are_removed(world: World) -> None:
    clerk, machine = world.clerk(), world.of(0)[0].controller.machine
    await world.set_auto("on")
    async with clerk.batch() as batch:
        batch.put("5", "moves back")
        for number in range(MAX_MIGRATED_KEYS + 1):
            batch.put(f"a{number}", "v")
            batch.put(f"z{number}", "v")
    before = await world.config()
    for key, to in ((b"3", 2), (b"4", 1), (b"m", 1)):
        await split_automatically(world, key, to)
    await world.split(1, b"1")
    assert await clean_up(world, before) == [b"m"]
    assert await starts(world) == [b"", b"1", before.by_id[2].start, b"m"]
    assert not machine.auto.pinned
    assert machine.auto.manual_boundaries == {(await world.config()).lookup(b"1").id}, (
        "the balancer must not merge it"
    )
    assert await clerk.get("5") == b"moves back"


@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_the_operators_pins_and_recreated_boundaries_stay(world: World) -> None:
    await world.set_auto("on")
    before = await world.config()
    await split_automatically(world, b"a")
    await balance(world, merge=pb.MergeShard(shard=1))
    await world.split(1, b"a")
    await split_automatically(world, b"m")
    pinned = (await world.config()).lookup(b"m").id
    await world.controller.admin(pb.AdminRequest(pin=pb.Pin(shard=pinned, pinned=True)), 60)
    assert await clean_up(world, before) == [b"m"]
    assert await starts(world) == [b"", b"a", b"m"]
    assert world.of(0)[0].controller.machine.auto.pinned == {pinned}


@in_world(groups=(1,), replicas=1, controllers=1, shards=2)
async def test_a_boundary_stays_in_a_shard_that_the_benchmark_did_not_use(world: World) -> None:
    await world.set_auto("on")
    before, original = await world.config(), await starts(world)
    for key in (b"1", b"m"):
        await split_automatically(world, key)
    assert await clean_up(world, before, keys=[b"2"]) == []
    assert await starts(world) == [*original, b"m"]


@in_world(groups=(1,), replicas=1, controllers=1, shards=2)
async def test_two_benchmarks_that_end_together_remove_only_their_boundaries(world: World) -> None:
    await world.set_auto("on")
    before, original = await world.config(), await starts(world)
    for key in (b"1", b"2"):
        await split_automatically(world, key)
    assert await asyncio.gather(*(clean_up(world, before, f"bench:{n}") for n in (1, 2))) == [[], []]
    assert await starts(world) == original


@pytest.mark.costly
@in_world(groups=(1, 2), replicas=1, controllers=1, shards=2)
async def test_a_shard_is_not_merged_while_it_migrates(world: World) -> None:
    await world.set_auto("on")
    before, (source,), (target,) = await world.config(), world.of(1), world.of(2)
    await split_automatically(world, b"3")
    world.network.blocked_links = {(target.address, source.address), (source.address, target.address)}
    await world.controller.admin(pb.AdminRequest(move=pb.MoveShard(shard=3, gid=2)), 60)
    await world.controller.admin(pb.AdminRequest(pin=pb.Pin(shard=3, pinned=False)), 60)
    assert await clean_up(world, before) == [b"3"]


@in_world(groups=(1, 2), replicas=1, controllers=1, shards=1)
async def test_every_group_keeps_a_shard(world: World) -> None:
    await world.set_auto("on")
    before = await world.config()
    await split_automatically(world, b"m", to=2)
    assert await clean_up(world, before) == [b"m"]


@pytest.mark.costly
@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_without_controllers_bench_fails_as_unavailable(world: World) -> None:
    world.kill(world.of(0)[0])
    ended = await Console(world).type("bench", "-o", "json")
    assert ended.exit_code == 3 and '"Unavailable"' in ended.output


def test_loading_is_shown_without_a_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    with LiveView(5000, "json") as view:
        view.loaded(1000)
    assert capsys.readouterr() == ("", "loading: 1,000 of 5,000 keys\n")
