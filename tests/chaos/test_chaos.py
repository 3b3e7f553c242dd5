"""The parts of `make chaos`: finding the process at the other end of a connection, cutting connections, bounded
waits.
"""

import asyncio
import os
import time
from dataclasses import replace

import pytest

from shardkv.raft.replica import ReplicaOptions
from tests.chaos.proxy import Partitions, Proxy
from tests.chaos.serve import COMPACT_BYTES, SEGMENT_BYTES, shorten_logs
from tests.chaos.site import ended
from tests.chaos.socket_owner import OwnerLookup
from tests.helpers.runners import on_a_real_loop


@pytest.mark.costly
@on_a_real_loop
async def test_a_proxy_identifies_a_caller_and_cuts_only_that_one_off() -> None:
    """Many callers connect at once, so the proxy must not read the table of all connections for each."""

    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(await reader.read(1))
        writer.close()

    async def call(port: int) -> bytes:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"x")
        found = await reader.read(1)
        writer.close()
        return found

    server = await asyncio.start_server(echo, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    cuts, who = Partitions(), OwnerLookup(lambda: {os.getpid(): "we"}, "others")
    proxy = Proxy("server", "127.0.0.1:0", f"127.0.0.1:{port}", cuts, who)
    await proxy.open()
    assert proxy.port
    assert await asyncio.gather(*(call(proxy.port) for _ in range(200))) == [b"x"] * 200
    began = time.monotonic()
    cut = asyncio.create_task(cuts.cut({("we", "server")}, 0.3))
    await asyncio.sleep(0)
    assert await call(proxy.port) == b"x", "the call waits until the partition has healed"
    assert time.monotonic() - began >= 0.29
    await cut
    await proxy.close()
    server.close()


def test_the_servers_differ_from_real_ones_only_in_the_size_of_their_logs(monkeypatch):
    expected = replace(ReplicaOptions(), compact_bytes=COMPACT_BYTES, segment_bytes=SEGMENT_BYTES)
    monkeypatch.setattr(ReplicaOptions.__init__, "__defaults__", ReplicaOptions.__init__.__defaults__)
    shorten_logs()
    assert ReplicaOptions() == expected


@on_a_real_loop
async def test_a_task_that_does_not_end_is_named_and_not_waited_for() -> None:
    async def stubborn() -> None:
        while True:
            try:
                await asyncio.sleep(0.2)
                return
            except asyncio.CancelledError:
                pass

    async def fails() -> None:
        raise ValueError("why")

    assert await ended("the callers", 0.01, asyncio.ensure_future(stubborn())) == [
        "the callers did not end within 0 s"
    ]
    assert await ended("a look", 1.0, asyncio.ensure_future(fails())) == ["a look: ValueError: why"]
    assert await ended("a look", 1.0, asyncio.ensure_future(asyncio.sleep(0))) == []
