"""Mutual authentication on streams: an impostor, a relay and a replay get nothing."""

import asyncio
import contextlib
from pathlib import Path

import pytest

from shardkv.raft.transport import TcpTransport
from shardkv.wire.calls import Code, Unreachable, parse_reply
from shardkv.wire.rpc.dialer import RETRY_SECONDS, Connection
from shardkv.wire.rpc.handshake import Authenticator, ClientHandshake, Hello, Welcome
from shardkv.wire.rpc.stream import CALL, HELLO, MESSAGE, PROTOCOL_VERSION, RECORD, Parser, pack_hello
from shardkv.wire.security.auth import (
    LOGIN,
    UNAUTHENTICATED_CALLER,
    AllowAll,
    Caller,
    Credentials,
    Login,
    NodeLogin,
    Operator,
)
from shardkv.wire.security.secrets import Secrets, Verifier, key_id
from shardkv_ops.process.secret_file import fresh_secret
from tests.helpers.runners import run_with
from tests.helpers.waiting import eventually
from tests.wire.streams import (
    EVERYBODY,
    SECRET,
    TOKEN,
    USERS,
    A,
    B,
    Server,
    Wire,
    dialled,
    node,
    node_hello,
    run_scenario,
)


@pytest.mark.parametrize("who", EVERYBODY, ids=lambda who: type(who).__name__)
@run_with(run_scenario)
async def test_both_ends_prove_themselves_and_calls_follow(*, who: Credentials) -> None:
    server = await Server().open()
    async with dialled(server.address, who) as connection:
        connection.send_message("posted", b"first")
        assert await connection.call("echo", b"x", 5.0) == b"\0x"
        assert server.one_way_messages[0][0] == b"first" and server.calls == [("echo", b"x")]
    caller = server.caller
    match who:
        case NodeLogin():
            assert caller.member == B and caller.key == key_id(SECRET) and not caller.user
        case Login():
            assert caller.user == "app" and caller.member is None and not caller.operator
        case _:
            assert caller.operator and caller.member is None
    server.close()


@pytest.mark.costly
@pytest.mark.parametrize("who", EVERYBODY, ids=lambda who: type(who).__name__)
@run_with(run_scenario)
async def test_an_impostor_at_an_address_receives_only_a_hello(*, who: Credentials) -> None:
    """No login may be sent to an address that a forged message names."""

    def pretends(received: bytes) -> bytes:
        return pack_hello(0, Welcome(bytes(32), A, bytes(32)).encode())

    for respond in (lambda received: b"", pretends):
        recorder = await Wire(respond=respond).open()
        async with dialled(recorder.address, who) as connection:
            connection.send_message("raft", b"mail for a member")
            with contextlib.suppress(Unreachable):
                code, _ = parse_reply(await connection.call("echo", b"a question", 1.0))
                assert code is Code.DENIED
            parser = Parser()
            parser.feed(recorder.received_bytes)
            assert parser.hello() is not None
            while (again := parser.hello()) is not None:  # The client may have dialled once more.
                assert Hello.decode(again[1]).dialled == recorder.address
            assert not list(parser.records())
            for secret in (SECRET, TOKEN, "mail for", "a question"):
                assert secret.encode() not in recorder.received_bytes
        recorder.close()


@pytest.mark.parametrize("who", EVERYBODY, ids=lambda who: type(who).__name__)
@run_with(run_scenario)
async def test_a_relay_to_another_process_proves_nothing(*, who: Credentials) -> None:
    server = await Server().open()
    relay = await Wire(target=server.address).open()
    async with dialled(relay.address, who) as connection:
        code, why = parse_reply(await connection.call("echo", b"a question", 2.0))
        assert code is Code.DENIED and b"not the one that the caller expects" in why
    assert not server.calls and server.caller == UNAUTHENTICATED_CALLER
    assert b"a question" not in relay.received_bytes
    relay.close()
    server.close()


@run_with(run_scenario)
async def test_a_proxy_at_the_advertised_address_is_accepted() -> None:
    server = await Server().open()
    proxy = await Wire(target=server.address).open()
    # The proxy's address is the one in --peers. The server binds at --listen.
    server.greeter._addresses = frozenset({proxy.address})
    async with dialled(proxy.address, node()) as connection:
        assert await connection.call("echo", b"x", 5.0) == b"\0x"
    for secret in (SECRET, TOKEN):
        assert secret.encode() not in proxy.received_bytes + proxy.answered
    proxy.close()
    server.close()


