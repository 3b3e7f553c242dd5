"""Access control on the web page and on gRPC, and the separation of sessions by user."""

import asyncio
import json
import ssl
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest

from bench.live import SHARDKV, LiveCluster, attempt, free_port_base
from shardkv import kv_pb2_grpc as kv_grpc
from shardkv import shardkv_pb2 as pb
from shardkv.access.authorizer import AccessControl
from shardkv.client import Login, ShardClerk, Tls
from shardkv.client.core.clerk_core import ClerkCore
from shardkv.shardctrler.access.accounts import Accounts
from shardkv.wire.calls import Code, parse_reply
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import NO_SESSION, PUT, READ, WRITE, Limits
from shardkv.wire.kv.user_sessions import user_session, with_user_sessions
from shardkv.wire.rpc.dialer import TcpDialer
from shardkv.wire.security.auth import Member, NoAudit
from shardkv.wire.security.other_machines import other_machine_denial
from shardkv.wire.security.secrets import Secrets
from shardkv_addons.web.server import check_origin
from shardkv_ops.process.options import ProcessOptions
from shardkv_ops.process.serving.listeners import Listeners
from tests.helpers.waiting import until

pytestmark = pytest.mark.timeout(180)
SESSION = b"s" * 16

# ---- Sessions, without processes


def frame(kind: int, *sessions: bytes) -> bytes:
    sections = [
        frames.pack_section(
            n, session, 5, bytes([PUT, PUT]), [1, 2] if kind == WRITE else [], [b"k", b"kk"], [b"v", b""]
        )
        for n, session in enumerate(sessions, 1)
    ]
    return frames.pack_frame(kind, 3, 1000, sections)


def test_sessions_are_scoped_to_the_user_and_the_rest_of_a_frame_is_unchanged() -> None:
    whole = frame(WRITE, SESSION, NO_SESSION, b"t" * 16)
    ann, bob = with_user_sessions(whole, "ann"), with_user_sessions(whole, "bob")
    assert with_user_sessions(whole, "") == whole, "without a user name, the frame is unchanged"
    assert with_user_sessions(whole, "ann") == ann != bob
    before, after = (list(frames.unpack_sections(each)) for each in (whole, ann))
    assert [each.session for each in after] == [
        user_session(SESSION, "ann"),
        NO_SESSION,
        user_session(b"t" * 16, "ann"),
    ]
    for one, other in zip(before, after, strict=True):
        assert (one.shard, one.acked_below, one.kinds, one.seqs, one.keys, one.values) == (
            other.shard, other.acked_below, other.kinds, other.seqs, other.keys, other.values,
        )  # fmt: skip
    assert (
        len(
            {
                user_session(SESSION, "ann"),
                user_session(SESSION, "bob"),
                user_session(b"t" * 16, "ann"),
                SESSION,
            }
        )
        == 4
    )


def test_other_frames_than_writes_pass_unchanged() -> None:
    whole = frame(WRITE, SESSION, SESSION)
    assert with_user_sessions(frame(READ, SESSION), "ann") == frame(READ, SESSION)
    for wrong in (b"", b"SKF", b"x" * 100, whole[:40]):
        assert with_user_sessions(wrong, "ann") == wrong
    for size in range(len(whole)):
        assert len(with_user_sessions(whole[:size], "ann")) == size, "the frame keeps its size"


# ---- The web page, without processes


def test_cross_site_requests_are_rejected() -> None:
    for host in ("localhost:1", "127.0.0.1", "[::1]:7500", "10.0.0.7:7500", "LOCALHOST.", "db.example:7500"):
        assert check_origin("GET", {"Host": host}, {"db.example"}) is None, host
    for host in ("evil.example:7500", "127.0.0.1.evil.example", "", "db.example.evil"):
        refused = check_origin("GET", {"Host": host}, {"db.example"})
        assert refused is not None and refused.status == 421, host
    own = {"Host": "localhost:7500"}
    assert (
        check_origin("GET", own | {"Origin": "http://localhost:7500", "Sec-Fetch-Site": "same-origin"}, ())
        is None
    )
    assert check_origin("GET", own | {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "navigate"}, ()) is None
    for headers in ({"Origin": "https://evil.example"}, {"Origin": "null"}, {"Sec-Fetch-Site": "cross-site"}):
        refused = check_origin("GET", own | headers, ())
        assert refused is not None and refused.status == 403, headers
    for method in ("POST", "PUT", "DELETE", "OPTIONS"):
        refused = check_origin(method, own, ())
        assert refused is not None and refused.status == 405


