"""TLS files that change while processes run: they are reloaded without a restart, rejected if broken, and
warned about before they expire.
"""

import asyncio
import json
import os
import signal
import socket
import ssl
import time
import urllib.request
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509

from bench.live import LiveCluster, attempt, free_port_base
from shardkv.client import ShardClerk, ShardKVError, Tls
from shardkv.wire.security.tls import BadCertificate, TlsFiles
from shardkv_ops.local.processes import Process
from tests.helpers.waiting import until
from tests.wire.certificates import certify, flags, serial_of, signed_again, write_revocations

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Tls:
    tls = certify(tmp_path_factory.mktemp("ca"), "node")
    revocations = tls.ca.parent / "revoked.pem"
    write_revocations(revocations, tls.ca.parent)
    return Tls(tls.cert, tls.key, tls.ca, revocations)


@pytest.fixture(scope="module")
def live(node: Tls) -> Iterator[LiveCluster]:
    options = {"tls_cert": node.cert, "tls_key": node.key, "tls_ca": node.ca, "tls_crl": node.crl}
    metrics = free_port_base() + 20
    with LiveCluster(groups=1, replicas=3, controllers=1, shards=2, metrics_port=metrics, **options) as cluster:
        yield cluster


@pytest.fixture
def group(live: LiveCluster) -> Process:
    return next(process for process in live.cluster().processes if process.role == "group")


def shown_by(process: Process, tls: Tls) -> int:
    """The serial number of the certificate that the process shows to a new connection."""
    host, _, port = process.address.rpartition(":")
    with (
        socket.create_connection((host, int(port)), timeout=10) as plain,
        tls.client().wrap_socket(plain, server_hostname=host) as connection,
    ):
        der = connection.getpeercert(binary_form=True)
        assert der is not None
        return x509.load_der_x509_certificate(der).serial_number


def status_lines(live: LiveCluster, tls: Tls) -> str:
    return live.run("admin", "status", *flags(tls))


def metric(process: Process, name: str) -> float:
    text = urllib.request.urlopen(f"http://{process.metrics}/metrics", timeout=10).read().decode()
    return next(float(line.split()[1]) for line in text.splitlines() if line.split(" ")[0] == name)


def audit_of(process: Process, **fields: object) -> list[dict[str, Any]]:
    lines = (Path(process.data) / "audit.log").read_text().splitlines()
    return [line for line in map(json.loads, lines) if fields.items() <= line.items()]


def test_a_renewed_certificate_is_used_by_new_connections_without_a_restart(
    live: LiveCluster, node: Tls, group: Process
) -> None:
    processes = live.cluster().processes
    with ShardClerk(live.controllers, tls=node) as clerk:
        clerk.put("k", "before")
        before = shown_by(group, node)
        soon = signed_again(node, days=10)
        node.cert.write_bytes(soon)
        for process in processes:  # One process is signalled, and the others poll their files.
            if process is processes[0]:
                os.kill(process.pid, signal.SIGHUP)
        until(lambda: all(shown_by(process, node) == serial_of(node.cert) for process in processes), seconds=20)
        assert shown_by(group, node) != before
        assert clerk.get("k") == b"before"
        clerk.put("k", "after")
    assert all(process.running for process in live.cluster().processes), "SIGHUP stops no process"
    assert "TLS certificate or its CA that expires in 10 days" in status_lines(live, node).replace(
        " 9 days", " 10 days"
    )
    left = metric(group, "shardkv_certificate_expiry_time_seconds") - time.time()
    assert 9 * 86_400 < left <= 10 * 86_400
    assert audit_of(group, kind="certificate", allowed=True)
    # Replicas of the group dial each other with it, too: after a restart of one they are three again.
    live.cluster().kill(group)
    live.up()
    with ShardClerk(live.controllers, tls=node) as clerk:
        assert clerk.get("k") == b"after"


