"""One HTTP request on a connection of its own.

HTTP libraries repeat a PUT or a DELETE by themselves if its connection breaks, which a history would not show.
"""

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field
from email.message import Message
from enum import Enum
from http.client import parse_headers
from io import BytesIO
from typing import NamedTuple

from shardkv.wire.util.address import split_address


@dataclass(frozen=True)
class Request:
    method: str
    target: str
    body: bytes = b""
    headers: Mapping[str, str] = field(default_factory=dict)


class Response(NamedTuple):
    status: int
    headers: Message
    body: bytes


class NoResponse(Enum):
    """Why a request has no response."""

    NOT_SENT = "a proxy was down"
    BROKEN = "a proxy died"  # It had accepted the connection.
    TIMED_OUT = "a proxy did not respond"


async def send(address: str, request: Request, seconds: float) -> Response | NoResponse:
    try:
        reader, writer = await asyncio.open_connection(*split_address(address))
    except OSError:
        return NoResponse.NOT_SENT
    headers = {"Host": address, "Content-Length": str(len(request.body)), **request.headers}
    lines = [f"{request.method} {request.target} HTTP/1.1", *map(": ".join, headers.items())]
    try:
        writer.write("\r\n".join(lines).encode() + b"\r\n\r\n" + request.body)
        return await asyncio.wait_for(_read_response(reader), seconds)
    except TimeoutError:
        return NoResponse.TIMED_OUT
    except OSError, asyncio.IncompleteReadError:
        return NoResponse.BROKEN
    finally:
        writer.close()


async def _read_response(reader: asyncio.StreamReader) -> Response:
    status_line = await reader.readuntil(b"\r\n")
    headers = parse_headers(BytesIO(await reader.readuntil(b"\r\n\r\n")))
    body = await reader.readexactly(int(headers.get("Content-Length", 0)))
    return Response(int(status_line.split()[1]), headers, body)
