"""Large requests and replies cross a narrow link, although each takes longer than the limit of an attempt."""

import asyncio
from collections import Counter
from random import Random

import pytest

from shardkv import DeadlineExceeded, Unavailable
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import ControllerClient, ControllerUnavailable
from shardkv.shardctrler.recovery.foreign_groups import fetch_holdings
from shardkv.wire.calls import ok_reply
from shardkv.wire.rpc.status import fetch_status
from shardkv_addons.backup.source import read_log
from tests.addons.backup.restoring import everything, restore
from tests.doubles.dialling import Scripted
from tests.server.retained_changes import retain, synced_token
from tests.shardctrler.sample_messages import far_group
from tests.sim.environment.network import SimDialer
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import world_time
from tests.sim.world import START_MS, World, in_world

VALUE = bytes(100_000)
RATE = 2000  # At this many bytes per second, the value takes 50 s.
small_world = in_world(groups=(1,), controllers=1, replicas=1, shards=1)


def narrow(world: World, client: str, rate: float = RATE) -> Counter[str]:
    """Narrow the links of one client. Returns a counter of the calls that arrive from it, by method."""
    for address in world.processes:
        world.network.narrow([client, address], rate)
    calls = Counter[str]()
    world.network.on_arrival = lambda what, source, target, payload: calls.update([what] * (source == client))
    return calls


@small_world
async def test_history_lists_a_large_deletion_within_its_timeout_and_not_beyond(world: World) -> None:
    await retain(world, b"doc/")
    clerk = world.clerk()
    await clerk.put("doc/1", VALUE)
    await asyncio.sleep(5)
    since = (START_MS + world.of(1)[0].skew_ms) / 1000 + world_time() - 1
    await clerk.delete_prefix("doc/")
    calls = narrow(world, "clerk-0:1", 10 * RATE)
    changes = [change async for change in clerk.history("doc/", since=since, timeout=6)]
    assert [change.previous for change in changes] == [VALUE]
    assert calls["kv.history"] == 2, "one call finds the log, and one reads the page"
    began = world_time()
    with pytest.raises(DeadlineExceeded, match="the history was not read"):
        [change async for change in clerk.history("doc/", since=since, timeout=4)]
    assert world_time() - began == pytest.approx(4)


@small_world
async def test_a_transfer_of_another_call_does_not_extend_the_timeout_for_the_limits(world: World) -> None:
    await world.clerk().put("doc/1", VALUE)
    clerk = world.clerk()
    await clerk.get("other")
    narrow(world, "clerk-1:1", 10 * RATE)
    reading = asyncio.ensure_future(clerk.get("doc/1", timeout=10))
    await asyncio.sleep(0.5)
    began = world_time()
    with pytest.raises(Unavailable, match="cannot learn the size limits"):
        await clerk.limits(timeout=1)
    assert world_time() - began == pytest.approx(1)
    assert await reading == VALUE


@small_world
async def test_a_watch_gets_a_large_change(world: World) -> None:
    writer, watcher = world.clerk(), world.clerk()
    token = await synced_token(watcher, "doc/")
    await writer.put("doc/1", VALUE)
    narrow(world, "clerk-1:1", 2.5 * RATE)
    async with watcher.watch("doc/", after=token) as watch:
        assert (await watch.next(21)).value == VALUE


@in_world(groups=(1,), controllers=1, shards=1)
async def test_a_snapshot_read_may_take_nearly_all_of_its_timeout(world: World) -> None:
    clerk = world.clerk()
    await clerk.put("doc/1", VALUE)
    async with clerk.snapshot() as snapshot:
        narrow(world, "clerk-0:1", 10 * RATE)
        assert await snapshot.get("doc/1", timeout=6) == VALUE


@small_world
async def test_a_backup_or_an_archiver_reads_a_large_entry(world: World) -> None:
    await world.clerk().put("doc/1", VALUE)
    narrow(world, "admin:1", 4 * RATE)
    reply = await read_log(world._dialer, [world.of(1)[0].address], 0, 0.0)
    assert any(VALUE in entry.data for entry in reply.entries)


@small_world
async def test_a_restore_sends_a_large_chunk_once(world: World) -> None:
    calls = narrow(world, "admin:1", 4 * RATE)
    await restore(world, pairs=[(b"doc/1", VALUE)])
    assert await everything(world) == {b"doc/1": VALUE} and calls["kv.restore_chunk"] == 1


@pytest.mark.costly
@in_world(controllers=1, replicas=1, shards=1)
async def test_a_shard_with_a_large_value_migrates(world: World) -> None:
    shard = (await world.config()).lookup(b"doc/1")
    await world.clerk().put("doc/1", VALUE)
    narrow(world, world.of(3 - shard.gid)[0].address, 10 * RATE)
    await world.move(shard.id, 3 - shard.gid)
    await world.settle(7)
    assert await everything(world) == {b"doc/1": VALUE}


@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_a_large_status_and_large_holdings_arrive(world: World) -> None:
    for number in range(12):
        key = b"%02d" % number + bytes(900)
        await world.split((await world.config()).lookup(key).id, key)
    await world.settle()
    narrow(world, "admin:1")
    address, began = world.of(1)[0].address, world_time()
    assert len((await fetch_status(world._dialer, address, "kv.status", 1.0)).shards) == 13
    assert world_time() - began > 1
    began = world_time()
    assert isinstance(await fetch_holdings(world._dialer, [address]), pb.Holdings) and world_time() - began > 2


@in_world(groups=(), shards=1)
async def test_a_large_shard_map_is_requested_once_and_only_a_firm_timeout_ends_its_transfer(
    world: World,
) -> None:
    await world.controller.admin(pb.AdminRequest(join=pb.Join(groups=map(far_group, range(1, 6)))), 60)
    client = ControllerClient(world.controllers, SimDialer(world.network, "far:1"), Random(1))
    calls = narrow(world, "far:1")
    assert len((await client.query(None, 2.0)).groups) == 5 and calls["ctl.query"] == 1
    assert await client.changes(0, 0.0, 2.0) and calls["ctl.changes"] == 1
    clerk = world.clerk(2.0)
    await clerk.__aenter__()
    narrow(world, "clerk-0:1")
    began = world_time()
    with pytest.raises(ControllerUnavailable):
        await client.query(None, 2.0, is_firm=True)
    with pytest.raises(ControllerUnavailable):
        await client.changes(0, 0.0, 2.0, is_firm=True)
    with pytest.raises(Unavailable, match="the shard map was not loaded"):
        [change async for change in clerk.history("doc/", since=0)]
    with pytest.raises(ControllerUnavailable):
        await clerk._core.ping_controllers(2.0)
    assert world_time() - began == pytest.approx(8)


@in_virtual_time
async def test_a_hedge_follows_a_silent_controller_and_the_loser_is_cancelled() -> None:
    silent = asyncio.get_running_loop().create_future()
    reply = ok_reply(pb.ChangesReply().SerializeToString())
    dialer = Scripted(lambda *call: silent if len(dialer.asked) == 1 else reply)
    await ControllerClient(["a:1", "b:1"], dialer, Random(1)).changes(0, 0.0, 10.0)
    assert world_time() == pytest.approx(0.5, abs=0.02) and silent.cancelled()
