"""Without TLS, users' verifiers are encrypted: from commands, between controllers, and to groups."""

import asyncio
from pathlib import Path

import grpc
import pytest

from bench.live import LiveCluster, attempt
from shardkv.client import Login, ShardClerk
from shardkv.raft.protocol.messages import AppendEntries, Entry, EntryKind, Envelope
from shardkv.raft.transport import TcpTransport
from shardkv.shardctrler import controller_pb2_grpc as pb_grpc
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.access.accounts import Accounts
from shardkv.shardctrler.client import BadQuery
from shardkv.wire.calls import Code, parse_reply
from shardkv.wire.rpc.dialer import TcpDialer
from shardkv.wire.security.auth import Member, NodeLogin, Operator
from shardkv.wire.security.sealing import seal, sealed_verifier, unseal
from shardkv.wire.security.secrets import Secrets, Verifier
from shardkv_ops.process.options import ProcessOptions
from shardkv_ops.process.secret_file import read_secrets
from shardkv_ops.process.serving.run import _raft_message_sealing
from tests.helpers.runners import run_with
from tests.helpers.waiting import eventually
from tests.sim.world import World, in_world
from tests.wire.streams import SECRET, Server, node, run_scenario


def test_only_the_secret_opens_a_sealed_reply_and_tampering_is_detected() -> None:
    old, new = Secrets(["old"]), Secrets(["new", "old"])
    sealed = seal(old, "use", b"data")
    assert unseal(new, "use", sealed) == b"data", (
        "during a renewal, replies sealed with either secret are opened"
    )
    assert unseal(new, "use", seal(new, "use", b"")) == b""
    assert seal(old, "use", b"data") != sealed, "each has its own nonce"
    for secrets, use in ((Secrets(["other"]), "use"), (old, "another use")):
        with pytest.raises(ValueError, match=r"encrypted with|decrypted"):
            unseal(secrets, use, sealed)
    for at in range(len(sealed)):
        changed = sealed[:at] + bytes([sealed[at] ^ 1]) + sealed[at + 1 :]
        for wrong in (changed, sealed[:at]):
            with pytest.raises(ValueError, match=r"encrypted with|decrypted"):
                unseal(old, "use", wrong)
    with pytest.raises(ValueError, match="not encrypted"):
        unseal(old, "use", Accounts(version=3).encode())
    assert unseal(Secrets(), "use", seal(Secrets(), "use", b"data")) == b"data", (
        "without a secret, the data passes unchanged"
    )


@run_with(run_scenario)
async def test_controllers_send_each_other_no_verifier_in_clear(*, tmp_path: Path) -> None:
    """Their log has the verifiers, and streams without TLS send all other messages unencrypted."""
    secrets, verifier = Secrets([SECRET]), Verifier.of("a token").encode()
    server = await Server(Member("c", 0, 2), secrets).open()

    def replica(number: int) -> TcpTransport:
        options = ProcessOptions(number, ("127.0.0.1:1", server.address), tmp_path, "c")
        who = node(options.member)
        return TcpTransport(
            "c",
            0,
            options.address,
            {2: server.address},
            None,
            who,
            0,
            _raft_message_sealing(secrets, options),
        )

    user = pb.AdminRequest(set_user=pb.SetUser(name="root", verifier=verifier)).SerializeToString()
    envelope = Envelope(1, 2, 1, AppendEntries(0, 0, (Entry(1, 1, EntryKind.COMMAND, user),), 0, 0))
    first, second = replica(1), replica(2)
    first.send([envelope])
    await eventually(lambda: server.one_way_messages, seconds=30)
    posted, stream = server.one_way_messages[0]
    assert b"root" not in posted and verifier[:16] not in posted and verifier[-16:] not in posted
    assert second.unpack(posted, stream) == [envelope]
    refused: list[str] = []
    second.on_rejected = lambda sender, why: refused.append(why)
    assert second.unpack(posted[:-1], stream) == [] and "cannot be decrypted" in refused[0]
    await first.close()
    await second.close()
    server.close()


@in_world(groups=())
async def test_a_verifier_is_sealed_with_the_credential_that_the_admin_has_proven(world: World) -> None:
    for process in world.of(0):
        process.controller.host.secrets = lambda: Secrets(["the cluster's secret"])
    root, app = Verifier.of("root's token").encode(), Verifier.of("app's token").encode()

    async def add(name: str, verifier: bytes) -> None:
        user = pb.SetUser(
            name=name, create=True, role="admin" if name == "root" else "read-only", verifier=verifier
        )
        await world.controller.admin(pb.AdminRequest(set_user=user), 30)

    by_secret = sealed_verifier(root, Operator("the cluster's secret"))
    assert root not in by_secret
    await add("root", by_secret)
    by_token = sealed_verifier(app, Login("root", "root's token"))
    assert app not in by_token
    user = pb.SetUser(name="app", create=True, role="read-only", verifier=by_token)
    request = pb.AdminRequest(session=bytes(16), seq=1, set_user=user).SerializeToString()
    for process in world.of(0):  # A follower that has not applied root yet waits until it has.
        if not process.controller.replica.is_leader:
            assert parse_reply(await process.controller.handle("ctl.admin", request))[0] is Code.NOT_LEADER
    await add("app", by_token)
    for who in (Operator("another secret"), Login("root", "a guess"), Login("app", "app's token")):
        with pytest.raises(BadQuery, match="not known here"):  # The user app is not an admin.
            await add("other", sealed_verifier(app, who))
    users = (await world.leader(0)).controller.machine.accounts.users
    assert {name: user.verifier.encode() for name, user in users.items() if user.verifier} == {
        "root": root,
        "app": app,
    }


@pytest.mark.processes
def test_the_reply_of_a_controller_to_a_group_shows_no_verifier() -> None:
    with LiveCluster(groups=1, replicas=1, controllers=1, shards=1) as live:
        done = attempt(live, "admin", "user", "add", "root", "--role", "admin")
        token = done.stdout.strip()
        assert attempt(live, "admin", "access", "enable").returncode == 0
        cluster = live.cluster()
        secrets = Secrets(read_secrets(live.secret_file))

        async def ask() -> bytes:
            dialer = TcpDialer(cluster.cluster, login=NodeLogin(Member(cluster.cluster, 1, 1), secrets))
            request = pb.AccountsRequest().SerializeToString()
            code, body = parse_reply(await dialer.call(live.controllers[0], "ctl.accounts", request, 20.0))
            await dialer.close()
            assert code is Code.OK
            return body

        body = asyncio.run(ask())
        verifier = Verifier.of(token)
        assert verifier.stored_key not in body and verifier.server_key not in body and b"root" not in body
        assert Accounts.decode(unseal(secrets, "accounts", body)).users["root"].verifier == verifier
        with ShardClerk(live.controllers, login=Login("root", token), timeout=20.0) as clerk:
            clerk.put("k", b"v")  # This proves that the group has decrypted its own copy.
        # A gRPC client sends the admin's token itself, which would open anything sealed by it.
        user = pb.SetUser(name="app", create=True, role="read-only", verifier=Verifier.of("t").encode())
        with grpc.insecure_channel(live.controllers[0]) as channel:
            admin = pb_grpc.ControllerStub(channel).Admin
            bearer = [("authorization", f"Bearer root:{token}")]
            with pytest.raises(grpc.RpcError) as refused:
                admin(pb.AdminRequest(session=bytes(16), seq=1, set_user=user), timeout=20, metadata=bearer)
        assert refused.value.code() is grpc.StatusCode.INVALID_ARGUMENT
        assert "use TLS" in refused.value.details()
