"""The Compose file of nodes is valid, gives the host a cluster, and never founds a second one in silence."""

import json
import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from graphlib import TopologicalSorter

import pytest

from shardkv.testing import SHARDKV
from shardkv_ops.cli.main import main
from shardkv_ops.node.options import SupervisorOptions, ports_of
from tests.check.shell_blocks import shell_blocks
from tests.check.sources import ROOT
from tests.cluster.hosts import Hosts
from tests.cluster.hosts import pytestmark as needs_namespaces
from tests.containers.engine import OWNED_DIRECTORIES, USER, Engine, run_offline
from tests.helpers.waiting import until

pytestmark = pytest.mark.processes

HOST, CONTAINERS = 0, 1
NODES = ("node-1", "node-2", "node-3")


def render(file="deploy/compose-nodes/compose.yaml"):
    """Compose checks the file against the schema of its specification."""
    text = run_offline("docker-compose", "--file", ROOT / file, "config", "--format", "json")
    return json.loads(text.replace("$$", "$"))


class Compose:
    """Imitates `docker compose`. A proxy publishes the ports, as Docker does for loopback."""

    def __init__(self, engine, hosts):
        self._engine, self._hosts, self._services = engine, hosts, render()["services"]
        self.volumes, self.containers = engine.directory / "volumes", {}
        lines = ["global", "maxconn 200", "defaults", "retries 0"]
        lines += [f"timeout {kind} 1h" for kind in ("connect", "client", "server")]
        for port in self._services["network"]["ports"]:
            lines += [f"listen {port['published']}", f"bind {port['host_ip']}:{port['published']}"]
            lines += [f"server container {hosts.addresses[CONTAINERS]}:{port['target']}"]
        (config := engine.directory / "haproxy.cfg").write_text("\n".join(lines) + "\n")
        engine.callback(engine.enter_context(subprocess.Popen(hosts.on(HOST, "haproxy", "-f", config))).kill)

    def up(self):
        """Start what does not run. Returns the exit status and the output of `init`."""
        order = TopologicalSorter({name: each.get("depends_on", ()) for name, each in self._services.items()})
        order.prepare()
        with ThreadPoolExecutor() as pool:
            while names := order.get_ready():
                results = zip(names, pool.map(self.start, names), strict=True)
                order.done(*(name for name, is_usable in results if is_usable))
        return self.containers["init"].process.returncode, self.containers["init"].log()

    def start(self, name):
        """Returns whether the services that depend on this one may start."""
        service = self._services[name]
        if name not in self.containers or self.containers[name].process.poll() is not None:
            command = [*service["entrypoint"], *service["command"]]
            mounts = [
                (self._volume(each), each["target"], each.get("read_only", False))
                for each in service["volumes"]
            ]
            network, variables = self._hosts.names[CONTAINERS], service.get("environment", {})
            self.containers[name] = self._engine.start(name, network, command, variables, mounts)
        container = self.containers[name]
        if check := service.get("healthcheck"):
            until(
                lambda: not container.run(*check["test"][1:], check=False).returncode,
                seconds=90,
                describe=container.log,
            )
        return name != "init" or container.process.wait(150) == 0

    def _volume(self, mount):
        """A new volume gets the owner of the image's directory."""
        if not (path := self.volumes / mount["source"]).exists():
            path.mkdir(parents=True)
            os.chown(path, USER if mount["target"] in OWNED_DIRECTORIES else 0, 0)
        return path

    def stop(self, *names):
        with ThreadPoolExecutor() as pool:
            seconds = [int(self._services[name]["stop_grace_period"].removesuffix("s")) for name in names]
            assert not any(pool.map(lambda name, grace: self.containers[name].stop(grace), names, seconds))


def test_the_file_publishes_every_port_of_the_nodes_on_loopback_only():
    project = render()
    services, used = project["services"], []
    assert project["name"] != render("deploy/compose.yaml")["name"], "the two files would share volumes"
    for name in NODES:
        words = [*services[name]["entrypoint"], *services[name]["command"]]
        given = main.get_command(None, words[1]).make_context("node", words[2:], resilient_parsing=True).params
        options = SupervisorOptions(given["address"], given["port"], (), given["data"], given["slots"])
        used += [(options.host, str(port), port) for port in ports_of(options.describe(None))]
    ports = [port for service in services.values() for port in service.get("ports", ())]
    assert [(port["host_ip"], port["published"], port["target"]) for port in ports] == used
    assert {host for host, _, _ in used} == {"127.0.0.1"}
    assert all(each["network_mode"] == "service:network" for each in services.values() if "ports" not in each)


@needs_namespaces[-1]
@pytest.mark.skipif(shutil.which("haproxy") is None, reason="needs haproxy")
@pytest.mark.timeout(300)
def test_the_host_uses_the_cluster_and_lost_volumes_are_reported(tmp_path):
    _, up, status = shell_blocks("docs/operations/containers.md")[0].text.splitlines()
    assert up == "docker compose up --detach"
    with Hosts(2) as hosts, Engine(tmp_path) as engine:
        compose = Compose(engine, hosts)
        variables = {name: value for name, value in os.environ.items() if not name.startswith("SHARDKV_")}
        host = {"env": variables | {"SHARDKV_CONTROLLERS": "127.0.0.1:7400"}, "cwd": tmp_path}

        def on_host(*words):
            return subprocess.run(hosts.on(HOST, *SHARDKV, *words), capture_output=True, text=True, **host)

        code, output = compose.up()
        assert code == 0 and "founded cluster" in output
        service, *command = status.removeprefix("docker compose exec ").split()
        compose.containers[service].run(*command)

        progress = tmp_path / "progress"
        command = hosts.on(HOST, sys.executable, ROOT / "tests/ops/node/workload.py", progress)
        with subprocess.Popen(command, stdin=subprocess.PIPE, **host) as workload:
            until(progress.exists, seconds=90)
            assert on_host("put", "kept", "value").returncode == 0

            # The replicas of a lost volume are replaced at other ports, which the host must reach too.
            compose.stop("node-1")
            shutil.rmtree(compose.volumes / "node-1")
            code, output = compose.up()
            assert code == 1 and "missing in these volumes: node-1." in output
            advice = until(
                lambda: on_host("status").stdout.partition("lost for good, `shardkv ")[2], seconds=90
            )
            assert on_host(*advice.partition("`")[0].split(), "--wait").returncode == 0
            until(lambda: not on_host("admin", "node", "can-stop", "127.0.0.1:7500").returncode, seconds=90)
            compose.stop("node-2")
            size = progress.stat().st_size
            until(lambda: progress.stat().st_size > size + 16, seconds=90)
            workload.stdin.close()
            assert workload.wait() == 0

        # The cluster survives the loss of the secret, and of the record that it was founded.
        compose.stop(*NODES)
        compose.containers["network"].kill()
        shutil.rmtree(compose.volumes / "shared")
        code, output = compose.up()
        assert code == 0 and "is already founded" in output
        assert on_host("get", "kept").stdout.strip() == "value"

        compose.stop(*NODES)
        for name in NODES:
            shutil.rmtree(compose.volumes / name)
        code, output = compose.up()
        assert code == 1 and "missing in these volumes: node-1 node-2 node-3." in output
        assert not list(compose.volumes.glob("*/data/controller-*"))
