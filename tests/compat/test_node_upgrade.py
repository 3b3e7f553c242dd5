"""A rolling upgrade of nodes from recent releases, with TLS, access control, and clerks of both versions."""

import json
import os
import subprocess
import sys
import time
from contextlib import ExitStack

import pytest

from shardkv.process.local_cluster import free_port_base
from shardkv.testing import SHARDKV
from shardkv.wire.kv.features import LEVEL
from tests.check.sources import ROOT
from tests.compat.releases import code_of, run_with
from tests.helpers.refusals import assert_refused
from tests.helpers.waiting import until
from tests.node.workload import KEYS

PORTS = 23  # A node with one slot has this many.
NODE_FILES = ["--tls-cert", "pki/127.0.0.1/node.pem", "--tls-key", "pki/127.0.0.1/node.key"]


class Nodes:
    """Four nodes on this machine. A `version` is the environment that selects a release."""

    def __init__(self, directory, stack):
        first = free_port_base(4 * PORTS)
        self.addresses = [f"127.0.0.1:{first + n * PORTS}" for n in range(4)]
        self._directory, self._stack, self._running, self._workloads = directory, stack, {}, {}
        self._admin = {
            "SHARDKV_CONTROLLERS": ",".join(self.addresses[:3]),
            "SHARDKV_TLS_CERT": "pki/root.pem",
            "SHARDKV_TLS_KEY": "pki/root.key",
            "SHARDKV_TLS_CA": "pki/ca.pem",
        }

    def _spawn(self, command, variables, **options):
        process = self._stack.enter_context(
            subprocess.Popen(command, cwd=self._directory, env=variables, **options)
        )
        self._stack.callback(process.kill)
        return process

    def run(self, version, *words, check=True):
        variables = version if words[0] == "certs" else version | self._admin
        done = subprocess.run(
            [*SHARDKV, *words], cwd=self._directory, env=variables, capture_output=True, text=True, timeout=130
        )
        assert not (check and done.returncode), done
        return done

    def start(self, n, version):
        options = f"--address 127.0.0.1 --port {self.addresses[n].split(':')[1]} --slots 1 --data data-{n}"
        options += f" --join {self._admin['SHARDKV_CONTROLLERS']} --tls-ca pki/ca.pem"
        self._running[n] = self._spawn([*SHARDKV, "node", *options.split(), *NODE_FILES], version)

    def found(self, version):
        """Create a cluster of three nodes."""
        self.run(version, "certs", "pki", "--node", "127.0.0.1")
        self.run(version, "certs", "pki", "--client", "--name", "root")
        for n in range(3):
            self.start(n, version)
        self.run(version, "init", "--admin", "root", *NODE_FILES)

    def restart(self, n, version, commands):
        """Follow "How to upgrade" of docs/upgrading.md, with the commands of the version `commands`."""
        can_stop = "admin", "node", "can-stop", self.addresses[n]
        until(lambda: not self.run(commands, *can_stop, check=False).returncode, seconds=90)
        self._running[n].terminate()
        assert self._running[n].wait(60) == 0
        self.start(n, version)
        self.wait_for_writes()

    def readiness(self, version, n):
        return self.run(version, "health", self.addresses[n], "--ready", check=False)

    def start_workload(self, name, version):
        (progress := self._directory / name).touch()
        command = [sys.executable, "-P", ROOT / "tests/node/workload.py", progress, name]
        self._workloads[progress] = self._spawn(command, version | self._admin, stdin=subprocess.PIPE)
        self.wait_for_writes()

    def wait_for_writes(self):
        """Wait until each workload has written to all of its keys once more."""
        wanted = {progress: progress.stat().st_size + len(KEYS) + 1 for progress in self._workloads}
        for progress, workload in self._workloads.items():
            while progress.stat().st_size < wanted[progress]:
                assert workload.poll() is None
                time.sleep(0.05)

    def finish_workloads(self):
        for workload in self._workloads.values():
            workload.stdin.close()
            assert workload.wait(60) == 0

    def settled_status(self, version, nodes):
        status = {}

        def is_settled():
            status.update(json.loads(self.run(version, "status", "-o", "json").stdout))
            is_complete = [node["state"] for node in status["nodes"]] == ["active"] * nodes
            return is_complete and not (status["problems"] or status["planner"]["doing"])

        until(
            is_settled, seconds=90, describe=lambda: [status[key] for key in ("problems", "planner", "nodes")]
        )
        return status


