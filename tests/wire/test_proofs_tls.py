"""Logins under TLS, and Raft messages: a process is identified by its certificate."""

import pytest

from shardkv.raft.protocol.messages import Envelope, ReadIndex
from shardkv.raft.transport import TcpTransport, encode_batch
from shardkv.wire.calls import RAFT_METHOD, Code, Unreachable, parse_reply
from shardkv.wire.rpc.dialer import Connection
from shardkv.wire.rpc.handshake import Authenticator, Channel, ClientHandshake
from shardkv.wire.rpc.stream import HELLO
from shardkv.wire.security.auth import Login, Member, NodeLogin, NodeName, Operator
from shardkv.wire.security.secrets import Secrets
from shardkv_ops.process.certificates import Authority
from tests.helpers.runners import run_with
from tests.helpers.waiting import eventually
from tests.wire.certificates import certified
from tests.wire.streams import SECRET, TOKEN, USERS, A, B, Server, Wire, dialled, node, run_scenario

# ---- Under TLS


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("ca"))


@pytest.mark.costly
def test_under_tls_a_process_is_the_one_that_its_certificate_names(authority: Authority) -> None:
    a, b = certified(authority, NodeName("c", 1, 1)), certified(authority, NodeName("c", 1, 2))
    other, user = certified(authority, NodeName("other", 1, 2)), certified(authority, "app")

    async def scenario() -> None:
        server = await Server(A, Secrets(), a).open()
        relay = await Wire(target=server.address).open()
        async with dialled(server.address, NodeLogin(B, Secrets()), (1, 1), b.client()) as connection:
            assert await connection.call("echo", b"x", 5.0) == b"\0x"
            assert server.caller.member == B
        # Try the certificates of another cluster, of a user, and of another replica.
        for tls in (other, user, a):
            async with dialled(
                server.address, NodeLogin(B, Secrets([SECRET])), (1, 1), tls.client()
            ) as connection:
                code, why = parse_reply(await connection.call("echo", b"x", 5.0))
                assert code is Code.DENIED and b"is not valid for replica 2" in why
        async with dialled(server.address, Login("app", TOKEN), None, user.client()) as connection:
            assert await connection.call("echo", b"x", 5.0) == b"\0x"
            assert server.caller.user == "app" and server.caller.verifier is not None
        async with dialled(server.address, None, None, user.client()) as connection:
            assert await connection.call("echo", b"x", 5.0) == b"\0x"
            assert server.caller.user == "app" and server.caller.verifier is None
        async with dialled(server.address, None, None, b.client()) as connection:
            assert await connection.call("echo", b"x", 5.0) == b"\0x"
            assert not server.caller.user, "a process's certificate never identifies a user, whatever its name"
        server.close()
        # B's key was stolen, and its holder replies as if it were A.
        thief = await Server(A, Secrets([SECRET]), b).open()
        third = certified(authority, NodeName("c", 1, 3))
        for who in (NodeLogin(Member("c", 1, 3), Secrets()), Login("app", TOKEN), None):
            async with dialled(thief.address, who, None, third.client()) as connection:
                with pytest.raises(Unreachable, match="is not valid for replica 1"):
                    await connection.call("echo", b"x", 5.0)
        assert not thief.calls
        thief.close()
        relay.close()

    run_scenario(scenario)


def test_a_user_certificate_cannot_be_used_by_a_server(authority: Authority) -> None:
    user = certified(authority, "app")

    async def scenario() -> None:
        server = await Server(A, Secrets([SECRET]), user).open()
        context = certified(authority, NodeName("c", 1, 2)).client()
        context.check_hostname = False  # The certificate has no host, so the host check alone would reject it.
        async with dialled(server.address, None, None, context) as connection:
            with pytest.raises(Unreachable, match=r"purpose|certificate"):
                await connection.call("echo", b"x", 5.0)
        server.close()

    run_scenario(scenario)


def test_a_relay_with_the_key_of_another_process_changes_the_transcript(authority: Authority) -> None:
    """Both proofs include the hash of the certificate that the dialling process sees."""
    a, b = certified(authority, NodeName("c", 1, 1)), certified(authority, NodeName("c", 1, 2))
    greeter = Authenticator(A, Secrets([SECRET]), (), USERS.get, lambda: (a.certificate_hash(),))
    shown = {"subjectAltName": (("URI", "shardkv://c"),)}
    for who in (Login("app", TOKEN), Operator(SECRET)):
        dialling = ClientHandshake(who, "c", "127.0.0.1:1", None)
        hello = dialling.begin(Channel(tls=True, certificate=shown, certificate_hash=b.certificate_hash()))
        greeting = greeter.greet(3, hello[HELLO.size :], Channel(tls=True))
        assert "not the one that the caller expects" in greeting.rejection


# ---- Raft messages


@run_with(run_scenario)
async def test_a_raft_message_causes_no_dial_and_gets_its_reply_on_its_stream() -> None:
    recorder = await Wire().open()
    server = await Server(A, Secrets()).open()
    transport = TcpTransport("c", 1, server.address, {})
    refused: list[str] = []
    transport.on_rejected = lambda sender, why: refused.append(why)
    forged = encode_batch("c", 1, recorder.address, [Envelope(9, 1, 3, ReadIndex(1))], 7, 7)
    answers: list[bytes] = []
    connection = Connection(server.address, lambda: "c", lambda: None, on_message=answers.append)
    connection.send_message(RAFT_METHOD, forged)
    await eventually(lambda: server.one_way_messages, seconds=30)
    payload, stream = server.one_way_messages[0]
    assert transport.unpack(payload, stream) == [Envelope(9, 1, 3, ReadIndex(1), 7, 7)]
    transport.send([Envelope(1, 9, 3, ReadIndex(2))])
    await eventually(lambda: answers, seconds=30)
    assert not recorder.received_bytes, "no address from a Raft message is dialled"
    transport.set_peers({9: recorder.address}, {})  # Only addresses from the log are dialled.
    transport.send([Envelope(1, 9, 3, ReadIndex(3))])
    await eventually(lambda: recorder.received_bytes, seconds=30)
    assert len(answers) == 1
    await connection.close()
    await transport.close()
    server.close()
    recorder.close()


@run_with(run_scenario)
async def test_a_replica_sends_raft_messages_only_in_its_own_name() -> None:
    server = await Server(A).open()
    transport = TcpTransport("c", 1, server.address, {})
    refused: list[str] = []
    transport.on_rejected = lambda sender, why: refused.append(why)
    async with dialled(server.address, node(B)) as connection:
        for sender in (2, 3):
            connection.send_message(
                RAFT_METHOD, encode_batch("c", 1, "", [Envelope(sender, 1, 3, ReadIndex(1))], 7, 7)
            )
        await eventually(lambda: len(server.one_way_messages) == 2, seconds=30)
        taken = [transport.unpack(payload, stream) for payload, stream in server.one_way_messages]
        assert [len(envelopes) for envelopes in taken] == [1, 0]
        assert "in the name of replica 3, but sent by replica 2 of group 1" in refused[0]
    await transport.close()
    server.close()
