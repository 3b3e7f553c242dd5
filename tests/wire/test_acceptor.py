"""Tests that no client can block a listener: connection slots are shared, and the largest holder is evicted
first.
"""

import asyncio
import os
import resource
import socket
import ssl
from pathlib import Path

import pytest

from bench.hostile_side import client_hello
from shardkv.wire.rpc import acceptor
from shardkv.wire.rpc.acceptor import OPTIONS as ACCEPTOR_OPTIONS
from shardkv.wire.rpc.stream import (
    CALL,
    RECORD,
    REPLY,
)
from shardkv.wire.security.auth import AuthState
from shardkv.wire.security.tls import Tls
from tests.helpers.runners import run_with
from tests.helpers.waiting import eventually
from tests.wire.acceptor_scene import (
    LoginAuthorizer,
    Scene,
    fill_up,
    run_scenario,
)
from tests.wire.certificates import certify
from tests.wire.raw_records import anonymous_hello

# ---- One process


@run_with(run_scenario)
async def test_silent_connections_of_one_source_lock_out_neither_clients_nor_peers(scene: Scene) -> None:
    await scene.open()
    flood = [scene.connect("127.0.0.2") for _ in range(50)]
    peer, user = await scene.login("node"), await scene.login("user")
    await eventually(
        lambda: scene.listener.acceptor.status().turned_away.get("the limit of connections is reached", 0) >= 46
    )
    flood += [scene.connect("127.0.0.2") for _ in range(50)]
    assert await scene.call(peer) == await scene.call(user) == b"x"
    assert await scene.is_closed(flood[0])
    assert scene.listener.acceptor.status().strangers <= 4
    lines = [line for line in scene.notes.lines if line["kind"] == "connection"]
    assert lines and all(line["address"].startswith("127.0.0.2:") and not line["allowed"] for line in lines)
    assert {line["what"] for line in lines} == {"stranger"}, "programs read this value in the audit log"


@run_with(run_scenario)
async def test_a_user_with_too_many_connections_loses_the_idlest_of_them(scene: Scene) -> None:
    await scene.open()
    peers = [await scene.login("node") for _ in range(2)]
    users = [await scene.login("user") for _ in range(4)]
    assert await scene.call(users[0]) == b"x"
    # Connections that were in use until now count as idle from here on.
    scene.listener.acceptor._check_connections()
    assert await scene.call(users[0]) == b"x"
    users.append(await scene.login("user"))
    assert await scene.is_closed(users[1]), "the first was used last, the second is the idlest"
    for connection in (users[0], *users[2:], *peers):
        assert await scene.call(connection) == b"x"
    assert scene.listener.acceptor.status().peers == 2


@pytest.mark.costly
@run_with(run_scenario)
async def test_idle_callers_and_those_that_do_not_log_in_in_time_are_disconnected(scene: Scene) -> None:
    await scene.open(hello_seconds=0.3, idle_seconds=0.3)
    silent, half = scene.connect(), scene.connect()
    hello = scene.connect()
    half.send(b"S")
    hello.send(anonymous_hello("c"))
    peer, user = await scene.login("node"), await scene.login("user")
    for connection in (silent, half, hello, user):
        assert await scene.is_closed(connection)
    assert await scene.call(peer) == b"x", "a peer may be idle"
    whys = scene.listener.acceptor.status().turned_away
    assert whys == {"it did not log in in time": 3, "it was idle for too long": 1}


@pytest.mark.costly
@run_with(run_scenario)
async def test_a_caller_that_logs_in_before_a_replica_has_loaded_its_users_stays(
    scene: Scene, *, monkeypatch: pytest.MonkeyPatch
) -> None:
    await scene.open(hello_seconds=0.3)
    with monkeypatch.context() as patch:
        patch.setattr(LoginAuthorizer, "auth_state", lambda *_: (AuthState.UNAUTHENTICATED, ""))
        user = await scene.login("user")
    acceptor = scene.listener.acceptor
    await eventually(lambda: acceptor.status().known == 1 or bool(acceptor.turned_away))
    assert await scene.call(user) == b"x"


@pytest.mark.costly
@run_with(run_scenario)
async def test_connections_that_time_out_together_are_not_closed_in_one_loop_iteration(scene: Scene) -> None:
    """Closing 5,000 connections at once would stall the replica for 60 ms."""
    await scene.open(unauthenticated=100, hello_seconds=0.3)
    late = [scene.connect("127.0.0.2") for _ in range(60)]
    unauthenticated = lambda: scene.listener.acceptor.status().strangers  # noqa: E731
    await eventually(lambda: unauthenticated() == len(late))
    while (before := unauthenticated()) > 0:
        await asyncio.sleep(0)
        assert before - unauthenticated() <= ACCEPTOR_OPTIONS.close_batch


