"""One HTTP/1.1 connection: aiohttp's protocol, with the listener's limits and its last request's login."""

import asyncio
import json
from collections import Counter
from dataclasses import dataclass
from typing import Any, Protocol

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError

from shardkv.gateway.errors import drop_tracebacks
from shardkv.gateway.principal import Principal
from shardkv.wire.rpc.acceptor import Inbound
from shardkv.wire.rpc.stream import acked_bytes
from shardkv.wire.util.tasks import cancel
from shardkv_addons.http.clerk import HttpClerk
from shardkv_addons.http.errors import error_document, error_headers, invalid
from shardkv_addons.http.sliced_response import SLICE_BYTES, SlicedResponse


@dataclass(frozen=True, slots=True)
class HttpLimits:
    """The limits of a connection. docs/addons/http.md states them."""

    line_bytes: int = 64 << 10  # The request line, which may have a percent-encoded key or a watch's token.
    body_seconds: float = 30.0  # A request's body must arrive within this time.
    unread_seconds: float = 30.0  # While our send buffer is full, a client must read something in this time.
    idle_seconds: float = 600.0  # This exceeds the usual timeouts of clients' pools, so that they close first.


LIMITS = HttpLimits()
PIPELINED_BYTES = 1024  # The objects of a parsed request that waits take about this much memory.
JSON = "application/json"
NOT_HTTP = (
    "the request is not valid HTTP/1.1, or its head is too long "
    "(in a URL, percent-encode spaces and all characters that are not ASCII)"
)
# Every response has these, so that a browser neither renders nor runs a stored value, nor lends it to a page.
SECURITY_HEADERS = {
    "X-Content-Type-Options": "nosniff",
    "Content-Security-Policy": "default-src 'none'; sandbox",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
}


def json_line(document: object) -> bytes:
    return json.dumps(document).encode() + b"\n"


def response(
    status: int, body: bytes | None = None, content_type: str = JSON, headers: dict[str, str] | None = None
) -> web.StreamResponse:
    all_headers = SECURITY_HEADERS | (headers or {})
    if body is not None:
        all_headers["Content-Type"] = content_type
        if len(body) > SLICE_BYTES:
            return SlicedResponse(status, all_headers, body)
    return web.Response(status=status, body=body, headers=all_headers)


def switches_protocol(request: web.BaseRequest) -> bool:
    """Whether aiohttp may stop parsing HTTP at this request. It ignores other upgrades, such as Java's h2c."""
    return request.headers.get("Upgrade", "").lower() in ("websocket", "tcp")


@dataclass(frozen=True, slots=True)
class Session:
    """A verified login. The groups still check each operation, so it grants nothing by itself."""

    authorization: list[str]  # The values of the header that had the login.
    principal: Principal
    clerk: HttpClerk


class ConnectionHost(Protocol):
    """What a connection needs of the proxy."""

    connections: set[Connection]

    def release_clerk(self, clerk: HttpClerk) -> None: ...

    def evict(self, inbound: Inbound, reason: str) -> None: ...


