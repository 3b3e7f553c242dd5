"""The transport of abandonment notices under TLS: whom each side accepts, and what a caller can get."""

import ssl
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from shardkv.wire.calls import Code, ConnectionBroken, Unreachable, ok_reply
from shardkv.wire.rpc.dialer import Connection, TcpDialer
from shardkv.wire.rpc.handshake import Authenticator
from shardkv.wire.rpc.listener import Listener
from shardkv.wire.rpc.stream import SMALL_PAYLOAD_BYTES
from shardkv.wire.security.auth import Member, certificate_id
from shardkv.wire.security.tls import TlsFiles
from shardkv_ops.node.abandonment import INVITATION, QUESTION
from shardkv_ops.node.notice_port import (
    ALPN_NOTICES,
    MAX_BYTES_PER_STREAM,
    MAX_CALLS_PER_STREAM,
    SUPERVISOR,
    NoticeDialer,
    NoticePort,
)
from tests.helpers.runners import run_with
from tests.wire.own_ca import new_ca, new_leaf, revocation_list, write_files
from tests.wire.streams import run_scenario

CA = new_ca("ca")


async def echo(method, payload):
    return ok_reply(method.encode())


def files(directory, leaf=None, trusted=CA, crl=None):
    return TlsFiles(write_files(directory, [leaf or new_leaf(CA)], [trusted], crl))


def revoke(at, holder):
    at.revoke([certificate_id(holder.tls.shown())])


@asynccontextmanager
async def port_and_dialer(server, client):
    """Yields the address of a node's port, and a function that calls it as another node."""
    async with AsyncExitStack() as stack:
        port = NoticePort("c", server, echo, 8)
        stack.push_async_callback(port.close)

        async def divert(connection):
            return port.divert(connection)

        listener = Listener(Authenticator(Member("c", *SUPERVISOR)), echo, lambda *_: None, None, divert=divert)
        await listener.open("127.0.0.1", 0, server.server)
        stack.push_async_callback(listener.close)
        dialer = NoticeDialer(lambda: "c", client)
        stack.push_async_callback(dialer.close)
        address = f"127.0.0.1:{listener.acceptor.port}"
        yield address, lambda method: dialer.call(address, method, b"", 10.0)


@pytest.mark.costly
@pytest.mark.parametrize("by_list", [False, True])
@run_with(run_scenario)
async def test_a_revoked_node_may_ask_and_nothing_else(*, tmp_path, by_list):
    leaf = new_leaf(CA)
    old = files(tmp_path / "old", leaf)
    witness = files(tmp_path / "witness", crl=revocation_list(CA, leaf) if by_list else None)
    if not by_list:
        revoke(witness, old)
    async with port_and_dialer(witness, old) as (address, call):
        assert await call(QUESTION) == ok_reply(QUESTION.encode())
        for method in ("node.status", "node.found", "ctl.query"):
            assert (await call(method))[0] == Code.DENIED
        ordinary = TcpDialer("c", old)
        with pytest.raises(Unreachable):
            await ordinary.call(address, QUESTION, b"", 10.0)
        await ordinary.close()


@asynccontextmanager
async def without_certificate(directory):
    """Yields a connection to a node's port from a caller that has no certificate."""
    witness = files(directory)
    context = ssl.create_default_context(cafile=witness.tls.ca)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # The certificates of this test lack key identifiers.
    context.set_alpn_protocols([ALPN_NOTICES, "h2"])
    async with port_and_dialer(witness, witness) as (address, _):
        connection = Connection(address, str, lambda: None, lambda: context)
        try:
            yield connection
        finally:
            await connection.close()


@run_with(run_scenario)
async def test_a_caller_without_a_certificate_reaches_only_the_notices(*, tmp_path):
    async with without_certificate(tmp_path) as connection:
        assert (await connection.call(QUESTION, bytes(SMALL_PAYLOAD_BYTES), 10.0))[0] == Code.OK
        assert (await connection.call("node.status", b"", 10.0))[0] == Code.DENIED
        assert (await connection.call(QUESTION, bytes(SMALL_PAYLOAD_BYTES + 1), 10.0))[0] != Code.OK


@run_with(run_scenario)
async def test_a_stream_without_a_certificate_ends_after_a_few_calls(*, tmp_path):
    async with without_certificate(tmp_path) as connection:
        for _ in range(MAX_CALLS_PER_STREAM):
            assert (await connection.call(QUESTION, b"", 10.0))[0] == Code.OK
        with pytest.raises(ConnectionBroken):
            await connection.call(QUESTION, b"", 10.0)


@run_with(run_scenario)
async def test_rejected_calls_count_against_the_bytes_of_such_a_stream(*, tmp_path):
    async with without_certificate(tmp_path) as connection:
        half = bytes(MAX_BYTES_PER_STREAM // 2)
        assert (await connection.call("node.status", half, 10.0))[0] == Code.DENIED
        with pytest.raises(ConnectionBroken):
            for _ in range(2):  # The rejection of a large call may leave before all of it has arrived.
                await connection.call("node.status", half, 10.0)


@pytest.mark.parametrize("by_list", [False, True])
@run_with(run_scenario)
async def test_a_revoked_node_is_invited_but_never_asked(*, tmp_path, by_list):
    leaf = new_leaf(CA)
    old = files(tmp_path / "old", leaf)
    healthy = files(tmp_path / "healthy", crl=revocation_list(CA, leaf) if by_list else None)
    async with port_and_dialer(old, healthy) as (_, call):
        if not by_list:
            assert (await call(QUESTION))[0] == Code.OK
            revoke(healthy, old)
        with pytest.raises(Unreachable, match="revoked"):
            await call(QUESTION)
        assert (await call(INVITATION))[0] == Code.OK


@pytest.mark.parametrize(
    ("issuer", "uri"),
    [(CA, None), (CA, "shardkv://other"), (CA, "shardkv://c/group/1"), (new_ca("other"), "shardkv://c")],
)
@run_with(run_scenario)
async def test_only_the_certificate_of_one_of_our_nodes_may_reply(*, tmp_path, issuer, uri):
    server = files(tmp_path / "server", new_leaf(issuer, uri=uri), trusted=issuer)
    async with port_and_dialer(server, files(tmp_path / "client")) as (_, call):
        with pytest.raises(Unreachable, match="certificate"):
            await call(QUESTION)


@run_with(run_scenario)
async def test_a_renewed_revocation_list_is_used_for_the_next_question(*, tmp_path):
    own, other = new_leaf(CA), new_leaf(CA)
    client = files(tmp_path / "client", own, crl=revocation_list(CA))
    async with port_and_dialer(files(tmp_path / "server", other), client) as (_, call):
        assert (await call(QUESTION))[0] == Code.OK
        files(tmp_path / "client", own, crl=revocation_list(CA, other))
        await client.reload_if_changed()
        with pytest.raises(Unreachable, match="revoked"):
            await call(QUESTION)
