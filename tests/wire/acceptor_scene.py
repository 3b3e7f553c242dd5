"""A listener with few connection slots, and the callers that fill them."""

import asyncio
import contextlib
import os
import socket
from collections.abc import Awaitable, Callable
from typing import Any

import uvloop

from shardkv.wire.rpc.acceptor import Acceptor
from shardkv.wire.rpc.handshake import Authenticator, Channel, ClientHandshake
from shardkv.wire.rpc.listener import Listener
from shardkv.wire.rpc.stream import (
    CALL,
    HAS_CONNECTION_QUOTA,
    HELLO,
    MESSAGE,
    PING,
    PONG,
    RECORD,
    REPLY,
    Parser,
)
from shardkv.wire.security.auth import LOGIN, AllowAll, AuthState, Caller, Credentials, Login, Member, NodeLogin
from shardkv.wire.security.secrets import Secrets, Verifier
from shardkv.wire.security.tls import Tls


class RecordingAudit:
    def __init__(self) -> None:
        self.lines: list[dict[str, Any]] = []

    def record(self, kind: str, **fields: Any) -> None:
        self.lines.append({"kind": kind, **fields})


class LoginAuthorizer(AllowAll):
    """Recognizes the callers that logged in as "user" or "node"."""

    def auth_state(self, caller: Caller) -> tuple[AuthState, str]:
        if caller.member is not None:
            return AuthState.NODE, "node"
        return (AuthState.KNOWN, caller.user) if caller.user else (AuthState.UNAUTHENTICATED, "")


SECRETS = Secrets(["secret"])
WHO: dict[str, Credentials] = {"user": Login("user", "token"), "node": NodeLogin(Member("c", 1, 2), SECRETS)}
GREETER = Authenticator(Member("c", 1, 1), SECRETS, (), {"user": Verifier.of("token")}.get)


class Scene:
    """A listener with few connection slots, and its callers."""

    def __init__(self) -> None:
        self.notes = RecordingAudit()
        self._held = contextlib.ExitStack()

    async def open(self, tls: Tls | None = None, **bounds: Any) -> None:
        async def echo(method: str, payload: bytes) -> bytes:
            await self.gate.wait()
            return payload

        self.gate = asyncio.Event()
        self.gate.set()

        async def no_grpc() -> str:
            return "nobody"

        self.listener = Listener(
            GREETER, echo, lambda *posted: None, no_grpc, LoginAuthorizer(), audit=self.notes
        )
        few: dict[str, Any] = {"unauthenticated": 4, "clients": 4, "peers": 2, "audit": self.notes} | bounds
        original = self.listener.acceptor
        self.listener.acceptor = Acceptor("main", original._factory, signatures=original._signatures, **few)
        context = tls.server() if tls is not None else None
        await self.listener.open("127.0.0.1", 0, None if context is None else lambda: context)
        self.port = self.listener.acceptor.port

    def connect(self, source: str = "127.0.0.1") -> socket.socket:
        connection = self._held.enter_context(
            socket.create_connection(("127.0.0.1", self.port), timeout=10, source_address=(source, 0))
        )
        connection.setblocking(False)
        return connection

    async def login(self, name: str, source: str = "127.0.0.1") -> socket.socket:
        connection = self.connect(source)
        loop = asyncio.get_running_loop()
        address = f"127.0.0.1:{self.port}"
        dialling, channel = ClientHandshake(WHO[name], "c", address, None), Channel(peer=address)
        await loop.sock_sendall(connection, dialling.begin(channel))
        _, status, length = HELLO.unpack(await self._receive(connection, HELLO.size))
        proof = dialling.verify_welcome(status, await self._receive(connection, length), channel)
        login = RECORD.pack(CALL, 0, len(LOGIN), len(proof)) + LOGIN.encode() + proof
        await loop.sock_sendall(connection, login + RECORD.pack(PING, 0, 0, 0))
        kind, _, method_bytes, payload_bytes = RECORD.unpack(await self._receive(connection, RECORD.size))
        if kind == MESSAGE:  # The server announces a user's connection quota first.
            assert await self._receive(connection, method_bytes + payload_bytes) == HAS_CONNECTION_QUOTA
            kind, *_ = RECORD.unpack(await self._receive(connection, RECORD.size))
        assert kind == PONG, "the previous record was accepted"
        return connection

    async def _receive(self, connection: socket.socket, length: int) -> bytes:
        found = b""
        while len(found) < length:
            receiving = asyncio.get_running_loop().sock_recv(connection, length - len(found))
            more = await asyncio.wait_for(receiving, 10)
            assert more, "the server has closed the connection"
            found += more
        return found

    async def call(self, connection: socket.socket, payload: bytes = b"x") -> bytes:
        loop = asyncio.get_running_loop()
        await loop.sock_sendall(connection, RECORD.pack(CALL, 7, 4, len(payload)) + b"echo" + payload)
        parser = Parser()
        while True:
            more = await asyncio.wait_for(loop.sock_recv(connection, 1 << 20), 10)
            assert more, "the server has closed the connection"
            parser.feed(more)
            for kind, number, _, answer in parser.records():
                if (kind, number) == (REPLY, 7):  # Other records are keepalive pings.
                    return answer or b""

    async def is_closed(self, connection: socket.socket) -> bool:
        """Whether the connection is closed within ten seconds."""
        try:
            async with asyncio.timeout(10):
                while await asyncio.get_running_loop().sock_recv(connection, 1000):
                    pass
        except TimeoutError:
            return False
        except OSError:
            pass
        return True

    async def close(self) -> None:
        await self.listener.close()
        self._held.close()


def run_scenario(work: Callable[[Scene], Awaitable[None]]) -> None:
    async def run() -> None:
        scene = Scene()
        try:
            await work(scene)
        finally:
            await scene.close()

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(asyncio.wait_for(run(), 60))


def fill_up(held: contextlib.ExitStack) -> None:
    """Use up the free descriptors below the highest one."""
    try:
        while True:
            held.callback(os.close, os.dup(0))
    except OSError:
        pass  # That was the last free descriptor.
