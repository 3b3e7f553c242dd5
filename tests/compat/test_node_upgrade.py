"""Rolling upgrades of nodes from the last release, with TLS, access control, and clients of both versions."""

import json
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from threading import Event

import psutil
import pytest

from shardkv.shardctrler.features import LEVEL as CONTROLLER_LEVEL
from shardkv.shardctrler.features import MIN_LEVEL as CONTROLLER_MIN_LEVEL
from shardkv.testing import SHARDKV
from shardkv.wire.kv.features import LEVEL, MIN_LEVEL
from shardkv_ops.local.ports import free_port_base
from tests.check.sources import ROOT
from tests.compat.releases import LAST_RELEASE, code_of, run_with
from tests.harness import nursery
from tests.helpers.waiting import until
from tests.ops.node.workload import KEYS

PORTS = 23  # A node with one slot has this many.
NODE_FILES = ["--tls-cert", "pki/127.0.0.1/node.pem", "--tls-key", "pki/127.0.0.1/node.key"]
OLD_LEVELS = CONTROLLER_MIN_LEVEL, MIN_LEVEL
NEW_LEVELS = CONTROLLER_LEVEL, LEVEL
# With this `sitecustomize`, the hour before the rise is over at once.
SHORT_HOUR = """
from shardkv_ops.observe.diagnosing import levels
from shardkv_ops.process.cluster_wide import level_raiser
levels.PROBATION_SECONDS = level_raiser.POLL_SECONDS = 1.0
"""
# With this one, the last release founds a cluster at the levels that an upgraded one has.
LOW_LEVELS = """
from shardkv.shardctrler.server import ControllerServer
initialize = ControllerServer._initialize
def at_the_minimum_level(self):
    self._initial_settings.founder_level = self._initial_settings.level
    return initialize(self)
ControllerServer._initialize = at_the_minimum_level
"""

pytestmark = [pytest.mark.processes, pytest.mark.timeout(400), pytest.mark.usefixtures("replicas_from_nursery")]


class Nodes:
    """Four nodes on this machine. A `version` is the environment that selects a release."""

    def __init__(self, directory, stack):
        first = free_port_base(4 * PORTS + 1)
        self._proxy_port, self._is_over = first + 4 * PORTS, Event()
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
        """Follow "How to upgrade" of the manual, with the commands of the version `commands`."""
        can_stop = "admin", "node", "can-stop", self.addresses[n]
        until(lambda: not self.run(commands, *can_stop, check=False).returncode, seconds=90)
        self._running[n].terminate()
        assert self._running[n].wait(60) == 0
        self.start(n, version)
        self.wait_for_writes()

    def kill_replicas(self, n):
        """Kill the replicas of a node, and return the modules with which it has started their successors."""
        node = psutil.Process(self._running[n].pid)
        killed = node.children()
        for replica in killed:
            replica.kill()
        until(lambda: len(set(node.children()) - set(killed)) == len(killed), seconds=60)
        until(lambda: all("serve" in each.cmdline() for each in node.children()))
        return {each.cmdline()[3] for each in node.children()}

    def readiness(self, version, n):
        return self.run(version, "health", self.addresses[n], "--ready", check=False)

    def start_workload(self, name, version):
        (progress := self._directory / name).touch()
        command = [sys.executable, "-P", ROOT / "tests/ops/node/workload.py", progress, name]
        self._workloads[progress] = self._spawn(command, version | self._admin, stdin=subprocess.PIPE)
        self.wait_for_writes()

    def start_proxy_workload(self, version):
        """Count through a Redis proxy, without any retry."""
        import redis  # The quick tier lacks this package.

        added = self.run(version, "admin", "user", "add", "app", "--role", "read-write", "-o", "json")
        options = f"serve redis --port {self._proxy_port} --plaintext --timeout 60"
        options += " --tls-cert pki/redis.pem --tls-key pki/redis.key"
        self.run(version, "certs", "pki", "--redis")
        self._spawn([*SHARDKV, *options.split()], version | self._admin)
        login = {"username": "app", "password": json.loads(added.stdout)["token"]}
        client = redis.Redis(port=self._proxy_port, socket_timeout=70, retry=None, **login)
        self._stack.enter_context(client)

        def is_listening():
            with suppress(redis.ConnectionError):
                return client.ping()

        def count():
            total = 0
            while not self._is_over.wait(0.05):
                total += 1
                assert client.pipeline(transaction=False).incr("n").expire("n", 900).execute() == [total, True]
            return total

        until(is_listening)
        self._counting = self._stack.enter_context(ThreadPoolExecutor(1)).submit(count)
        self._stack.callback(self._is_over.set)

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
        self._is_over.set()
        assert self._counting.result(70) > 0

    def settled_status(self, version, nodes):
        status = {}

        def is_settled():
            status.update(json.loads(self.run(version, "status", "-o", "json", check=False).stdout))
            is_complete = [node["state"] for node in status["nodes"]] == ["active"] * nodes
            return is_complete and not (status["problems"] or status["planner"]["doing"])

        until(
            is_settled, seconds=90, describe=lambda: [status[key] for key in ("problems", "planner", "nodes")]
        )
        return status


