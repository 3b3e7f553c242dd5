"""A gateway forwards large frames over a second connection, and only a few at a time."""

import asyncio

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.gateway.bulk_frames import WINDOW_BYTES, BulkDialer, SendWindow
from shardkv.gateway.clerks import BorrowedDialer
from shardkv.gateway.local_dialer import LocalDialer
from shardkv.wire.calls import Unreachable
from shardkv.wire.kv.small_frames import MAX_SMALL_BYTES
from shardkv.wire.rpc.interface import Dialer
from tests.neighbours.ways import Grpc
from tests.neighbours.world import NEAR, TROUBLED, make_world, now
from tests.sim.environment.network import IS_BULK
from tests.sim.environment.virtual_time import in_virtual_time


@in_virtual_time
async def test_only_large_requests_and_reads_of_large_values_are_bulk():
    world = await make_world()
    way, call, sent = Grpc(world), world.network.call, []

    async def record(source, target, method, *arguments):
        if source == way.address and method.startswith("kv."):
            sent.append(IS_BULK.get())
        return await call(source, target, method, *arguments)

    async def are_bulk(*calls):
        sent.clear()
        for each in calls:
            await each
        return sent

    def gets(count):
        return way.call("Batch", pb.BatchRequest(operations=[{"get": {"key": NEAR}}] * count))

    world.network.call = record
    small, large = bytes(MAX_SMALL_BYTES), bytes(2 * MAX_SMALL_BYTES)
    assert await are_bulk(way.put(NEAR, small), way.put(TROUBLED, large)) == [False, True]
    assert await are_bulk(way.get(TROUBLED), way.get(TROUBLED)) == [False, True]
    assert await are_bulk(way.get(NEAR), gets(64), gets(65)) == [False, False, True]
    await way.put(TROUBLED, b"v")
    assert await are_bulk(way.get(TROUBLED), way.get(TROUBLED)) == [True, False]


@in_virtual_time
async def test_a_full_window_admits_requests_in_order_until_their_deadlines():
    window, began = SendWindow(), now()

    async def send(size, timeout=10):
        try:
            async with window.sending(size, began + timeout):
                return await asyncio.sleep(1, round(now() - began))
        except Unreachable as error:
            return "sent" if error.was_sent else None

    sends = send(WINDOW_BYTES - 1), send(1), send(1, timeout=0.5), send(2 * WINDOW_BYTES), send(1), send(1)
    assert await asyncio.gather(*sends) == [0, 0, None, 1, 2, 2]


class TwoConnections(Dialer):
    async def call(self, address, method, payload, timeout):
        return b"first"

    def start_bulk_call(self, address, method, payload, timeout, done):
        done(Unreachable("it is down") if address == "dead:1" else b"second")


@pytest.mark.parametrize(
    "wrap", [BorrowedDialer, lambda dialer: LocalDialer("ann", None, list, None, None, dialer)]
)
@in_virtual_time
async def test_the_dialers_of_a_gateway_keep_the_second_connection(wrap):
    dialer = wrap(TwoConnections())
    assert await BulkDialer(dialer).call("a:1", "kv.write", b"", 1) == b"second"
    assert await dialer.call("a:1", "kv.write", b"", 1) == b"first"
    with pytest.raises(Unreachable, match="it is down"):
        await BulkDialer(dialer).call("dead:1", "kv.write", b"", 1)
