"""Mutual TLS on every connection: only callers with a certificate of the cluster's CA are accepted."""

import contextlib
import os
import socket
import ssl
import subprocess
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from bench.live import SHARDKV, LiveCluster, free_port_base
from shardkv import kv_pb2_grpc as kv_grpc
from shardkv import shardkv_pb2 as pb
from shardkv.client import BadCertificate, ShardClerk, Tls, Unavailable
from tests.helpers.refusals import assert_refused
from tests.wire.certificates import certify, flags
from tests.wire.raw_records import anonymous_hello

pytestmark = [pytest.mark.processes, pytest.mark.versions]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Tls:
    return certify(tmp_path_factory.mktemp("ca"), "node")


@pytest.fixture(scope="module")
def live(node: Tls) -> Iterator[LiveCluster]:
    options = {"tls_cert": node.cert, "tls_key": node.key, "tls_ca": node.ca}
    with LiveCluster(groups=2, replicas=3, controllers=1, shards=4, **options) as cluster:
        yield cluster


def shardkv(live: LiveCluster, *arguments: str) -> subprocess.CompletedProcess[str]:
    where = os.environ | {"SHARDKV_CONTROLLERS": ",".join(live.controllers)}
    return subprocess.run(
        [*SHARDKV, *arguments],
        env=where,
        cwd=live.directory,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


def test_certificates_pass_the_strict_checks_of_newer_pythons(node: Tls) -> None:
    """Since 3.13, `ssl.create_default_context` rejects certificates without the identifier of the authority's
    key.
    """
    strict = ssl.create_default_context(cafile=node.ca)
    strict.verify_flags |= ssl.VERIFY_X509_STRICT
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    server.load_cert_chain(node.cert, node.key)
    browser = strict.wrap_bio(to_client, to_server, server_hostname="localhost")
    serving = server.wrap_bio(to_server, to_client, server_side=True)
    for end in (browser, serving, browser):
        with contextlib.suppress(ssl.SSLWantReadError):
            end.do_handshake()
    assert browser.getpeercert()


def test_a_transaction_by_grpc_is_done_once_wherever_its_keys_lie(live: LiveCluster, node: Tls) -> None:
    """Without access control there is no token, so none may be required for keys in another group."""
    app = certify(node.ca.parent, "caller", options=["--client"])
    credentials = grpc.ssl_channel_credentials(
        app.ca.read_bytes(), private_key=app.key.read_bytes(), certificate_chain=app.cert.read_bytes()
    )
    groups = [process.address for process in live.cluster().processes if process.role == "group"]
    keys = [b"!", b"5", b"I", b"a", b"z"]
    for seq, chosen in enumerate((keys[:1], keys[-1:], keys), 1):
        add = [pb.TxnRequest.Write(key=key, add=1) for key in chosen]
        for address in groups:
            with grpc.secure_channel(address, credentials) as channel:
                request = pb.TxnRequest(write=add, identity=pb.Identity(session=b"s" * 16, seq=seq))
                assert kv_grpc.KVStub(channel).Txn(request, timeout=20).done
    with ShardClerk(live.controllers, tls=app) as clerk:
        assert clerk.multi_get(keys) == dict(zip(keys, (b"2", b"1", b"1", b"1", b"2"), strict=True))
        for key in keys:
            clerk.delete(key)


def test_clerks_and_commands_with_a_certificate_are_served(live: LiveCluster, node: Tls) -> None:
    app = certify(node.ca.parent, "app", options=["--client"])
    with ShardClerk(live.controllers, tls=app) as clerk:
        for number in range(200):
            clerk.put(f"{number:03d}", b"x" * 3000)
        assert len(list(clerk.scan())) >= 200
        assert clerk.get("007") == b"x" * 3000
    assert shardkv(live, "get", "007", *flags(app)).stdout.strip() == "x" * 3000
    moved = shardkv(live, "admin", "leave", "2", "--wait", *flags(app))
    assert moved.returncode == 0, moved.stderr
    assert shardkv(live, "bench", "--clients", "50", "--ops", "500", *flags(app)).returncode == 0
    assert shardkv(live, "verify", "--seconds", "0.5", "--yes", *flags(app)).returncode == 0


def test_a_caller_without_a_certificate_or_with_one_of_another_ca_is_rejected(
    live: LiveCluster, node: Tls, tmp_path: Path
) -> None:
    for outsider in (None, certify(tmp_path, "outsider")):
        with ShardClerk(live.controllers, timeout=1.0, tls=outsider) as clerk, pytest.raises(Unavailable):
            clerk.get("007")
    assert_refused(shardkv(live, "get", "007", "--timeout", "1"), 3, "it may use TLS")
    anonymous = ssl.create_default_context(cafile=str(node.ca))
    for process in live.cluster().processes:
        assert reply_to_hello(process.address, anonymous) == b""
        anonymous_no_more = ssl.create_default_context(cafile=str(node.ca))
        anonymous_no_more.load_cert_chain(node.cert, node.key)
        assert reply_to_hello(process.address, anonymous_no_more)[3] == 0, "the server sends its welcome"


def reply_to_hello(address: str, context: ssl.SSLContext) -> bytes:
    """The server's reply to a hello within TLS. It is empty if the server closes the connection."""
    host, _, port = address.rpartition(":")
    try:
        with (
            socket.create_connection((host, int(port)), timeout=10) as plain,
            context.wrap_socket(plain, server_hostname=host) as connection,
        ):
            connection.sendall(anonymous_hello())
            return connection.recv(1000)
    except OSError:
        return b""


def test_a_server_whose_certificate_is_for_another_host_is_not_trusted(node: Tls, tmp_path: Path) -> None:
    port = free_port_base(1)
    elsewhere = certify(node.ca.parent, "elsewhere", "db.example", options=["--group", "0"])
    serve = ["serve", "controller", "--id", "1", "--peers", f"127.0.0.1:{port}", "--data", str(tmp_path)]
    server = subprocess.Popen([*SHARDKV, *serve, *flags(elsewhere)], stderr=subprocess.PIPE, text=True)
    try:
        assert server.stderr is not None
        assert "with TLS" in server.stderr.readline()
        with (
            ShardClerk([f"127.0.0.1:{port}"], timeout=1.0, tls=node) as clerk,
            pytest.raises(Unavailable, match=r"127\.0\.0\.1"),
        ):
            clerk.get("k")
    finally:
        server.terminate()
        server.communicate(timeout=20)


def test_grpc_is_spoken_over_tls_on_the_same_port(live: LiveCluster, node: Tls) -> None:
    credentials = grpc.ssl_channel_credentials(
        node.ca.read_bytes(), private_key=node.key.read_bytes(), certificate_chain=node.cert.read_bytes()
    )
    answers = []
    for process in live.cluster().processes:
        if process.role == "group":
            with grpc.secure_channel(process.address, credentials) as channel:
                answers.append(kv_grpc.KVStub(channel).Get(pb.GetRequest(key=b"absent"), timeout=10).found)
    assert answers == [False] * 6, "every replica of both groups replies"


def test_invalid_tls_files_are_named_in_one_line(node: Tls, tmp_path: Path) -> None:
    with pytest.raises(BadCertificate, match=r"node\.key"):
        Tls(node.key, node.key, node.ca).client()
    with pytest.raises(BadCertificate, match=r"nothing\.pem"):
        Tls(node.cert, node.key, tmp_path / "nothing.pem").server()
    marked = tmp_path / "marked.pem"
    marked.write_text(node.cert.read_text(), "utf-16")
    with pytest.raises(BadCertificate, match=r"marked\.pem begins with a byte order mark"):
        Tls(marked, node.key, node.ca).server()
    port = free_port_base(1)
    wrong = Tls(node.cert, certify(tmp_path, "other").key, node.ca)
    serve = ["serve", "controller", "--id", "1", "--peers", f"127.0.0.1:{port}", "--data", str(tmp_path / "d")]
    done = subprocess.run(
        [*SHARDKV, *serve, *flags(wrong)], capture_output=True, text=True, timeout=30, check=False
    )
    assert done.returncode == 1 and done.stderr.splitlines()[-1].startswith("shardkv: certificate ")
    done = subprocess.run(
        [*SHARDKV, *serve, *flags(node)[:2]], capture_output=True, text=True, timeout=30, check=False
    )
    assert done.returncode == 2 and "--tls-key, --tls-ca" in done.stderr


def test_a_server_open_to_the_network_without_tls_logs_a_warning(tmp_path: Path) -> None:
    port = free_port_base(1)
    serve = ["serve", "controller", "--id", "1", "--peers", f"127.0.0.1:{port}", "--data", str(tmp_path)]
    server = subprocess.Popen(
        [*SHARDKV, *serve, "--listen", f"0.0.0.0:{port}", "--no-access-control"],
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        assert server.stderr is not None
        assert "WARNING" in (line := server.stderr.readline()) and "WITHOUT TLS" in line
        warning = next(line for line in server.stderr if "access control is off" in line)
        assert "WARNING" in warning and f"every client that reaches 0.0.0.0:{port}" in warning
    finally:
        server.terminate()
        server.communicate(timeout=20)


def test_a_key_is_readable_by_its_owner_alone(node: Tls) -> None:
    for key in node.ca.parent.glob("*.key"):
        assert key.stat().st_mode & 0o077 == 0, key