def placement(status):
    return {node["id"]: node["replicas"] for node in status["nodes"]}


def levels_of(status):
    """The controllers' level, and that of each group."""
    return status["levels"]["controllers"], *status["levels"]["groups"].values()


def customized(version, directory, source):
    """The same version with this `sitecustomize`."""
    directory.mkdir()
    (directory / "sitecustomize.py").write_text(source)
    path = os.pathsep.join(filter(None, (str(directory), version.get("PYTHONPATH"))))
    nursery.add_release(path)
    return version | {"PYTHONPATH": path}


@pytest.fixture
def new():
    return dict(os.environ)


@pytest.fixture
def old(new, tmp_path_factory):
    code = code_of(LAST_RELEASE, tmp_path_factory)
    imported = run_with(code, [sys.executable, "-P", "-c", "import shardkv; print(shardkv.__file__)"])
    assert imported.stdout.startswith(str(code)), "the old code is not in use"
    return new | {"PYTHONPATH": str(code)}


@pytest.fixture
def nodes(tmp_path):
    with ExitStack() as stack:
        yield Nodes(tmp_path, stack)


def test_nodes_roll_back_within_the_hour_and_under_a_hold_and_otherwise_rise(nodes, old, new, tmp_path):
    hasty = customized(new, tmp_path / "short-hour", SHORT_HOUR)
    nodes.found(old)
    nodes.start_workload("old", old)
    nodes.start_workload("new", new)
    nodes.start_proxy_workload(old)
    before = placement(nodes.settled_status(new, 3))

    for n in range(3):
        assert nodes.run(new, "health", nodes.addresses[n], "--wait").stdout == "SERVING\n"
        nodes.restart(n, new, commands=new if n % 2 else old)
        # At first, the leaders of the group and of the controllers still run the old release.
        until(lambda n=n: not nodes.readiness(new, n).returncode, seconds=90)
    status = nodes.settled_status(new, 3)
    assert levels_of(status) == OLD_LEVELS and not status["levels"]["blockers"]
    assert 3000 < status["levels"]["probation_seconds"] <= 3600
    nodes.run(new, "backup", "create", "./backups")
    nodes.run(new, "backup", "archive", "./backups", "--once")
    for n in range(3):
        nodes.restart(n, old, commands=new)
        if n == 0:  # Controllers of both releases apply the hold, and then only old ones keep it.
            nodes.run(new, "admin", "raise-level", "--hold", "1d")
    nodes.run(old, "admin", "check")
    nodes.run(old, "backup", "verify", "./backups")
    nodes.run(old, "backup", "archive", "./backups", "--once")

    for n in range(3):
        nodes.restart(n, hasty, commands=old)
    status = nodes.settled_status(new, 3)
    assert levels_of(status) == OLD_LEVELS and 86_000 < status["levels"]["hold_seconds"] <= 86_400
    nodes.restart(0, old, commands=new)
    nodes.run(new, "admin", "raise-level", "--hold", "0")
    nodes.run(new, "admin", "check")
    status = nodes.settled_status(new, 3)
    # The controller blocks the rise. So do the node and its replica, if the groups have a new level.
    assert levels_of(status) == OLD_LEVELS and len(status["levels"]["blockers"]) == (
        3 if LEVEL > MIN_LEVEL else 1
    )
    nodes.restart(0, hasty, commands=new)
    until(lambda: levels_of(nodes.settled_status(new, 3)) == NEW_LEVELS)

    assert placement(nodes.settled_status(old, 3)) == before, "an upgrade has replaced a replica"
    nodes.wait_for_writes()
    nodes.run(new, "admin", "check")
    nodes.finish_workloads()


