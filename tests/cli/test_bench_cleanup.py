"""`bench` shows its progress, and leaves neither keys nor shard boundaries behind."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from shardkv.cli.bench import LiveView
from shardkv.cli.bench_boundaries import MAX_MIGRATED_KEYS, remove_boundaries
from shardkv.load.driver import clear
from shardkv.load.workload import SHAPES, WORKLOADS, Workload
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.balance_rules import is_tail
from tests.sim.network import SimDialer
from tests.sim.world import World, in_world

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("shape", SHAPES)
def test_the_deletes_do_not_look_like_sequential_keys(shape: str) -> None:
    """On a busy machine they last for several load reports."""
    deleted: list[bytes] = []

    async def delete(key: bytes) -> int:
        deleted.append(key)
        return 1

    workload = Workload(*WORKLOADS["put"], keys=10_000, value_bytes=1, shape=shape)
    asyncio.run(clear(cast(Any, SimpleNamespace(delete=delete, delete_prefix=delete)), workload))
    assert len(set(deleted)) == len(deleted) > 9000
    assert not is_tail([deleted[start : start + 2000] for start in (6000, 4000, 2000)])


@in_world(groups=(1, 2), replicas=1, controllers=1, shards=2)
async def test_only_automatic_boundaries_without_much_data_are_removed(world: World) -> None:
    async def split_automatically(key: bytes, to: int) -> None:
        config = await world.config()
        split = pb.SplitShard(shard=config.lookup(key).id, key=key)
        await world.controller.admin(
            pb.AdminRequest(act=pb.Act(num=config.num, reason="load", split=split, to=to)), 60
        )
        await world.settle()

    async def admin(request: pb.AdminRequest) -> bytes:
        """Only the balancer may request an act, so this bypasses the controller's check."""
        return await controller.replica.propose(request.SerializeToString())

    clerk, controller = world.clerk(), world.of(0)[0].controller
    controller.admin = admin  # type: ignore[method-assign]
    await world.set_auto("on")
    async with clerk.batch() as batch:
        batch.put("5", "moves back")
        for number in range(MAX_MIGRATED_KEYS + 1):
            batch.put(f"a{number}", "v")
            batch.put(f"z{number}", "v")
    before = await world.config()
    for key, to in ((b"3", 2), (b"4", 1), (b"m", 1)):
        await split_automatically(key, to)
    await world.split(1, b"1")
    del controller.admin
    dialer = SimDialer(world.network, "bench:1")
    session = SimpleNamespace(controller=world.controller, dialer=dialer, addresses=world.controllers)
    assert await remove_boundaries(cast(Any, session), before.num, 60, print) == [b"m"]
    assert [shard.start for shard in (await world.config()).shards()] == [
        b"",
        b"1",
        before.by_id[2].start,
        b"m",
    ]
    assert not controller.machine.auto.pinned
    assert await clerk.get("5") == b"moves back"


def test_loading_is_shown_without_a_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    with LiveView(5000, "json") as view:
        view.loaded(1000)
    assert capsys.readouterr() == ("", "loading: 1,000 of 5,000 keys\n")
