"""The ways into a simulated cluster, each with the same methods. They run without sockets and HTTP parsing."""

import asyncio
from random import Random
from types import SimpleNamespace

from shardkv import shardkv_pb2 as pb
from shardkv.client.errors import ShardKVError
from shardkv.gateway.errors import CallFailed
from shardkv.gateway.open_calls import OpenCalls
from shardkv_addons.http.clerk import HttpClerk
from tests.addons.resp.simulated import SimulatedProxy
from tests.gateway.grpc_world import Context, FrontEnd, RpcFailure, service_at
from tests.neighbours.world import TIMEOUT
from tests.sim.environment.network import SimDialer


class RedisFailure(Exception):
    """An error reply of the Redis proxy."""


FAILURES = (ShardKVError, CallFailed, RpcFailure, RedisFailure, TimeoutError)


class Clerk:
    """One clerk for all callers."""

    def __init__(self, world):
        self.clerk = world.clerk(TIMEOUT)
        self.address = self.clerk._core._dialer._address
        self.get, self.put = self.clerk.get, self.clerk.put

    async def lock(self, key):
        async with self.clerk.lock(key, wait=TIMEOUT):
            pass

    async def txn(self, keys, value=b"v"):
        atomic = self.clerk.atomic()
        for key in keys:
            atomic.put(key, value)
        await atomic.commit()

    async def queue(self, key):
        queue = self.clerk.queue(key)
        await queue.put(b"job")
        await queue.finish(*await queue.take(wait=TIMEOUT))

    async def load(self, keys, value, ttl=None):
        async with self.clerk.batch() as batch:
            for key in keys:
                batch.put(key, value, ttl=ttl)

    async def read_many(self, keys):
        await self.clerk.multi_get(keys)

    async def scan(self, prefix):
        async for _ in self.clerk.scan(prefix=prefix):
            pass

    async def watch(self, prefix):
        with self.clerk.watch(prefix=prefix) as events:
            async for event in events:
                yield getattr(event, "key", b"")


class Redis:
    """Each call has a connection of its own, as with a pool."""

    def __init__(self, world):
        self.proxy = SimulatedProxy(world)
        self.proxy.clerk.timeout = 4.0  # The default of `serve redis`.
        self.address = self.proxy.clerk._core._dialer._address

    async def run(self, *commands):
        replies = await self.proxy.connect().pipeline(list(commands))
        for reply in replies:
            if isinstance(reply, str) and reply.startswith("-"):
                raise RedisFailure(reply)
        return replies

    async def get(self, key):
        await self.run(("GET", key[2:]))

    async def put(self, key, value):
        await self.run(("SET", key[2:], value))

    async def lock(self, key):
        if await self.run(("SET", key[2:], "me", "NX", "PX", "10000")) != [None]:
            await self.run(("DEL", key[2:]))

    async def txn(self, keys, value=b"v"):
        await self.run(("MSET", *[word for key in keys for word in (key[2:], value)]))

    async def load(self, keys, value, ttl=None):
        await self.run(*[("SET", key[2:], value, *(("EX", str(ttl)) if ttl else ())) for key in keys])

    async def read_many(self, keys):
        await self.run(("MGET", *[key[2:] for key in keys]))

    async def scan(self, prefix):
        await self.run(("KEYS", prefix[2:] + b"*"))


class Grpc:
    """One channel to the replica of group 2."""

    address = "gateway:1"

    def __init__(self, world):
        self.service = service_at(world, world.of(2)[0].group, self.address)
        self.front = FrontEnd(self.service)

    async def call(self, method, request):
        async with asyncio.timeout(TIMEOUT):
            return await self.front.call(method, request, TIMEOUT)

    async def get(self, key):
        await self.call("Get", pb.GetRequest(key=key))

    async def put(self, key, value):
        await self.call("Put", pb.PutRequest(key=key, value=value))

    async def lock(self, key):
        held = await self.call("Hold", pb.HoldRequest(key=key, ttl_ms=10_000))
        if held.fence:
            await self.call("Release", pb.ReleaseRequest(key=key, fence=held.fence))

    async def txn(self, keys, value=b"v"):
        await self.call("Txn", pb.TxnRequest(write=[{"key": key, "put": value} for key in keys]))

    async def load(self, keys, value, ttl=None):
        for at in range(0, len(keys), 1000):
            puts = [
                {"put": {"key": key, "value": value, "ttl_ms": 1000 * (ttl or 0)}}
                for key in keys[at : at + 1000]
            ]
            await self.call("Batch", pb.BatchRequest(operations=puts))

    async def read_many(self, keys):
        for at in range(0, len(keys), 30):
            await self.call(
                "Batch", pb.BatchRequest(operations=[{"get": {"key": key}} for key in keys[at : at + 30]])
            )

    async def scan(self, prefix):
        reply = SimpleNamespace(more=True, next=prefix)
        while reply.more:
            reply = await self.call("Scan", pb.ScanRequest(start=reply.next, end=prefix + b"\xff"))

    async def watch(self, prefix):
        async for event in self.service._gateway.watch(prefix, prefix + b"\xff", ""):
            yield getattr(event, "key", b"")


class Http(Grpc):
    """The requests of one user, admitted and executed as in the proxy."""

    address = "http:1"

    def __init__(self, world):
        dialer = SimDialer(world.network, self.address)
        clerk = HttpClerk(world.controllers, TIMEOUT, dialer, Random(world.rng.random()))
        self.service, self._calls = clerk.service, OpenCalls()

    async def call(self, method, request):
        async def serve():
            with self._calls.admit("application", is_stream=False).executing():
                return await getattr(self.service, method)(request, Context(TIMEOUT))

        return await asyncio.create_task(serve())

    async def put_with_ttl(self, key):
        await self.call("Put", pb.PutRequest(key=key, value=b"v", ttl_ms=3_600_000))


WAYS = {"clerk": Clerk, "redis": Redis, "http": Http, "grpc": Grpc}
