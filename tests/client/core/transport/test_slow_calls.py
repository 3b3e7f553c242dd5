"""A clerk warns once a minute while its calls wait long, and names the cause."""

import asyncio
from contextlib import suppress
from unittest.mock import Mock

import pytest

from shardkv import ShardKVError
from shardkv.client.core.transport import slow_calls
from shardkv.raft.errors import Busy
from shardkv.wire.calls import busy_text
from tests.gateway.grpc_world import HERE, THERE
from tests.server.slow_leaders import slow_down
from tests.sim.world import World, in_world

WARNINGS: list[str] = []
QUOTA = "user app has used up its quota"
in_small_world = in_world(groups=(1,), replicas=1, controllers=1, shards=1)


@pytest.fixture(autouse=True)
def _collect_warnings(monkeypatch: pytest.MonkeyPatch) -> None:
    WARNINGS.clear()
    monkeypatch.setattr(slow_calls.log, "warning", lambda text, *values: WARNINGS.append(text % values))


def take_warning() -> str:
    assert len(WARNINGS) == 1, WARNINGS
    return WARNINGS.pop()


async def reject_writes(world: World, text: str, seconds: float) -> None:
    core = (await world.leader(1)).raft.core
    core.propose = Mock(side_effect=Busy(busy_text(text, seconds)))
    asyncio.get_running_loop().call_later(seconds, delattr, core, "propose")


@in_small_world
async def test_the_warning_names_the_cause_of_a_rejection_but_not_the_key(world: World) -> None:
    for text, cause in (
        (QUOTA, "a quota is used up"),
        ("its user has reached the limit of connections", "a quota is used up"),
        ("overloaded: writes wait", "the group or the link to it is overloaded"),
        ("the disks are full", world.of(1)[0].address),
    ):
        await reject_writes(world, text, 2.2)
        await world.clerk().put("secret", "v")
        warning = take_warning()
        assert f"2 s: {cause}" in warning and text in warning and "secret" not in warning


@in_world(replicas=1, controllers=1, shards=2)
async def test_a_known_cause_is_preferred_to_an_older_call_without_one(world: World) -> None:
    clerk = world.clerk()
    world.of(2)[0].disk.faults.sync_seconds = (3.0, 3.0)
    await reject_writes(world, QUOTA, 3.0)
    await asyncio.gather(clerk.put(THERE, "v"), clerk.put(HERE, "v"))
    assert QUOTA in take_warning()


@in_small_world
async def test_short_waits_for_a_quota_add_up_only_if_they_are_frequent(world: World) -> None:
    clerk = world.clerk()
    for seconds, pause, calls, expected in ((1.6, 5, 3, 0), (0.5, 0, 20, 1), (30, 0, 2, 2)):
        for _ in range(calls):
            await reject_writes(world, QUOTA, seconds)
            await clerk.put("k", "v")
            await asyncio.sleep(pause)
        assert len(WARNINGS) == expected


@in_small_world
async def test_late_replies_are_blamed_on_a_queue_or_on_slow_disks(world: World) -> None:
    leader, clerk = await world.leader(1), world.clerk()
    await clerk.put("k", "v")
    slow_down(world, leader.address)
    await asyncio.gather(*(clerk.put(b"%d" % number, b"v") for number in range(400)))
    assert "overloaded" in take_warning()
    clerk = world.clerk()
    for seconds in (1.7, 1.7, 2.3):
        assert not WARNINGS
        leader.disk.faults.sync_seconds = (seconds, seconds)
        await clerk.put("k", "v")
    assert "disks" in take_warning()
    for seconds in (3.5, 4.5):  # A new clerk cannot know the cause before its first reply.
        assert not WARNINGS
        leader.disk.faults.sync_seconds = (seconds, seconds)
        await world.clerk().put("k", "v")
    assert "4 s: there is no reply yet" in take_warning()


@in_world(groups=(1,), controllers=1, shards=1)
async def test_an_election_causes_no_warning_but_an_outage_does(world: World) -> None:
    clerk = world.clerk(timeout=3.0)
    for _ in range(2):
        assert not WARNINGS
        await world.crash(await world.leader(1))
        with suppress(ShardKVError):
            await clerk.put("k", "v")
    assert "no leader" in take_warning()
    await world.crash(world.of(0)[0])
    with pytest.raises(ShardKVError):
        await world.clerk(timeout=3.0).get("k")
    assert "controllers" in take_warning()


@in_world(groups=(1, 2, 3), replicas=1, controllers=1, shards=3)
async def test_calls_and_transactions_name_a_locked_key(world: World) -> None:
    clerk = world.clerk(timeout=1.0)
    await asyncio.gather(clerk.put(HERE, "0"), clerk.put(THERE, "0"))
    world.of((await world.config()).lookup(THERE).gid)[0].host.pause()
    with pytest.raises(ShardKVError):
        await clerk.atomic().put(HERE, "1").put(THERE, "1").commit()
    for call in (
        world.clerk(timeout=3.0).get(HERE),
        world.clerk(timeout=3.0).atomic().put(HERE, "2").put(b"\x80", "2").commit(),
    ):
        with pytest.raises(ShardKVError):
            await call
        assert "a key is locked" in take_warning()


@in_world(replicas=1, controllers=1, shards=2)
async def test_a_call_names_a_move(world: World) -> None:
    shard = (await world.config()).lookup(HERE)
    source, target = world.of(shard.gid)[0], world.of(3 - shard.gid)[0]
    world.network.slow[source.address, target.address] = 0.1
    await world.move(shard.id, target.gid)
    while source.group.machine.served_descriptor(HERE) is not None:
        await asyncio.sleep(0.001)
    world.network.isolate(source.address, [target.address])
    with pytest.raises(ShardKVError):
        await world.clerk(timeout=3.0).put(HERE, "v")
    assert "being moved" in take_warning()


@in_small_world
async def test_waits_by_design_and_background_work_cause_no_warning(world: World) -> None:
    holder, waiter = world.clerk(), world.clerk()
    async with holder.lock("lock", ttl=30), waiter.watch("k") as events:
        with pytest.raises(TimeoutError):
            await waiter.lock("lock", wait=6).__aenter__()
        with suppress(TimeoutError):
            while await events.next(timeout=6):
                pass
        host = (await world.leader(1)).host
        host.pause()
        with pytest.raises(ShardKVError):
            await holder.put("other", "v", timeout=0.5)
        await asyncio.sleep(15)  # A renewal and an abandon request wait, but no caller does.
        host.resume()
    assert not WARNINGS
