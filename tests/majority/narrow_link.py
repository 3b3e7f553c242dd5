"""A narrow link between this process and real servers, which needs no privileges.

The clients' name resolution leads from 127.0.X.Y to 127.1.X.Y, where a proxy listens on the same ports. The
servers reach each other directly. As a program, this module runs a command behind the link of another process.
"""

import asyncio
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from unittest import mock

from tests.majority.cells import LINK_BYTES_PER_SECOND

CHUNK_BYTES = 16_384
BURST_SECONDS = 0.1  # On a busy machine the proxy wakes up late, and may make up for this much.


def _proxy_of(host: str) -> str:
    return host.replace("127.0.", "127.1.", 1)


def _detour():
    async def resolve(host: str) -> list[str]:
        return [_proxy_of(host)]

    return mock.patch("shardkv.wire.rpc.dialer.resolve", resolve)


class _Direction:
    """One direction of the link. All connections share its bandwidth."""

    def __init__(self) -> None:
        self._free_at = 0.0

    async def copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        clock = asyncio.get_running_loop().time
        try:
            with suppress(OSError):
                while chunk := await reader.read(CHUNK_BYTES):
                    self._free_at = (
                        max(self._free_at, clock() - BURST_SECONDS) + len(chunk) / LINK_BYTES_PER_SECOND
                    )
                    await asyncio.sleep(self._free_at - clock())
                    writer.write(chunk)
                    await writer.drain()
        finally:
            writer.close()


@contextmanager
def narrow_link(hosts: Iterable[str], ports: range) -> Iterator[None]:
    upstream, downstream = _Direction(), _Direction()
    is_listening, is_over = threading.Event(), threading.Event()

    async def forward(host: str, port: int, from_client, to_client) -> None:
        try:
            with suppress(OSError, asyncio.CancelledError):
                from_server, to_server = await asyncio.open_connection(host, port)
                await asyncio.gather(
                    upstream.copy(from_client, to_server), downstream.copy(from_server, to_client)
                )
        finally:
            to_client.close()

    async def serve() -> None:
        servers = [
            await asyncio.start_server(partial(forward, host, port), _proxy_of(host), port)
            for host in hosts
            for port in ports
        ]
        is_listening.set()
        await asyncio.to_thread(is_over.wait)
        for server in servers:
            server.close()

    thread = threading.Thread(target=lambda: asyncio.run(serve()))
    thread.start()
    try:
        assert is_listening.wait(60), "the proxy has not started"
        with _detour():
            yield
    finally:
        is_over.set()
        thread.join()


if __name__ == "__main__":
    from shardkv_ops.cli.main import main

    with _detour():
        main()
