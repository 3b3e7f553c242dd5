"""The Connect protocol (connectrpc.com/docs/protocol) for the service `KV`, in JSON and protobuf.

Calls are POST requests without compression. The protocol's optional GET form is not served.
"""

import asyncio
import struct
from collections.abc import Callable
from contextlib import aclosing
from typing import Any, NamedTuple

from aiohttp import web
from google.protobuf.message import DecodeError

from shardkv import kv_pb2
from shardkv.gateway.errors import CallFailed, ErrorCode
from shardkv.wire.kv.transactions import MAX_KEYS
from shardkv_addons.http.connection import json_line, response
from shardkv_addons.http.errors import HttpError, deadline_exceeded, error_document, error_headers, invalid
from shardkv_addons.http.exchange import Exchange
from shardkv_addons.http.proto_json import from_json, to_json
from shardkv_addons.http.targets import Query

ENVELOPE = struct.Struct(">BI")  # Each message of a stream follows its flags and its length.
END_OF_STREAM = 2  # The flag of the last message, which has the stream's outcome in JSON.


class Codec(NamedTuple):
    """The encoding of messages. `decode` takes the message's type, and raises ValueError or DecodeError."""

    decode: Callable[[Any, bytes], Any]
    encode: Callable[[Any], bytes]


CODECS = {
    "json": Codec(from_json, to_json),
    "proto": Codec(lambda kind, data: kind.FromString(data), lambda message: message.SerializeToString()),
}


class ConnectMethod:
    """Serves one method of the service. Its methods raise CallFailed."""

    def __init__(self, descriptor: Any) -> None:
        self._name: str = descriptor.name
        self._request_type = getattr(kv_pb2, descriptor.input_type.name)
        self._list_fields = [field.name for field in descriptor.input_type.fields if field.is_repeated]
        self.is_stream: bool = descriptor.server_streaming
        # A browser sends none of these content types to another site without that site's consent.
        stem = "application/connect+" if self.is_stream else "application/"
        self._codecs = {stem + name: codec for name, codec in CODECS.items()}

    async def serve(self, exchange: Exchange) -> web.StreamResponse:
        content_type = _content_type_of(exchange)
        codec = self._codecs.get(content_type)
        if codec is None:
            text = f"{self._name} needs the Content-Type {' or '.join(self._codecs)}"
            raise HttpError(415, ErrorCode.INVALID, text)
        request = await self._read_request(exchange, codec)
        if not self.is_stream:
            return response(200, codec.encode(await exchange.call(self._name, request)), content_type)
        try:
            async with (
                asyncio.timeout(exchange.requested_timeout),
                aclosing(exchange.call_stream(self._name, request)) as replies,
            ):
                await exchange.begin_stream(content_type)
                async for reply in replies:
                    # The service keeps its last event until the next one, however long that takes.
                    exchange.connection.set_call_bytes(reply.ByteSize())
                    message = _envelop(0, codec.encode(reply))
                    del reply  # Only the message is counted, and only while it is being sent.
                    await exchange.stream.send(message)
                    del message
        except TimeoutError:
            raise deadline_exceeded("the time in Connect-Timeout-Ms has passed") from None
        await exchange.stream.send(_envelop(END_OF_STREAM, b"{}"))
        return exchange.stream

    async def fail(self, exchange: Exchange, error: CallFailed) -> web.StreamResponse:
        """The response for an error. A stream always has the status 200, and ends with its error."""
        content_type = _content_type_of(exchange)
        if not self.is_stream or exchange.method != "POST" or content_type not in self._codecs:
            return await exchange.fail(error)
        metadata = {name.lower(): [value] for name, value in error_headers(error).items()}
        await exchange.begin_stream(content_type)
        outcome = json_line({"error": error_document(error), "metadata": metadata})
        await exchange.stream.send(_envelop(END_OF_STREAM, outcome))
        return exchange.stream

    async def _read_request(self, exchange: Exchange, codec: Codec) -> Any:
        Query(exchange.query)  # This rejects all parameters.
        if exchange.header("Connect-Protocol-Version") not in (None, "1"):
            raise invalid("the only supported Connect-Protocol-Version is 1")
        data = await exchange.read_body(exchange.clerk.max_request_bytes)
        if self.is_stream:
            exchange.check_not_compressed("Connect-Content-Encoding")
            envelope, data = data[: ENVELOPE.size], data[ENVELOPE.size :]
            if envelope != ENVELOPE.pack(0, len(data)):
                raise invalid("the body must be one message, after a zero byte and its length in four bytes")
        await exchange.reserve_copies(len(data))
        try:
            request = codec.decode(self._request_type, data)
        except (DecodeError, ValueError) as error:
            raise invalid(f"the body is not a valid {self._name}Request: {error}") from None
        self._check_lengths(request)
        elements = sum(len(getattr(request, name)) for name in self._list_fields)
        exchange.count_elements(elements)
        return request

    def _check_lengths(self, request: Any) -> None:
        """Reject a list that no method accepts, because iterating over millions of elements takes seconds."""
        for name in self._list_fields:
            if len(getattr(request, name)) > MAX_KEYS:
                raise CallFailed(ErrorCode.TOO_LARGE, f"`{name}` has more than {MAX_KEYS} elements")


def _content_type_of(exchange: Exchange) -> str:
    return exchange.headers.get("Content-Type", "").partition(";")[0].strip().lower()


def _envelop(flags: int, message: bytes) -> bytes:
    return ENVELOPE.pack(flags, len(message)) + message
