"""Runs three real nodes of another store on loopback, and the Go client that generates their load."""

import json
import os
import shutil
import socket
import subprocess
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from types import TracebackType
from typing import ClassVar

from shardkv import Tls
from shardkv_ops.local.ports import free_port_base

GO_CODE = Path("/usr/share/gocode")  # Debian's -dev packages put Go sources here.
START_SECONDS = 60.0
LOAD_SECONDS = 120.0  # The timeout of the Go client, which is longer than any expected workload.
GO = "golang-go"
HOST = "127.0.0.1"


class Cluster:
    """Three nodes with default settings, except for those that the subclass sets. They run within a `with`
    block.
    """

    name: ClassVar[str]
    packages: ClassVar[tuple[str, ...]]  # The Debian packages that are needed in addition to `GO`.
    needs: ClassVar[tuple[str, ...]]  # The required programs, and files as absolute paths.
    go_client: ClassVar[str]  # The client library's directory below `GO_CODE`/src.
    # The store's guarantees for acknowledged writes and for reads, as the table shows them.
    durable: ClassVar[str]
    linearizable: ClassVar[str]

    def __init__(self, client: Path = Path(), tls: Tls | None = None) -> None:
        self._client, self.tls = client, tls
        self.directory = Path(tempfile.mkdtemp(prefix=f"{self.name.split()[0]}-"))
        base = free_port_base(9)
        # Each node has three ports, of which the first is for clients.
        self.ports = [range(base + 3 * node, base + 3 * node + 3) for node in range(3)]
        self._processes: list[subprocess.Popen[bytes]] = []

    @classmethod
    def missing(cls) -> list[str]:
        """The requirements of the store and its client that are not installed."""
        missing = [
            each for each in (*cls.needs, "go") if not Path(each).exists() and shutil.which(each) is None
        ]
        return missing + ([] if (GO_CODE / "src" / cls.go_client).is_dir() else [cls.go_client])

    @classmethod
    def build_client(cls, directory: Path) -> Path:
        """Compile load.go with the store's client library, whose version matches the store's as far as Debian
        has both.
        """
        program = directory / f"{cls.name.split()[0]}-load"
        environment = os.environ | {"GO111MODULE": "off", "GOPATH": str(GO_CODE)}
        sources = [
            str(Path(__file__).with_name(f"{name}.go")) for name in ("load", cls.name.split()[0].lower())
        ]
        subprocess.run(["go", "build", "-o", str(program), *sources], env=environment, check=True, timeout=600)
        return program

    @property
    def addresses(self) -> list[str]:
        """The addresses on which the nodes serve clients."""
        return [f"{HOST}:{ports[0]}" for ports in self.ports]

    @property
    def pids(self) -> list[int]:
        return [process.pid for process in self._processes]

    def command(self, node: int, data: Path) -> list[str]:
        """The command line that starts a node. Its directory `data` exists and is empty."""
        raise NotImplementedError

    def connections(self, callers: int) -> int:
        """The number of connections, as in etcd's `benchmark`: 100 for 1,000 callers, and 8 for 64."""
        return max(1, callers // 8 if callers < 800 else callers // 10)

    def is_ready(self) -> bool:
        """Whether the load can begin. The clients of most stores wait for a leader themselves."""
        return all(_listens(ports[0]) for ports in self.ports)

    def __enter__(self) -> Cluster:
        with ExitStack() as stack:
            stack.push(self)  # Ctrl-C does not reach the nodes, so a start that fails must stop them.
            self._start()
            stack.pop_all()
        return self

    def _start(self) -> None:
        for node in range(3):
            data = self.directory / str(node)
            data.mkdir()
            with (self.directory / f"log{node}").open("wb") as log:
                command = self.command(node, data)
                # Linux shares the CPU between sessions first (autogroups), which can change a store's CPU per
                # operation by a factor of two. So each node gets its own session, as under `shardkv up`.
                process = subprocess.Popen(command, stdout=log, stderr=log, cwd=data, start_new_session=True)
                self._processes.append(process)
        deadline = time.monotonic() + START_SECONDS
        while not self.is_ready():
            assert time.monotonic() < deadline, f"{self.name} did not start: see {self.directory}"
            time.sleep(0.1)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for process in self._processes:
            process.kill()
            process.wait()
        if not isinstance(error, Exception):  # Keep the logs after an error, but not after Ctrl-C.
            shutil.rmtree(self.directory)

    def load(self, kind: str, callers: int, **options: object) -> dict[str, float]:
        """Run one workload, and return its figures. `options` are the flags of load.go."""
        addresses = ",".join(self.addresses)
        command = [str(self._client), "-endpoints", addresses, "-kind", kind, "-callers", str(callers)]
        command += ["-connections", str(self.connections(callers))]
        for name, value in options.items():
            command += [f"-{name.replace('_', '-')}", str(value)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=LOAD_SECONDS, check=False)
        assert done.returncode == 0, f"{' '.join(command)}: {done.stderr[-2000:]}"
        figures: dict[str, float] = json.loads(done.stdout)
        return figures


def _listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0