def test_unusable_files_change_nothing_and_are_reported(live: LiveCluster, node: Tls, group: Process) -> None:
    good, serial = node.cert.read_bytes(), serial_of(node.cert)
    another = certify(node.ca.parent, "another")
    app = certify(node.ca.parent, "reader")
    reader = Tls(app.cert, app.key, app.ca, node.crl)
    node.cert.write_bytes(another.cert.read_bytes())  # This certificate belongs to another key.
    os.kill(group.pid, signal.SIGHUP)
    # The status may name another process that has polled its files, and a thread writes the audit log.
    until(lambda: audit_of(group, kind="certificate", allowed=False), seconds=20)
    until(lambda: "cannot use its new TLS files" in status_lines(live, reader), seconds=20)
    assert shown_by(group, reader) == serial
    assert metric(group, "shardkv_certificate_files_broken") == 1
    (refused,) = audit_of(group, kind="certificate", allowed=False)[-1:]
    assert "node.pem" in refused["why"]
    node.cert.write_bytes(good)
    os.kill(group.pid, signal.SIGHUP)
    until(lambda: metric(group, "shardkv_certificate_files_broken") == 0, seconds=20)


def test_a_revoked_certificate_is_of_no_use_at_once(live: LiveCluster, node: Tls, group: Process) -> None:
    app = certify(node.ca.parent, "app")
    assert node.crl is not None
    tls = Tls(app.cert, app.key, app.ca)
    with ShardClerk(live.controllers, timeout=5, tls=tls) as clerk:
        clerk.put("k", "mine")
        write_revocations(node.crl, node.ca.parent, serial_of(app.cert))
        for process in live.cluster().processes:
            os.kill(process.pid, signal.SIGHUP)

        def refused() -> bool:
            try:
                clerk.get("k")
            except ShardKVError:
                return True
            return False

        until(refused, seconds=20)  # This also holds on the streams that were already open.
    until(
        lambda: any(
            "revoked" in line["why"]
            for process in live.cluster().processes
            for line in audit_of(process, kind="tls", allowed=False)
        ),
        seconds=20,
    )
    with ShardClerk(live.controllers, timeout=20, tls=node) as clerk:
        assert clerk.get("k") == b"mine", "other clients keep working"


def test_a_session_is_not_resumed(node: Tls, group: Process) -> None:
    """So every connection shows a certificate that is valid and not revoked at that moment."""
    host, _, port = group.address.rpartition(":")
    context, session = node.client(), None
    for _ in range(2):
        with (
            socket.create_connection((host, int(port)), timeout=10) as plain,
            context.wrap_socket(plain, server_hostname=host, session=session) as connection,
        ):
            connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes(3) + b"\x04" + bytes(5))
            connection.recv(1000)  # Session tickets would arrive before this.
            assert not connection.session_reused
            session = connection.session
            assert session is None or not session.has_ticket


def test_a_client_reports_why_the_server_may_have_closed_its_connection(live: LiveCluster, node: Tls) -> None:
    app = certify(node.ca.parent, "late")
    app.cert.write_bytes(signed_again(app, days=-0.5))
    expired = attempt(live, "get", "k", "--timeout", "2", *flags(app))
    assert expired.returncode == 3 and "our certificate may have expired or be revoked" in expired.stderr
    plain = attempt(live, "get", "k", "--timeout", "2")
    assert plain.returncode == 3 and "it may use TLS" in plain.stderr


def test_an_unusable_revocation_list_is_rejected_by_name(node: Tls, tmp_path: Path) -> None:
    wrong = tmp_path / "list.pem"
    wrong.write_text("-----BEGIN X509 CRL-----\nAAAA\n-----END X509 CRL-----\n")
    with pytest.raises(BadCertificate, match=r"list\.pem"):
        TlsFiles(Tls(node.cert, node.key, node.ca, wrong))
    with pytest.raises(BadCertificate, match=r"list\.gone"):
        TlsFiles(Tls(node.cert, node.key, node.ca, tmp_path / "list.gone"))
    assert isinstance(TlsFiles(node).server(), ssl.SSLContext)