def test_other_machines_see_nothing_at_a_listener_without_access_control() -> None:
    for address in ("127.0.0.1:5", "::1:5", "::ffff:127.0.0.1:5", "127.9.9.9:5"):
        assert other_machine_denial(address, "--web-open") == "", address
    for address in ("10.0.0.7:5", "::ffff:10.0.0.7:5", "fe80::1:5", "?"):
        assert "access control is off" in other_machine_denial(address, "--web-open"), address


@pytest.mark.parametrize(
    ("options", "lacks"),
    [
        ({"peers": ("127.0.0.1:1",), "web": "localhost:2"}, []),
        ({"peers": ("127.0.0.1:1",), "web": "0.0.0.0:2"}, ["TLS"]),
        ({"peers": ("127.0.0.1:1",), "web": "0.0.0.0:2", "web_open": True}, ["TLS", "access control"]),
        ({"peers": ("127.0.0.1:1",), "web": "0.0.0.0:2", "tls": Tls("a", "b", "c")}, []),
        ({"peers": ("10.0.0.7:1",), "tls": Tls("a", "b", "c")}, ["access control"]),
        ({"peers": ("10.0.0.7:1",), "listen": "127.0.0.1:1"}, []),
    ],
)
def test_a_process_reports_what_other_machines_could_do_at_its_listeners(
    options: dict[str, Any], lacks: list[str]
) -> None:
    process = ProcessOptions(1, data=Path("d"), cluster="c", **options)
    access = AccessControl(Accounts, Member("c", 0, 1), Secrets(), False, Limits())
    assert Listeners(process, process.descriptors, NoAudit()).missing_protections(access) == lacks


# ---- With real processes


