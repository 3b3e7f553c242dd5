"""Which user a gRPC call runs as, given its `authorization` and the certificate of its connection."""

import asyncio

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.server.access.authorizer import AccessControl
from shardkv.shardctrler.access.accounts import Accounts, Role, User
from shardkv.wire.kv.frames import Limits
from shardkv.wire.security.auth import Member
from shardkv.wire.security.secrets import Secrets, Verifier
from tests.cluster.grpc_world import FrontEnd, RpcFailure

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