def test_a_running_node_survives_the_replacement_of_its_package_in_both_directions(nodes, old, new, tmp_path):
    installed = tmp_path / "installed"
    # No fork server knows this path, so each new process imports what is installed when it starts.
    version = new | {"PYTHONPATH": str(installed)}

    def install(code):
        (tmp_path / "next").symlink_to(code)
        (tmp_path / "next").replace(installed)

    install(old["PYTHONPATH"])
    nodes.found(version)
    nodes.start_workload("old", old)
    before = placement(nodes.settled_status(new, 3))

    install(ROOT)
    assert nodes.kill_replicas(0) == {"shardkv.cli.main"}
    nodes.settled_status(new, 3)
    nodes.restart(0, version, commands=new)
    nodes.settled_status(new, 3)  # The node has started its replicas.

    install(old["PYTHONPATH"])
    assert nodes.kill_replicas(0) == {"shardkv"}
    assert placement(nodes.settled_status(new, 3)) == before
    nodes.wait_for_writes()


@pytest.mark.skipif(LEVEL == MIN_LEVEL, reason="the last release supports every level of the groups")
def test_a_cluster_below_the_minimum_level_follows_the_manual_and_waits_for_its_last_node(
    nodes, old, new, tmp_path
):
    nodes.found(customized(old, tmp_path / "low-levels", LOW_LEVELS))
    nodes.start_workload("old", old)
    nodes.start_proxy_workload(old)
    until(lambda: levels_of(nodes.settled_status(new, 3)) == (CONTROLLER_MIN_LEVEL - 1, MIN_LEVEL - 1))

    nodes.run(old, "admin", "raise-level")
    nodes.start_workload("new", new)
    for n in range(3):
        nodes.restart(n, new, commands=old)
    nodes.run(new, "admin", "node", "pause")  # So the fourth node gets no replica.
    nodes.start(3, old)
    blocker = f"the node at {nodes.addresses[3]} runs an older version"
    assert nodes.settled_status(new, 4)["levels"]["blockers"] == [blocker]
    assert blocker in nodes.run(new, "admin", "raise-level", check=False).stderr

    # In the mixed cluster, a controller and a replica move to the old node.
    plan = nodes.run(new, "admin", "node", "decommission", nodes.addresses[1], "--dry-run").stdout
    assert "The node has 2 replicas to move" in plan and nodes.settled_status(new, 4)
    nodes.run(new, "admin", "node", "resume")
    nodes.run(old, "admin", "node", "decommission", nodes.addresses[1], "--wait")
    status = nodes.settled_status(new, 3)
    assert [len(node["replicas"]) for node in status["nodes"]] == [2, 2, 2] and levels_of(status) == OLD_LEVELS
    nodes.restart(3, new, commands=new)
    nodes.settled_status(new, 3)
    nodes.run(new, "admin", "raise-level")
    assert levels_of(nodes.settled_status(new, 3)) == NEW_LEVELS
    nodes.wait_for_writes()
    nodes.run(new, "admin", "check")
    nodes.finish_workloads()