@run_with(run_scenario)
async def test_an_unauthenticated_connection_gets_no_memory_and_frames_of_users_are_counted(
    scene: Scene,
) -> None:
    await scene.open()
    held = lambda: scene.listener.acceptor.status().held_bytes  # noqa: E731
    nobody = scene.connect()
    await asyncio.get_running_loop().sock_sendall(
        nobody,
        anonymous_hello("c") + RECORD.pack(CALL, 1, 4, 32 << 20) + b"echo" + bytes(1 << 20),
    )
    user = await scene.login("user")
    scene.gate.clear()
    await asyncio.get_running_loop().sock_sendall(
        user,
        RECORD.pack(CALL, 1, 4, 100_000)
        + b"echo"
        + bytes(100_000)
        + RECORD.pack(CALL, 2, 4, 50_000)
        + b"echo"
        + bytes(20_000),
    )
    await eventually(lambda: held() >= 120_000)
    assert held() < 121_000, "only a running call and a partial frame count, and nothing unauthenticated"
    scene.gate.set()
    await eventually(lambda: held() < 21_000)
    user.close()
    await eventually(lambda: held() == 0)
    # Streams, transports and their counters form reference cycles, and the collector may run much later.
    assert not any(len(stream._parser) for stream in scene.listener._streams)


@pytest.mark.costly
@run_with(run_scenario)
async def test_a_listener_without_a_free_descriptor_closes_its_oldest_unauthenticated_connection(
    scene: Scene, *, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The process may open no more descriptors than it has now: accept fails with EMFILE, but files can be
    opened afterwards.
    """
    await scene.open(unauthenticated=50)
    unauthenticated = [scene.connect("127.0.0.2") for _ in range(5)]
    user = await scene.login("user")
    await eventually(lambda: scene.listener.acceptor.status().strangers == 5)
    # These wait in the backlog until the next loop iteration.
    waiting = [scene.connect("127.0.0.3") for _ in range(3)]
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(map(int, os.listdir("/proc/self/fd"))) + 1, hard))
    try:
        fill_up(scene._held)
        await eventually(lambda: scene.listener.acceptor.status().accept_failures > 0)
        assert scene.listener.acceptor.status().accepting_pauses
        assert await scene.call(user) == b"x"
        await eventually(lambda: scene.listener.acceptor.status().accepted == 9)
        assert await scene.is_closed(unauthenticated[0])
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    assert await scene.call(user) == b"x"
    await eventually(lambda: not scene.listener.acceptor.status().accepting_pauses)
    assert all(connection.fileno() >= 0 for connection in waiting)


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Tls:
    return certify(tmp_path_factory.mktemp("ca"), "node")


def shake_hands(scene: Scene, context: ssl.SSLContext, source: str) -> None:
    """Return once the server has welcomed us over TLS. Raises OSError."""
    with (
        socket.create_connection(("127.0.0.1", scene.port), 10, source_address=(source, 0)) as plain,
        context.wrap_socket(plain, server_hostname="127.0.0.1") as connection,
    ):
        connection.sendall(anonymous_hello("c"))
        welcome = connection.recv(6)
        if not welcome:
            raise ConnectionError("closed")
        assert welcome[3] == 0


@pytest.mark.processes
def test_half_open_handshakes_block_no_other_and_each_rejection_logs_one_line(
    node: Tls, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # This penalty is meant for a listener without TLS.
    monkeypatch.setitem(vars(acceptor.OPTIONS), "suspect_login_limit", (0.001, 0.001))

    async def work(scene: Scene) -> None:
        await scene.open(node, unauthenticated=400)
        whole = client_hello()
        silent = [scene.connect("127.0.0.2") for _ in range(150)]
        for number, connection in enumerate(scene.connect("127.0.0.2") for _ in range(200)):
            connection.send(whole if number % 10 == 0 else whole[:100])
        await asyncio.to_thread(shake_hands, scene, node.client(), "127.0.0.1")
        status = scene.listener.acceptor.status()
        assert status.strangers >= 350, "the connections are still open, so no client waited for their timeout"
        assert status.handshakes_under_way <= 128 and status.strangers <= 400
        assert status.handshakes_begun <= 21, "half a ClientHello starts no handshake"
        assert scene.listener.acceptor.status().turned_away.get("TLS", 0) == 0
        other = certify(tmp_path, "stranger")
        client = Tls(other.cert, other.key, node.ca).client()
        with pytest.raises(OSError):
            await asyncio.to_thread(shake_hands, scene, client, "127.0.0.4")
        await asyncio.to_thread(shake_hands, scene, node.client(), "127.0.0.4")
        assert scene.listener.acceptor.status().strangers >= 350
        plain = scene.connect("127.0.0.5")
        plain.send(anonymous_hello("c"))
        assert await scene.is_closed(plain)
        lines = [line for line in scene.notes.lines if line["kind"] == "tls" and not line["allowed"]]
        by_source = {line["address"].partition(":")[0]: line["why"] for line in lines}
        assert (
            "certificate" in by_source["127.0.0.4"] and by_source["127.0.0.5"] == "the client did not use TLS"
        )
        assert len(lines) == 2 and silent
        before, there = len(os.listdir("/proc/self/fd")), scene.listener.acceptor.status().strangers
        assert there >= 200
        scene.listener.acceptor._hello_seconds = 0.0
        await eventually(lambda: scene.listener.acceptor.status().strangers == 0)
        await eventually(lambda: len(os.listdir("/proc/self/fd")) <= before - there)

    run_scenario(work)


@run_with(run_scenario)
async def test_a_reply_record_from_a_client_is_ignored(scene: Scene) -> None:
    await scene.open()
    user = await scene.login("user")
    user.send(RECORD.pack(REPLY, 1, 0, 3) + b"abc")
    assert await scene.call(user) == b"x"
