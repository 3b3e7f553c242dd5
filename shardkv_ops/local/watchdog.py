"""A watchdog process, which kills a local cluster once the process that owns it has ended in any way.

The owner holds a POSIX record lock on a nameless file, and the watchdog waits for that lock. Such a lock
belongs to the process as a whole: it outlasts the thread that took it, and forked children do not inherit it.

A node uses `die_with_parent` instead. That cannot work here: the parent of a server is a command such as
`shardkv up`, which exits at once, and the kernel's signal would not remove the cluster's directory.

The rest of shardkv is imported only when it is needed, so that a watchdog starts quickly and stays small.
"""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

# This variable names the cluster's directory in its commands, and so in the servers that they start.
MARKER = "THROWAWAY_CLUSTER_DIRECTORY"
RESCAN_SECONDS = 0.05  # A command may start a server between a scan and its own death, so scans are repeated.


class Watchdog:
    """The owner's handle on the watchdog of one cluster."""

    def __init__(self, directory: Path, is_temporary: bool) -> None:
        """Start the watchdog. It also deletes a temporary directory. Raises OSError, CalledProcessError."""
        self.directory = directory.resolve()
        self._owner = os.getpid()  # It is 0 once the watchdog is dismissed.
        # Unlike a file object, a descriptor stays open if this object is garbage collected.
        self._descriptor, path = tempfile.mkstemp(prefix="shardkv-")
        try:
            os.unlink(path)
            os.lockf(self._descriptor, os.F_LOCK, 0)
            subprocess.run(
                [
                    sys.executable,
                    "-P",
                    "-m",
                    __name__,
                    str(self.directory),
                    "delete" if is_temporary else "keep",
                ],
                # The watchdog runs the owner's code, even if the variable now selects another release.
                env=os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
                stdin=self._descriptor,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
                check=True,
            )
        except BaseException:
            self.dismiss()
            raise

    def close(self) -> None:
        """Kill what is left of the cluster, and let the watchdog exit. In a forked child, this does nothing."""
        if os.getpid() == self._owner:
            _kill_cluster(self.directory)
            self.dismiss()

    def dismiss(self) -> None:
        """Let the watchdog exit, and leave the cluster alone. Only the owner's first call has an effect."""
        if os.getpid() == self._owner:
            self._owner = 0
            # A file that is not empty means dismissal. Unlike a write, this works on a full disk.
            os.ftruncate(self._descriptor, 1)
            os.close(self._descriptor)


def _kill_cluster(directory: Path) -> None:
    """Kill the cluster's servers, and the commands that could start more. SIGKILL also ends a paused one."""
    from shardkv_ops.process.child import STOP_SECONDS

    deadline = time.monotonic() + STOP_SECONDS
    while (pids := _find_pids(directory)) and time.monotonic() < deadline:
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(RESCAN_SECONDS)


def _find_pids(directory: Path) -> set[int]:
    """The running processes of the manifest, and those that it does not list yet or that a test has started."""
    from shardkv_ops.local.cluster import Cluster
    from shardkv_ops.local.errors import ClusterError
    from shardkv_ops.local.search import ServeProcess
    from shardkv_ops.process.inspection import find_processes
    from shardkv_ops.process.secret_file import SECRET

    pids = set[int]()
    with suppress(ClusterError):
        pids |= {process.pid for process in Cluster.load(directory).processes if process.running}
    for argument in ("shardkv", "serve", "up"):
        for process in (ServeProcess(*found) for found in find_processes(argument, None)):
            is_module = ("-m", "shardkv") in pairwise(process.arguments)
            is_script = any(Path(each).name == "shardkv" for each in process.arguments)
            if not (is_module if argument == "shardkv" else is_script):
                continue
            data = Path(process.data)
            has_marker = process.variables.get(MARKER) == str(directory)
            has_data_there = directory in (data, data.parent)
            secret_file = Path(process.directory, process.option("secret-file"))
            if has_marker or has_data_there or secret_file.resolve() == directory / SECRET:
                pids.add(process.pid)
    return pids - {os.getpid()}


def _watch(directory: Path, is_temporary: bool) -> None:
    # Leave the owner's process tree, because a test runner may kill that tree or wait for all its children.
    if os.fork():
        os._exit(0)
    os.lockf(sys.stdin.fileno(), os.F_LOCK, 0)  # This blocks until the owner has ended, or closed the file.
    if os.fstat(sys.stdin.fileno()).st_size:
        return  # The owner has dismissed the watchdog.
    _kill_cluster(directory)
    if is_temporary:
        shutil.rmtree(directory, ignore_errors=True)


if __name__ == "__main__":
    _watch(Path(sys.argv[1]), sys.argv[2] == "delete")
