"""Finds the `shardkv serve` processes of this machine, and reads their options from their command lines."""

import itertools
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from shardkv_ops.process.file_names import LOG_FILE
from shardkv_ops.process.inspection import find_processes, open_files


@dataclass(frozen=True)
class ServeProcess:
    """A running `shardkv serve` process, as described by its command line."""

    pid: int
    arguments: tuple[str, ...]
    directory: str  # Its working directory.
    variables: Mapping[str, str] = field(default_factory=dict)  # Its environment variables.

    def option(self, name: str) -> str:
        """The last value of option --name; empty if the command line does not have it."""
        for argument, following in reversed(list(itertools.pairwise((*self.arguments, "")))):
            if argument == f"--{name}":
                return following
            if argument.startswith(f"--{name}="):
                return argument.partition("=")[2]
        return ""

    @property
    def address(self) -> str:
        """The process's address; empty if the command line does not have it."""
        if self.option("join"):
            return self.option("join")
        peers = self.option("peers").split(",")
        number = self.option("id")
        is_listed = number.isdecimal() and 0 < int(number) <= len(peers)
        return peers[int(number) - 1].strip() if is_listed else ""

    @property
    def data(self) -> str:
        """Where its data directory is now; empty if the command line does not have it."""
        if not self.option("data"):
            return ""
        given = (Path(self.directory) / self.option("data")).resolve()
        return str(open_directory(self.pid, given.name) or given)


def find_serve_processes(pids: Iterable[int] | None = None) -> Iterator[ServeProcess]:
    """The `shardkv serve` processes among `pids`, or on the whole machine, that this user may inspect."""
    return (ServeProcess(*found) for found in find_processes("serve", pids))


def open_directory(pid: int, name: str) -> Path | None:
    """The present path of the directory with this name in which a process has its lock, or else its log."""
    found = None
    for file in open_files(pid):
        if file.parent.name == name and file.name == ".lock":
            return file.parent
        if file.parent.name == name and file.name == LOG_FILE:
            found = file.parent
    return found
