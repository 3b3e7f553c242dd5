"""Asserted users and revoked certificates, in the handshake and on open streams."""

import asyncio

import pytest

from shardkv.access.authorizer import AccessControl
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.access.accounts import Accounts
from shardkv.wire.calls import ASSERTION_REJECTED, Code, Unreachable
from shardkv.wire.kv.frames import Limits
from shardkv.wire.rpc.acceptor import Inbound
from shardkv.wire.rpc.dialer import TcpDialer
from shardkv.wire.rpc.handshake import Authenticator, Channel, ClientHandshake, HandshakeRejected
from shardkv.wire.rpc.listener import GrpcConnections
from shardkv.wire.security.auth import AssertedLogin, Caller, NodeName, certificate_id
from shardkv.wire.security.secrets import Secrets
from shardkv.wire.security.tls import REVOKED, TlsFiles
from shardkv_ops.process.certificates import Authority
from tests.helpers.runners import run_with
from tests.helpers.waiting import eventually
from tests.wire import acceptor_scene
from tests.wire.certificates import certified
from tests.wire.streams import A, Memory, Server, cut, dialled, run_scenario
from tests.wire.untracked import Untracked, untracked_stream

ID = bytes(range(16))


def greet(client, uri):
    channel = Channel(tls=True, certificate={"subjectAltName": (("URI", uri),)})
    return Authenticator(A).greet(*cut(client.begin(Channel())), channel)


def asserting():
    return ClientHandshake(AssertedLogin("root", ID.hex()), "c", "127.0.0.1:1", None)


def test_only_a_certificate_for_every_process_may_assert_a_user() -> None:
    greeting = greet(client := asserting(), "shardkv://c")
    assert greeting.caller == Caller("?", user="root", asserted_certificate=ID) and not greeting.rejection
    client.verify_welcome(*cut(greeting.reply), Channel())
    for uri in ("shardkv://c/group/0", "shardkv://c/group/1/replica/2", "shardkv://other", "https://c"):
        assert greet(asserting(), uri).rejection == ASSERTION_REJECTED


def test_a_server_that_ignores_the_assertion_gets_no_call() -> None:
    anonymous = greet(ClientHandshake(None, "c", "127.0.0.1:1", None), "shardkv://c")
    with pytest.raises(HandshakeRejected, match="cannot be forwarded"):
        asserting().verify_welcome(*cut(anonymous.reply), Channel())


def test_the_executing_replica_rejects_an_asserted_certificate_that_is_revoked() -> None:
    admin = pb.SetUser(name="root", create=True, role="admin")
    accounts = Accounts(revoked={ID: pb.Revocation(id=ID)}).with_user(admin).with_access_control(True)
    access = AccessControl(lambda: accounts, A, Secrets(), True, Limits())
    revoked, renewed = (Caller(user="root", asserted_certificate=id) for id in (ID, bytes(16)))
    assert access.rejection(revoked, "kv.status", b"")[0] == Code.DENIED and not access.is_login_valid(revoked)
    assert access.rejection(renewed, "kv.status", b"") is None and access.is_login_valid(renewed)


def test_a_process_ends_its_streams_to_a_revoked_server_and_opens_no_more(tmp_path) -> None:
    own, other = (certified(Authority(tmp_path), NodeName("c", 1, replica)) for replica in (2, 1))

    async def scenario() -> None:
        server, files = await Server(A, Secrets(), other).open(), TlsFiles(own)
        dialer = TcpDialer("c", files)
        waiting = asyncio.create_task(dialer.call(server.address, "slow", b"", 60.0))
        await eventually(lambda: server.calls, seconds=30)
        assert files.revoke([certificate_id(other.shown())])
        with pytest.raises(Unreachable):
            await waiting
        await dialer.close()
        dialer = TcpDialer("c", files)
        with pytest.raises(Unreachable, match="revoked"):
            await dialer.call(server.address, "echo", b"", 60.0)
        await dialer.close()
        server.close()

    run_scenario(scenario)


@pytest.mark.parametrize("is_asserted", [True, False])
@run_with(run_scenario)
async def test_a_rejected_assertion_is_audited_and_an_anonymous_hello_is_not(*, is_asserted: bool) -> None:
    audit = acceptor_scene.RecordingAudit()
    client = asserting() if is_asserted else ClientHandshake(None, "c", "127.0.0.1:1", None)
    socket = Memory(stream := untracked_stream(Authenticator(A), None, None, audit=audit))
    stream.data_received(client.begin(Channel()))
    socket.close()
    lines = [(line["what"], line["who"], line["allowed"], line["why"]) for line in audit.lines]
    assert lines == [("asserted login", "root", False, ASSERTION_REJECTED)] * is_asserted


def test_the_revocation_of_another_certificate_leaves_old_and_new_streams_alone(tmp_path) -> None:
    own, other = (certified(Authority(tmp_path), NodeName("c", 1, replica)) for replica in (2, 1))

    async def scenario() -> None:
        server, files = await Server(A, Secrets(), other).open(), TlsFiles(own)
        async with dialled(server.address, None, tls=files.client()) as old:
            await old.call("echo", b"", 60.0)
            assert files.revoke([ID]) and not files.revoke([ID])
            async with dialled(server.address, None, tls=files.client()) as new:
                assert [await each.call("echo", b"x", 60.0) for each in (old, new)] == [b"\0x"] * 2
        server.close()
        assert len(server.streams) == 2

    run_scenario(scenario)


def test_a_listener_closes_only_the_connections_with_a_revoked_certificate(tmp_path) -> None:
    own, revoked, valid = (certified(Authority(tmp_path), name) for name in (NodeName("c", 1, 1), "ann", "bob"))

    async def scenario(scene: acceptor_scene.Scene) -> None:
        await scene.open(own)
        acceptor, address = scene.listener.acceptor, f"127.0.0.1:{scene.port}"
        async with (
            dialled(address, None, tls=revoked.client()) as ann,
            dialled(address, None, tls=valid.client()) as bob,
        ):
            for connection in (ann, bob):
                await connection.call("echo", b"", 60.0)
            scene.connect().send(b"\x16\3\1\1\0" + bytes(10))  # This handshake has no certificate yet.
            await eventually(lambda: acceptor.status().accepted == 3)
            acceptor.evict_revoked({certificate_id(revoked.shown())})
            assert acceptor.status().turned_away == {REVOKED: 1}
            with pytest.raises(Unreachable):
                await ann.call("echo", b"", 60.0)
            assert await bob.call("echo", b"x", 60.0) == b"x"

    acceptor_scene.run_scenario(scenario)


def test_the_grpc_server_learns_the_user_and_the_id_of_a_certificate_while_its_connection_is_open() -> None:
    certificate = {"subject": ((("commonName", "ann"),),), "serialNumber": "2A"}
    connections, inbound = GrpcConnections(), Inbound("127.0.0.1:1", "127.0.0.1", 0.0, Untracked())
    inbound.transport = asyncio.Transport({"peercert": certificate})
    peer = f"unix-abstract:{connections.register(inbound, None)}"
    assert connections.certificate_user(peer) == "ann"
    assert connections.certificate_id(peer) == certificate_id(certificate)
    connections.unregister(inbound)
    assert (connections.certificate_user(peer), connections.certificate_id(peer)) == ("", b"")
