"""Clients of the HTTP proxy, and a proxy process for a cluster that is already running."""

import json
import socket
import struct
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPMessage, HTTPResponse
from typing import NamedTuple

import aiohttp
from google.protobuf import json_format

from shardkv import kv_pb2
from shardkv.testing import SHARDKV, ThrowawayCluster

METHODS = kv_pb2.DESCRIPTOR.services_by_name["KV"].methods_by_name
CONNECT = "/shardkv.shardkv.KV/"
ENVELOPE = struct.Struct(">BI")


class Reply(NamedTuple):
    status: int
    headers: HTTPMessage
    body: bytes

    @property
    def json(self):
        return json.loads(self.body)

    @property
    def failure(self):
        """The status and the reason of an error that has changed nothing."""
        assert self.headers["Content-Type"] == "application/json"
        assert self.json["reason"] == self.headers["shardkv-error"]
        assert self.json["may_be_applied"] is False
        return self.status, self.json["reason"]


class Client(NamedTuple):
    """It sends each request on a new connection, and its target exactly as given."""

    port: int
    login: str = ""

    def connect(self):
        return closing(HTTPConnection("127.0.0.1", self.port, timeout=60))

    def send(self, connection, method, target, body=None, **headers) -> HTTPResponse:
        """The names of headers have underscores for dashes."""
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        login = {"Authorization": f"Bearer {self.login}"} if self.login else {}
        connection.request(method, target, body, login | headers)
        return connection.getresponse()

    def __call__(self, method, target, body=None, **headers) -> Reply:
        with self.connect() as connection, self.send(connection, method, target, body, **headers) as reply:
            return Reply(reply.status, reply.headers, reply.read())

    def post(self, method, document, **headers) -> Reply:
        body = document if isinstance(document, bytes) else json.dumps(document)
        return self("POST", CONNECT + method, body, **{"Content_Type": "application/json"} | headers)

    def raw(self, request: bytes) -> Reply:
        with socket.create_connection(("127.0.0.1", self.port), 60) as connection:
            connection.sendall(request)
            with HTTPResponse(connection) as reply:
                reply.begin()
                return Reply(reply.status, reply.headers, reply.read())


class ConnectClient:
    """A client of the Connect protocol, with the codec "json" or "proto"."""

    def __init__(self, port, codec, login=""):
        self._codec = codec
        headers = {"Authorization": f"Bearer {login}"} if login else {}
        self._session = aiohttp.ClientSession(f"http://127.0.0.1:{port}", headers=headers)

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        await self._session.close()

    async def call(self, name, request):
        """The first reply, or None for an empty stream. Raises LookupError with the error's document."""
        is_stream, is_json = METHODS[name].server_streaming, self._codec == "json"
        body = json_format.MessageToJson(request).encode() if is_json else request.SerializeToString()
        kind = f"application/{'connect+' if is_stream else ''}{self._codec}"
        body = ENVELOPE.pack(0, len(body)) + body if is_stream else body
        async with self._session.post(CONNECT + name, data=body, headers={"Content-Type": kind}) as response:
            if response.status != 200:
                assert not is_stream
                raise LookupError(await response.json())
            assert response.content_type == kind
            if is_stream:
                flags, size = ENVELOPE.unpack(await response.content.readexactly(ENVELOPE.size))
                data = await response.content.readexactly(size)
                if flags and "error" in json.loads(data):
                    raise LookupError(json.loads(data)["error"])
                if flags:
                    return None
            else:
                data = await response.read()
        reply_type = getattr(kv_pb2, METHODS[name].output_type.name)
        return json_format.Parse(data, reply_type()) if is_json else reply_type.FromString(data)


@contextmanager
def http_proxy(cluster: ThrowawayCluster, *options: str) -> Iterator[tuple[subprocess.Popen[str], Client]]:
    """Run a further proxy on a free port."""
    controllers = ",".join(cluster.controllers)
    command = [*SHARDKV, "serve", "http", "--port", "0", "--controllers", controllers, *options]
    with subprocess.Popen(command, text=True, stdout=subprocess.PIPE) as proxy:
        try:
            yield proxy, Client(int(proxy.stdout.readline().rpartition(":")[2]))
        finally:
            proxy.kill()


def curl(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = ["curl", "--silent", "--show-error", "--noproxy", "*", *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=60)
