"""Real nodes with TLS: the majority is lost, recovered and revoked, and then returns."""

import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest

from shardkv import ShardClerk, ShardKVError
from shardkv.client.internal_driver import dialer_of
from shardkv.testing import SHARDKV
from shardkv_ops.local.ports import free_port_base
from tests.helpers.waiting import until
from tests.ops.node.command_line import assert_fails, elsewhere, files, run, succeed, tls  # noqa: F401
from tests.ops.node.processes import (
    PORTS,
    kill_with_children,
)

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux has all of 127/8 on loopback"),
]

SURVIVOR, *LOST = HOSTS = [f"127.0.67.{n}" for n in range(1, 4)]


class Nodes:
    def __init__(self, stack):
        self._stack, self.port = stack, free_port_base(PORTS)
        self.addresses = [f"{host}:{self.port}" for host in HOSTS]
        self.processes = {}

    def start(self, host):
        options = f"--address {host} --port {self.port} --slots 1 --no-metrics --data {host} --reserve-mb 32"
        options += f" --join {','.join(self.addresses)} {files(f'installed/{host}/node')}"
        process = self._stack.enter_context(subprocess.Popen([*SHARDKV, "node", *options.split()]))
        self._stack.callback(self.kill, host)
        self.processes[host] = process

    def kill(self, host):
        if host in self.processes:
            process = self.processes.pop(host)
            kill_with_children(process.pid)
            process.wait()

    def replicas(self, host):
        return psutil.Process(self.processes[host].pid).children()

    def run(self, line, login="pki/root"):
        return run(f"{line} --controllers {self.addresses[0]} {files(login)}")


def directories(host):
    return sorted(file.parent for file in Path(host).glob("*/identity.json"))


def is_marked(host):
    return all((directory / "abandoned").exists() for directory in directories(host))


@pytest.mark.timeout(300)
def test_revoked_old_machines_stay_stopped_until_an_operator_reinstates_them():
    succeed(f"certs pki --node {','.join(HOSTS)}")
    succeed("certs pki --client --name root")
    for host in HOSTS:  # `admin revoke` updates the folders in `pki`, but not the copies on the machines.
        shutil.copytree(f"pki/{host}", f"installed/{host}")
    as_node = f"pki/{SURVIVOR}/node"
    with ExitStack() as stack:
        nodes = Nodes(stack)
        for host in HOSTS:
            nodes.start(host)
        until(lambda: nodes.run("init --admin root", as_node).exit_code == 0)
        until(lambda: nodes.run("put key old").exit_code == 0)
        until(lambda: nodes.run(f"admin node can-stop {nodes.addresses[1]}").exit_code == 0)
        for host in LOST:
            nodes.kill(host)
        recover = "recover {} {} --writes-may-be-lost"
        until(lambda: run(recover.format(*directories(SURVIVOR))).exit_code == 0)
        until(lambda: nodes.run("admin rebuild-map --yes", as_node).exit_code == 0)
        assert nodes.run(f"admin revoke pki --node {','.join(LOST)} --force").exit_code == 0
        clerk = stack.enter_context(ShardClerk(nodes.addresses, 30.0, tls=tls("pki/root")))
        clerk.put("key", "new")

        for host in LOST:
            nodes.start(host)
        until(lambda: all(map(is_marked, LOST)))
        reports = [f"! node {address} has returned with replicas" for address in nodes.addresses[1:]]
        until(lambda: all(map(nodes.run("status").stdout.__contains__, reports)))
        assert not any(map(nodes.replicas, LOST))
        assert_fails(recover.format(*directories(LOST[0])), "an earlier recovery has abandoned this replica")

        # The survivor is lost too, and the operator goes back to the old data.
        nodes.kill(SURVIVOR)
        for directory in (each for host in LOST for each in directories(host)):
            (directory / "reinstated").touch()
        with ShardClerk(nodes.addresses, 60.0, tls=tls("pki/root")) as new_clerk:
            assert new_clerk.get("key") == b"old"
            founding = dialer_of(new_clerk).founding
            assert founding.abandoned.reinstated(founding.value), "it would believe the former survivor"
        with pytest.raises(ShardKVError):
            clerk.get("key", timeout=3.0)
        with pytest.raises(ShardKVError):
            clerk.put("key", "lost", timeout=3.0)
