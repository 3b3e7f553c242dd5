"""Real processes with TLS: an application keeps calling a dead group, and its healthy calls all succeed."""

import asyncio
import os
import signal
import ssl
import time
from contextlib import AsyncExitStack

import aiohttp
import grpc.aio
import pytest
import redis.asyncio
from click.testing import CliRunner
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff

from shardkv import shardkv_pb2 as pb
from shardkv.client import AsyncShardClerk
from shardkv.client.errors import ShardKVError
from shardkv.kv_pb2_grpc import KVStub
from shardkv.testing import ThrowawayCluster
from shardkv_ops.cli.main import main
from tests.addons.http.clients import http_proxy
from tests.helpers.redis_proxy import redis_proxy

pytestmark = pytest.mark.processes

OUTAGE_SECONDS = 60
DOOMED_PER_SECOND, HEALTHY_PER_SECOND = 40, 4  # These are for each way in.
# The doomed calls wait longer, so that a healthy call fails if it is queued behind them.
DOOMED_TIMEOUT, HEALTHY_TIMEOUT = 30, 10
PREFIX = "redis/0/"
HEALTHY, DOOMED = "a", "z"
FAILURES = (ShardKVError, grpc.RpcError, aiohttp.ClientResponseError, redis.ResponseError)


async def open_ways(stack, gateway, pki, http_port, redis_url):
    """For each way in, a function that gets or puts a key. None of the clients repeats a call."""
    enter, ca = stack.enter_async_context, str(pki / "ca.pem")
    clerk = await enter(AsyncShardClerk.from_env())
    files = [(pki / name).read_bytes() for name in ("ca.pem", "ann.key", "ann.pem")]
    channel = grpc.aio.secure_channel(
        gateway, grpc.ssl_channel_credentials(*files), [("grpc.enable_http_proxy", 0)]
    )
    stub = KVStub(await enter(channel))
    context = ssl.create_default_context(cafile=ca)
    connector = aiohttp.TCPConnector(limit=0, ssl=context)
    http = await enter(aiohttp.ClientSession(f"https://127.0.0.1:{http_port}", connector=connector))

    class TlsConnection(redis.asyncio.Connection):
        """redis-py's own class loads all of the system's certificates for each connection."""

        def _connection_arguments(self):
            return super()._connection_arguments() | {"ssl": context}

    pool = redis.asyncio.ConnectionPool.from_url(
        redis_url,
        connection_class=TlsConnection,
        max_connections=10_000,
        retry=Retry(NoBackoff(), 0),
        socket_timeout=DOOMED_TIMEOUT,
    )
    resp = await enter(redis.asyncio.Redis.from_pool(pool))

    async def by_clerk(key, is_put, timeout):
        await (
            clerk.put(PREFIX + key, "v", timeout=timeout)
            if is_put
            else clerk.get(PREFIX + key, timeout=timeout)
        )

    async def by_grpc(key, is_put, timeout):
        method, request = (stub.Put, pb.PutRequest) if is_put else (stub.Get, pb.GetRequest)
        await method(request(key=(PREFIX + key).encode()), timeout=timeout)

    async def by_http(key, is_put, timeout):  # This and the next have their proxy's timeout.
        async with http.request("PUT" if is_put else "GET", f"/v1/kv/{PREFIX}{key}") as response:
            await response.read()
            response.raise_for_status()

    async def by_redis(key, is_put, timeout):
        await (resp.set(key, "v") if is_put else resp.get(key))

    return [by_clerk, by_grpc, by_http, by_redis]


async def keep_calling(way, key, per_second, timeout):
    """Start gets and puts at a fixed rate. Returns their tasks, which return their times and errors."""

    async def call(is_put):
        began, failure = time.monotonic(), ""
        try:
            await way(key, is_put, timeout)
        except FAILURES as error:
            failure = repr(error)
        return time.monotonic() - began, failure

    start, calls = time.monotonic(), []
    for number in range(per_second * OUTAGE_SECONDS):
        await asyncio.sleep(start + number / per_second - time.monotonic())
        calls.append(asyncio.create_task(call(number % 2 == 1)))
    return calls


async def check(way):
    doomed, healthy = await asyncio.gather(
        keep_calling(way, DOOMED, DOOMED_PER_SECOND, DOOMED_TIMEOUT),
        keep_calling(way, HEALTHY, HEALTHY_PER_SECOND, HEALTHY_TIMEOUT),
    )
    times, failures = zip(*sorted(await asyncio.gather(*healthy)), strict=True)
    ended = [call.result() for call in doomed if not call.cancel()]
    await asyncio.wait(doomed)
    print(f"{way.__name__}: median {times[len(times) // 2]:.3f} s, max {times[-1]:.3f} s")
    assert set(failures) == {""}, way.__name__
    assert ended and all(failure for _, failure in ended), way.__name__


def test_no_healthy_call_fails_while_a_group_is_dead_for_a_minute(tmp_path, monkeypatch):
    def use_certificate(name):
        for kind, file in ("CERT", f"{name}.pem"), ("KEY", f"{name}.key"), ("CA", "ca.pem"):
            monkeypatch.setenv(f"SHARDKV_TLS_{kind}", str(tmp_path / file))

    async def scenario():
        async with AsyncExitStack() as stack:
            use_certificate("http")
            _, http = stack.enter_context(http_proxy(cluster))
            use_certificate("redis")
            redis_url = stack.enter_context(redis_proxy(cluster))
            use_certificate("ann")
            ways = await open_ways(stack, survivor.address, tmp_path, http.port, redis_url)
            await asyncio.gather(
                *(way(key, True, HEALTHY_TIMEOUT) for way in ways for key in (HEALTHY, DOOMED))
            )
            os.kill(victim.pid, signal.SIGKILL)
            await asyncio.gather(*map(check, ways))

    for options in [], ["--http"], ["--redis"], ["--client", "--name", "ann"]:
        assert CliRunner().invoke(main, ["certs", str(tmp_path), *options]).exit_code == 0
    use_certificate("node")
    with ThrowawayCluster(groups=2, shards=1) as cluster:
        cluster.run("admin", "split", "1", PREFIX + DOOMED, "--wait")
        gid = cluster.move_shard(PREFIX + DOOMED)
        victim, survivor = cluster.leader(gid), cluster.leader(3 - gid)
        monkeypatch.setenv("SHARDKV_CONTROLLERS", ",".join(cluster.controllers))
        asyncio.run(scenario())
