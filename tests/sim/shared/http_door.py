"""The calls of an HTTP client: those of `grpc_door.py` by the Connect protocol, and the routes under `/v1`."""

import base64
import json
import struct
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any, NamedTuple
from urllib.parse import quote, urlencode

from google.protobuf import json_format

from shardkv import kv_pb2
from tests.sim.shared.access import User
from tests.sim.shared.checker import WrongReply
from tests.sim.shared.door import Run, each_key, failed_expectation, scanned
from tests.sim.shared.draws import end_of, keys_in
from tests.sim.shared.front_ends import SimHttpProxy, Socket
from tests.sim.shared.grpc_door import (
    INCONCLUSIVE,
    LAST_DELIMITER,
    TIMEOUTS,
    Failed,
    GrpcDoor,
    Write,
    listing_reads,
)
from tests.sim.shared.messages import milliseconds
from tests.sim.shared.model import Not, Operation

SERVICE = kv_pb2.DESCRIPTOR.services_by_name["KV"]
OK, NO_CONTENT, NOT_MODIFIED, NOT_FOUND, CONDITION_FAILED = 200, 204, 304, 404, 412
# The statuses that are no errors, for each method.
RESULTS = {
    **dict.fromkeys(["GET", "HEAD"], (OK, NOT_MODIFIED, NOT_FOUND, CONDITION_FAILED)),
    **dict.fromkeys(["PUT", "DELETE"], (NO_CONTENT, CONDITION_FAILED)),
    "POST": (OK,),
}
ENVELOPE = struct.Struct(">BI")  # In a Connect stream, each message follows its flags and its length.
JSON_SHARE = 0.25  # This share of the Connect calls is in JSON.


@dataclass
class Request:
    method: str
    target: str
    headers: dict[str, object] = field(default_factory=dict)
    body: bytes = b""


class Response(NamedTuple):
    status: int
    version: int | None  # The version in the header `ETag`.
    body: bytes
    length: int  # That in the header `Content-Length`, which a HEAD lacks for an empty value.


