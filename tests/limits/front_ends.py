"""Plain callers of gRPC, HTTP and Redis. They never retry, so that a test sees each failure."""

import json
from contextlib import asynccontextmanager
from typing import NamedTuple
from urllib.parse import quote

from google.protobuf import json_format

from shardkv import kv_pb2
from tests.addons.resp.raw_client import encode_commands
from tests.sim.shared.redis_door import read_reply

METHODS = kv_pb2.DESCRIPTOR.services_by_name["KV"].methods_by_name
REDIS_PREFIX = b"redis/0/"  # The Redis proxy puts this before each key.
HTTP_LINE_BYTES = 64 << 10
MAX_EVENT_BYTES = 64 << 20  # The buffer that a socket's reader needs for one line of a watch.


class Refused(Exception):
    """A front end has returned an error. `reason` is its code, or for Redis the first word."""

    def __init__(self, reason, text):
        super().__init__(f"{reason}: {text[:1000]}")
        self.reason = reason


class Response(NamedTuple):
    status: int
    headers: dict[str, str]
    body: bytes


def request_of(method, fields):
    return getattr(kv_pb2, METHODS[method].input_type.name)(**fields)


def path_of(key):
    return "/v1/kv/" + quote(key)


class HttpCaller:
    def __init__(self, open_socket, login):
        self._open_socket, self._login = open_socket, login

    async def __call__(self, method, target, body=b"", **headers):
        """Make a request. The names of headers have underscores for dashes. Raises Refused."""
        async with self._request(method, target, body, headers) as (status, fields, reader):
            return Response(status, fields, await reader.read())

    async def watch_until(self, query, is_last):
        """The events of a watch, up to the first for which `is_last` is true. Raises Refused."""
        events = []
        async with self._request("GET", f"/v1/watch?{query}", b"", {}) as (_, _, reader):
            while not events or not is_last(events[-1]):
                events.append(json.loads(await reader.readline()))
                assert "error" not in events[-1], events[-1]
        return events

    @asynccontextmanager
    async def _request(self, method, target, body, headers):
        """With HTTP/1.0, the response's body ends when the proxy closes the connection."""
        headers["Content_Length"] = len(body)
        if self._login is not None:
            headers["Authorization"] = f"Bearer {self._login.name}:{self._login.token}"
        fields = [f"{name.replace('_', '-')}: {text}" for name, text in headers.items()]
        head = "\r\n".join([f"{method} {target} HTTP/1.0", *fields, "", ""])
        socket = await self._open_socket()
        try:
            socket.send(head.encode() + body)
            status, fields = await _read_head(socket.reader)
            if "shardkv-error" in fields:
                raise Refused(fields["shardkv-error"], (await socket.reader.read()).decode())
            yield status, fields, socket.reader
        finally:
            socket.hang_up()

    async def connect_call(self, method, **fields):
        """Call a gRPC method by the Connect protocol. It uses JSON, which is the larger encoding."""
        body = json.dumps(json_format.MessageToDict(request_of(method, fields))).encode()
        response = await self("POST", f"/shardkv.shardkv.KV/{method}", body, Content_Type="application/json")
        return json_format.Parse(response.body, getattr(kv_pb2, METHODS[method].output_type.name)())


async def _read_head(reader):
    status_line, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
    fields = (line.split(": ", 1) for line in lines)
    return int(status_line.split()[1]), {name.lower(): text for name, text in fields}


class RedisCaller:
    """One connection."""

    def __init__(self, socket):
        self._socket = socket

    async def __call__(self, *words):
        """Raises Refused."""
        return (await self.pipeline([words]))[0]

    async def pipeline(self, commands):
        """Raises Refused for the first error, after it has read all replies."""
        self._socket.send(encode_commands(commands))
        replies = [await read_reply(self._socket.reader) for _ in commands]
        for reply in replies:
            if isinstance(reply, str) and reply.startswith("-"):
                raise Refused(reply[1:].split()[0], reply)
        return replies

    async def transaction(self, *commands):
        """The reply to EXEC."""
        return (await self.pipeline([["MULTI"], *commands, ["EXEC"]]))[-1]
