"""Real nodes with TLS: revocations keep a retired node and a user out, whatever restarts or is lost."""

import asyncio
import json
import shutil
import signal
import socket
import ssl
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from shardkv.access.accounts import ACCOUNTS_MAGIC, ACCOUNTS_VERSION
from shardkv.shardctrler.access.accounts import Accounts
from shardkv.testing import SHARDKV
from shardkv.wire.calls import Unreachable
from shardkv.wire.rpc.dialer import TcpDialer
from shardkv.wire.security.auth import Login
from shardkv.wire.util.checked_file import unpack_file
from shardkv_ops.local.ports import free_port_base
from shardkv_ops.observe.collecting.node_reports import fetch_node_report
from tests.helpers.waiting import until
from tests.ops.cli.commands import forget
from tests.ops.node.command_line import assert_fails, files, run, succeed, tls
from tests.ops.node.processes import PORTS, kill_with_children

pytestmark = [
    pytest.mark.processes,
    pytest.mark.usefixtures("replicas_from_nursery"),
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux has all of 127/8 on loopback"),
]

*FOUNDERS, RETIRED = [f"127.0.66.{n}" for n in range(1, 5)]
FIRST = FOUNDERS[0]


def connects(address, name, login=None):
    async def call():
        dialer = TcpDialer(tls=tls(name), login=login)
        try:
            return bool(await dialer.call(address, "ctl.query", b"", 10.0))
        except Unreachable:
            return False
        finally:
            await dialer.close()

    return asyncio.run(call())


def open_grpc(address, name):
    """An HTTP/2 connection to which the gRPC server has replied."""
    host, port = address.split(":")
    connection = (
        tls(name).client().wrap_socket(socket.create_connection((host, port), 30), server_hostname=host)
    )
    connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes(3) + b"\4" + bytes(5))
    assert connection.recv(4096)
    return connection