@run_with(run_scenario)
async def test_replayed_proofs_are_rejected() -> None:
    server = await Server().open()
    wire = await Wire(target=server.address).open()
    server.greeter._addresses = frozenset({wire.address})
    async with dialled(wire.address, node()) as connection:
        await connection.call("echo", b"x", 5.0)
    before = len(server.calls)
    host, _, port = server.address.rpartition(":")
    hello_size = HELLO.size + HELLO.unpack_from(wire.received_bytes)[2]
    for skipped in (0, hello_size):  # Replay everything, and then the proof without a hello.
        reader, writer = await asyncio.open_connection(host, int(port))
        if skipped:
            fresh = Hello(
                bytes(32),
                kind=node_hello().kind,
                cluster="c",
                group=1,
                replica=2,
                key=key_id(SECRET),
                dialled=wire.address,
            )
            writer.write(pack_hello(3, fresh.encode()))
        writer.write(wire.received_bytes[skipped:])
        answer = await reader.read()
        assert answer[3] == 0 and len(answer) < 200, "the server sends a welcome, and then closes the stream"
        writer.close()
    assert len(server.calls) == before
    wire.close()
    server.close()


@run_with(run_scenario)
async def test_calls_before_the_proof_end_the_stream() -> None:
    server = await Server().open()
    host, _, port = server.address.rpartition(":")
    for record in (
        RECORD.pack(CALL, 1, 4, 1) + b"echox",
        RECORD.pack(MESSAGE, 0, 4, 1) + b"raftx",
        RECORD.pack(CALL, 0, 5, 32) + LOGIN.encode() + bytes(32),
        RECORD.pack(CALL, 0, 5, 0) + LOGIN.encode(),
    ):
        reader, writer = await asyncio.open_connection(host, int(port))
        hello = Hello(
            bytes(32),
            kind=node_hello().kind,
            key=key_id(SECRET),
            replica=2,
            group=1,
            channel_binding=server.address.encode(),
        )
        writer.write(pack_hello(3, hello.encode()) + record)
        assert (await reader.read())[3] == 0
        writer.close()
    assert not server.calls and not server.one_way_messages
    server.close()


@run_with(run_scenario)
async def test_a_caller_with_a_wrong_secret_or_token_gets_the_reason() -> None:
    server = await Server().open()
    for who, message in (
        (node(B, "an old secret"), "does not accept the caller's secret"),
        (Operator("a guess"), "does not accept the caller's secret"),
        (Login("app", "an old token"), "unknown user or wrong token"),
        (Login("nobody", TOKEN), "unknown user or wrong token"),
    ):
        async with dialled(server.address, who) as connection:
            code, why = parse_reply(await connection.call("echo", b"x", 5.0))
            assert code is Code.DENIED and message in why.decode()
    assert not server.calls
    server.close()


def test_an_operator_logs_in_again_after_the_secret_was_renewed(tmp_path: Path) -> None:
    file, old, new = tmp_path / "secret", fresh_secret(), fresh_secret()
    file.write_text(old)
    who = Operator(old, file)

    async def scenario() -> None:
        accepted = Secrets([old])
        server = await Server(A, accepted).open()
        for secrets in ([old], [new]):
            file.write_text("\n".join(secrets))
            accepted.replace(secrets)
            async with dialled(server.address, who) as connection:
                assert await connection.call("echo", b"x", 5.0) == b"\0x"
        server.close()

    run_scenario(scenario)


@run_with(run_scenario)
async def test_a_replica_talks_to_the_replica_that_its_log_names_and_to_no_other() -> None:
    server = await Server(A).open()
    for expected in ((1, 3), (2, 1)):
        async with dialled(server.address, node(), expected) as connection:
            with pytest.raises(Unreachable, match="replied, not replica"):
                await connection.call("echo", b"x", 5.0)
    unproven = await Server(A, Secrets()).open()
    async with dialled(unproven.address, node(), (1, 1)) as connection:
        with pytest.raises(Unreachable, match="could not prove that it has"):
            await connection.call("echo", b"x", 5.0)
    assert not server.calls and not unproven.calls
    server.close()
    unproven.close()


@run_with(run_scenario)
async def test_a_secret_is_renewed_while_both_are_accepted() -> None:
    secrets = Secrets([SECRET])
    server = await Server(secrets=secrets).open()
    for accepted, secret, works in (
        ([SECRET, "new"], SECRET, True),
        (["new", SECRET], "new", True),
        (["new"], "new", True),
        (["new"], SECRET, False),
    ):
        secrets.replace(accepted)
        async with dialled(server.address, node(B, secret)) as connection:
            code, _ = parse_reply(await connection.call("echo", b"x", 5.0))
            assert (code is Code.OK) == works
    server.close()


class Changing(AllowAll):
    """All callers may do everything until `still` is false."""

    still = True

    def is_login_valid(self, caller: Caller) -> bool:
        return self.still


@pytest.mark.costly
@run_with(run_scenario)
async def test_the_stream_of_a_caller_who_has_lost_access_is_ended() -> None:
    authorizer = Changing()
    server = await Server(authorizer=authorizer).open()
    async with dialled(server.address, node()) as connection:
        await connection.call("echo", b"x", 5.0)
        (stream,) = server.streams
        stream.recheck()
        await connection.call("echo", b"nothing has changed for this caller", 5.0)
        authorizer.still = False
        stream.recheck()
        await eventually(lambda: not stream.is_open, seconds=30)
    server.close()


