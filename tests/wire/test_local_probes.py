"""Probes from the server's own machine need no TLS files, and nothing else gets past TLS that way."""

import asyncio
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from types import SimpleNamespace
from unittest import mock

import pytest

from shardkv.wire.calls import ok_reply
from shardkv.wire.rpc import acceptor
from shardkv.wire.rpc.handoff import HandoffReceiver
from shardkv.wire.rpc.handshake import Authenticator
from shardkv.wire.rpc.listener import Listener
from shardkv.wire.security.auth import Member
from shardkv.wire.util import ready_probe
from shardkv_ops.cli.operate import probe
from shardkv_ops.node.grpc_port import GrpcPort
from tests.helpers.refusals import assert_refused
from tests.ops.cli.commands import forget
from tests.ops.node.command_line import run
from tests.wire.own_ca import SERVER, new_ca, new_leaf, write_files
from tests.wire.raw_records import HTTP2_PREFACE, anonymous_hello

CA = new_ca("ca")
MISSING = "--tls-cert no.pem --tls-key no.key --tls-ca no-ca.pem"


def options_of(tls):
    return " ".join(f"--tls-{name} {path}" for name, path in tls.files().items())


@contextmanager
def loop_on_a_thread():
    loop = asyncio.new_event_loop()
    with ThreadPoolExecutor(1) as threads:
        threads.submit(loop.run_forever)
        try:
            yield loop
        finally:
            loop.call_soon_threadsafe(loop.stop)
    loop.close()


@pytest.fixture
def server(tmp_path, monkeypatch):
    """A listener with TLS, which is ready."""

    async def listen():
        handler = mock.AsyncMock(return_value=ok_reply(b""))
        authenticator = Authenticator(Member("c", 1, 1))
        listener = Listener(authenticator, handler, None, None, audit=audit, serving_status=status)
        await listener.open("127.0.0.1", 0, tls.server)
        return listener

    monkeypatch.chdir(tmp_path)
    tls, audit = write_files(tmp_path / "server", [new_leaf(CA)], [CA]), mock.Mock()
    status = mock.AsyncMock(return_value="SERVING")
    with loop_on_a_thread() as loop:
        listener = asyncio.run_coroutine_threadsafe(listen(), loop).result()
        port = listener.acceptor.port
        yield SimpleNamespace(
            listener=listener,
            port=port,
            address=f"127.0.0.1:{port}",
            tls=tls,
            audit=audit,
            loop=loop,
            status=status,
        )
        asyncio.run_coroutine_threadsafe(listener.close(), loop).result()
    forget()


def reply_to(port, first):
    with socket.create_connection(("127.0.0.1", port), 10) as connection, suppress(ConnectionError):
        connection.sendall(first)
        return connection.recv(100)
    return b""


@pytest.mark.parametrize(("option", "status"), [("--alive", "SERVING\n"), ("--ready", "READY\n")])
def test_a_probe_passes_with_any_files_and_is_not_audited(server, option, status, tmp_path, capsys):
    chains = {
        "expired": [new_leaf(CA, days=-0.5)],
        "for-servers": [new_leaf(CA, usages=[SERVER])],
        "foreign": [new_leaf(new_ca("other"))],
        "garbled": [new_leaf(CA)],
    }
    options = [options_of(write_files(tmp_path / name, chain, [CA])) for name, chain in chains.items()]
    (tmp_path / "garbled/node.key").write_text("garbage")
    for files in (*options, MISSING, "--tls-ca server/ca.pem", ""):
        arguments = f"{server.address} {option} {files}"
        assert probe.run(arguments.split()) == 0
        assert capsys.readouterr().out == run(f"health {arguments}").stdout == status
    server.audit.record.assert_not_called()


def test_a_replica_without_a_leader_is_alive(server):
    server.status.return_value = "NOT_SERVING"
    result = run(f"health {server.address} --alive {MISSING}")
    assert (result.exit_code, result.stdout) == (0, "NOT_SERVING\n")


