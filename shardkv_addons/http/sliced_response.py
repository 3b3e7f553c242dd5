"""Responses that are written in slices, so that what a slow client has not read exists once, and is counted.

aiohttp would copy a large write, and keep a response's body until the connection's next request. A TLS
transport would pass all of it on to a buffer whose size it does not report.
"""

from typing import Protocol, cast

from aiohttp import web
from aiohttp.abc import AbstractStreamWriter

SLICE_BYTES = 64 << 10  # aiohttp checks after about this many bytes whether it has to wait for the client.
NOTHING = memoryview(b"")


class CountingConnection(Protocol):
    """What a response needs of its connection."""

    def set_writing_response(self, response: SlicedResponse | None, /) -> None: ...


class SlicedResponse(web.StreamResponse):
    """A response with a large `body`, or without one a stream of the messages that are passed to `send`."""

    def __init__(self, status: int, headers: dict[str, str], body: bytes = b"") -> None:
        super().__init__(status=status, headers=headers)
        self._unwritten = memoryview(body)
        self.held_bytes = len(body)  # The size of the body, or of the latest message.
        if body:
            self.content_length = len(body)

    def discard(self) -> None:
        """Drop what has not been written."""
        self._unwritten = NOTHING

    async def prepare(self, request: web.BaseRequest) -> AbstractStreamWriter | None:
        self._connection = cast(CountingConnection, request.protocol)
        if request.method == "HEAD":
            self.discard()
        return await super().prepare(request)

    async def send(self, message: bytes) -> None:
        """Write a message. If this is cancelled, the next call completes the message before its own."""
        await self._flush()
        self._unwritten = memoryview(message)
        self.held_bytes = len(message)
        await self._flush()

    async def write_eof(self, data: bytes = b"") -> None:
        await self._flush()
        await super().write_eof(data)

    async def _flush(self) -> None:
        if not self._unwritten:
            return
        self._connection.set_writing_response(self)
        while self._unwritten:
            # In the transport's buffer, a view would keep the whole message alive.
            piece = bytes(self._unwritten[:SLICE_BYTES])
            self._unwritten = self._unwritten[SLICE_BYTES:] or NOTHING
            await self.write(piece)
        self._connection.set_writing_response(None)
