"""A group that has restarted serves no gRPC call before the controllers confirm that it is in the cluster.

Its data may have been declared lost. Other groups then have its shards, so a write to it would be lost too.
"""

import asyncio
from random import Random

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.gateway.clerks import Gateway
from shardkv.gateway.service import KVService
from shardkv.wire.calls import Unreachable
from shardkv.wire.kv.frames import Limits
from shardkv.wire.rpc.interface import Dialer
from tests.gateway.grpc_world import HERE, Context, failure, leader
from tests.sim.world import World, in_world


class NoNetwork(Dialer):
    """No other process replies, so the replica can only serve a call itself."""

    async def call(self, address, method, payload, timeout):
        await asyncio.sleep(0.01)
        raise Unreachable(address, was_sent=False)


@pytest.mark.costly
@in_world()
async def test_calls_wait_for_the_confirmation_and_only_stale_reads_do_not(world: World) -> None:
    clerk, confirmed = world.clerk(), asyncio.Event()
    await clerk.put(HERE, b"old")
    gateway = Gateway(world.controllers, Limits(), lambda _: NoNetwork(), Random(0))
    service = KVService(leader(world, 1), gateway, confirmed.is_set)
    put, get = pb.PutRequest(key=HERE, value=b"new"), pb.GetRequest(key=HERE)

    assert (await failure(service.Put(put, Context(1.0))))[0] == "UNAVAILABLE"
    assert (await failure(service.Get(get, Context(1.0))))[0] == "UNAVAILABLE"
    assert (await service.Get(pb.GetRequest(key=HERE, stale=True), Context())).value == b"old"

    asyncio.get_running_loop().call_later(0.5, confirmed.set)
    await service.Put(put, Context())
    assert await clerk.get(HERE) == b"new"