@pytest.mark.costly
@pytest.mark.parametrize("option", ["--alive", "--ready"])
def test_a_blocked_event_loop_fails_the_probe_although_the_kernel_accepts_it(server, option):
    released = threading.Event()
    server.loop.call_soon_threadsafe(released.wait)
    try:
        assert_refused(run(f"health {server.address} {option} --timeout 0.1 {MISSING}"), 3, "within 0.1 s")
    finally:
        released.set()
    assert run(f"health {server.address} {option} --timeout 30").exit_code == 0


def test_a_plain_health_check_needs_the_files_that_it_is_given(server):
    assert probe.run([server.address, *MISSING.split()]) is None
    assert_refused(run(f"health {server.address} {MISSING}"), 2, "no.pem does not exist")
    assert probe.run([server.address, "--tls-ca", "server/ca.pem"]) is None
    assert run(f"health {server.address}").stdout == "SERVING\n"


@pytest.mark.parametrize("status", ["SERVING", "NOT_SERVING", "NO_REPLICAS"])
def test_every_status_is_the_same_inside_tls(server, status):
    server.status.return_value = status
    assert probe.check(server.address, 30, server.tls.client()) == status
    assert server.listener.acceptor.status().handshakes_begun == 1


def test_a_probe_uses_tls_if_the_server_rejects_it_without(server, monkeypatch):
    """A server behind a forwarded port does that."""
    monkeypatch.setattr(acceptor, "is_same_machine", lambda *_: False)
    assert reply_to(server.port, ready_probe.LIVENESS_REQUEST) == b""
    assert reply_to(server.port, ready_probe.REQUEST) == b""
    assert run(f"health {server.address} --ready {options_of(server.tls)}").stdout == "READY\n"
    assert_refused(run(f"health {server.address}"), 3, "the connection was closed")
    assert_refused(run(f"health {server.address} --alive {MISSING}"), 2, "no.pem does not exist")


def test_a_probe_sends_nothing_without_tls_to_another_machine(server, monkeypatch):
    monkeypatch.setattr(ready_probe, "is_same_machine", lambda *_: False)
    assert run(f"health {server.address} --ready {options_of(server.tls)}").stdout == "READY\n"
    assert server.listener.acceptor.status().handshakes_begun == 1
    assert not server.listener.acceptor.turned_away


@pytest.mark.parametrize(
    "first", [anonymous_hello("c"), HTTP2_PREFACE, b"ALIVE?", ready_probe.REQUEST + anonymous_hello("c")]
)
def test_nothing_but_a_whole_probe_gets_a_reply_without_tls(server, first):
    assert reply_to(server.port, first) == b""
    assert server.listener.acceptor.turned_away == {"TLS": 1}


@pytest.mark.parametrize(
    ("own", "peer", "is_same"),
    [
        ("127.0.0.2", "127.0.0.1", True),
        ("::1", "::1", True),
        ("10.0.0.1", "10.0.0.1", True),
        ("10.0.0.1", "10.0.0.127", False),
        ("127.0.0.1", "10.0.0.2", False),
        ("fd00::1", "fd00::2", False),
    ],
)
def test_only_loopback_and_the_own_address_are_the_same_machine(own, peer, is_same):
    assert ready_probe.is_same_machine(own, peer) is is_same


@pytest.mark.parametrize(
    ("is_usable", "is_spare", "status"),
    [(True, False, b"SERVING"), (False, False, b"NOT_SERVING"), (False, True, b"NO_REPLICAS")],
)
def test_a_node_has_the_status_of_its_replicas(is_usable, is_spare, status):
    async def main(stack):
        port = GrpcPort()
        port.is_spare = lambda: is_spare
        stack.enter_context(port.add_replica())  # This replica never replies.
        receiver = HandoffReceiver(stack.enter_context(port.add_replica()), lambda: is_usable, None)
        await asyncio.sleep(0)
        assert await port.status() == status.decode()
        await receiver.close()
        stack.close()

    with ExitStack() as stack:
        asyncio.run(main(stack))


def test_a_node_without_a_usable_replica_sends_grpc_one_goaway_frame():
    port = GrpcPort()
    client, accepted = socket.socketpair()
    with client, accepted:
        client.send(HTTP2_PREFACE)
        assert asyncio.run(port.divert(accepted))
        assert client.recv(100, socket.MSG_DONTWAIT).hex() == "000008070000000000" + "00000000" + "00000007"
