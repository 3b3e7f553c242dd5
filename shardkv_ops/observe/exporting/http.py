"""A minimal HTTP server for Prometheus and load balancers. It serves one GET request per connection.

It runs on the event loop, with the same admission control as the other listeners.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import cast

from shardkv.wire.rpc.acceptor import Acceptor, Inbound
from shardkv.wire.security.auth import Audit, AuthState

# A connection whose request line and headers exceed this size is aborted.
MAX_HEAD_BYTES = 8 << 10
RESPONSE_TIMEOUT_SECONDS = 30.0  # The client has this long to read the response.

Responder = Callable[[str], Awaitable[bytes]]
"""Maps a request's Accept header to the whole response."""


async def serve_http(
    respond: Responder,
    host: str,
    port: int,
    slots: int,
    audit: Audit | None = None,
    pages: Mapping[str, Responder] | None = None,
) -> Callable[[], Awaitable[None]]:
    """Serve up to `slots` connections. Returns a function that stops the server. Raises OSError.

    `respond` serves all paths but those of `pages`.
    """
    acceptor = Acceptor(
        "metrics",
        lambda inbound: _ScrapeProtocol(respond, pages or {}, inbound),
        unauthenticated=max(1, slots // 2),
        clients=max(1, slots // 2),
        audit=audit,
        idle_seconds=RESPONSE_TIMEOUT_SECONDS,
    )
    await acceptor.open(host, port)
    return acceptor.close


def http_response(status: str, body: bytes, content_type: str) -> bytes:
    head = f"HTTP/1.1 {status}\r\nContent-Type: {content_type}\r\nContent-Length: {len(body)}\r\n"
    return (head + "Connection: close\r\n\r\n").encode() + body


def _accept_header(head: bytes) -> str:
    """The Accept header of a request."""
    for line in head.decode("latin-1").split("\r\n")[1:]:
        name, _, value = line.partition(":")
        if name.strip().lower() == "accept":
            return value.strip()
    return ""


class _ScrapeProtocol(asyncio.Protocol):
    """Serves one connection: reads the head of a request, responds, and closes."""

    def __init__(self, respond: Responder, pages: Mapping[str, Responder], inbound: Inbound) -> None:
        self._responder, self._pages, self._inbound = respond, pages, inbound
        self._head = b""
        self._response_task: asyncio.Task[None] | None = None
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = self._inbound.transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        if self._response_task is not None or self._transport is None:
            return  # A connection serves only one request.
        self._head += data
        if b"\r\n\r\n" in self._head:
            self._inbound.set_auth_state(AuthState.KNOWN)
            self._transport.pause_reading()
            self._response_task = asyncio.get_running_loop().create_task(self._respond())
        elif len(self._head) > MAX_HEAD_BYTES:
            self._transport.abort()

    async def _respond(self) -> None:
        method, _, after_method = self._head.partition(b" ")
        target = after_method.partition(b" ")[0].decode("latin-1")
        respond = self._pages.get(target.partition("?")[0], self._responder)
        if method == b"GET":
            response = await respond(_accept_header(self._head))
        else:
            response = http_response("405 Method Not Allowed", b"", "text/plain")
        if self._transport is not None:
            self._transport.write(response)
            self._transport.close()

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        self._inbound.on_closed()
        if self._response_task is not None:
            self._response_task.cancel()