def test_a_revocation_list_that_would_block_all_connections_is_not_used(tmp_path):
    ours, other = certify(tmp_path / "ours", "node"), certify(tmp_path / "other", "node")
    listed = tmp_path / "list.pem"
    write_revocations(listed, ours.ca.parent)
    files, ended = TlsFiles(Tls(ours.cert, ours.key, ours.ca, listed)), []
    files.on_revocations = lambda: ended.append("every connection")
    for directory, days, why in (
        (other.ca.parent, 7, "the CA that signed"),
        (ours.ca.parent, -1, "it has expired on"),
    ):
        write_revocations(listed, directory, days=days)
        asyncio.run(files.reload_if_changed())
        assert why in files.problem and not files.reloads and not ended
    write_revocations(listed, ours.ca.parent, 7)
    asyncio.run(files.reload_if_changed())
    assert not files.problem and files.reloads == 1 and ended == ["every connection"]


def test_a_process_reports_at_startup_that_its_revocation_list_has_expired(tmp_path, caplog):
    """No handshake succeeds with it, and nothing else shows the operator why."""
    ours = certify(tmp_path, "node")
    listed = tmp_path / "list.pem"
    write_revocations(listed, ours.ca.parent, days=-1)
    with suppress(TimeoutError):
        asyncio.run(asyncio.wait_for(TlsFiles(Tls(ours.cert, ours.key, ours.ca, listed)).watch(), 0.2))
    assert f"the revocation list {listed} has EXPIRED on" in caplog.text


def test_a_warning_about_the_certificate_hides_none_about_the_revocation_list(tmp_path, caplog, monkeypatch):
    """A certificate is warned about for a month, and lists that live for a day run out in it."""
    ours = certify(tmp_path, "node")
    ours.cert.write_bytes(signed_again(ours, days=20))
    listed = tmp_path / "list.pem"
    write_revocations(listed, ours.ca.parent, days=3.5)
    monkeypatch.setattr("shardkv.wire.security.tls.POLL_SECONDS", 0.01)

    async def scenario():
        watching = asyncio.create_task(TlsFiles(Tls(ours.cert, ours.key, ours.ca, listed)).watch())
        while "the TLS certificate or its CA expires on" not in caplog.text:
            await asyncio.sleep(0)
        assert "revocation list" not in caplog.text
        almost_a_day_later = time.time() + 23 * 3600
        monkeypatch.setattr(time, "time", lambda: almost_a_day_later)
        async with asyncio.timeout(10):
            while f"the revocation list {listed} expires on" not in caplog.text:
                await asyncio.sleep(0)
        watching.cancel()

    asyncio.run(scenario())
    assert caplog.text.count("certificate or its CA expires") == 1


def test_a_certificate_that_no_peer_would_trust_is_not_used(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The files of another CA match each other, but cut each process off from all others."""
    ours, other = certify(tmp_path / "ours", "node"), certify(tmp_path / "other", "node")
    ours.cert.write_bytes(signed_again(ours, days=-0.5))
    files = TlsFiles(ours)  # A process starts anyway, because its clock may be wrong.
    with suppress(TimeoutError):
        asyncio.run(asyncio.wait_for(files.watch(), 0.5))
    assert "the TLS certificate or its CA has EXPIRED on" in caplog.text
    ours.key.write_bytes(other.key.read_bytes())
    ours.cert.write_bytes(other.cert.read_bytes())
    asyncio.run(files.reload_if_changed())
    assert files.reloads == 0 and f"no CA in {ours.ca} has signed it" in files.problem
    ours.ca.write_bytes(other.ca.read_bytes())
    asyncio.run(files.reload_if_changed())
    assert files.reloads == 1 and not files.problem, "nobody accepts the expired files anyway"
