"""Keeps the large frames that a gateway forwards from delaying its small ones, as lanes do in a clerk.

A frame that is large, or whose reply is expected to be, takes the dialer's second connection. A send window
keeps a backlog of large requests here, where small ones can overtake it, and not in the leader's log.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from shardkv.wire.calls import Unreachable
from shardkv.wire.kv.small_frames import MAX_SMALL_BYTES
from shardkv.wire.rpc.interface import ForwardingDialer
from shardkv.wire.util.tasks import resolve

MAX_SMALL_FRAME_BYTES = 2 * MAX_SMALL_BYTES  # This leaves room for the headers of a small call.
# A clerk has about as much in flight. It allows 40 MB/s at an RTT of 0.1 s.
WINDOW_BYTES = 4 << 20


class BulkDialer(ForwardingDialer):
    """Makes all calls over another dialer's second connections."""

    async def call(self, address: str, method: str, payload: bytes, timeout: float) -> bytes:
        done: asyncio.Future[bytes | Unreachable] = asyncio.get_running_loop().create_future()
        self.wrapped.start_bulk_call(address, method, payload, timeout, lambda reply: resolve(done, reply))
        reply = await done
        if isinstance(reply, Unreachable):
            raise reply
        return reply


class SendWindow:
    """Limits the bytes of the large requests that one user has in flight to one group."""

    def __init__(self) -> None:
        self._bytes = 0
        self._queue = asyncio.Lock()  # Its holder is the next to send.
        self._has_shrunk = asyncio.Event()

    @asynccontextmanager
    async def sending(self, size: int, deadline: float) -> AsyncIterator[None]:
        """Wait until the window is not full, and count a request. Raises Unreachable."""
        try:
            async with asyncio.timeout_at(deadline), self._queue:
                while self._bytes >= WINDOW_BYTES:
                    self._has_shrunk.clear()
                    await self._has_shrunk.wait()
        except TimeoutError:
            raise Unreachable("earlier large requests are still waiting for it", was_sent=False) from None
        self._bytes += size
        try:
            yield
        finally:
            self._bytes -= size
            self._has_shrunk.set()
