"""Runs `shardkv serve` as a child process, for `shardkv up` and `shardkv node`.

A child's output goes to the file `log` in its directory. Each child has its own session, so that Ctrl-C reaches
only the parent, which then stops the children in order.
"""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

from shardkv.wire.util.file_permissions import FILE_MODE
from shardkv_ops.process.file_names import LOG_FILE

# A node passes the founding id in this variable. An option would stop the replicas of a node whose package was
# rolled back while it runs.
FOUNDING_VARIABLE = "SHARDKV_FOUNDING"
# A node passes the abandoned replicas of all groups that it knows in this variable, as in "0/2,1/5".
ABANDONED_VARIABLE = "SHARDKV_ABANDONED"
HANDOFF_VARIABLE = "SHARDKV_HANDOFF"  # The descriptor over which a node passes gRPC connections to a replica.
LOG_VARIABLE = "SHARDKV_LOG_FILE"  # The path of the log, for a proxy, which does not know its directory.
PATH_VARIABLE = re.compile(r"PYTHONPATH|SHARDKV_\w*(FILE|CONFIG|TLS_[A-Z]+)")  # These variables have paths.
STOP_SECONDS = 10.0  # A process gets this long to exit after SIGTERM, and is then killed.
LOG_TAIL_BYTES = 64 << 10  # The reason for an exit is searched in this many bytes at the end of the log.


def founding_from_node() -> int:
    """The founding id that this process's node has passed on, or 0."""
    text = os.environ.get(FOUNDING_VARIABLE, "")
    return int(text) % (1 << 64) if text.isdecimal() else 0


def format_abandoned(replicas: Iterable[tuple[int, int]]) -> str:
    """The value of `ABANDONED_VARIABLE` for these pairs of a group and a replica."""
    return ",".join(f"{gid}/{replica}" for gid, replica in replicas)


def abandoned_from_node() -> tuple[tuple[int, int], ...]:
    """The group and the number of each abandoned replica that this process's node has passed on."""
    pairs = re.findall(r"(\d{1,19})/(\d{1,19})", os.environ.get(ABANDONED_VARIABLE, ""))
    return tuple((int(gid), int(replica)) for gid, replica in pairs)


def handoff_from_node() -> int | None:
    """The descriptor over which this process's node passes connections, if there is one."""
    text = os.environ.get(HANDOFF_VARIABLE, "")
    return int(text) if text.isdecimal() else None


def log_from_parent() -> Path | None:
    """The file to which `spawn` has redirected this process's output, if it has started the process."""
    text = os.environ.get(LOG_VARIABLE, "")
    return Path(text) if text else None


def serve_command(role: str) -> list[str]:
    """The command line of a server, without its options."""
    return [sys.executable, "-P", "-m", "shardkv", "serve", role]


def portable_environment() -> dict[str, str]:
    """This process's environment with absolute paths, for a child that gets another working directory."""
    variables = dict(os.environ)
    for name, value in os.environ.items():
        if value and PATH_VARIABLE.fullmatch(name):
            variables[name] = os.pathsep.join(map(os.path.abspath, value.split(os.pathsep)))
    return variables


def spawn(
    command: Sequence[str],
    data: Path,
    directory: str | Path | None,
    variables: Mapping[str, str] | None = None,
    before_exec: Callable[[], None] | None = None,
    descriptors: Sequence[int] = (),
) -> subprocess.Popen[bytes]:
    """Start a process in the working directory `directory`, with its log in `data`. Raises OSError."""
    environment = dict(os.environ if variables is None else variables)
    environment[LOG_VARIABLE] = str(data.absolute() / LOG_FILE)
    with open(data / LOG_FILE, "ab", opener=lambda path, flags: os.open(path, flags, FILE_MODE)) as output:
        return subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
            cwd=directory,
            env=environment,
            preexec_fn=before_exec,
            pass_fds=descriptors,
        )


def exit_reason(status: int | None, data: Path, memory_advice: str) -> str:
    """Why a process exited: SIGKILL, or the last line of its log, which probably gives the reason."""
    if status == -signal.SIGKILL:
        return (
            "it was killed (SIGKILL). If nobody did that, the machine ran out of memory: `dmesg` shows it, "
            f"and {memory_advice}"
        )
    try:
        with open(data / LOG_FILE, "rb") as log:
            log.seek(max(0, os.fstat(log.fileno()).st_size - LOG_TAIL_BYTES))
            lines = log.read().decode(errors="replace").strip().splitlines()
    except OSError:  # The file is missing if a user started the process by hand.
        lines = []
    return lines[-1] if lines else "its log is empty"
