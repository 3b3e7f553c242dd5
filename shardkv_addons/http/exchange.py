"""One request and its response. It also makes the request's calls of the service `KV`."""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from aiohttp import HttpVersion11, web
from aiohttp.http_exceptions import HttpProcessingError

from shardkv import ShardKVError
from shardkv.gateway.errors import CallFailed, ErrorCode, drop_tracebacks
from shardkv.gateway.proxy_service import SERVICE_PATH, ProxyCall
from shardkv.wire.kv.small_frames import MAX_SMALL_BYTES
from shardkv_addons.http.clerk import HttpClerk
from shardkv_addons.http.connection import (
    JSON,
    LIMITS,
    SECURITY_HEADERS,
    Connection,
    json_line,
    response,
    switches_protocol,
)
from shardkv_addons.http.errors import (
    HttpError,
    deadline_exceeded,
    error_document,
    error_headers,
    http_status_of,
    invalid,
)
from shardkv_addons.http.sliced_response import SlicedResponse
from shardkv_addons.http.targets import parse_number, split_target

MAX_TIMEOUT_MS = 10**10 - 1  # The Connect protocol allows ten digits.
# Beside the body itself, a call holds it as a message, as operations and as a frame. One more copy stands for
# the temporary ones, which leave gaps in the heap.
BODY_COPIES = 4
ITERATIONS_TO_CLOSE = 6  # The loop needs about so many to close a TLS connection, and to unwind its two tasks.
ELEMENT_BYTES = 400  # The objects for one operation of a batch or a transaction take about this much memory.