class Connection(web.RequestHandler):
    """Serves the requests of one client, one at a time."""

    def __init__(self, host: ConnectionHost, server: web.Server, inbound: Inbound) -> None:
        super().__init__(
            server,
            loop=asyncio.get_running_loop(),
            access_log=None,  # type: ignore[arg-type]  # This is how aiohttp's runners turn it off.
            max_line_size=LIMITS.line_bytes,
            keepalive_timeout=LIMITS.idle_seconds,
            auto_decompress=False,  # A small compressed body could otherwise fill the memory.
        )
        self._host = host
        self.inbound = inbound
        self.session: Session | None = None
        self._request_task: asyncio.Task[Any] | None = None  # It runs until the response is complete.
        self._is_interrupted = False
        self._received_bytes = 0  # The sum of `_received_by_request`.
        # Each read counts for the latest request whose head has been parsed. Requests are numbered from 1.
        self._received_by_request = Counter[int]()
        self._call_bytes = 0  # What the service holds for the open request.
        self._response: SlicedResponse | None = None  # The response that is writing its body or a message.
        self._backlog_bytes = 0  # The events of a stream that wait behind that message.
        self._is_client_slow = False
        self._unread_timer: asyncio.TimerHandle | None = None
        # Neither a slow login check nor a quiet watch may count as the client's silence.
        inbound.extend_deadline = lambda: self.is_serving
        inbound.recheck = self._touch_if_serving

    def _touch_if_serving(self) -> None:
        self.inbound.touched |= self.is_serving

    @property
    def is_serving(self) -> bool:
        return self._request_task is not None

    @property
    def is_busy(self) -> bool:
        """Whether closing the connection now would lose a response."""
        return self.is_serving or self._unsent_bytes() > 0

    def set_session(self, session: Session | None) -> None:
        if self.session is not None:
            self._host.release_clerk(self.session.clerk)
        self.session = session

    def begin_request(self) -> None:
        self._request_task = asyncio.current_task()
        self.inbound.touched = True

    def interrupt_request(self) -> None:
        """Cancel what the open request waits for, so that it can send an error instead."""
        if self._request_task is not None:
            self._is_interrupted = True
            self._request_task.cancel()

    def resume_interrupted_request(self) -> bool:
        """Undo the cancellation of the open request. Returns False if it also has another cause."""
        return self._is_interrupted and self._request_task is not None and self._request_task.uncancel() == 0

    def end_request(self) -> None:
        self._request_task = None
        ended = self._request_count - len(self._messages)
        for number in (ended - 1, ended):  # The start of its head may have counted for the previous request.
            self._received_bytes -= self._received_by_request.pop(number, 0)
        self._call_bytes = self._backlog_bytes = 0
        self._report_memory()

    # ---- Memory

    def set_call_bytes(self, size: int) -> None:
        self._call_bytes = size
        self._report_memory()

    def set_writing_response(self, writing: SlicedResponse | None) -> None:
        self._response = writing
        self._report_memory()

    def set_backlog_bytes(self, size: int) -> None:
        self._backlog_bytes = size
        self._report_memory()

    def _unsent_bytes(self) -> int:
        return 0 if self.transport is None else self.transport.get_write_buffer_size()

    def _report_memory(self) -> None:
        """Tell the listener, which closes the largest connections if all together use too much memory."""
        if self.transport is None:
            return
        size = self._received_bytes + self._call_bytes + self._unsent_bytes()
        size += PIPELINED_BYTES * max(len(self._messages) - 1, 0)  # Every request passes through this queue.
        if self._is_client_slow:  # Otherwise these are written without a wait, so they cannot accumulate.
            size += self._backlog_bytes + (0 if self._response is None else self._response.held_bytes)
        self.inbound.set_buffered_bytes(size)

    def _watch_reader(self, acked_before: int) -> None:
        """Close the connection unless its client has read since the last call, and repeat that check later.

        A slow client can take minutes to empty the buffers, so only the kernel's count shows its progress.
        """
        acked = acked_bytes(self.transport)
        if acked == acked_before:
            self._host.evict(self.inbound, "it has stopped reading")
            return
        loop = asyncio.get_running_loop()
        self._unread_timer = loop.call_later(LIMITS.unread_seconds, self._watch_reader, acked)

    # ---- The events of asyncio and aiohttp

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.inbound.transport = transport
        self._host.connections.add(self)
        super().connection_made(transport)

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        self._received_by_request[self._request_count] += len(data)
        self._received_bytes += len(data)
        self._report_memory()

    def pause_writing(self) -> None:
        super().pause_writing()
        self._is_client_slow = True
        self._watch_reader(acked_before=-1)
        self._report_memory()

    def resume_writing(self) -> None:
        super().resume_writing()
        self._is_client_slow = False
        cancel(self._unread_timer)
        self._report_memory()

    def connection_lost(self, error: BaseException | None) -> None:
        super().connection_lost(error)  # This cancels the request that is being served.
        cancel(self._unread_timer)
        if self._response is not None:
            self._response.discard()
        self._host.connections.discard(self)
        self.inbound.on_closed()
        self.set_session(None)

    async def start(self) -> None:
        try:
            await super().start()
        except asyncio.CancelledError as error:  # The connection was lost, perhaps to free its memory.
            drop_tracebacks(error)
            raise

    async def finish_response(
        self, request: web.BaseRequest, resp: web.StreamResponse, start_time: float | None
    ) -> tuple[web.StreamResponse, bool]:
        if switches_protocol(request):
            # The unparsed bytes may be this request's body, which must never be taken for further requests.
            self._message_tail = b""
            resp.force_close()
        return await super().finish_response(request, resp, start_time)

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Reject a request that aiohttp cannot parse, in JSON like any other."""
        if not isinstance(exc, HttpProcessingError):
            return super().handle_error(request, status, exc, message)
        error = invalid(f"{NOT_HTTP}: {message}")
        rejection = response(status, json_line(error_document(error)), headers=error_headers(error))
        rejection.force_close()
        return rejection
