"""Real nodes with TLS and access control: their readiness, and the checks of a load balancer."""

import re
import shutil
import signal
import socket
import subprocess
from contextlib import ExitStack
from pathlib import Path

import grpc
import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.kv_pb2_grpc import KVStub
from shardkv.testing import SHARDKV
from shardkv_ops.cli.operate import probe
from shardkv_ops.local.ports import free_port_base
from tests.check.sources import ROOT
from tests.helpers.refusals import assert_refused
from tests.helpers.waiting import until
from tests.ops.node.command_line import run
from tests.ops.node.processes import PORTS

pytestmark = [pytest.mark.processes, pytest.mark.timeout(240), pytest.mark.usefixtures("replicas_from_nursery")]

NODE_FILES = "--tls-cert pki/127.0.0.1/node.pem --tls-key pki/127.0.0.1/node.key --tls-ca pki/ca.pem"
ROOT_FILES = "--tls-cert pki/root.pem --tls-key pki/root.key --tls-ca pki/ca.pem"


class Nodes:
    """Three founders and a spare, in the current directory."""

    def __init__(self, stack):
        first = free_port_base(4 * PORTS)
        self.ports = [first + n * PORTS for n in range(4)]
        self.addresses = [f"127.0.0.1:{port}" for port in self.ports]
        self.login = f"--controllers {self.addresses[0]} {ROOT_FILES}"
        self._stack, self._processes = stack, {}

    def start(self, n):
        options = f"--address 127.0.0.1 --port {self.ports[n]} --join {','.join(self.addresses[:3])} --slots 1"
        command = [*SHARDKV, "node", *options.split(), "--data", f"data-{n}", *NODE_FILES.split()]
        self._processes[n] = self._stack.enter_context(subprocess.Popen(command))
        self._stack.callback(self._processes[n].kill)

    def stop(self, n):
        self._processes[n].terminate()
        assert self._processes[n].wait(30) == 0

    def send_signal(self, n, number):
        self._processes[n].send_signal(number)

    def health(self, n, options="--ready"):
        return run(f"health {self.addresses[n]} {options} {NODE_FILES}")

    def are_ready(self, *numbers):
        return all(self.health(n).exit_code == 0 for n in numbers)


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with ExitStack() as stack:
        stack.enter_context(pytest.MonkeyPatch.context()).chdir(tmp_path_factory.mktemp("nodes"))
        assert run("certs pki --node 127.0.0.1").exit_code == 0
        assert run("certs pki --client --name root").exit_code == 0
        nodes = Nodes(stack)
        for n in range(3):
            nodes.start(n)
        until(lambda: all("shardkv init" in nodes.health(n).stderr for n in range(3)))
        founded = run(f"init --admin root --controllers {nodes.addresses[0]} {NODE_FILES}")
        assert founded.exit_code == 0, founded.output
        until(lambda: nodes.are_ready(0, 1, 2))
        nodes.start(3)
        until(lambda: nodes.are_ready(3))
        yield nodes


def test_the_fast_path_probes_nodes_and_replicas_without_a_login(nodes, capsys):
    group, controller = (f"127.0.0.1:{nodes.ports[0] + offset}" for offset in (6, 3))
    for address in (*nodes.addresses, group, controller):
        assert probe.run([address, "--ready", *NODE_FILES.split()]) == 0
        assert capsys.readouterr().out == "READY\n"
    assert not [path for path in Path().glob("data-*/audit.log") if '"allowed": false' in path.read_text()]


def test_the_probes_pass_while_the_shared_files_are_unusable_and_fail_for_a_frozen_node(nodes, capsys):
    def exit_status(address, option, seconds=30):
        return probe.run([address, option, "--timeout", str(seconds), *NODE_FILES.split()])

    group = f"127.0.0.1:{nodes.ports[0] + 6}"
    until(lambda: nodes.health(0, "").stdout == "SERVING\n")
    assert nodes.health(3, "").stdout == "NO_REPLICAS\n"
    with ExitStack() as stack:
        Path("pki/127.0.0.1").rename("kept")
        stack.callback(Path("kept").rename, "pki/127.0.0.1")
        until(lambda: all("read the TLS files" in Path(f"data-{n}/audit.log").read_text() for n in range(4)))
        capsys.readouterr()
        for address in (nodes.addresses[0], nodes.addresses[3], group):
            assert exit_status(address, "--alive") == exit_status(address, "--ready") == 0
        assert capsys.readouterr().out == "SERVING\nREADY\nNO_REPLICAS\nREADY\nSERVING\nREADY\n"

        nodes.send_signal(3, signal.SIGSTOP)
        stack.callback(nodes.send_signal, 3, signal.SIGCONT)
        until(lambda: exit_status(nodes.addresses[3], "--alive", seconds=1) == 3)


