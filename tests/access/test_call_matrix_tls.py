"""Every call of the table on the other listeners: streams and gRPC with valid and invalid certificates, the web
page, and metrics.
"""

import asyncio
import base64
import ssl
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from bench.live import LiveCluster, attempt, free_port_base
from shardkv.client import Login, Tls
from shardkv.wire.calls import GRPC_PERMISSIONS, TABLE, Permission, ServerKind, Unreachable
from shardkv.wire.rpc.dialer import TcpDialer
from shardkv.wire.security.auth import AssertedLogin, Credentials, Member, NodeLogin
from shardkv.wire.security.secrets import Secrets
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
from tests.check.pages import PAGES
from tests.wire.certificates import certify

pytestmark = [pytest.mark.processes, pytest.mark.timeout(180)]
ROLES = {READER: "read-only", WRITER: "read-write", ADMIN: "admin", "removed": "admin"}
CALLS = [call for call in TABLE if not call.is_one_way]


@pytest.fixture(scope="module")
def ca(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("ca")


@pytest.fixture(scope="module")
def live(ca: Path) -> Iterator[LiveCluster]:
    node, base = certify(ca, "node"), free_port_base()
    files = {"tls_cert": node.cert, "tls_key": node.key, "tls_ca": node.ca}
    ports = {"web_port": base + 25, "metrics_port": base + 30}
    with LiveCluster(groups=1, replicas=1, controllers=1, shards=1, **files, **ports) as cluster:
        yield cluster


def test_every_call_at_every_other_listener(live: LiveCluster, ca: Path, tmp_path: Path) -> None:
    cluster = live.cluster().cluster
    controller, group = (process.address for process in live.cluster().processes)
    people = {name: certify(ca, name, options=["--client"]) for name in (*ROLES, "guest")}
    ninth = certify(ca, "ninth", options=["--cluster", cluster, "--group", "9"])
    node = Tls(ca / "node.pem", ca / "node.key", ca / "ca.pem")
    foreign = certify(tmp_path, "reader", options=["--client"])
    # It trusts the cluster's servers, but they reject it.
    outsider = Tls(foreign.cert, foreign.key, people["guest"].ca)

    root = people[ADMIN]
    files = {
        "SHARDKV_TLS_CERT": str(root.cert),
        "SHARDKV_TLS_KEY": str(root.key),
        "SHARDKV_TLS_CA": str(root.ca),
    }

    def shardkv(*arguments: str) -> str:
        done = attempt(live, *arguments, **files, SHARDKV_SECRET_FILE="")
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    for name, role in ROLES.items():
        shardkv("admin", "user", "add", name, "--role", role, "--certificate-only")
    token = shardkv("admin", "user", "add", "browser", "--role", "read-only")
    shardkv("admin", "access", "enable")
    shardkv("admin", "user", "remove", "removed")

    member = Member(cluster, 9, 1)
    callers: dict[str, tuple[Credentials, Tls]] = {name: (None, tls) for name, tls in people.items()} | {
        OPERATOR: (live.operator, people["guest"]),
        NODE: (NodeLogin(member, Secrets()), ninth),
        "another process's certificate": (NodeLogin(Member(cluster, 8, 1), Secrets()), ninth),
        "a node by a user's certificate": (NodeLogin(member, Secrets()), root),
        "a node's certificate, as a user": (None, ninth),
        "a wrong token under an admin's certificate": (Login(ADMIN, "a guess"), root),
    }
    # An asserted user has exactly the permissions of that user, and only a node's certificate may assert one.
    asserted = {f"{name}, asserted by a node": name for name in people}
    callers |= {kind: (AssertedLogin(name, ""), node) for kind, name in asserted.items()}
    impostors = {
        "a group": ninth,
        "the controllers": certify(ca, "zeroth", options=["--cluster", cluster, "--group", "0"]),
        "another cluster's node": certify(ca, "other", options=["--cluster", "other"]),
        "an admin": root,
        "the Redis proxy": (proxy := certify(ca, "proxy", options=["--redis"])),
    }
    callers |= {f"asserted by {kind}": (AssertedLogin(ADMIN, ""), tls) for kind, tls in impostors.items()}
    callers |= {"the Redis proxy": (None, proxy), "the proxy as a node": (NodeLogin(member, Secrets()), proxy)}

    async def by_streams() -> set[tuple[str, str]]:
        """The replies that differ from the table."""
        wrong = set()
        for kind, (who, tls) in callers.items():
            dialer = TcpDialer(cluster, tls, who)
            for call in CALLS:
                address = group if call.server is ServerKind.GROUP else controller
                if await denied(dialer, address, call) == expected(call, asserted.get(kind, kind)):
                    wrong.add((call.method, kind))
            await dialer.close()
        return wrong

    async def by_another_ca() -> None:
        for address in (controller, group):
            dialer = TcpDialer(cluster, outsider)
            for call in CALLS:
                with pytest.raises(Unreachable):
                    await dialer.call(address, call.method, b"", 0.5)
            await dialer.close()

    assert not asyncio.run(by_streams())
    asyncio.run(by_another_ca())
    asyncio.run(check_raft_messages_are_dropped(cluster, group, callers.values()))
    by_grpc(group, controller, people, outsider)
    pages(live, ca, token)


def by_grpc(group: str, controller: str, people: dict[str, Tls], outsider: Tls) -> None:
    for path, right in GRPC_PERMISSIONS.items():
        if path.endswith("/ServerReflectionInfo"):
            continue  # This call takes a stream, and is open to all callers.
        address = group if ".KV/" in path else controller
        for name, tls in (people | {"another CA": outsider}).items():
            credentials = grpc.ssl_channel_credentials(
                tls.ca.read_bytes(), tls.key.read_bytes(), tls.cert.read_bytes()
            )
            with grpc.secure_channel(address, credentials) as channel:
                code = status_of(channel, path)
            if tls is outsider:
                assert code is grpc.StatusCode.UNAVAILABLE, path
            else:
                lets_in = right is None or name in ALLOWED[right]
                assert (code is not grpc.StatusCode.PERMISSION_DENIED) == lets_in, (path, name, code)


def pages(live: LiveCluster, ca: Path, token: str) -> None:
    page = next(process.web for process in live.cluster().processes if process.web)
    context = ssl.create_default_context(cafile=str(ca / "ca.pem"))
    logins = {"": False, f"browser:{token}": True, "browser:guess": False, f"nobody:{token}": False}
    for (listener, path), right in PAGES.items():
        for login, known in logins.items():
            if listener == "page":
                assert (status(f"https://{page}{path}", login, context) == 200) == (right is None or known), (
                    path
                )
                continue
            for process in live.cluster().processes:
                assert status(f"http://{process.metrics}{path}", login) == 200, "the page needs no login"
    assert {right for (listener, _), right in PAGES.items() if listener == "metrics"} == {None}
    assert {right for (listener, _), right in PAGES.items() if listener == "page"} == {Permission.USER}


def status(url: str, login: str, context: ssl.SSLContext | None = None) -> int:
    request = urllib.request.Request(url)
    if login:
        request.add_header("Authorization", "Basic " + base64.b64encode(login.encode()).decode())
    try:
        with urllib.request.urlopen(request, timeout=10, context=context) as answer:
            return int(answer.status)
    except urllib.error.HTTPError as refused:
        refused.close()
        return refused.code
