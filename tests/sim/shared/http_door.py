"""The calls of an HTTP client: those of `grpc_door.py` by the Connect protocol, and the routes under `/v1`."""

from __future__ import annotations

import base64
import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple
from urllib.parse import quote, urlencode

from shardkv import kv_pb2
from tests.sim.shared.access import User
from tests.sim.shared.door import Run, each_key, failed_expectation, listed, scanned
from tests.sim.shared.draws import end_of, keys_in
from tests.sim.shared.front_ends import SimHttpProxy, Socket
from tests.sim.shared.grpc_door import INCONCLUSIVE, TIMEOUTS, Failed, GrpcDoor, Write
from tests.sim.shared.messages import milliseconds
from tests.sim.shared.model import Operation

SERVICE = kv_pb2.DESCRIPTOR.services_by_name["KV"]
NO_CONTENT, NOT_FOUND, CONDITION_FAILED = 204, 404, 412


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


async def send_request(socket: Socket, user: User, request: Request) -> tuple[int, dict[str, str]]:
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
    return int(status_line.split()[1]), dict(line.split(": ", 1) for line in lines)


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
        return super().actions() | {self.get: 3, self.put: 6, self.delete: 2, self.scan_prefix: 2, self.ls: 0.5}

    async def send(self, method: str, request: Any, earlier_attempts: int = 0) -> Any:
        """Make one attempt at a random proxy. `request` is a `Request`, or a message of the service."""
        if isinstance(request, Request):
            return await self._exchange(request)
        headers = {"Content-Type": "application/proto"}
        post = Request("POST", f"/{SERVICE.full_name}/{method}", headers, request.SerializeToString())
        reply_type = getattr(kv_pb2, SERVICE.methods_by_name[method].output_type.name)
        return reply_type.FromString((await self._exchange(post)).body)

    async def _exchange(self, request: Request) -> Response:
        request.headers["Connect-Timeout-Ms"] = milliseconds(self.rng.choice(TIMEOUTS))
        socket = self.rng.choice(self._proxies).connect()
        try:
            status, headers = await send_request(socket, self.user, request)
            body = await socket.reader.read()
        finally:
            socket.hang_up()
        if status > NO_CONTENT and status not in (NOT_FOUND, CONDITION_FAILED):
            error = json.loads(body) if body else {"reason": headers["shardkv-error"], "message": ""}
            # http.md: "If its field `may_be_applied` is false, the request had no effect."
            is_write = "Idempotency-Key" in request.headers or request.method in ("PUT", "DELETE")
            assert not is_write or error["may_be_applied"] == (error["reason"] in INCONCLUSIVE), error
            raise Failed(error["reason"], error["message"])
        tag = {name.lower(): text for name, text in headers.items()}.get("etag")
        return Response(status, tag and int(tag.strip('"')), body)

    # ---- Keys

    async def get(self) -> None:
        key, method = self.draws.key(), self.rng.choice(["GET", "GET", "HEAD"])
        with self.calling(method, [Operation("get", key)]) as call:
            response = await self._exchange(Request(method, _path_of(key)))
            is_found = response.status != NOT_FOUND
            call.operations = [Operation("version", key, result=response.version if is_found else 0)]
            if is_found and method == "GET":
                call.operations.append(Operation("get", key, result=response.body))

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
            # http.md: "A different request with the same key is a different write." Long values are unique.
            request.headers["Idempotency-Key"] = "reused" if len(request.body) > 1 else self.rng.getrandbits(64)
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
        with self.calling("/v1/scan", each_key("get", start, end), is_atomic=False) as call:
            entries = await self._listing("/v1/scan", query)
            keys = [bytes_of(entry["key"]) for entry in entries]
            values = [(key, bytes_of(entry["value"])) for key, entry in zip(keys, entries, strict=True)]
            call.operations = scanned(start, end, values, limit, False, "get")
            for key, entry in zip(keys, entries, strict=True):
                call.operations.append(Operation("version", key, result=entry["version"]))

    async def ls(self) -> None:
        family = self.draws.family()
        with self.calling("/v1/ls", each_key("exists", family, end_of(family)), is_atomic=False) as call:
            found = await self._listing("/v1/ls", {"prefix": family})
            call.operations = listed(call, family, [*map(bytes_of, found)])

    async def _listing(self, route: str, query: dict[str, object]) -> list[Any]:
        response = await self._exchange(Request("GET", f"{route}?{urlencode(query, quote_via=quote)}"))
        document = json.loads(response.body.splitlines()[-1])
        if isinstance(document, dict):
            raise Failed(document["error"]["reason"], document["error"]["message"])
        return document


def _path_of(key: bytes) -> str:
    return f"/v1/kv/{quote(key)}"
