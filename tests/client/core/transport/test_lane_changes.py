"""Calls whose lane is guessed, chosen late, or changed on the way (`client/core/transport/lanes.py`)."""

import asyncio
from dataclasses import replace

import pytest

from shardkv.client import BatchError, Busy, DeadlineExceeded
from shardkv.client.core.pipelining import execute_batch
from shardkv.server.expiry import throttle
from shardkv.wire.kv.frames import PUT, WITH_TTL
from shardkv.wire.kv.ttl import pack_with_ttl
from tests.addons.resp.simulated import SimulatedProxy
from tests.client.core.transport.lane_world import (
    LARGE,
    LEADER,
    PROMISED_SECONDS,
    bulk_operations,
    load,
    now,
    simulate,
)
from tests.helpers.runners import run_with


@pytest.mark.costly
@pytest.mark.parametrize("change", ["split", "move"])
def test_a_slowed_load_outlasts_a_change_of_its_shard(monkeypatch, change):
    monkeypatch.setattr(throttle, "OPTIONS", replace(throttle.OPTIONS, assumed_key_seconds=1.5e-3))

    async def scenario(world, clerk):
        loading = asyncio.create_task(load(clerk, "a", 12_000, ttl=3600))
        await asyncio.sleep(3)
        shard, changed_at = (await world.config()).lookup(b"a").id, now()
        await (world.split(shard, b"a/0500") if change == "split" else world.move(shard, 2))
        await loading
        assert now() - changed_at > clerk.timeout

    simulate(scenario)


@pytest.mark.parametrize("are_slowed", [False, True])
@run_with(simulate)
async def test_a_load_that_cannot_find_its_shard_times_out_beside_healthy_loads(world, clerk, *, are_slowed):
    await world.split((await world.config()).lookup(b"a").id, b"b")
    await world.settle()
    clerk._core._router.on_wrong_group = lambda *_: None  # The clerk never learns of the split.
    if are_slowed:
        clerk._core.operation_router.on_slowed(clerk._core.locate(b"0")[0])
    loading, began = asyncio.create_task(load(clerk, "c", 65, ttl=3600)), now()
    while not loading.done():
        assert now() - began < clerk.timeout + 0.5
        await load(clerk, "0", 65, ttl=3600)
        await asyncio.wait([loading], timeout=0.5)
    with pytest.raises(BatchError, match="0 were done"):
        await loading


@pytest.mark.costly
@pytest.mark.parametrize(
    ("prefixes", "has_healthy_loads"), [("c", False), ("bcdefghi", False), ("bcdefghi", True), ("cccc", True)]
)
@run_with(simulate)
async def test_loads_time_out_while_the_source_of_their_moving_shard_is_down(
    world, clerk, *, prefixes, has_healthy_loads
):
    async def seconds_to_fail(clerk, number):
        await asyncio.sleep(2 * number)
        began = now()
        with pytest.raises(BatchError, match="0 were done"):
            await asyncio.wait_for(load(clerk, prefixes[number], 65, ttl=3600), 3 * clerk.timeout)
        return now() - began

    await load(clerk, "a", 20, LARGE)
    world.network.bytes_per_second[LEADER, "g2-1:1"] = 1e5
    await world.move((await world.config()).lookup(b"a").id, 2)
    await asyncio.sleep(1)
    world.kill(world.of(1)[0])
    clerk = world.clerk(5)
    failing = asyncio.gather(*[seconds_to_fail(clerk, number) for number in range(len(prefixes))])
    while has_healthy_loads and not failing.done():
        await load(clerk, "n", 65, ttl=3600)
        await asyncio.sleep(0.5)
    assert max(await failing) < clerk.timeout + 0.5
    writes = [(WITH_TTL, b"d%d" % number, pack_with_ttl(60_000, PUT, b"v")) for number in range(65)]
    as_the_command_load = execute_batch(clerk._core, writes, clerk.timeout)
    assert isinstance(await asyncio.wait_for(as_the_command_load, clerk.timeout + 0.5), DeadlineExceeded)


@run_with(simulate)
async def test_a_large_lone_put_is_not_admitted_beyond_the_limit(world, clerk):
    clerk._core._overflow.limit = 10
    puts = [clerk.put(f"a/{number}", LARGE) for number in range(11)]
    *_, large, small = await asyncio.gather(*puts, clerk.get("0/small"), return_exceptions=True)
    assert isinstance(large, Busy) and small == b"v"


@run_with(simulate)
async def test_large_values_without_a_common_prefix_predict_nothing_about_other_keys(world, clerk):
    for key in "a", "c":
        await clerk.put(key, LARGE)
        await clerk.get(key)
    before = bulk_operations(clerk)
    await asyncio.gather(*map(clerk.get, ["0", "a", "b", "c", "d"]))
    assert bulk_operations(clerk) - before == 2


@run_with(simulate)
async def test_an_mget_takes_one_frame_in_the_lane_of_its_largest_value(world, clerk):
    proxy, methods = SimulatedProxy(world), []
    connection = proxy.connect()
    world.network.on_arrival = lambda method, *_: methods.append(method)
    for value, bulk in (LARGE, 0), (LARGE, 2), (b"v", 2), (b"v", 0):
        await clerk.put("0/big", value)
        methods.clear()
        before = bulk_operations(proxy.clerk)
        await connection.pipeline([("MGET", "small", "big")])
        assert methods.count("kv.read") == 1 and bulk_operations(proxy.clerk) - before == bulk


def hold_replies(clerk, marker: bytes, seconds: float) -> None:
    """Delay the frames that contain `marker`, as the write throttle of their group would."""

    def send(address, method, frame, timeout, done):
        delay = seconds if marker in frame else 0
        clerk._core.loop.call_later(delay, send_now, address, method, frame, timeout, done)

    operation_router = clerk._core.operation_router
    send_now, operation_router._send_request = operation_router._send_request, send


@run_with(simulate)
async def test_a_put_with_a_ttl_in_a_burst_does_not_queue_behind_a_slowed_shard(world, clerk):
    hold_replies(clerk, b"a/slowed", 2)
    clerk._core.operation_router.on_slowed(clerk._core.locate(b"a")[0])
    keys = [f"{prefix}/{number}" for prefix in ("a/slowed", "0") for number in range(64)]
    others, began = asyncio.gather(*[clerk.put(key, "v") for key in keys]), now()
    await asyncio.create_task(clerk.put("0/session", "v", ttl=60))
    assert now() - began < PROMISED_SECONDS
    await others


@pytest.mark.parametrize("ttl", [None, 3600], ids=["a slowed shard", "a burst with TTLs"])
def test_a_transaction_over_healthy_shards_does_not_queue_behind_slowed_puts(monkeypatch, ttl):
    monkeypatch.setattr(throttle, "OPTIONS", replace(throttle.OPTIONS, assumed_key_seconds=1.5e-3))

    async def scenario(world, _):
        await world.split((await world.config()).lookup(b"a").id, b"b")
        await world.settle()
        clerk = world.clerk(10)
        await clerk.put("0/small", "v")
        if ttl is None:
            hold_replies(clerk, b"a/slowed", 2)
            clerk._core.operation_router.on_slowed(clerk._core.locate(b"a")[0])
        keys = [f"a/slowed/{number}" for number in range(2500 if ttl else 64)]
        puts = asyncio.gather(*[clerk.put(key, "v", ttl=ttl) for key in keys])
        await asyncio.sleep(0.1)
        began = now()
        await clerk.atomic().put("0/healthy", "v").put("c/healthy", "v").commit()
        assert now() - began < PROMISED_SECONDS and not puts.done()
        await puts

    simulate(scenario)
