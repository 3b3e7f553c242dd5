"""The patterns as a Redis client sends them, with a connection for each caller.

A client library needs more CPU for a command than the server does. So this module has a minimal client, which
only finds where the replies end.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from hashlib import sha1

from bench.patterns.cells import TTL_SECONDS, VALUE

TTL = b"%d" % TTL_SECONDS
CONNECT_BATCH = 100  # This many connections fit into any server's backlog.
# redis-py's `Lock` polls at this interval, and releases with this script, which the proxy recognizes.
LOCK_POLL_SECONDS = 0.1
RELEASE_SCRIPT = b"""
    local token = redis.call('get', KEYS[1])
    if not token or token ~= ARGV[1] then
        return 0
    end
    redis.call('del', KEYS[1])
    return 1
"""
RELEASE_DIGEST = sha1(RELEASE_SCRIPT).hexdigest().encode()
LOCK_TTL = b"15"  # As the clerk's locks have.
NIL = (b"$-1", b"*-1")


class ErrorReply(Exception):
    """The server has replied to a command with an error."""


FAILURE = ErrorReply


def encode(*words: bytes) -> bytes:
    return b"*%d\r\n" % len(words) + b"".join([b"$%d\r\n%b\r\n" % (len(word), word) for word in words])


class Connection(asyncio.Protocol):
    """A RESP2 connection. No value may contain a line break, or begin with `$`, `*` or `-`."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._replies: asyncio.Future[list[bytes]] = self._loop.create_future()
        self._lines: list[bytes] = []
        self._missing_lines = 0
        self._partial_line = b""
        self._error = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._write = transport.write  # type: ignore[attr-defined]

    def connection_lost(self, error: Exception | None) -> None:
        if not self._replies.done():
            self._replies.set_exception(ConnectionError("the server has closed a connection"))

    def send(self, *commands: bytes) -> asyncio.Future[list[bytes]]:
        """Send a pipeline. The result is the lines of all replies, or ErrorReply once all have arrived."""
        self._replies = self._loop.create_future()
        self._lines, self._missing_lines, self._error = [], len(commands), b""
        self._write(b"".join(commands))
        return self._replies

    def data_received(self, data: bytes) -> None:
        *lines, self._partial_line = (self._partial_line + data).split(b"\r\n")
        self._lines += lines
        self._missing_lines -= len(lines)
        for line in lines:
            kind = line[:1]
            if kind == b"-":
                self._error = line
            elif kind == b"$" and line not in NIL:
                self._missing_lines += 1
            elif kind == b"*" and line not in NIL:
                self._missing_lines += int(line[1:])
        if self._missing_lines:
            return
        if self._error:
            self._replies.set_exception(ErrorReply(self._error.decode()))
        else:
            self._replies.set_result(self._lines)


async def limit_rate(connection: Connection, key: str) -> None:
    await connection.send(encode(b"INCR", key.encode()))
    await connection.send(encode(b"EXPIRE", key.encode(), TTL))


async def refresh_session(connection: Connection, key: str) -> None:
    lines = await connection.send(encode(b"GETEX", key.encode(), b"EX", TTL))
    assert lines[-1] == VALUE


async def count(connection: Connection, key: str) -> None:
    await connection.send(encode(b"INCR", key.encode()))


async def read_modify_write(connection: Connection, key: str) -> None:
    name = key.encode()
    while True:
        *_, value = await connection.send(encode(b"WATCH", name), encode(b"GET", name))
        number = 0 if value in NIL else int(value)
        write = encode(b"SET", name, b"%d" % (number + 1))
        *_, outcome = await connection.send(encode(b"MULTI"), write, encode(b"EXEC"))
        if outcome not in NIL:
            return


async def lock_and_release(connection: Connection, key: str) -> None:
    name, token = key.encode(), b"%d" % id(connection)
    acquire = encode(b"SET", name, token, b"NX", b"EX", LOCK_TTL)
    while await connection.send(acquire) != [b"+OK"]:
        await asyncio.sleep(LOCK_POLL_SECONDS)
    await connection.send(encode(b"EVALSHA", RELEASE_DIGEST, b"1", name, token))


OPERATIONS = {
    "limiter": limit_rate,
    "session": refresh_session,
    "counter": count,
    "transaction": read_modify_write,
    "lock": lock_and_release,
}


async def connect(
    address: str, pattern: str, keys: Sequence[str], callers: int
) -> list[Callable[[str], Awaitable[None]]]:
    """Prepare the keys, and return the operation of each caller."""
    connections: list[Connection] = []
    while missing := callers - len(connections):
        connections += await asyncio.gather(*(_open(address) for _ in range(min(CONNECT_BATCH, missing))))
    await connections[0].send(encode(b"SCRIPT", b"LOAD", RELEASE_SCRIPT), encode(b"SET", b"connected", b""))
    if pattern == "session":
        await connections[0].send(*(encode(b"SET", key.encode(), VALUE, b"EX", TTL) for key in keys))
    return [partial(OPERATIONS[pattern], connection) for connection in connections]


async def _open(address: str) -> Connection:
    host, port = address.split(":")
    _, connection = await asyncio.get_running_loop().create_connection(Connection, host, int(port))
    await connection.send(encode(b"PING"))  # The reply proves that the server has accepted the connection.
    return connection
