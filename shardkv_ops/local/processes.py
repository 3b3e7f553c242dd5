"""One process of a local cluster: its entry in the manifest, whether it runs, and its end."""

import os
import socket
import subprocess
import time
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from shardkv.wire.util.address import HTTP_PORT, split_address
from shardkv_ops.local.search import find_serve_processes
from shardkv_ops.process.file_names import IDENTITY
from shardkv_ops.process.inspection import command_line

REDIS_PROXY, HTTP_PROXY = "redis", "http"  # The roles of the proxies, which are not replicas.


class ProxyKind(NamedTuple):
    """How to name and reach the proxies of one role."""

    protocol: str
    default_port: int
    path: str

    def url(self, address: str, has_tls: bool) -> str:
        return f"{self.protocol.lower()}{'s' if has_tls else ''}://{address}{self.path}"


PROXIES = {REDIS_PROXY: ProxyKind("Redis", 6379, "/0"), HTTP_PROXY: ProxyKind("HTTP", HTTP_PORT, "")}


# The processes that this process has started, by pid.
children: dict[int, subprocess.Popen[bytes]] = {}


@dataclass
class Process:
    """One process of the plan, with its addresses, and its pid while it runs (otherwise 0). The field names are
    keys of the manifest.
    """

    role: str
    """Either "controller", "group", "redis" or "http"."""
    gid: int
    """The number of its group, or 0 for a controller or a proxy."""
    index: int
    address: str
    """Its address, as host:port."""
    pid: int
    """Its process id, as of when the `Cluster` was loaded or has started it."""
    data: str
    listen: str = ""  # The address that it binds, if that differs from `address`, as behind a proxy.
    metrics: str = ""  # Its address for Prometheus, if any.
    web: str = ""  # Its address for the web page, if any.
    has_data: bool = False  # Its directory once had an identity, so an empty directory means lost data.
    retired: bool = False  # It is no longer a member of its group.
    stopping: bool = False  # A command is stopping it, so its exit is expected.
    started_as: list[str] = field(default_factory=list)  # The command line, if a user started it by hand.
    started_in: str = ""  # The working directory, if a user started it by hand.

    @property
    def is_lost(self) -> bool:
        """Whether its directory had a replica's data, and is empty or not mounted now."""
        try:
            (Path(self.data) / IDENTITY).stat()
        except OSError as error:  # A file that this user may not see is not lost.
            return self.has_data and isinstance(error, FileNotFoundError | NotADirectoryError)
        return False

    @property
    def running(self) -> bool:
        """Whether this process is running. Another program that has reused its pid does not count."""
        if self.pid <= 0:
            return False
        # For a moment after a child's start, its command line is still empty, and it would look like another
        # program. A child that has exited proves nothing, because a later process may have got its pid.
        child = children.get(self.pid)
        if child is not None and child.poll() is None:
            return True
        arguments = command_line(self.pid)
        if not arguments:
            return arguments is not None  # A process that is exiting still has its files and its port.
        if self.started_as:
            is_as_planned = arguments == self.started_as
        else:
            own = split_address(self.address)[1] if self.role in PROXIES else self.data
            is_as_planned = str(own) in arguments
        return is_as_planned or any(
            each.address == self.address or each.data == self.data for each in find_serve_processes([self.pid])
        )

    @property
    def listens(self) -> bool:
        """Whether its address accepts connections, as it does once its data is open."""
        try:
            socket.create_connection(split_address(self.listen or self.address), 1.0).close()
        except OSError:
            return False
        return True


def send_signal(process: Process, number: int) -> None:
    with suppress(ProcessLookupError):  # The process may have exited already.
        os.kill(process.pid, number)


def wait_exited(processes: list[Process], seconds: float) -> list[Process]:
    """Wait until the processes have ended. Returns those that have not."""
    deadline = time.monotonic() + seconds
    left = processes
    while left and time.monotonic() < deadline:
        left = [process for process in left if process.running]
        time.sleep(0.01)
    return left
