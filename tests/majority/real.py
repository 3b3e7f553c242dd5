"""Clusters of real processes for the table. They add TLS, logins, and the commands that start processes."""

import json
import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from shardkv.testing import SHARDKV
from shardkv.wire.security.tls import POLL_SECONDS, Tls
from shardkv_ops.local.ports import free_port_base
from tests.check.sources import ROOT
from tests.majority.cells import Condition
from tests.majority.cluster import Cluster, CommandFailed
from tests.majority.narrow_link import narrow_link
from tests.wire.certificates import signed_again

PORTS = 30  # A cluster uses at most this many ports on each host.
# A process loads only a valid certificate, so the one that expires must last for a few of its polls.
CERTIFICATE_SECONDS = 3 * POLL_SECONDS


def tls_files(name: str) -> str:
    return f"--tls-cert pki/{name}.pem --tls-key pki/{name}.key --tls-ca pki/ca.pem"


def _signal_all(processes: Sequence[psutil.Process], number: int) -> None:
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(number)


def _family(pid: int) -> list[psutil.Process]:
    return [psutil.Process(pid), *psutil.Process(pid).children(recursive=True)]


class RealCluster(Cluster):
    hosts: Sequence[str]
    _frozen: Sequence[psutil.Process] = ()

    def start(self) -> None:
        self.port = free_port_base(PORTS + 1)
        self.free_port = self.port + PORTS

    def impair(self) -> None:
        is_outage = self.condition is Condition.NO_CONTROLLERS
        self.faulty_addresses = self._addresses_of_controllers() if is_outage else self._addresses_of_first()
        match self.condition:
            case Condition.DEAD:
                _signal_all(self._first_machine(), signal.SIGKILL)
            case Condition.FROZEN:
                self._freeze(self._first_machine())
            case Condition.NO_CONTROLLERS:
                self._stop_controllers()
            case Condition.NARROW:
                self.stack.enter_context(narrow_link(self.hosts, range(self.port, self.port + PORTS)))
            case Condition.EXPIRED:
                self._expire_first_machine()
        if self.condition in (Condition.DEAD, Condition.FROZEN, Condition.EXPIRED):
            self.until(lambda: self._has_leaders_and(2))

    def _freeze(self, processes: Sequence[psutil.Process]) -> None:
        self._frozen = processes
        _signal_all(processes, signal.SIGSTOP)
        self.stack.callback(_signal_all, processes, signal.SIGCONT)

    def repair(self) -> None:
        _signal_all(self._frozen, signal.SIGCONT)
        self._restart()
        self.until(lambda: self._has_leaders_and(3))

    def _has_leaders_and(self, replicas: int) -> bool:
        """Whether the controllers and each group have a leader, which this many replicas know."""
        for group in self._statuses():
            replies = [status for status in group.values() if status and status["leader"]]
            if len(replies) < replicas or not any(status["role"] == "leader" for status in replies):
                return False
        return True

    def _statuses(self) -> list[dict]:
        status = self.json("status")
        return [status["controllers"], *status["groups"].values()]

    def _addresses_of_controllers(self) -> list[str]:
        return list(self._statuses()[0])

    def popen(self, line: str, is_client: bool = False, **options) -> subprocess.Popen:
        """Start a command in a process of its own. Only a client is behind the narrow link."""
        is_narrow = is_client and self.condition is Condition.NARROW
        program = [sys.executable, "-m", "tests.majority.narrow_link"] if is_narrow else SHARDKV
        variables = {name: value for name, value in os.environ.items() if is_client or "SHARDKV" not in name}
        if is_narrow:
            variables["PYTHONPATH"] = os.pathsep.join([str(ROOT), *filter(None, sys.path)])
        return subprocess.Popen([*program, *shlex.split(self.expand(line))], env=variables, **options)

    def run_apart(self, line: str) -> str:
        """Like `run`, for a command that leaves processes behind."""
        with self.popen(line, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
            output, _ = process.communicate()
        if process.returncode:
            raise CommandFailed(process.returncode, " ".join(output.split()))
        return output

    @contextmanager
    def serving(self, line: str, is_client: bool = False) -> Iterator[subprocess.Popen]:
        """Run a server for the length of the block."""
        with self.popen(line, is_client) as process:
            try:
                yield process
            finally:
                if process.poll() is None:
                    _signal_all(_family(process.pid), signal.SIGKILL)


class RealNodes(RealCluster):
    """Three nodes with TLS and access control, as in docs/operations/deploy.md."""

    hosts = ("127.0.76.1", "127.0.76.2", "127.0.76.3")
    other_host, spare_host = hosts[1], "127.0.76.4"

    def start(self) -> None:
        super().start()
        self.addresses = [f"{host}:{self.port}" for host in self.hosts]
        self.run(f"certs pki --node {','.join(self.hosts)},{self.spare_host}")
        self.run("certs pki --client --name root")
        os.environ |= {
            "SHARDKV_CONTROLLERS": ",".join(self.addresses),
            "SHARDKV_TLS_CERT": "pki/root.pem",
            "SHARDKV_TLS_KEY": "pki/root.key",
            "SHARDKV_TLS_CA": "pki/ca.pem",
        }
        self._nodes = [self._start_node(host) for host in self.hosts]
        self.run(f"init --admin root {tls_files(f'{self.hosts[0]}/node')}")
        self.until(lambda: len(self.json("admin query")["groups"]) == 2 and self._has_leaders_and(3))

    def node_command(self, host: str) -> str:
        place = f"--address {host} --port {self.port} --join {','.join(self.addresses)} --data {host}"
        return f"node {place} --slots 2 --no-metrics {tls_files(f'{host}/node')}"

    def _start_node(self, host: str) -> subprocess.Popen:
        return self.stack.enter_context(self.serving(self.node_command(host)))

    def _first_machine(self) -> list[psutil.Process]:
        return _family(self._nodes[0].pid)

    def _addresses_of_first(self) -> list[str]:
        return [f"{self.hosts[0]}:{port}" for port in range(self.port, self.port + PORTS)]

    def _stop_controllers(self) -> None:
        """A node would restart a controller that has exited, so these hang instead."""
        processes = [process for node in self._nodes for process in _family(node.pid)]
        controllers = [process for process in processes if "controller" in process.cmdline()]
        assert len(controllers) == 3
        self._freeze(controllers)

    def _expire_first_machine(self) -> None:
        """Its connections date from the long-lived certificate, so its peers do not close them."""
        self.run("admin node pause")  # The planner would spread the leaderships again.
        # Either other controller may take over. It has connections to the first machine only if it has led, so
        # let each lead and change the users, which makes it call every process.
        for address, status in self._statuses()[0].items():
            if address not in self.faulty_addresses:
                self.run(f"admin transfer-leader 0 {status['replica']}")
                self.run(f"admin user add user{status['replica']} --role read-only --certificate-only")
        for gid, group in enumerate(self._statuses()):
            (replica,) = (status for address, status in group.items() if address in self.faulty_addresses)
            self.run(f"admin transfer-leader {gid} {replica['replica']}")
        self._sign_first_certificate(CERTIFICATE_SECONDS)
        self.until(lambda: not any(self._statuses_of_first()))
        self.run("admin node resume")

    def _statuses_of_first(self) -> list[dict | None]:
        return [group.get(address) for group in self._statuses() for address in self.faulty_addresses]

    def _sign_first_certificate(self, seconds: float) -> None:
        file = Path(f"pki/{self.hosts[0]}/node.pem")
        Path("staged").write_bytes(signed_again(Tls(file, "unused", "pki/ca.pem"), days=seconds / 86_400))
        Path("staged").replace(file)

    def _restart(self) -> None:
        if self.condition is Condition.EXPIRED:
            self._sign_first_certificate(86_400)
        if self.condition is Condition.DEAD:
            self._nodes[0].wait()
            self._nodes[0] = self._start_node(self.hosts[0])


class LocalProcesses(RealCluster):
    """The cluster of `shardkv up`, with a secret. The first replica of each group stands for one machine."""

    hosts = ("127.0.0.1",)

    def start(self) -> None:
        super().start()
        self.stack.callback(self._kill_all)
        self.run_apart("up --detach --groups 1 --port {port}")
        self.addresses = self._addresses_of_controllers()
        self.controllers = os.environ["SHARDKV_CONTROLLERS"] = ",".join(self.addresses)

    def _manifest(self) -> list[dict]:
        return json.loads(Path("data/cluster.json").read_text())["processes"]

    def _running(self, entries: Sequence[dict]) -> list[psutil.Process]:
        found = []
        for entry in entries:
            with suppress(psutil.NoSuchProcess):
                if entry["pid"] and entry["data"] in " ".join(psutil.Process(entry["pid"]).cmdline()):
                    found.append(psutil.Process(entry["pid"]))
        return found

    def _kill_all(self) -> None:
        _signal_all(self._running(self._manifest()), signal.SIGKILL)

    def _first_entries(self) -> list[dict]:
        firsts = {entry["gid"]: entry for entry in reversed(self._manifest())}
        return list(firsts.values())

    def _first_machine(self) -> list[psutil.Process]:
        return self._running(self._first_entries())

    def _addresses_of_first(self) -> list[str]:
        return [entry["address"] for entry in self._first_entries()]

    def _stop_controllers(self) -> None:
        _signal_all(self._running([each for each in self._manifest() if not each["gid"]]), signal.SIGKILL)

    def _restart(self) -> None:
        self.run_apart("up --detach")

    @property
    def id(self) -> str:
        return json.loads(Path("data/cluster.json").read_text())["cluster"]

    @property
    def last_replica(self) -> dict:
        return self._manifest()[-1]