class Exchange(ProxyCall):
    """Reads a request, calls the service for it, and writes the response. Its methods raise CallFailed."""

    def __init__(self, request: web.BaseRequest, timeout: float) -> None:
        """`timeout` is in seconds, for each call of the service, unless the request has a timeout itself."""
        self._request, self._timeout = request, timeout
        assert isinstance(request.protocol, Connection)
        self.connection = request.protocol
        self.method: str = request.method
        self.headers = request.headers
        self.path, self.query = split_target(request.raw_path)
        self._stream: SlicedResponse | None = None
        self._decoded_bytes = 0  # The memory of what is made from the body.
        self._result_bytes = 0  # The most that the current call has held of its results.

    # ---- The request

    def header(self, name: str) -> str | None:
        """The value of a header. Several lines count as one list (RFC 9110, 5.3), so that none is ignored."""
        return ", ".join(self.headers.getall(name)) if name in self.headers else None

    def read_timeout(self) -> None:
        """Set `requested_timeout`. An invalid one is an error even if the request needs no call."""
        if (text := self.header("Connect-Timeout-Ms")) is not None:
            self.requested_timeout = parse_number(text, "Connect-Timeout-Ms", 1, MAX_TIMEOUT_MS) / 1000

    @property
    def clerk(self) -> HttpClerk:
        assert self.connection.session is not None, "the request has not logged in"
        return self.connection.session.clerk

    async def max_value_bytes(self) -> int:
        """The servers' limit for a value. It is requested again before it rejects a body."""
        limits = self.clerk.known_limits
        if (self._request.content_length or 0) > limits.value_bytes:
            # The last known limit applies while no group replies.
            with self.waiting() as seconds, suppress(ShardKVError):
                await self.clerk.limits(timeout=seconds)
        return limits.value_bytes

    async def read_body(self, max_bytes: int) -> bytes:
        """Read the body. One that declares too large a size is rejected before the client sends it."""
        request = self._request
        self.check_not_compressed("Content-Encoding")
        if (self.header("Transfer-Encoding") or "chunked").lower() != "chunked":
            raise CallFailed(ErrorCode.UNIMPLEMENTED, "the only supported Transfer-Encoding is chunked")
        if (request.content_length or 0) > max_bytes:
            raise _too_large(max_bytes)
        if request.version >= HttpVersion11 and self.headers.get("Expect", "").lower() == "100-continue":
            await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        try:
            if request.content.is_eof():  # It has all arrived, which saves the cost of a timer.
                return await self._read_chunks(max_bytes)
            async with asyncio.timeout(LIMITS.body_seconds):
                return await self._read_chunks(max_bytes)
        except TimeoutError:  # A malformed chunk can also end here, instead of failing at once.
            raise deadline_exceeded(f"the body did not arrive within {LIMITS.body_seconds:g} s") from None
        except (HttpProcessingError, web.RequestPayloadError) as error:
            raise invalid(f"the body is malformed: {error}") from None

    async def _read_chunks(self, max_bytes: int) -> bytes:
        body = bytearray()
        while chunk := await self._request.content.readany():
            body += chunk
            if len(body) > max_bytes:
                raise _too_large(max_bytes)
        # Before version 3.14, aiohttp takes such a body for the start of the other protocol, and skips it.
        if not body and self._request.body_exists and switches_protocol(self._request):
            raise invalid("the body cannot be read: send the request without the header Upgrade")
        return bytes(body)

    def check_not_compressed(self, header: str) -> None:
        if (self.header(header) or "identity").lower() != "identity":
            raise CallFailed(ErrorCode.UNIMPLEMENTED, f"the only supported {header} is identity")

    # ---- Memory

    async def reserve_copies(self, body_bytes: int) -> None:
        """Count the copies of a body before they are made. Raises ConnectionError if there is no room."""
        self._decoded_bytes += BODY_COPIES * body_bytes
        self.connection.set_call_bytes(self._decoded_bytes)
        if body_bytes > MAX_SMALL_BYTES:
            # Hundreds of bodies may be complete at once. All must be counted before any is copied, because a
            # connection that is closed to make room frees its memory only in a later iteration of the loop.
            for _ in range(ITERATIONS_TO_CLOSE):
                await asyncio.sleep(0)
        if self.connection.inbound.close_reason:
            raise ConnectionAbortedError(self.connection.inbound.close_reason)

    def count_elements(self, elements: int) -> None:
        """Count the objects that the service makes for the elements of a request's lists."""
        self._decoded_bytes += ELEMENT_BYTES * elements
        self.connection.set_call_bytes(self._decoded_bytes)

    def _count_results(self, size: int) -> None:
        self._result_bytes = max(self._result_bytes, size)
        self.connection.set_call_bytes(self._decoded_bytes + self._result_bytes)

    def _release_results(self) -> None:
        if self._result_bytes:
            self._result_bytes = 0
            self.connection.set_call_bytes(self._decoded_bytes)

    def _backlog_meter(self) -> Callable[[int], None]:
        return self.connection.set_backlog_bytes

    # ---- The response

    @property
    def has_stream(self) -> bool:
        """Whether the response has begun as a stream."""
        return self._stream is not None

    @property
    def stream(self) -> SlicedResponse:
        assert self._stream is not None, "the stream has not begun"
        return self._stream

    async def begin_stream(self, content_type: str) -> None:
        """Send the head of a streamed response, unless that was done before."""
        if not self.has_stream:
            # Without the second header, nginx holds events back until its buffer is full.
            headers = {"Content-Type": content_type, "X-Accel-Buffering": "no"}
            self._stream = SlicedResponse(200, SECURITY_HEADERS | headers)
            if self._request.version < HttpVersion11:
                self.stream.force_close()  # Without chunks, only the connection's end marks that of the body.
            await self.stream.prepare(self._request)

    async def fail(self, error: CallFailed) -> web.StreamResponse:
        """The response for an error. In a stream that has begun, the error is the last line."""
        drop_tracebacks(error)
        document = error_document(error, self.has_sent_write)
        if self.has_stream:
            # The response stays incomplete, so that no client takes a part of a listing for the whole.
            is_within_line = self.stream.content_type == JSON  # A listing is one line.
            await self.stream.send((b"\n" if is_within_line else b"") + json_line({"error": document}))
            self.connection.force_close()
            return self.stream
        status = http_status_of(error)
        if error.code is ErrorCode.TOO_LARGE and not self.path.startswith(SERVICE_PATH):
            status = 413
        return response(status, json_line(document), headers=error_headers(error))


def _too_large(max_bytes: int) -> CallFailed:
    return HttpError(413, ErrorCode.TOO_LARGE, f"the body may have at most {max_bytes} bytes")
