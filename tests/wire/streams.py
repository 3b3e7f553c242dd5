"""Both ends of a stream, and a wire between them that tests can tamper with."""

import asyncio
import contextlib
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

from shardkv.wire.rpc.dialer import Connection
from shardkv.wire.rpc.handshake import Authenticator, ClientHandshake, Hello
from shardkv.wire.rpc.server_stream import ServerStream
from shardkv.wire.rpc.stream import MalformedStream, Parser
from shardkv.wire.security.auth import Authorizer, Caller, Credentials, Login, Member, NodeLogin, Operator
from shardkv.wire.security.secrets import Secrets, Verifier
from shardkv.wire.security.tls import Tls
from tests.wire.untracked import untracked_stream

SECRET, TOKEN = "the cluster's secret", "the user's token"
A, B = Member("c", 1, 1), Member("c", 1, 2)
USERS = {"app": Verifier.of(TOKEN)}


class Server:
    """The streams of one process on loopback. It keeps posted messages, and echoes calls."""

    def __init__(
        self,
        member: Member = A,
        secrets: Secrets | None = None,
        tls: Tls | None = None,
        authorizer: Authorizer | None = None,
    ) -> None:
        self.calls: list[tuple[str, bytes]] = []
        self.one_way_messages: list[tuple[bytes, ServerStream]] = []
        self.streams: list[ServerStream] = []
        self.may_answer = asyncio.Event()
        hashes = (tls.certificate_hash(),) if tls is not None else ()
        known = Secrets([SECRET]) if secrets is None else secrets
        self.greeter = Authenticator(member, known, (), USERS.get, lambda: hashes)
        self._tls, self._authorizer = tls, authorizer

    async def open(self) -> Server:
        loop = asyncio.get_running_loop()
        context = self._tls.server() if self._tls is not None else None
        self._server = await loop.create_server(self._stream, "127.0.0.1", 0, ssl=context)
        self.address = f"127.0.0.1:{self._server.sockets[0].getsockname()[1]}"
        return self

    def _stream(self) -> ServerStream:
        async def handler(method: str, payload: bytes) -> bytes:
            self.calls.append((method, payload))
            if method == "slow":
                await self.may_answer.wait()
            return b"\0" + payload

        stream = untracked_stream(
            self.greeter,
            handler,
            lambda method, payload, stream: self.one_way_messages.append((payload, stream)),
            self._authorizer,
        )
        self.streams.append(stream)
        return stream

    @property
    def caller(self) -> Caller:
        return self.streams[-1].caller

    def close(self) -> None:
        self._server.close()
        for stream in self.streams:
            stream.abort()


class Memory(asyncio.Transport):
    """Keeps what is written. Closing it ends the protocol, as closing a socket does."""

    def __init__(self, protocol: asyncio.Protocol) -> None:
        super().__init__({"peername": ("127.0.0.1", 1), "sockname": ("127.0.0.1", 1)})
        self._protocol, self._written, self.closed = protocol, bytearray(), False
        protocol.connection_made(self)

    @property
    def written(self) -> bytes:
        return bytes(self._written)

    def forget(self) -> None:
        self._written.clear()

    def write(self, data: Any) -> None:
        self._written += data

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None: ...

    def get_write_buffer_size(self) -> int:
        return 0

    is_read = True

    def pause_reading(self) -> None:
        self.is_read = False

    def resume_reading(self) -> None:
        self.is_read = True

    def abort(self) -> None:
        if not self.closed:
            self.closed = True
            self._protocol.connection_lost(None)

    close = abort


class Wire:
    """Listens at a process's address. It records what it receives, and passes it on to `target` or answers
    `respond`.
    """

    def __init__(
        self, target: str = "", respond: Callable[[bytes], bytes] = lambda received_bytes: b""
    ) -> None:
        self.received_bytes, self.answered = b"", b""
        self._target, self._respond = target, respond

    async def open(self) -> Wire:
        self._server = await asyncio.start_server(self._guest, "127.0.0.1", 0)
        self.address = f"127.0.0.1:{self._server.sockets[0].getsockname()[1]}"
        return self

    async def _guest(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        far: Any = None
        if self._target:
            host, _, port = self._target.rpartition(":")
            far = await asyncio.open_connection(host, int(port))
            answering = asyncio.create_task(self._answer(far[0], writer))
        while data := await reader.read(65536):
            self.received_bytes += data
            if far is not None:
                far[1].write(data)
            writer.write(self._respond(data))
        if far is not None:
            far[1].close()
            await answering
        writer.close()

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(65536):
            self.answered += data
            writer.write(data)
        writer.close()

    def close(self) -> None:
        self._server.close()


@contextlib.asynccontextmanager
async def dialled(
    address: str, who: Credentials, expected: tuple[int, int] | None = None, tls: ssl.SSLContext | None = None
) -> AsyncIterator[Connection]:
    contexts = None if tls is None else lambda: tls
    connection = Connection(address, lambda: "c", lambda: None, contexts, who, expected)
    try:
        yield connection
    finally:
        await connection.close()


def run_scenario(scenario: Callable[[], Awaitable[None]]) -> None:
    async def main() -> None:
        async with asyncio.timeout(30):
            await scenario()

    asyncio.run(main())


def node(member: Member = B, *secrets: str) -> NodeLogin:
    return NodeLogin(member, Secrets(secrets or [SECRET]))


EVERYBODY: list[Credentials] = [node(), Login("app", TOKEN), Operator(SECRET)]


def node_hello() -> Hello:
    return ClientHandshake(node(), "c", "127.0.0.1:1", None)._hello


def cut(data: bytes) -> tuple[int, bytes]:
    parser = Parser()
    parser.feed(data)
    found = parser.hello()
    if found is None:
        raise MalformedStream("cut short")
    return found