def test_a_caller_that_revokes_its_own_access_still_gets_the_reply(monkeypatch):
    """An admin may remove itself, and the controllers take a moment for that."""
    monkeypatch.setattr("shardkv.wire.rpc.server_stream.REVOCATION_GRACE_SECONDS", (0.01, 30.0))

    async def scenario():
        authorizer = Changing()
        server = await Server(authorizer=authorizer).open()
        async with dialled(server.address, node()) as connection:
            removal = asyncio.create_task(connection.call("slow", b"", 20.0))
            await eventually(lambda: server.calls, seconds=30)
            (stream,) = server.streams
            authorizer.still = False
            stream.recheck()
            await asyncio.sleep(0.1)  # Wait ten times as long as a stream without calls would stay open.
            server.may_answer.set()
            assert parse_reply(await removal) == (Code.OK, b"")
            await eventually(lambda: not stream.is_open, seconds=30)
        server.close()

    run_scenario(scenario)


@run_with(run_scenario)
async def test_a_new_login_is_accepted_after_the_server_has_refreshed_its_users():
    """A user logs in as soon as an admin has the token, and not every server has received it by then."""
    known, asked = {}, 0

    async def refresh():
        nonlocal asked
        asked += 1
        await asyncio.sleep(0.01)
        known["app"] = Verifier.of(TOKEN)

    server = await Server().open()
    server.greeter = Authenticator(A, Secrets([SECRET]), (), known.get, tuple, refresh)
    async with dialled(server.address, Login("app", TOKEN)) as connection:
        calls = [connection.call("echo", b"%d" % number, 5.0) for number in range(3)]
        assert [parse_reply(reply) for reply in await asyncio.gather(*calls)] == [
            (Code.OK, b"%d" % number) for number in range(3)
        ]
        assert [payload for _, payload in server.calls] == [b"0", b"1", b"2"] and asked == 1
    for wrong in (Login("app", "another token"), Login("nobody", TOKEN)):
        async with dialled(server.address, wrong) as connection:
            asked = 0
            code, why = parse_reply(await connection.call("echo", b"", 5.0))
            assert code is Code.DENIED and b"unknown user or wrong token" in why and asked == 1
    server.close()


def test_a_server_refreshes_its_users_whether_the_user_exists_or_not():
    """Otherwise the timing of its reply would reveal the names of the users."""
    greeter = Authenticator(A, Secrets([SECRET]), (), USERS.get, tuple, refresh=lambda: None)
    for name in ("app", "nobody"):
        for again in (False, True):
            hello = ClientHandshake(Login(name, TOKEN), "c", "127.0.0.1:1", None, again)._hello
            assert greeter.needs_refresh(PROTOCOL_VERSION, hello.encode()) == again
    assert not greeter.needs_refresh(PROTOCOL_VERSION, node_hello().encode()), (
        "a process of the cluster is not a user"
    )


@pytest.mark.costly
@run_with(run_scenario)
async def test_a_peer_that_rejects_the_login_is_retried_with_backoff(*, caplog):
    server = await Server().open()
    loop = asyncio.get_running_loop()
    async with dialled(server.address, node(B, "another secret"), (1, 1)) as connection:
        began = loop.time()
        while len(server.streams) < 5:
            connection.send_message("raft", b"x")
            await asyncio.sleep(0.001)
        assert loop.time() - began > RETRY_SECONDS * (2 + 4 + 8), (
            "each backoff is twice as long as the previous one"
        )
        records = [record for record in caplog.records if record.name == "shardkv.wire.rpc.dialer"]
        assert len(records) == 1, "the rejection is logged once"
        code, _ = parse_reply(await connection.call("echo", b"x", 5.0))
        assert code is Code.DENIED, "a call fails with the reason at once"
    server.close()


@pytest.mark.costly
@run_with(run_scenario)
async def test_followers_have_their_streams_before_they_need_votes():
    """Otherwise the handshake takes longer than an election between distant sites may."""
    server = await Server().open()
    transport = TcpTransport("c", 1, "127.0.0.1:1", {1: server.address}, login=node())
    await eventually(lambda: server.streams and server.caller.member == B, seconds=30)
    server.streams[-1].abort()  # The stream is also dialled again after it breaks.
    await eventually(lambda: len(server.streams) == 2 and server.caller.member == B, seconds=30)
    await transport.close()
    server.close()


@run_with(run_scenario)
async def test_a_connection_that_is_being_closed_does_not_dial_again():
    """A rejected login is tried once more, but that second stream would never be closed."""
    silent = await Wire().open()
    connection = Connection(silent.address, lambda: "c", lambda: None, None, Login("nobody", TOKEN))
    connection.start_call("echo", b"", 5.0, lambda answer: None)
    stream, dialling = connection._stream, connection._connecting
    await dialling
    closing = asyncio.create_task(connection.close())
    await asyncio.sleep(0)
    connection.on_rejected(stream, "unknown user", denied=True)
    await closing
    assert connection._connecting is dialling
    silent.close()