def placement(status):
    return {node["id"]: node["replicas"] for node in status["nodes"]}


def group_levels(status):
    """For each replica of a group, its feature level, and the newest one that it supports."""
    replicas = [replica for group in status["groups"].values() for replica in group.values()]
    return [(replica["level"], replica["knows_level"]) for replica in replicas]


@pytest.mark.processes
@pytest.mark.timeout(400)
@pytest.mark.usefixtures("replicas_from_nursery")
@pytest.mark.parametrize("release", ["0.17"])
def test_nodes_are_upgraded_and_rolled_back_under_load(release, tmp_path, tmp_path_factory):
    new = dict(os.environ)
    old_code = code_of(release, tmp_path_factory)
    old = new | {"PYTHONPATH": str(old_code)}
    imported = run_with(old_code, [sys.executable, "-P", "-c", "import shardkv; print(shardkv.__file__)"])
    assert imported.stdout.startswith(str(old_code)), "the old code is not in use"
    with ExitStack() as stack:
        nodes = Nodes(tmp_path, stack)
        nodes.found(old)
        nodes.start_workload("old", old)
        nodes.start_workload("new", new)
        before = placement(nodes.settled_status(new, 3))

        if release == "0.7.1":
            # Such a node serves no health check at its own port, so it cannot be told from one that is down.
            assert_refused(nodes.readiness(new, 0), 3, "does not answer")
        elif release == "0.8":
            assert_refused(nodes.readiness(new, 0), 1, "needs release 0.9")
        else:
            until(lambda: not nodes.readiness(new, 0).returncode, seconds=90)
        for n in range(3):
            nodes.restart(n, new, commands=new if n % 2 else old)
            # At first, the leaders of the group and of the controllers still run the old release.
            until(lambda n=n: not nodes.readiness(new, n).returncode, seconds=90)
        assert placement(nodes.settled_status(old, 3)) == before, "the upgrade has replaced a replica"
        assert placement(nodes.settled_status(new, 3)) == before

        # One node is rolled back. In the mixed cluster, a controller and a replica then move to an old node.
        nodes.start(3, old)
        nodes.restart(0, old, commands=new)
        nodes.settled_status(new, 4)
        nodes.run(old, "admin", "node", "decommission", nodes.addresses[1], "--wait")
        assert [len(node["replicas"]) for node in nodes.settled_status(new, 3)["nodes"]] == [2, 2, 2]
        nodes.wait_for_writes()
        nodes.finish_workloads()


@pytest.mark.processes
@pytest.mark.timeout(400)
@pytest.mark.usefixtures("replicas_from_nursery")
def test_the_level_rises_only_on_request_after_an_upgrade_a_rollback_and_another_upgrade(
    tmp_path, tmp_path_factory
):
    new = dict(os.environ)
    old = new | {"PYTHONPATH": str(code_of("0.17", tmp_path_factory))}
    with ExitStack() as stack:
        nodes = Nodes(tmp_path, stack)
        nodes.found(old)
        nodes.start_workload("old", old)
        nodes.start_workload("new", new)
        (old_level, _), *_ = group_levels(nodes.settled_status(old, 3))
        assert old_level < LEVEL

        for version, supported in (new, LEVEL), (old, old_level), (new, LEVEL):
            for n in range(3):
                nodes.restart(n, version, commands=version)
            assert group_levels(nodes.settled_status(version, 3)) == [(old_level, supported)] * 3

        nodes.run(new, "admin", "raise-level")
        nodes.run(new, "admin", "raise-level", "0")
        until(lambda: group_levels(nodes.settled_status(new, 3)) == [(LEVEL, LEVEL)] * 3)
        nodes.restart(0, new, commands=new)
        nodes.settled_status(new, 3)
        nodes.run(new, "admin", "check")
        nodes.finish_workloads()