def documented_haproxy(nodes, listening, terminates_tls):
    """The example of the page, with this cluster's addresses. With `terminates_tls`, it follows the text."""
    section = (ROOT / "docs/guide/grpc.md").read_text().partition("## Load balancers")[2]
    example = re.search(r"```text\n(.*?)```", section, re.DOTALL)[1]
    bind = server = ""
    if terminates_tls:
        tls = re.search(r"both need `(.*?)`", section)[1]
        for name, stem in (("server", "pki/127.0.0.1/node"), ("client", "pki/root")):
            Path(f"{name}.pem").write_text(Path(f"{stem}.pem").read_text() + Path(f"{stem}.key").read_text())
        bind, server = f"{tls} crt server.pem", f"{tls} crt client.pem ca-file pki/ca.pem"
    example = example.replace(":7400", f"fd@{listening.fileno()} {bind}", 1)
    # Each node has other ports here, and the spare is among the three servers.
    for host, port in zip("123", nodes.ports[1:], strict=True):
        example = example.replace(f"10.0.0.{host}:7400", f"127.0.0.1:{port} port {port + 1} {server}")
    return example


@pytest.mark.parametrize("terminates_tls", [False, True])
def test_the_documented_haproxy_sends_no_client_to_a_spare(nodes, terminates_tls):
    files = [Path("pki", name).read_bytes() for name in ("ca.pem", "root.key", "root.pem")]
    until(lambda: [nodes.health(n, "").stdout for n in (1, 2, 3)] == ["SERVING\n"] * 2 + ["NO_REPLICAS\n"])
    with ExitStack() as stack:
        listening = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        Path("haproxy.cfg").write_text(documented_haproxy(nodes, listening, terminates_tls))
        log = stack.enter_context(Path("haproxy.log").open("w"))
        command = ["haproxy", "-db", "-f", "haproxy.cfg"]
        haproxy = stack.enter_context(subprocess.Popen(command, pass_fds=[listening.fileno()], stderr=log))
        stack.callback(haproxy.kill)
        until(lambda: "shardkv/c is DOWN" in Path("haproxy.log").read_text() or haproxy.poll() is not None)
        assert "code: 503" in Path("haproxy.log").read_text()

        address, credentials = f"127.0.0.1:{listening.getsockname()[1]}", grpc.ssl_channel_credentials(*files)
        for _ in range(10):  # The channels stay open, so `leastconn` would prefer a server that closes them.
            own_connection = [("grpc.use_local_subchannel_pool", 1)]
            channel = stack.enter_context(grpc.secure_channel(address, credentials, own_connection))
            assert not KVStub(channel).Get(pb.GetRequest(key=b"absent"), timeout=30).found


def test_an_emptied_node_is_ready_only_after_the_command_that_status_names(nodes):
    nodes.stop(2)
    shutil.rmtree("data-2")
    nodes.start(2)
    until(lambda: "another disk" in nodes.health(2).stderr)
    (command,) = re.findall(r"`shardkv (admin node decommission \w+)`", nodes.health(2).stderr)
    assert_refused(nodes.health(2, "--ready -o json"), 1, "another disk")
    assert nodes.health(2, "").stdout == "NO_REPLICAS\n"
    assert command in run(f"status {nodes.login}").output

    assert run(f"{command} {nodes.login}").exit_code == 0
    until(lambda: nodes.are_ready(2, 0, 1, 3))
    for address in nodes.addresses:
        assert run(f"admin node can-stop {address} {nodes.login}").exit_code == 0
