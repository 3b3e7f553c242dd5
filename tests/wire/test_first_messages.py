"""Tests that an unauthenticated peer's first message costs little until complete, and that failed logins back
off.
"""

import asyncio
import contextlib
import fcntl
import socket
import ssl
import sys
import termios
from dataclasses import replace
from pathlib import Path

import pytest

from shardkv.wire.rpc import acceptor
from shardkv.wire.rpc.acceptor import OPTIONS as ACCEPTOR_OPTIONS
from shardkv.wire.rpc.acceptor import Inbound, UserRules
from shardkv.wire.rpc.handshake import Hello
from shardkv.wire.rpc.stream import (
    CALL,
    HELLO,
    MAGIC,
    PING,
    PONG,
    PROTOCOL_VERSION,
    RECORD,
    WELCOME,
    pack_hello,
)
from shardkv.wire.security.auth import LOGIN, LoginKind
from tests.helpers.runners import run_with
from tests.helpers.waiting import eventually
from tests.wire.acceptor_scene import Scene, run_scenario
from tests.wire.certificates import certify
from tests.wire.raw_records import anonymous_hello


@run_with(run_scenario)
async def test_half_a_hello_costs_as_little_as_silence(scene: Scene) -> None:
    await scene.open(unauthenticated=100, hello_seconds=60)
    accepting, begun = scene.listener.acceptor, 0
    factory, spoke, looks = accepting._factory, accepting._on_readable, 0

    def counted(inbound: Inbound) -> asyncio.BaseProtocol:
        nonlocal begun
        begun += 1
        return factory(inbound)

    def looked(inbound: Inbound) -> None:
        nonlocal looks
        looks += 1
        spoke(inbound)

    accepting._factory, accepting._on_readable = counted, looked  # type: ignore[method-assign]
    hello = anonymous_hello("c")
    slow = scene.connect()
    for byte in hello[:-1]:
        slow.send(bytes([byte]))
        await asyncio.sleep(0.001)
    assert begun == 0 and looks == 1
    slow.send(hello[-1:])
    _, status, length = HELLO.unpack(await scene._receive(slow, HELLO.size))
    assert status == WELCOME and begun == 1
    await scene._receive(slow, length)
    slow.send(RECORD.pack(PING, 0, 0, 0))  # This record is shorter than the hello.
    kind, *_ = RECORD.unpack(await scene._receive(slow, RECORD.size))
    assert kind == PONG
    scene.connect().close()
    await eventually(lambda: accepting.status().accepted == 2 and accepting.status().strangers == 1)
    assert begun == 1, "some callers only check whether the port is open"
    for given_up in (b"S", hello[:3], hello[:40]):
        gone = scene.connect()
        gone.send(given_up)
        gone.shutdown(socket.SHUT_WR)
        assert await scene.is_closed(gone)
    too_long = scene.connect()
    too_long.send(HELLO.pack(MAGIC, PROTOCOL_VERSION, 60_000))
    assert await scene.is_closed(too_long), "the server does not wait for the remaining bytes"


def test_a_hello_arrives_in_pieces_where_the_system_cannot_wait_for_all_of_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(socket, "SO_RCVLOWAT", 9999)  # This option does not exist.

    async def work(scene: Scene) -> None:
        await scene.open()
        slow = scene.connect()
        for byte in anonymous_hello("c"):
            slow.send(bytes([byte]))
            await asyncio.sleep(0.001)
        _, status, _ = HELLO.unpack(await scene._receive(slow, HELLO.size))
        assert status == WELCOME

    run_scenario(work)


@pytest.mark.processes
@run_with(run_scenario)
async def test_a_large_hello_of_tls_that_comes_in_pieces_is_served(scene: Scene, *, tmp_path: Path) -> None:
    tls = certify(tmp_path, "node")
    await scene.open(tls)
    context = tls.client()
    context.set_alpn_protocols([f"protocol {number}" for number in range(400)])
    arrived, leaving = ssl.MemoryBIO(), ssl.MemoryBIO()
    client, connection = context.wrap_bio(arrived, leaving, server_hostname="127.0.0.1"), scene.connect()
    with contextlib.suppress(ssl.SSLWantReadError):
        client.do_handshake()
    hello = leaving.read()
    assert len(hello) > ACCEPTOR_OPTIONS.max_awaited_bytes
    for begin in range(0, len(hello), 1500):
        connection.send(hello[begin : begin + 1500])
        await asyncio.sleep(0.005)
    while client.version() is None:
        arrived.write(await scene._receive(connection, 1))
        with contextlib.suppress(ssl.SSLWantReadError):
            client.do_handshake()


@pytest.mark.parametrize(
    "hello",
    [
        pack_hello(PROTOCOL_VERSION, b"malformed"),
        pack_hello(99, b""),
        anonymous_hello("another"),
        anonymous_hello("c"),
        anonymous_hello("c")[:40],
        MAGIC[:1],
    ],
    ids=["malformed", "another version", "another cluster", "no login", "half", "one byte"],
)
@run_with(run_scenario)
async def test_a_caller_that_left_without_a_login_is_a_suspect_once_the_users_are_loaded(
    scene: Scene, *, hello: bytes
) -> None:
    await scene.open(unauthenticated=100)
    accepting = scene.listener.acceptor
    for knows_users in (False, True):
        accepting.users = UserRules(has_users=lambda known=knows_users: known)
        caller = scene.connect("127.0.0.2")
        caller.send(hello)
        caller.shutdown(socket.SHUT_WR)
        assert await scene.is_closed(caller)
        await eventually(lambda: accepting.status().strangers == 0)
        assert accepting._handshakes.is_suspect("127.0.0.2") == knows_users