@pytest.mark.timeout(240)
def test_a_retired_node_cannot_rejoin_with_its_overwritten_certificate(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    port = free_port_base(PORTS + 1)
    first = f"{FIRST}:{port}"
    join = ",".join(f"{host}:{port}" for host in FOUNDERS)
    admin, as_node = (f"--controllers {first} {files(name)}" for name in ("pki/root", f"pki/{FIRST}/node"))
    succeed(f"certs pki --node {','.join(FOUNDERS)},{RETIRED}")
    for user in ("root", "app"):
        succeed(f"certs pki --client --name {user}")
    shutil.copytree("pki", "old")
    shutil.rmtree("pki/issued")  # An older release has kept no records.
    succeed(f"certs pki --node {RETIRED}")
    succeed("certs pki --client --name app")

    def nodes():
        return json.loads(succeed(f"admin node list {admin} -o json"))["nodes"]

    def replica(gid):
        status = json.loads(run(f"admin status {admin} -o json").stdout)
        return min(status["groups"][str(gid)] if gid else status["controllers"])

    def rejections(data):
        return sum(log.read_text().count("its certificate is revoked") for log in Path(data).rglob("audit.log"))

    with ExitStack() as stack:
        stack.callback(forget)

        def start(host, data, pki="pki"):
            line = f"node --address {host} --port {port} --join {join} --data {data} --slots 1 --no-metrics"
            arguments = f"{line} {files(f'{pki}/{host}/node')}".split()
            node = stack.enter_context(subprocess.Popen([*SHARDKV, *arguments]))
            stack.callback(lambda: node.poll() is None and kill_with_children(node.pid))
            return node

        def stop(*stopping):
            for node in stopping:
                node.terminate()
            for node in stopping:
                node.wait()

        def start_founders(hosts=FOUNDERS):
            return [start(host, f"data/{host}") for host in hosts]

        Path("data").mkdir()
        founders = start_founders()
        succeed(f"init {as_node} --admin root")
        succeed(f"admin node pause {admin}")
        token = Login("app", succeed(f"admin user add app --role read-write {admin}").strip())
        retired = start(RETIRED, "retired", "old")
        until(lambda: len(nodes()) == 4)
        assert_fails(f"admin revoke pki --node {FIRST} {admin}", "would be locked out")
        assert_fails(f"admin revoke pki --for-user root {admin}", "no admin would have a certificate")
        succeed(f"admin node resume {admin}")

        # A node knows under which hosts it is dialled, and its own problems reach the status.
        assert FIRST in dialled_hosts(first)
        broken = Path(f"old/{RETIRED}/node.pem")
        intact = broken.read_bytes()
        shutil.copy(f"old/{FIRST}/node.pem", broken)
        retired.send_signal(signal.SIGHUP)
        until(lambda: "cannot use its new TLS files" in str([each["problems"] for each in nodes()]))
        broken.write_bytes(intact)

        # The command ends although it loses its own certificate.
        as_retired = f"--controllers {first} {files(f'old/{RETIRED}/node')}"
        advice = succeed(f"admin node decommission {RETIRED} --wait {as_retired}").split("`")[1]
        assert len(json.loads(Path("pki/revoked.json").read_text())) == 1
        assert "revoked 1 certificate, and found 1 revoked" in succeed(
            f"{advice.removeprefix('shardkv ')} {admin}"
        )
        assert "2 revoked already" in succeed(f"{advice.removeprefix('shardkv ')} {admin}")
        stop(retired)
        before = rejections("data")
        retired = start(RETIRED, "rejoining", "old")
        until(lambda: rejections("data") > before or len(nodes()) > 3)
        assert len(nodes()) == 3
        stop(retired)

        ports = [first, replica(0), replica(1)]
        assert all(connects(address, "old/app", token) for address in ports)
        with open_grpc(replica(1), "old/app") as connection:
            assert "revoked 1 certificate" in succeed(f"admin revoke pki --for-user app --keep-newest {admin}")
            with suppress(ssl.SSLError, ConnectionError):
                while connection.recv(4096):
                    pass
        assert not any(connects(address, "old/app", token) for address in ports)
        assert all(connects(address, "pki/app", token) for address in ports)

        # Without a majority of the controllers, each process has only its stored copy.
        for copies in ("*/accounts", "*/controller-*/accounts", "*/group-*/accounts"):
            until(lambda copies=copies: stored_revocations(copies) == [3, 3, 3])
        stop(*founders)
        alone = start_founders([FIRST])
        until(lambda: all(connects(address, "pki/app", token) for address in (first, ports[2])))
        until(lambda: connects(ports[1], "pki/app"))
        assert not any(connects(address, "old/app", login) for address in ports for login in (token, None))

        stop(*alone)
        for directory in Path("data").glob("*/controller-*"):
            shutil.rmtree(directory)
        start_founders()
        succeed(f"init {as_node} --recover")
        controller = replica_of_controllers(first)
        until(lambda: connects(controller, f"pki/{FIRST}/node"))
        assert not connects(controller, f"old/{RETIRED}/node")
        until(lambda: run(f"admin rebuild-map --yes {as_node}").exit_code == 0)
        assert "has revoked 3 certificates" in succeed(f"admin revoke --list {admin}")


def stored_revocations(pattern):
    """The number of revocations in each of these files. A process enforces a revocation before it stores it."""
    contents = [file.read_bytes() for file in Path("data").glob(pattern)]
    return [
        len(Accounts.decode(unpack_file(ACCOUNTS_MAGIC, ACCOUNTS_VERSION, each)).revoked) for each in contents
    ]


def dialled_hosts(node):
    async def call():
        dialer = TcpDialer(tls=tls("pki/root"))
        try:
            return (await fetch_node_report(dialer, node, 10.0)).dialled_hosts
        finally:
            await dialer.close()

    return asyncio.run(call())


def replica_of_controllers(node):
    async def call():
        dialer = TcpDialer(tls=tls("pki/root"))
        try:
            return (await dialer.call(node, "ctl.query", b"", 10.0))[1:].decode()
        finally:
            await dialer.close()

    return asyncio.run(call())
