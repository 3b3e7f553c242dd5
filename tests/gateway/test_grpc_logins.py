"""Which user a gRPC call runs as, given its `authorization` and the certificate of its connection."""

import asyncio

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.access.authorizer import AccessControl
from shardkv.shardctrler.access.accounts import Accounts, Role, User
from shardkv.wire.kv.frames import Limits
from shardkv.wire.security.auth import Member
from shardkv.wire.security.secrets import Secrets, Verifier
from tests.access.audited_replica import GET, HEALTH, REFLECTION, SECONDS, WATCH, run_replica
from tests.gateway.grpc_world import FrontEnd, RpcFailure

USERS = {
    "service": User("service", Role.READ_WRITE, (), None),
    "shop": User("shop", Role.READ_WRITE, (b"shop/",), Verifier.of("to:ken")),
}
AS_SHOP = [
    ["Bearer shop:to:ken"],
    ["bearer shop:to:ken"],
    ["BEARER  shop:to:ken"],
    ["Bearer shop:to:ken", "bearer shop:to:ken"],
]
UNREADABLE = [
    [""],
    ["Bearer"],
    ["Bearer token"],
    ["Bearer shop:"],
    ["Bearer :token"],
    ["shop:to:ken"],
    ["Basic shop:to:ken"],
    ["Bearer shop:to:ken", "Bearer service:other"],
    ["Bearer shop:to:ken", "Basic c2hvcA=="],
    ["Basic c2hvcA==", "Bearer shop:to:ken"],
]


class Service:
    async def Get(self, request, context):
        return pb.GetReply()


def outcomes(authorizations, certified="service", is_enabled=True):
    """How a read ends within the prefix of `shop`, and outside it."""
    accounts = Accounts(1, is_enabled, USERS)
    access = AccessControl(lambda: accounts, Member("c", 1, 1), Secrets(), True, Limits())
    metadata = [("user-agent", "test"), *(("authorization", each) for each in authorizations)]

    async def read(key):
        try:
            await FrontEnd(Service(), access, certified).call("Get", pb.GetRequest(key=key), 5, metadata)
        except RpcFailure as failure:
            return failure.code if failure.reason == "denied" else failure.reason
        return "OK"

    return [asyncio.run(read(key)) for key in (b"shop/1", b"other")]


def test_a_call_without_a_login_runs_as_the_user_of_its_certificate():
    assert outcomes([]) == ["OK", "OK"]


@pytest.mark.parametrize("authorizations", AS_SHOP)
def test_a_login_replaces_the_user_of_the_certificate(authorizations):
    assert outcomes(authorizations) == ["OK", "PERMISSION_DENIED"]


@pytest.mark.parametrize("certified", ["service", ""])
@pytest.mark.parametrize("authorizations", UNREADABLE)
def test_a_login_that_is_not_understood_is_rejected(authorizations, certified):
    assert outcomes(authorizations, certified) == ["UNAUTHENTICATED"] * 2


def test_a_wrong_token_is_denied():
    assert outcomes(["Bearer shop:guess"]) == ["PERMISSION_DENIED"] * 2


@pytest.mark.parametrize("authorizations", UNREADABLE)
def test_any_authorization_is_accepted_while_access_control_is_off(authorizations):
    assert outcomes(authorizations, is_enabled=False) == ["OK", "OK"]


def test_a_real_server_rejects_such_logins_on_calls_and_streams_but_not_for_health_and_reflection(tmp_path):
    entries = [("authorization", ""), ("authorization", "Basic x"), ("authorization-bin", b"Bearer shop:token")]

    async def scenario(replica):
        async with replica.grpc(replica.certify("app")[0]) as call:
            for entry in entries:
                statuses = [await call(entry, path=path) for path in (GET, WATCH, HEALTH, REFLECTION)]
                assert statuses == ["UNAUTHENTICATED", "UNAUTHENTICATED", "OK", "OK"]
            assert await call() == "OK"

    run_replica(tmp_path, scenario)


def http2_frame(kind, flags, stream, payload=b""):
    return len(payload).to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4) + payload


async def gets_a_reply(replica, tls, *entries):
    """Whether a `Get` is executed. It is sent as raw HTTP/2, because gRPC's clients send no illegal entries."""
    data, headers, reset, settings, goaway = 0, 1, 3, 4, 7  # The types of frames.
    end_stream, end_headers = 1, 4
    fields = [(b":method", b"POST"), (b":scheme", b"https"), (b":path", GET.encode()), (b":authority", b"x")]
    fields += [(b"content-type", b"application/grpc"), (b"te", b"trailers"), *entries]
    block = b"".join(bytes([0, len(key)]) + key + bytes([len(value)]) + value for key, value in fields)
    request = pb.GetRequest(key=b"other").SerializeToString()
    reader, writer = await asyncio.open_connection("127.0.0.1", replica.port, ssl=tls.client())
    writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + http2_frame(settings, 0, 0))
    writer.write(http2_frame(headers, end_headers, 1, block))
    writer.write(http2_frame(data, end_stream, 1, len(request).to_bytes(5) + request))
    try:
        async with asyncio.timeout(SECONDS):
            while True:
                head = await reader.readexactly(9)
                await reader.readexactly(int.from_bytes(head[:3]))
                kind, flags = head[3:5]
                if kind in (data, reset, goaway) or (kind == headers and flags & end_stream):
                    return kind == data
    except asyncio.IncompleteReadError, ConnectionError:
        return False
    finally:
        writer.transport.abort()


@pytest.mark.costly
def test_an_entry_that_http2_forbids_does_not_fall_back_to_the_certificate(tmp_path):
    entries = [
        (b"Authorization", b"Bearer shop:token"),
        (b"authorization", b"Bearer shop:\xff\xfe"),
        (b"authorization", b"Bearer shop:token\n"),
        (b"authorization", b" Bearer shop:token"),
        (b"authorization", b"\0"),
        (b"authorization-bin", b"!"),
    ]

    async def scenario(replica):
        tls, _ = replica.certify("app")
        assert await gets_a_reply(replica, tls)
        assert [entry for entry in entries if await gets_a_reply(replica, tls, entry)] == []

    run_replica(tmp_path, scenario)
