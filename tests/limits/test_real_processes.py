"""The limits that involve what the simulator lacks: sockets, gRPC's transport, RocksDB and the command line."""

import asyncio
import resource
from contextlib import ExitStack, contextmanager
from urllib.parse import urlsplit

import grpc
import pytest

from shardkv import KeyTooLarge, ValueTooLarge, testing
from shardkv.client.core.limits import DEFAULT_LIMITS, HIGHEST_LIMITS
from shardkv.kv_pb2_grpc import KVStub
from shardkv.testing import ThrowawayCluster
from shardkv.wire.rpc.dialer import TcpDialer
from shardkv.wire.rpc.status import request_status
from tests.addons.http.clients import http_proxy
from tests.helpers.redis_proxy import redis_proxy
from tests.limits.cluster import Caller, check_equal, raises
from tests.limits.front_ends import MAX_EVENT_BYTES, HttpCaller, RedisCaller, Refused, request_of
from tests.limits.largest_calls import CASES, Data, data_for
from tests.limits.rows import above, below

pytestmark = pytest.mark.processes

LIMITS = {"default": DEFAULT_LIMITS, "highest": HIGHEST_LIMITS}
TIMEOUT = 60


class Socket:
    """A real socket with the interface of a simulated one."""

    def __init__(self, reader, writer):
        self.reader, self.send, self.hang_up = reader, writer.write, writer.close

    @classmethod
    async def open(cls, port):
        return cls(*await asyncio.open_connection("127.0.0.1", port, limit=MAX_EVENT_BYTES))


class RealCluster:
    def __init__(self, limits, processes, http_port, redis_port):
        self.limits, self.processes = limits, processes
        self._http_port, self._redis_port = http_port, redis_port

    def run(self, scenario):
        """Run `scenario(caller)` with new clients."""
        asyncio.run(self._run(scenario))

    async def _run(self, scenario):
        address = self.processes.cluster().addresses("group", 1)[0]
        options = [("grpc.max_receive_message_length", -1)]
        async with grpc.aio.insecure_channel(address, options) as channel:

            async def call(method, **fields):
                try:
                    return await getattr(KVStub(channel), method)(request_of(method, fields), timeout=TIMEOUT)
                except grpc.aio.AioRpcError as error:
                    raise Refused(error.trailing_metadata().get("shardkv-error"), error.details()) from None

            http = HttpCaller(lambda: Socket.open(self._http_port), None)
            redis_socket = await Socket.open(self._redis_port)
            try:
                async with self.processes.async_clerk(TIMEOUT) as clerk:
                    await scenario(Caller(clerk, call, http, RedisCaller(redis_socket)))
            finally:
                redis_socket.hang_up()


@pytest.fixture(scope="module", params=LIMITS.values(), ids=LIMITS)
def cluster(request):
    limits, data = request.param, Data.of(DEFAULT_LIMITS.key_bytes, 1)
    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        patch.setenv("SHARDKV_GROUP_MAX_KEY_BYTES", str(limits.key_bytes))
        patch.setenv("SHARDKV_GROUP_MAX_VALUE_BYTES", str(limits.value_bytes))
        processes = stack.enter_context(ThrowawayCluster(groups=2, shards=1, ephemeral=False))
        processes.run("admin", "split", "1", "redis/0/b", "--wait")
        processes.move_shard(data.key, 2)
        processes.move_shard(data.far_key, 1)
        processes.run("admin", "retain", "redis/", "--for", "1h", "--max-mb", "1024")
        _, http = stack.enter_context(http_proxy(processes))
        redis_url = stack.enter_context(redis_proxy(processes))
        yield RealCluster(limits, processes, http.port, urlsplit(redis_url).port)


@below("Key")
@below("Value")
@pytest.mark.parametrize("name", CASES)
def test_a_call_works_with_the_largest_sizes(cluster, name):
    data = data_for(name, cluster.limits)

    async def scenario(caller):
        await caller.clerk.delete_prefix(b"redis/")
        await caller.clerk.put(data.key, data.old)
        await CASES[name](caller, data)
        check_equal(await caller.clerk.get(data.key), data.new)

    cluster.run(scenario)


@below("Key")
@below("Value")
@above("Key")
@above("Value")
def test_the_largest_pair_survives_refused_writes_moves_and_a_restart(cluster):
    data = Data.of(cluster.limits.key_bytes, cluster.limits.value_bytes)

    async def write(caller):
        await caller.clerk.put(data.key, data.old, ttl=3600)
        for key, value, error, reason in (
            (data.key + b"x", b"", KeyTooLarge, "invalid"),
            (data.key, data.new + b"x", ValueTooLarge, "too-large"),
        ):
            with raises(error):
                await caller.clerk.put(key, value)
            for call in caller.services:
                with raises(reason):
                    await call("Put", key=key, value=value)

    async def read(caller):
        check_equal(await caller.clerk.get(data.key), data.old)
        assert await caller.clerk.ttl(data.key) <= 3600

    cluster.run(write)
    cluster.processes.move_shard(data.key, 1)
    cluster.processes.move_shard(data.key, 2)
    cluster.processes.restart_leader(2)
    cluster.run(read)


# ---- Connections


@contextmanager
def all_open_files():
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@below("Clients' connections to a replica")
@above("Clients' connections to a replica")
@pytest.mark.parametrize(("open_files", "allowed"), [(192, 30), (1024, 342), (4096, 1920), (20_000, 10_000)])
def test_a_replica_serves_all_allowed_connections_and_closes_one_for_a_further_one(
    monkeypatch, open_files, allowed
):
    if resource.getrlimit(resource.RLIMIT_NOFILE)[1] < open_files:
        pytest.skip(f"not applicable: this process may not open {open_files} files")
    limited = ["sh", "-c", f'ulimit -n {open_files}; exec "$@"', "sh", *testing.SHARDKV]
    monkeypatch.setattr("shardkv_ops.testing.cluster.SHARDKV", limited)

    async def scenario(processes):
        (address,) = processes.cluster().addresses("group", 1)
        dialers = [TcpDialer() for _ in range(allowed)]

        async def connections(dialer):
            return (await request_status(dialer, address, "kv.status", TIMEOUT)).connections

        try:
            for dialer in dialers:
                await connections(dialer)
            full = await connections(dialers[0])
            assert (full.known, full.turned_away) == (allowed, {})
            async with processes.async_clerk(TIMEOUT) as clerk:
                await clerk.put("key", "value")
                after = await connections(dialers[-1])
            assert (after.known, sum(after.turned_away.values())) == (allowed, 1)
        finally:
            for dialer in dialers:
                await dialer.close()

    with all_open_files(), ThrowawayCluster(ephemeral=False) as processes:
        asyncio.run(scenario(processes))
