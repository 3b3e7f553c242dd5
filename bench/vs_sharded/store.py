"""What the comparison needs of a store: two groups of three replicas on loopback, and a way to move a range."""

import os
import signal
import socket
import subprocess
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil

from bench.vs_sharded.cases import MOVING, OWNERS, Case

HOST = "127.0.0.1"
REPLICAS = 3
CALL_SECONDS = 120
MAX_WAIT_SECONDS = 900
POLL_SECONDS = 0.1


def wait_until(condition: Callable[[], object], what: str, poll_seconds: float = POLL_SECONDS) -> None:
    deadline = time.monotonic() + MAX_WAIT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {MAX_WAIT_SECONDS} s for {what}")
        time.sleep(poll_seconds)


class Store(ABC):
    """A cluster with the data of one case. It runs from `start` until `stack` is closed."""

    programs: tuple[str, ...] = ()  # These must be on the PATH.
    modules: tuple[str, ...] = ()  # The client needs these.

    def __init__(self, case: Case, stack: ExitStack) -> None:
        self.case = case
        self.owner = OWNERS[MOVING]  # The group that has the moving range, or from which it is moving.
        self.written: dict[int, bytes] = {}  # The values that callers have put, by the number of the key.
        self._stack = stack
        self._processes: list[psutil.Process] = []

    @abstractmethod
    def start(self) -> str:
        """Start the servers, and give each range to its first owner. Returns the store's version."""

    @abstractmethod
    def load(self, group: int, pairs: dict[str, bytes]) -> None:
        """Write new keys of one range, which this group owns."""

    @abstractmethod
    def put(self, key: str, value: bytes) -> None:
        """Overwrite a key of the moving range. Several threads call this and `get`."""

    @abstractmethod
    def get(self, key: str) -> bytes | None: ...

    @abstractmethod
    def has_ttl(self, key: str) -> bool: ...

    @abstractmethod
    def count(self) -> int:
        """The number of keys in the moving range."""

    @abstractmethod
    def move_to(self, group: int) -> None:
        """Move the range, and return as soon as that group serves it."""

    @abstractmethod
    def is_settled(self) -> bool:
        """Whether the replicas have caught up, and the former owner has deleted its copy."""

    def cpu_seconds(self) -> float:
        """The CPU time of all servers so far, including that of their forks."""
        forks = [fork for server in self._processes for fork in server.children()]
        seconds = 0.0
        for process in self._processes + forks:
            with suppress(psutil.NoSuchProcess):
                times = process.cpu_times()
                seconds += times.user + times.system + times.children_user + times.children_system
        return seconds

    def _start_server(self, command: Sequence[str], port: int) -> None:
        """Start a server in a directory of its own, and wait until it listens."""
        directory = self._stack.enter_context(tempfile.TemporaryDirectory(prefix="shardkv-bench-"))
        log = Path(directory, "log")
        with log.open("w") as output:
            # Linux may share the CPU by session, and `shardkv up` gives each server its own too.
            server = psutil.Popen(
                command, cwd=directory, stdout=output, stderr=subprocess.STDOUT, start_new_session=True
            )
        self._stack.callback(_kill_with_forks, server)
        self._processes.append(server)

        def is_listening() -> bool:
            if server.poll() is not None:
                raise RuntimeError(f"{command[0]} has exited: {log.read_text()[-2000:]}")
            with socket.socket() as probe:
                return probe.connect_ex((HOST, port)) == 0

        wait_until(is_listening, f"{command[0]} to listen")


def _kill_with_forks(server: psutil.Popen) -> None:
    if server.poll() is None:
        os.killpg(server.pid, signal.SIGKILL)
        server.wait()
