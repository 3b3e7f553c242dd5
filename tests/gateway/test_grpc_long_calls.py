"""Long gRPC calls at real processes: many watches on a channel, idle watches behind a proxy, and restarts."""

import asyncio
import shutil
import socket
import subprocess
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import grpc.aio
import pytest

from bench.live import LiveCluster
from shardkv import shardkv_pb2 as pb
from shardkv.gateway.open_calls import LIMITS
from tests.chaos.grpc_channel import RealChannel
from tests.gateway.grpc_world import RpcFailure
from tests.helpers.runners import on_a_real_loop

pytestmark = pytest.mark.processes

SECONDS = 60
HERE, THERE = b"!", b"\xf0"
HAPROXY = """
defaults
    mode http
    timeout connect 5s
    timeout client 2s
    timeout server 2s
listen grpc
    bind fd@{descriptor} proto h2
    server replica {replica} proto h2
"""


@pytest.fixture(scope="module")
def live() -> Iterator[LiveCluster]:
    with LiveCluster(groups=1, shards=2, controllers=1, auto="off") as cluster:
        yield cluster


async def first_reply(watch: grpc.aio.UnaryStreamCall) -> str:
    """The kind of a watch's next reply, or the reason of its failure."""
    try:
        return (await watch.read()).WhichOneof("what") or "heartbeat"
    except grpc.aio.AioRpcError as error:
        return error.trailing_metadata().get("shardkv-error") or "cut off"


@on_a_real_loop
async def test_watches_never_block_the_other_calls_of_their_channel(live: LiveCluster) -> None:
    channel, limit = RealChannel([live.leader(1).address]), LIMITS.streams_per_connection
    requests = [pb.WatchRequest(start=b"w/%d/" % n, end=b"w/%d0" % n) for n in range(limit + 150)]
    watches = [channel.stub.Watch(request, timeout=SECONDS) for request in requests]
    assert Counter(await asyncio.gather(*map(first_reply, watches))) == {"reset": limit, "busy": 150}
    gets = [channel.call("Get", pb.GetRequest(key=b"absent"), SECONDS) for _ in range(300)]
    assert await asyncio.gather(*gets) == [pb.GetReply()] * 300
    await channel.close()


def test_heartbeats_keep_an_idle_watch_open_behind_haproxy(live: LiveCluster, tmp_path: Path) -> None:
    if shutil.which("haproxy") is None:
        pytest.skip("needs haproxy")

    async def scenario(port: int) -> None:
        channel = RealChannel([f"127.0.0.1:{port}"], retries=False)
        requests = [pb.WatchRequest(start=b"idle", end=b"idlf", heartbeat_ms=ms) for ms in (200, 0)]
        beating = channel.stub.Watch(requests[0], timeout=SECONDS)
        while not (reset := await beating.read()).HasField("reset"):
            pass  # If the watch starts slowly, heartbeats come first.
        plain = channel.stub.Watch(requests[1], timeout=SECONDS)
        assert [await first_reply(plain), await first_reply(plain)] == ["reset", "cut off"]
        await channel.call("Put", pb.PutRequest(key=b"idle"), SECONDS)
        assert await beating.read() == pb.WatchReply(token=reset.token)
        while (kind := await first_reply(beating)) == "heartbeat":
            pass
        assert kind == "change"
        await channel.close()

    with socket.create_server(("127.0.0.1", 0)) as listening:
        config = tmp_path / "haproxy.cfg"
        config.write_text(HAPROXY.format(descriptor=listening.fileno(), replica=live.leader(1).address))
        with subprocess.Popen(
            ["haproxy", "-db", "-n", "100", "-f", config], pass_fds=[listening.fileno()]
        ) as proxy:
            try:
                asyncio.run(scenario(listening.getsockname()[1]))
            finally:
                proxy.kill()


def test_a_rolling_restart_fails_no_call_even_without_retries(live: LiveCluster) -> None:
    cluster, acknowledged, failures = live.cluster(), Counter[bytes](), list[str]()
    replicas = [process for process in cluster.processes if process.gid]
    channel: RealChannel

    async def increment(number: int, stop: asyncio.Event) -> None:
        key, other = HERE + bytes([number]), THERE + bytes([number])
        method, request = (
            ("Incr", pb.IncrRequest(key=key, by=1)),
            ("Txn", pb.TxnRequest(write=[{"key": each, "add": 1} for each in (key, other)], read=[key])),
        )[number % 2]
        while not stop.is_set():
            try:
                await channel.call(method, request, SECONDS)
                acknowledged[key] += 1
            except RpcFailure as error:
                failures.append(str(error))
                return

    async def scenario() -> None:
        nonlocal channel
        channel, stop = RealChannel([each.address for each in replicas], retries=False), asyncio.Event()
        callers = asyncio.gather(*(increment(number, stop) for number in range(16)))
        for process in replicas:
            direct = RealChannel([process.address], retries=False)
            watch = direct.stub.Watch(pb.WatchRequest(start=b"none", end=b"nonf"), timeout=SECONDS)
            assert await first_reply(watch) == "reset"
            await asyncio.to_thread(cluster.stop, [process])
            assert await first_reply(watch) == "not-reachable"
            await asyncio.to_thread(cluster.start, process)
            await direct.stub.Get(pb.GetRequest(key=HERE), timeout=SECONDS, wait_for_ready=True)
            await direct.close()
        stop.set()
        await callers
        assert not failures and len(acknowledged) == 16
        for key, count in acknowledged.items():
            assert int((await channel.call("Get", pb.GetRequest(key=key), SECONDS)).value) == count
        await channel.close()

    asyncio.run(scenario())
