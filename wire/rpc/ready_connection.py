"""The server's end of a readiness or liveness probe (`wire/util/ready_probe.py`)."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import cast

from shardkv.wire.rpc.acceptor import Inbound
from shardkv.wire.util.ready_probe import MAX_REPLY_BYTES
from shardkv.wire.util.tasks import cancel


class ProbeConnection(asyncio.Protocol):
    """Replies once, and closes. It never logs in, so it has the limits and the deadline of such connections."""

    def __init__(self, find_reply: Callable[[], Awaitable[bytes]], inbound: Inbound) -> None:
        self._find_reply = find_reply
        self._inbound = inbound
        self._task: asyncio.Task[None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        loop = asyncio.get_running_loop()
        self._task = loop.create_task(self._reply(cast(asyncio.Transport, transport)))

    async def _reply(self, transport: asyncio.Transport) -> None:
        try:
            reply = await self._find_reply()
            transport.write(reply[:MAX_REPLY_BYTES])
        finally:
            transport.close()

    def connection_lost(self, error: Exception | None) -> None:
        self._inbound.on_closed()
        cancel(self._task)