@run_with(run_scenario)
async def test_a_user_with_too_many_connections_does_not_make_the_address_a_suspect(scene: Scene) -> None:
    await scene.open()
    accepting = scene.listener.acceptor
    accepting.users = UserRules(max_connections_of=lambda user: 1)
    await scene.login("user", "127.0.0.3")
    for _ in range(2):
        (await scene.login("user", "127.0.0.2")).close()
        await eventually(lambda: accepting.status().strangers == 0)
    assert not accepting._handshakes.is_suspect("127.0.0.2")


@pytest.mark.costly
@run_with(run_scenario)
async def test_a_client_that_is_late_once_makes_no_suspect_of_an_address_where_others_log_in(
    scene: Scene,
) -> None:
    await scene.open()
    accepting = scene.listener.acceptor
    await scene.login("user", "127.0.0.2")
    late = scene.connect("127.0.0.2")
    late.send(anonymous_hello("c"))
    await scene._receive(late, HELLO.size)
    accepting._hello_seconds = 0.0
    assert await scene.is_closed(late)
    await asyncio.sleep(0.01)  # The end of the connection is reported twice.
    assert not accepting._handshakes.is_suspect("127.0.0.2")


def test_a_caller_that_failed_to_log_in_waits_before_its_next_try_and_blocks_no_other(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(vars(acceptor.OPTIONS), "suspect_login_limit", (0.1, 1.0))

    async def work(scene: Scene) -> None:
        await scene.open(unauthenticated=100)

        async def fail(source: str) -> socket.socket:
            connection = scene.connect(source)
            hello = Hello(bytes(32), LoginKind.USER, name="user", dialled="", channel_binding=b"")
            seen = f"127.0.0.1:{scene.port}"
            hello = replace(hello, dialled=seen, channel_binding=seen.encode())
            connection.send(pack_hello(PROTOCOL_VERSION, hello.encode()))
            await scene._receive(connection, HELLO.size)
            connection.send(RECORD.pack(CALL, 0, len(LOGIN), 32) + LOGIN.encode() + bytes(32))
            return connection

        for _ in range(2):
            assert await scene.is_closed(await fail("127.0.0.2"))
        third = asyncio.create_task(fail("127.0.0.2"))
        await eventually(lambda: scene.listener.acceptor.status().handshakes_waiting == 1)
        user = await scene.login("user", "127.0.0.3")
        assert await scene.call(user) == b"x" and not third.done()
        third.cancel()

    run_scenario(work)


def unread_bytes(connection: socket.socket | None) -> int:
    """The number of bytes that the system keeps for the connection."""
    assert connection is not None
    return int.from_bytes(fcntl.ioctl(connection, termios.FIONREAD, bytes(4)), sys.byteorder)


@pytest.mark.costly
def test_most_callers_of_a_crowd_with_another_protocol_wait_for_the_deadline(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(vars(acceptor.OPTIONS), "rejections_burst", 3)
    monkeypatch.setitem(vars(acceptor.OPTIONS), "rejections_per_second", 0.001)

    async def work(scene: Scene) -> None:
        await scene.open(unauthenticated=100)
        first = scene.connect("127.0.0.2")
        first.send(b"GET / HTTP/1.1\r\n\r\n")
        assert await asyncio.get_running_loop().sock_recv(first, 1) == b"", (
            "the connection is closed without a reset"
        )
        crowd = [scene.connect("127.0.0.2") for _ in range(20)]
        for one in crowd:
            one.send(b"GET / HTTP/1.1\r\n\r\n")
        await eventually(lambda: scene.listener.acceptor.status().strangers == 17)
        assert await scene.call(await scene.login("user")) == b"x"
        assert scene.listener.acceptor.status().handshakes_begun == 0, "a new address does not wait"
        for one in crowd:
            with contextlib.suppress(OSError):  # The connection may have been rejected.
                one.send(bytes(100_000))
        await asyncio.sleep(0.02)  # On loopback, a packet may have 64 KB.
        assert max(unread_bytes(inbound.raw_socket) for inbound in scene.listener.acceptor._by_age) <= 1 << 16
        scene.listener.acceptor._hello_seconds = 0.0
        for one in crowd:
            assert await scene.is_closed(one)
        assert scene.listener.acceptor.status().turned_away == {"it used another protocol": 21}

    run_scenario(work)


def test_callers_that_speak_another_protocol_are_dropped_first(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise some of many clients behind one address would lose their connections before they could log
    in.
    """
    monkeypatch.setitem(vars(acceptor.OPTIONS), "rejections_burst", 0.001)
    monkeypatch.setitem(vars(acceptor.OPTIONS), "rejections_per_second", 0.001)

    async def work(scene: Scene) -> None:
        await scene.open(unauthenticated=6)
        accepting = scene.listener.acceptor
        clients = [scene.connect("127.0.0.2") for _ in range(3)]
        await eventually(lambda: accepting.status().strangers == 3)
        for number in range(20):
            scene.connect(f"127.0.1.{number}").send(b"GET / HTTP/1.1\r\n\r\n")
            await asyncio.sleep(0.002)
        await eventually(lambda: accepting.status().accepted == 23)
        for client in clients:
            client.send(anonymous_hello("c"))
            _, status, _ = HELLO.unpack(await scene._receive(client, HELLO.size))
            assert status == WELCOME

    run_scenario(work)
