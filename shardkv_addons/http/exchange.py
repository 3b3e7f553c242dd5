"""One request and its response. To the service `KV`, it takes the place of grpcio's context."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from hashlib import blake2b
from typing import Any

from aiohttp import HttpVersion11, web
from aiohttp.http_exceptions import HttpProcessingError

from shardkv import kv_pb2
from shardkv.access.unary import has_identity, permission_for
from shardkv.client.errors import ShardKVError
from shardkv.gateway.errors import CallFailed, ErrorCode, drop_tracebacks
from shardkv.gateway.interceptor import failure_of
from shardkv.gateway.parking import OpenCall
from shardkv.gateway.principal import PRINCIPAL
from shardkv.wire.calls import Permission
from shardkv.wire.kv.frames import NO_SESSION
from shardkv.wire.kv.request_tags import RequestTag
from shardkv.wire.kv.small_frames import MAX_SMALL_BYTES
from shardkv.wire.util.read_meter import READ_METER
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

SERVICE = kv_pb2.DESCRIPTOR.services_by_name["KV"]
SERVICE_PATH = f"/{SERVICE.full_name}/"
MAX_TIMEOUT_MS = 10**10 - 1  # The Connect protocol allows ten digits.
MIN_SECONDS = 0.001  # The service would take a remaining time of 0 for no deadline.
# Beside the body itself, a call holds it as a message, as operations and as a frame. One more copy stands for
# the temporary ones, which leave gaps in the heap.
BODY_COPIES = 4
ITERATIONS_TO_CLOSE = 6  # The loop needs about so many to close a TLS connection, and to unwind its two tasks.
ELEMENT_BYTES = 400  # The objects for one operation of a batch or a transaction take about this much memory.

Handler = Callable[[Any, "Exchange"], Awaitable[Any]]  # Like a method of the service, it takes a request.


class Exchange:
    """Reads a request, calls the service for it, and writes the response. Its methods raise CallFailed."""

    open_call: OpenCall  # The proxy sets this when it admits the request.

    def __init__(self, request: web.BaseRequest, timeout: float) -> None:
        """`timeout` is in seconds, for each call of the service, unless the request has a timeout itself."""
        self._request, self._timeout = request, timeout
        assert isinstance(request.protocol, Connection)
        self.connection = request.protocol
        self.method: str = request.method
        self.headers = request.headers
        self.path, self.query = split_target(request.raw_path)
        self._waited_seconds = 0.0  # The waits for the cluster before the first call count toward its timeout.
        self._stream: SlicedResponse | None = None
        self.requested_timeout: float | None = None  # In seconds.
        self._deadline = 0.0  # That of the current call, by the event loop's clock.
        self.has_sent_write = False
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
    def timeout(self) -> float:
        return self.requested_timeout or self._timeout

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Count the time of a block as part of the first call."""
        clock = asyncio.get_running_loop().time
        started_at = clock()
        yield
        self._waited_seconds += clock() - started_at

    @property
    def clerk(self) -> HttpClerk:
        assert self.connection.session is not None, "the request has not logged in"
        return self.connection.session.clerk

    async def max_value_bytes(self) -> int:
        """The servers' limit for a value. It is requested again before it rejects a body."""
        limits = self.clerk.known_limits
        if (self._request.content_length or 0) > limits.value_bytes:
            seconds = max(self.timeout - self._waited_seconds, MIN_SECONDS)
            # The last known limit applies while no group replies.
            with self.waiting(), suppress(ShardKVError):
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

    # ---- Calls of the service

    async def call(self, method: str, request: Any, handler: Handler | None = None) -> Any:
        """Call a unary method of `KV`, or a `handler` that takes its place, and return the reply."""
        handler = handler or getattr(self.clerk.service, method)
        path = SERVICE_PATH + method
        self._deadline = asyncio.get_running_loop().time() + self.timeout - self._waited_seconds
        self._waited_seconds = 0.0
        if permission_for(path, request) is Permission.WRITE:
            self._set_identity(method, request)
            self.has_sent_write = True
        metering = READ_METER.set(self._count_results)
        try:
            with self.open_call.executing():
                return await handler(request, self)
        except Exception as error:
            raise failure_of(path, error, request, is_repeated=False) from None
        finally:
            READ_METER.reset(metering)
            self._release_results()

    def call_stream(self, method: str, request: Any) -> AsyncGenerator[Any]:
        """Call a method of `KV` that streams its replies."""
        READ_METER.set(self.connection.set_backlog_bytes)
        return getattr(self.clerk.service, method)(request, self)

    def _set_identity(self, method: str, request: Any) -> None:
        """Derive a write's identity from the header Idempotency-Key, if there is one.

        The session depends on the whole request, so a key that is used again never makes a different write be
        skipped. The groups keep each user's sessions apart. Proxies of all releases must derive the same one.

        The tag lets a shard reject such a write.
        """
        key = self.header("Idempotency-Key")
        if key is None:
            return
        if not key or has_identity(request):
            raise invalid("Idempotency-Key must not be empty, and cannot be combined with `identity`")
        request.ClearField("identity")
        digest = blake2b(digest_size=len(NO_SESSION), person=b"shardkv http")
        digest.update(f"{method}\n{key}\n".encode(errors="surrogateescape"))  # Neither has a line break.
        digest.update(request.SerializeToString(deterministic=True))
        request.identity.session = digest.digest()
        request.identity.seq = 1
        principal = PRINCIPAL.get()
        scope = principal.tag_scope(key.encode(errors="surrogateescape"))
        tag = RequestTag.of(scope, 1, 0, request.identity.session)
        PRINCIPAL.set(replace(principal, idempotency_tag=tag))

    def time_remaining(self) -> float:
        return max(self._deadline - asyncio.get_running_loop().time(), MIN_SECONDS)

    def invocation_metadata(self) -> tuple[()]:
        return ()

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