async def _send_request(socket: Socket, user: User, request: Request) -> tuple[int, dict[str, str]]:
    """Return the response's status and headers. With HTTP/1.0, its body ends when the proxy closes."""
    headers = {"Content-Length": len(request.body), **request.headers}
    if user.login is not None:
        headers["Authorization"] = f"Bearer {user.name}:{user.login.token}"
    head = [
        f"{request.method} {request.target} HTTP/1.0",
        *(f"{name}: {text}" for name, text in headers.items()),
    ]
    socket.send("\r\n".join([*head, "", ""]).encode() + request.body)
    status_line, *lines = (await socket.reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
    fields = (line.split(": ", 1) for line in lines)
    return int(status_line.split()[1]), {name.lower(): text for name, text in fields}


def bytes_of(text: str | dict[str, str] | None) -> bytes | None:
    """Decode a key or a value in the JSON of a listing or a watch."""
    if text is None:
        return None
    return text.encode() if isinstance(text, str) else base64.b64decode(text["base64"])


class HttpDoor(GrpcDoor):
    MARKED_SHARE = 0.0

    def __init__(self, run: Run, name: str, user: User, proxies: Sequence[SimHttpProxy]) -> None:
        super().__init__(run, name, user, channel=None)
        self._proxies = proxies

    def actions(self):
        return super().actions() | {self.get: 3, self.put: 6, self.delete: 2, self.scan_prefix: 2, self.ls: 1}

    # ---- Attempts

    async def send(self, method: str, request: Any, earlier_attempts: int = 0) -> Any:
        """Make one attempt at a random proxy. `request` is a `Request`, or a message of the service."""
        if not isinstance(request, Request):
            request = self._connect_request(method, request)
        response = await self._exchange(request)
        return _decode(method, request, response.body) if request.method == "POST" else response

    async def stream(self, method: str, request: Any) -> AsyncIterator[Any]:
        post = self._connect_request(method, request, "application/connect+")
        post.body = ENVELOPE.pack(0, len(post.body)) + post.body
        async with self.opening(post) as (socket, _, _):
            while True:
                is_last, length = ENVELOPE.unpack(await socket.reader.readexactly(ENVELOPE.size))
                data = await socket.reader.readexactly(length)
                if is_last:
                    raise_error_in(json.loads(data))
                    return
                yield _decode(method, post, data)

    def new_write(self, method: str, request: Any) -> Write:
        if self.rng.random() < 0.7:
            return super().new_write(method, request)
        post = self._connect_request(method, request)
        post.headers["Idempotency-Key"] = self.rng.getrandbits(64)
        return Write(method, post, has_identity=True)

    def _connect_request(self, method: str, message: Any, type_prefix: str = "application/") -> Request:
        if self.rng.random() < JSON_SHARE:
            codec, body = "json", json.dumps(json_format.MessageToDict(message)).encode()
        else:
            codec, body = "proto", message.SerializeToString()
        return Request("POST", f"/{SERVICE.full_name}/{method}", {"Content-Type": type_prefix + codec}, body)

    @asynccontextmanager
    async def opening(self, request: Request) -> AsyncIterator[tuple[Socket, int, dict[str, str]]]:
        """Send a request, and give the block its socket, its status and its headers. Raises Failed."""
        socket = self.rng.choice(self._proxies).connect()
        try:
            status, headers = await _send_request(socket, self.user, request)
            if status not in RESULTS[request.method]:
                raise _failure_of(request, status, headers, await socket.reader.read())
            yield socket, status, headers
        finally:
            socket.hang_up()

    async def _exchange(self, request: Request) -> Response:
        request.headers["Connect-Timeout-Ms"] = milliseconds(self.rng.choice(TIMEOUTS))
        async with self.opening(request) as (socket, status, headers):
            tag, length = headers.get("etag"), headers.get("content-length", 0)
            return Response(status, tag and int(tag.strip('"')), await socket.reader.read(), int(length))

    # ---- Keys

    async def get(self) -> None:
        key, method = self.draws.key(), self.rng.choice(["GET", "GET", "HEAD"])
        version = self.draws.expectation("version", key).result or 1
        header = self.rng.choice([None, None, "If-Match", "If-None-Match"])
        tags = self.rng.choice([f'"{version}"', f'"2", "{version}"'])
        with self.calling(f"{method} {header or ''}", [Operation("get", key)]) as call:
            response = await self._exchange(Request(method, _path_of(key), {header: tags} if header else {}))
            if response.status == NOT_FOUND:
                results = {"get": None}
            elif response.status == CONDITION_FAILED and header == "If-Match":
                results = {"exists": True, "version": Not(version)}
            else:
                _check_status(response, header, version)
                results = {"exists": True, "version": response.version}
            if response.status == OK:
                results |= {"get": response.body} if method == "GET" else {"length": response.length}
            call.operations = [Operation(kind, key, result=result) for kind, result in results.items()]

    async def put(self) -> None:
        ttl = self.rng.choice([None, self.draws.ttl()])
        put = Operation("put", self.draws.key(), self.draws.value(), ttl)
        query = f"?ttl_ms={milliseconds(put.ttl)}" if put.ttl else ""
        await self._write_key(put, Request("PUT", _path_of(put.key) + query, body=put.argument))

    async def delete(self) -> None:
        delete = self.draws.operation(("delete",))
        await self._write_key(delete, Request("DELETE", _path_of(delete.key)))

    async def _write_key(self, write: Operation, request: Request) -> None:
        conditions = self._add_condition(request, write.key)
        if has_identity := self.rng.random() < 0.7:
            # A request with a reused key is refused or applied, but never skipped. Long values are unique.
            is_reused = len(request.body) > 1 and self.rng.random() < 0.2
            request.headers["Idempotency-Key"] = "reused" if is_reused else self.rng.getrandbits(64)
        with self.calling(request.method, [*conditions, write]) as call:
            response = await self.complete(Write(request.method, request, has_identity))
            if response.status == CONDITION_FAILED:
                call.operations = [failed_expectation(conditions, write.key)]
            elif conditions and request.method == "PUT":
                call.operations.append(Operation("version", write.key, result=response.version))

    def _add_condition(self, request: Request, key: bytes) -> list[Operation]:
        """Give some requests a condition, and return it as an expectation."""
        if self.rng.random() < 0.4:
            return []
        expectation = self.draws.expectation("version", key)
        if self.rng.random() < 0.4 or (not expectation.result and request.method == "DELETE"):
            request.headers["If-Match"] = "*"
            return [Operation("exists", key, result=True)]
        request.headers |= (
            {"If-Match": f'"{expectation.result}"'} if expectation.result else {"If-None-Match": "*"}
        )
        return [expectation]

    # ---- Prefixes. http.md: "A listing is read page by page, so it is not a snapshot."

    async def scan_prefix(self) -> None:
        start = self.draws.family()
        end, query = end_of(start), {"prefix": start}
        if self.rng.random() < 0.4:
            query["after"] = self.rng.choice(keys_in(start, end)[:-1])
            start = query["after"] + b"\0"
        if limit := self.rng.choice([None, None, 1, 2, 3]):
            query["limit"] = limit
        query["keys_only"] = self.rng.choice(["true", "false", "false"])
        with self.calling("/v1/scan", each_key("get", start, end), is_atomic=False) as call:
            entries = await self._listing("/v1/scan", query)
            if query["keys_only"] == "true":
                found = [(bytes_of(key), True) for key in entries]
                call.operations = scanned(start, end, found, limit, False, "exists")
                return
            keys = [bytes_of(entry["key"]) for entry in entries]
            values = [(key, bytes_of(entry["value"])) for key, entry in zip(keys, entries, strict=True)]
            call.operations = scanned(start, end, values, limit, False, "get")
            for key, entry in zip(keys, entries, strict=True):
                call.operations.append(Operation("version", key, result=entry["version"]))

    async def ls(self) -> None:
        family = self.draws.family()
        query = {"prefix": family}
        if self.rng.random() < 0.5:
            query |= {"delimiter": LAST_DELIMITER, "limit": self.rng.choice([1, 2, 3, 9])}
        with self.calling("/v1/ls", each_key("exists", family, end_of(family)), is_atomic=False) as call:
            found = [*map(bytes_of, await self._listing("/v1/ls", query))]
            call.operations = listing_reads(call, family, query.get("delimiter"), found, query.get("limit"))

    async def _listing(self, route: str, query: dict[str, object]) -> list[Any]:
        response = await self._exchange(Request("GET", f"{route}?{urlencode(query, quote_via=quote)}"))
        document = json.loads(response.body.splitlines()[-1])
        raise_error_in(document)
        return document


def raise_error_in(document: object) -> None:
    """Raise Failed if this is the error with which a stream ends."""
    if isinstance(document, dict) and "error" in document:
        raise Failed(document["error"]["reason"], document["error"]["message"])


def _failure_of(request: Request, status: int, headers: dict[str, str], body: bytes) -> Failed:
    error = json.loads(body) if body else {"reason": headers["shardkv-error"], "message": ""}
    assert (status == 403) == (error["reason"] == "denied"), f"{error} has the status {status}"
    # http.md: "If its field `may_be_applied` is false, the request had no effect."
    is_write = "Idempotency-Key" in request.headers or request.method in ("PUT", "DELETE")
    assert not is_write or error["may_be_applied"] == (error["reason"] in INCONCLUSIVE), error
    return Failed(error["reason"], error["message"])


def _check_status(response: Response, header: str | None, version: int) -> None:
    """Check the status of a read that has found its key, and has named this version in the header, if any."""
    has_matched = response.version == version
    expected = {("If-None-Match", True): NOT_MODIFIED, ("If-Match", False): CONDITION_FAILED}
    if response.status != expected.get((header, has_matched), OK):
        raise WrongReply(f"a read with {header}: {version} has got {response}")


def _decode(method: str, request: Request, data: bytes) -> Any:
    reply_type = getattr(kv_pb2, SERVICE.methods_by_name[method].output_type.name)
    is_json = request.headers["Content-Type"].endswith("json")
    return json_format.Parse(data, reply_type()) if is_json else reply_type.FromString(data)


def _path_of(key: bytes) -> str:
    return f"/v1/kv/{quote(key)}"