@pytest.fixture(scope="module")
def ca(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("ca")


def certify(ca: Path, name: str, *options: str) -> Tls:
    subprocess.run([*SHARDKV, "certs", str(ca), "--name", name, *options], check=True, capture_output=True)
    return Tls(ca / f"{name}.pem", ca / f"{name}.key", ca / "ca.pem")


@pytest.fixture(scope="module")
def live(ca: Path) -> Iterator[LiveCluster]:
    node = certify(ca, "node")
    options = {"tls_cert": node.cert, "tls_key": node.key, "tls_ca": node.ca, "web_port": free_port_base() + 25}
    with LiveCluster(groups=1, replicas=1, controllers=1, shards=1, **options) as cluster:
        yield cluster


def page_status(live: LiveCluster, ca: Path, **headers: str) -> int:
    """The status of a request for the page's data under TLS, as a browser on this machine sends it."""
    page = next(process.web for process in live.cluster().processes if process.web)
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    request = urllib.request.Request(f"https://{page}/api/cluster", headers=named)
    try:
        context = ssl.create_default_context(cafile=str(ca / "ca.pem"))
        with urllib.request.urlopen(request, timeout=10, context=context) as answer:
            assert json.load(answer)["total"] == 1
            return int(answer.status)
    except urllib.error.HTTPError as refused:
        refused.close()
        return refused.code


def put(live: LiveCluster, who: Tls, key: bytes, value: bytes, identity: pb.Identity) -> None:
    """Put over gRPC, as the user in the certificate."""
    address = next(process.address for process in live.cluster().processes if process.role == "group")
    credentials = grpc.ssl_channel_credentials(who.ca.read_bytes(), who.key.read_bytes(), who.cert.read_bytes())
    with grpc.secure_channel(address, credentials) as channel:
        kv_grpc.KVStub(channel).Put(pb.PutRequest(key=key, value=value, identity=identity), timeout=10)


@pytest.mark.processes
def test_the_smaller_listeners_of_a_cluster_with_tls(
    live: LiveCluster, ca: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    root, ann, guest = (certify(ca, name, "--client") for name in ("root", "ann", "guest"))

    def shardkv(who: Tls, *arguments: str) -> subprocess.CompletedProcess[str]:
        files = {
            "SHARDKV_TLS_CERT": str(who.cert),
            "SHARDKV_TLS_KEY": str(who.key),
            "SHARDKV_TLS_CA": str(who.ca),
        }
        return attempt(live, *arguments, **files, SHARDKV_SECRET_FILE="")

    def has_once(log: Path, line: str) -> bool:
        return log.read_text().count(line) == 1

    for process in live.cluster().processes:
        log, line = (
            Path(process.data) / "log",
            "access control is off: every client that has a certificate of the CA may",
        )
        until(partial(has_once, log, line), seconds=20)

    # The page serves browsers on this machine, but not other sites' pages in them.
    assert page_status(live, ca) == 200
    assert page_status(live, ca, Host="evil.example") == 421
    assert page_status(live, ca, Origin="https://evil.example") == 403

    # Access control needs an admin who can log in: root has no token, and the request is not from root.
    assert (
        shardkv(guest, "admin", "user", "add", "root", "--role", "admin", "--certificate-only").returncode == 0
    )
    assert (
        shardkv(guest, "admin", "user", "add", "ann", "--role", "read-write", "--certificate-only").returncode
        == 0
    )
    refused = shardkv(guest, "admin", "access", "enable")
    assert refused.returncode == 1 and "root has no token" in refused.stderr, refused.stderr
    assert json.loads(shardkv(guest, "admin", "user", "list", "-o", "json").stdout)["enabled"] is False
    enabled = shardkv(root, "admin", "access", "enable")
    assert enabled.returncode == 0, enabled.stderr
    assert page_status(live, ca) == 401

    # gRPC authenticates users by their certificates, and ann's sequence numbers are separate from root's.
    identity = pb.Identity(session=SESSION, seq=1)
    with ShardClerk(live.controllers, timeout=10, tls=ann) as clerk:
        put(live, ann, b"by-ann", b"1", identity)
        put(live, root, b"by-root", b"2", identity)
        assert clerk.cas("by-ann", "1", "later")
        put(live, ann, b"by-ann", b"1", identity)
        assert clerk.get("by-ann") == b"later", "a retry gets its reply, and is not applied again"
        assert clerk.get("by-root") == b"2", "sessions of different users are separate, even with equal numbers"
    with pytest.raises(grpc.RpcError) as denied:
        put(live, guest, b"by-guest", b"3", pb.Identity())
    assert denied.value.code() is grpc.StatusCode.PERMISSION_DENIED

    # A document that is nested too deep is rejected, and the process keeps running.
    async def ask(address: str) -> tuple[Code, bytes]:
        dialer = TcpDialer(tls=root)
        try:
            return parse_reply(await dialer.call(address, "raft.members", b"[" * 100_000, 10.0))
        finally:
            await dialer.close()

    for process in live.cluster().processes:
        code, why = asyncio.run(ask(process.address))
        assert code is not Code.OK and b"deep" in why, (code, why)
        assert process.running

    # Two clerks have the same session id, and the first write of each is applied.
    begin = ClerkCore.__init__

    def begin_alike(core: ClerkCore, *arguments: object, **options: object) -> None:
        begin(core, *arguments, **options)  # type: ignore[arg-type]
        core.operations._clerk_id = SESSION

    monkeypatch.setattr(ClerkCore, "__init__", begin_alike)
    added = shardkv(root, "admin", "user", "add", "bob", "--role", "read-write")
    bob = Login("bob", added.stdout.strip())
    with (
        ShardClerk(live.controllers, timeout=10, tls=ann) as one,
        ShardClerk(live.controllers, timeout=10, tls=guest, login=bob) as other,
    ):
        one.put("from-one", "1")
        other.put("from-other", "2")
        assert other.get("from-one") == b"1" and other.get("from-other") == b"2"
