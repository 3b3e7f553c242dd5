"""Real nodes with TLS and access control: their readiness, and the checks of a load balancer."""

import re
import shutil
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from shardkv.cli import probe
from shardkv.process.local_cluster import free_port_base
from shardkv.testing import SHARDKV
from tests.node.test_loopback import PORTS, run, until

pytestmark = [pytest.mark.processes, pytest.mark.timeout(240)]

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


def test_an_emptied_node_is_ready_only_after_the_command_that_status_names(nodes):
    nodes.stop(2)
    shutil.rmtree("data-2")
    nodes.start(2)
    until(lambda: "another disk" in nodes.health(2).stderr)
    (command,) = re.findall(r"`shardkv (admin node decommission \w+)`", nodes.health(2).stderr)
    assert nodes.health(2, "--ready -o json").exit_code == 1
    assert nodes.health(2, "").stdout == "NO_REPLICAS\n"
    assert command in run(f"status {nodes.login}").output

    assert run(f"{command} {nodes.login}").exit_code == 0
    until(lambda: nodes.are_ready(2, 0, 1, 3))
    for address in nodes.addresses:
        assert run(f"admin node can-stop {address} {nodes.login}").exit_code == 0
