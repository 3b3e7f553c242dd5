"""Every call of the table by every kind of caller, on real processes: each is allowed or denied as the table
specifies.
"""

import asyncio
from collections.abc import Iterator

import grpc
import pytest

from bench.live import LiveCluster, attempt
from shardkv.client import Login
from shardkv.wire import calls
from shardkv.wire.calls import GRPC_PERMISSIONS, TABLE, NotInTable, Permission, ServerKind
from shardkv.wire.rpc.dialer import TcpDialer
from shardkv.wire.security.auth import Credentials, Member, NodeLogin, Operator
from shardkv.wire.security.secrets import Secrets
from shardkv_ops.process.secret_file import read_secrets
from tests.access.call_matrix import (
    ADMIN,
    ALLOWED,
    NODE,
    OPERATOR,
    READER,
    WRITER,
    check_raft_messages_are_dropped,
    denied,
    expected,
    status_of,
)


def test_a_call_without_an_entry_fails_the_check() -> None:
    group = {
        call.method
        for call in TABLE
        if call.server in (ServerKind.GROUP, ServerKind.BOTH) and not call.is_one_way
    }
    calls.check_streams(ServerKind.GROUP, group)
    for wrong in (group | {"kv.new"}, group - {"kv.read"}):
        with pytest.raises(NotInTable, match=r"kv\.(new|read)"):
            calls.check_streams(ServerKind.GROUP, wrong)


@pytest.fixture(scope="module")
def live() -> Iterator[LiveCluster]:
    with LiveCluster(groups=1, replicas=1, controllers=1, shards=1) as cluster:
        yield cluster


def make_user(live: LiveCluster, name: str, role: str) -> Login:
    done = attempt(live, "admin", "user", "add", name, "--role", role)
    assert done.returncode == 0, done.stderr
    return Login(name, done.stdout.strip())


@pytest.mark.processes
def test_every_call_by_every_kind_of_caller(live: LiveCluster) -> None:
    cluster = live.cluster()
    controller, group = (p.address for p in cluster.processes)
    (secret,) = read_secrets(live.secret_file)
    users = {
        READER: make_user(live, "reader", "read-only"),
        WRITER: make_user(live, "writer", "read-write"),
        ADMIN: make_user(live, "root", "admin"),
        "removed": make_user(live, "removed", "admin"),
    }
    kinds: dict[str, Credentials] = {
        **users,
        "stranger": None,
        "wrong token": Login("root", "a guess"),
        "no such user": Login("nobody", "a guess"),
        OPERATOR: live.operator,
        NODE: NodeLogin(Member(cluster.cluster, 9, 1), Secrets([secret])),
        "node with another secret": NodeLogin(Member(cluster.cluster, 1, 1), Secrets(["a guess"])),
        "node without a secret": NodeLogin(Member(cluster.cluster, 1, 1), Secrets()),
    }
    asyncio.run(without_access_control(cluster.cluster, kinds, controller, group))
    assert attempt(live, "admin", "access", "enable").returncode == 0
    assert attempt(live, "admin", "user", "remove", "removed").returncode == 0
    # Both have renewed the secret.
    kinds |= {
        OPERATOR: live.operator,
        NODE: NodeLogin(Member(cluster.cluster, 9, 1), Secrets(read_secrets(live.secret_file))),
        "operator with the old secret": Operator(secret),
        "node with the old secret": NodeLogin(Member(cluster.cluster, 1, 1), Secrets([secret])),
    }
    asyncio.run(matrix(cluster.cluster, kinds, controller, group))
    asyncio.run(
        check_raft_messages_are_dropped(cluster.cluster, group, [(who, None) for who in kinds.values()])
    )
    by_grpc(
        group, controller, {name: users.get(name) for name in (READER, WRITER, ADMIN, "removed", "stranger")}
    )


async def allowed_calls(
    cluster: str, kinds: dict[str, Credentials], controller: str, group: str
) -> dict[tuple[str, str], bool]:
    """Whether each call that has a reply is allowed, by method and kind of caller."""
    found = {}
    for kind, who in kinds.items():
        dialer = TcpDialer(cluster, login=who)
        for call in TABLE:
            if not call.is_one_way:
                address = group if call.server is ServerKind.GROUP else controller
                found[call.method, kind] = not await denied(dialer, address, call)
        await dialer.close()
    return found


async def without_access_control(
    cluster: str, kinds: dict[str, Credentials], controller: str, group: str
) -> None:
    """Calls that are reserved for processes and the operator are protected as soon as there is a secret."""
    found = await allowed_calls(cluster, {"stranger": None, NODE: kinds[NODE]}, controller, group)
    for call in TABLE:
        if not call.is_one_way:
            closed = call.permission in (Permission.NODE, Permission.OPERATOR)
            assert found[call.method, "stranger"] == (not closed), call.method
            if closed:
                assert found[call.method, NODE] == expected(call, NODE), call.method


async def matrix(cluster: str, kinds: dict[str, Credentials], controller: str, group: str) -> None:
    found = await allowed_calls(cluster, kinds, controller, group)
    wrong = {
        (call.method, kind): found[call.method, kind]
        for call in TABLE
        for kind in kinds
        if not call.is_one_way and found[call.method, kind] != expected(call, kind)
    }
    assert not wrong


def by_grpc(group: str, controller: str, users: dict[str, Login | None]) -> None:
    for path, right in GRPC_PERMISSIONS.items():
        if right is None:
            continue
        with grpc.insecure_channel(group if ".KV/" in path else controller) as channel:
            for name, login in users.items():
                metadata = [("authorization", f"Bearer {login.name}:{login.token}")] if login else []
                code = status_of(channel, path, metadata)
                assert (code is not grpc.StatusCode.PERMISSION_DENIED) == (name in ALLOWED[right]), (path, name)
