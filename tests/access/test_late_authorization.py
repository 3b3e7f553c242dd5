"""A read is authorized again if the users change while it runs, on streams and over gRPC."""

import asyncio
from types import SimpleNamespace

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.access.authorizer import AccessControl
from shardkv.raft.piggyback import Piggyback
from shardkv.shardctrler.access.accounts import Accounts, Role, User
from shardkv.wire.calls import USERS_NOT_LOADED, WRONG_LOGIN, Code, ok_reply, parse_reply
from shardkv.wire.kv.frames import Limits
from shardkv.wire.security.auth import Login
from shardkv.wire.security.secrets import Secrets
from tests.gateway.grpc_world import FrontEnd, RpcFailure
from tests.helpers.runners import run_with
from tests.sim.environment.virtual_time import in_virtual_time
from tests.wire.streams import SECRET, TOKEN, USERS, A, Server, dialled, run_scenario

APP = User("app", Role.READ_WRITE, verifier=USERS["app"])
BEARER = [("authorization", f"Bearer app:{TOKEN}")]


class Replica:
    def __init__(self):
        self.accounts, self.reason = Accounts(1, True, {"app": APP}), ""
        self.access = AccessControl(
            lambda: self.accounts, A, Secrets([SECRET]), False, Limits(), outdated_reason=lambda: self.reason
        )

    def fall_behind(self):
        self.reason = USERS_NOT_LOADED

    def catch_up(self, keeps_user):
        self.accounts, self.reason = Accounts(2, True, {"app": APP} if keeps_user else {}), ""


@pytest.mark.parametrize("is_batched", [False, True])
@pytest.mark.parametrize(
    ("event", "method", "code"),
    [
        (Replica.fall_behind, "kv.any", Code.RETRY),
        (lambda replica: replica.catch_up(keeps_user=False), "kv.any", Code.DENIED),
        (lambda replica: replica.catch_up(keeps_user=True), "kv.any", Code.OK),
        (lambda replica: replica.catch_up(keeps_user=False), "kv.write", Code.OK),  # It has had its effect.
    ],
)
@run_with(run_scenario)
async def test_a_stream_checks_the_reply_to_a_read(*, is_batched, event, method, code):
    replica = Replica()
    server = await Server(authorizer=replica.access).open()

    async def handle(method, payload):
        event(replica)
        server.streams[-1].recheck()
        return ok_reply(b"")

    def start(method, payload, owner, on_reply):
        asyncio.ensure_future(handle(method, payload)).add_done_callback(lambda task: on_reply(task.result()))
        return True

    async with dialled(server.address, Login("app", TOKEN)) as connection:
        await connection.call("kv.status", b"", 5.0)
        server.streams[-1]._handler = handle
        server.streams[-1]._batch_handler = start if is_batched else None
        assert parse_reply(await connection.call(method, b"", 5.0))[0] is code
    server.close()


@pytest.mark.parametrize("keeps_user", [False, True])
@pytest.mark.parametrize("is_behind_at_first", [False, True])
@pytest.mark.parametrize("method", ["Get", "Watch"])
@in_virtual_time
async def test_a_grpc_call_waits_for_the_users_that_decide_it(method, is_behind_at_first, keeps_user):
    replica = Replica()

    def lag():
        replica.fall_behind()
        asyncio.get_running_loop().call_later(1.0, replica.catch_up, keeps_user)

    async def get(request, context):
        if not is_behind_at_first:
            lag()
        return pb.GetReply(value=b"value")

    async def watch(request, context):
        yield await get(request, context)

    if is_behind_at_first:
        lag()
    request = pb.GetRequest(key=b"key") if method == "Get" else pb.WatchRequest()
    call = FrontEnd(SimpleNamespace(Get=get, Watch=watch), replica.access).call(method, request, 5.0, BEARER)
    if keeps_user:
        assert (await call).value == b"value"
    else:
        with pytest.raises(RpcFailure) as failure:
            await call
        assert failure.value.code == "PERMISSION_DENIED"


def test_only_the_right_token_reveals_that_a_user_is_disabled():
    replica = Replica()
    replica.accounts = Accounts(1, True, disabled_users={"app": APP})
    assert "is disabled" in replica.access.login_rejection(Login("app", TOKEN))
    assert replica.access.user_verifier("app") == APP.verifier
    for login in (Login("app", "guess"), Login("nobody", TOKEN)):
        assert replica.access.login_rejection(login) == WRONG_LOGIN


def test_only_a_higher_version_in_a_batch_is_reported():
    piggyback, reported = Piggyback(), []
    piggyback.on_newer = lambda *arguments: reported.append(arguments)
    piggyback.announce(7)
    for address in ("a:17", "a:1 7", "a:1 6", "a:1 17", "a:1 -9", "a:1 x", "a:1 " + "9" * 5000):
        piggyback.receive(2, address)
    assert reported == [(2, 17)]
