"""A cluster on several hosts: network namespaces with their own addresses, and cables that the tests pull.

Three hosts each run a controller and a replica of two groups, like three machines. A fourth host is for the
client. All use mutual TLS, each with a certificate for its own address.
"""

import json
import subprocess
import time
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from bench.live import SHARDKV
from tests.cluster.hosts import Hosts, ip, pytestmark  # noqa: F401 (pytest reads the marks)
from tests.helpers.refusals import assert_refused

HOSTS = 3
CONTROLLER, WEB = 7400, 7500


class Cluster:
    def __init__(self, hosts: Hosts, directory: Path) -> None:
        self._hosts, self._directory = hosts, directory
        self._processes: list[subprocess.Popen[bytes]] = []
        self.controllers = ",".join(f"{address}:{CONTROLLER}" for address in hosts.addresses[:HOSTS])
        self._tls: list[list[str]] = []
        for number, address in enumerate(hosts.addresses):
            name = f"host-{number}"
            more = ["--client"] if number >= HOSTS else ["--cluster", "hosts"]
            command = [*SHARDKV, "certs", str(directory), "--name", name, "--host", address, *more]
            subprocess.run(command, check=True, capture_output=True)
            files = {"cert": f"{name}.pem", "key": f"{name}.key", "ca": "ca.pem"}
            self._tls.append(
                [part for kind, file in files.items() for part in (f"--tls-{kind}", str(directory / file))]
            )

    def group(self, gid: int) -> str:
        return ",".join(f"{address}:{CONTROLLER + gid}" for address in self._hosts.addresses[:HOSTS])

    def start(self) -> None:
        for host in range(HOSTS):
            self._serve(host, "controller", "--peers", self.controllers)
            for gid in (1, 2):
                self._serve(
                    host,
                    "group",
                    "--gid",
                    str(gid),
                    "--peers",
                    self.group(gid),
                    "--controllers",
                    self.controllers,
                )

    def _serve(self, host: int, role: str, *options: str) -> None:
        name = f"{role}-{len(self._processes)}"
        command = [
            *SHARDKV,
            "serve",
            role,
            "--id",
            str(host + 1),
            *options,
            *self._tls[host],
            "--cluster",
            "hosts",
        ]
        command += ["--data", str(self._directory / name / "data")]
        (self._directory / name).mkdir()
        with (self._directory / name / "log").open("wb") as log:
            self._processes.append(subprocess.Popen(self._hosts.on(host, *command), stdout=log, stderr=log))

    def stop(self) -> None:
        for process in self._processes:
            process.terminate()
        for process in self._processes:
            process.wait(30)

    def command(self, *arguments: str) -> list[str]:
        """Run one of our commands on the client's host."""
        return self._hosts.on(HOSTS, *SHARDKV, *arguments, *self._tls[HOSTS], "--controllers", self.controllers)

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            self.command(*arguments), capture_output=True, text=True, timeout=90, check=False, cwd="/"
        )

    def done(self, *arguments: str) -> str:
        result = self.run(*arguments)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def status(self) -> dict[str, Any]:
        return json.loads(self.run("admin", "status", "-o", "json").stdout)  # It fails during an election.

    def leader_host(self, gid: int) -> int:
        end = time.monotonic() + 30
        while time.monotonic() < end:
            for address, status in self.status()["groups"][str(gid)].items():
                if status and status["role"] == "leader":
                    return self._hosts.addresses.index(address.partition(":")[0])
        raise AssertionError(f"group {gid} has no leader")


@pytest.fixture
def hosts() -> Iterator[Hosts]:
    with Hosts(HOSTS + 1) as made:
        yield made


def test_a_cluster_on_three_hosts_serves_while_each_of_them_is_unplugged_in_turn(
    hosts: Hosts, tmp_path: Path
) -> None:
    cluster = Cluster(hosts, tmp_path)
    try:
        cluster.start()
        joined = cluster.run(
            "admin", "join", "1", cluster.group(1), "2", cluster.group(2), "--wait", "--timeout", "60"
        )
        assert joined.returncode == 0, joined.stderr
        cluster.done("put", "!first", "1")
        cluster.done("put", "zlast", "2")
        load = subprocess.Popen(
            cluster.command(
                *["bench", "--workload", "put", "--clients", "20", "--ops", "1000000", "--seconds", "30"],
                *["--rate", "300", "--timeout", "30", "-o", "json"],
            ),
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        seen = {cluster.leader_host(1)}
        for _ in range(HOSTS):
            host = cluster.leader_host(1)  # Losing this host forces an election.
            seen.add(host)
            hosts.unplug(host)
            assert cluster.done("get", "!first").strip() == "1"
            assert cluster.done("get", "zlast").strip() == "2"
            cluster.done("put", f"without-{host}", "written")
            assert cluster.leader_host(1) != host
            hosts.plug_in(host)
            until_all_have_caught_up(cluster)
        out, error = load.communicate(timeout=90)
        assert load.returncode == 0, error.decode()
        figures = json.loads(out)
        assert figures["errors"] == 0, figures
        served = [part["seconds"] for part in figures["timeline"] if part["ops_per_s"]]
        assert max(after - before for before, after in pairwise([0.0, *served, figures["seconds"]])) < 10, (
            figures
        )
        assert len(seen) >= 2
        # Without two of the three hosts, no request succeeds, and none returns a wrong result.
        for host in (0, 1):
            hosts.unplug(host)
        cut_off = cluster.run("get", "!first", "--timeout", "3")
        assert_refused(cut_off, 3, "no controller replied")
        for host in (0, 1):
            hosts.plug_in(host)
        assert cluster.done("get", "!first", "--timeout", "60").strip() == "1"
    finally:
        cluster.stop()


def until_all_have_caught_up(cluster: Cluster) -> None:
    end = time.monotonic() + 60
    while time.monotonic() < end:
        status = cluster.status()
        groups = [list(replicas.values()) for replicas in status["groups"].values()]
        if all(replica_status for replicas in groups for replica_status in replicas) and all(
            max(replica_status["applied_index"] for replica_status in replicas)
            - min(replica_status["applied_index"] for replica_status in replicas)
            < 500
            for replicas in groups
        ):
            return
    raise AssertionError(f"not level: {status}")
