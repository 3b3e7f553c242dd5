"""Inspects the other processes of this machine, with the package psutil."""

import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil

from shardkv.wire.util.platform import DELETED_SUFFIX, is_deleted, survives_hangup

KERNEL_THREAD_PARENT = "kthreadd"  # On Linux, this kernel thread starts all others.


class ProcessInfo(NamedTuple):
    """How a running process was started."""

    pid: int
    arguments: tuple[str, ...]
    directory: str  # Its working directory. A deleted one has a suffix, because another may have its path now.
    variables: dict[str, str]  # Its environment variables.


class ProcessLink(NamedTuple):
    """A process's place in the process tree."""

    parent: int
    # This differs between two uses of one process id. Unlike `create_time`, it survives a step of the clock.
    identity: psutil.Process


def command_line(pid: int) -> list[str] | None:
    """Return a process's arguments. They are empty while it exits but may still have its files and ports, and
    None once it is gone.
    """
    with suppress(psutil.Error):
        process = psutil.Process(pid)
        try:
            arguments = process.cmdline()
        except psutil.ZombieProcess:
            return None if _has_ended(process) else []
        except psutil.AccessDenied:
            # macOS hides the arguments of another user's process, and of one that is exiting.
            return [] if process.uids().real == os.getuid() else None
        # An exiting process loses its arguments before its files. A kernel thread never has any.
        return arguments if arguments or not _is_kernel_thread(process) else None
    return None


def _has_ended(process: psutil.Process) -> bool:
    """A zombie keeps its files and ports while another of its threads still runs, most likely in an fsync."""
    return process.status() == psutil.STATUS_ZOMBIE and process.num_threads() <= 1


def _is_kernel_thread(process: psutil.Process) -> bool:
    with suppress(psutil.Error):  # If the parent has just exited, it was no kernel thread.
        return psutil.Process(process.ppid() or process.pid).name() == KERNEL_THREAD_PARENT
    return False


def find_processes(argument: str, pids: Iterable[int] | None) -> Iterator[ProcessInfo]:
    """Yield the processes that have `argument` and that this user may inspect, among `pids` or else all."""
    for pid in psutil.pids() if pids is None else pids:
        with suppress(psutil.Error, OSError):  # It has exited, or belongs to another user.
            process = psutil.Process(pid)
            arguments = process.cmdline()
            # A process that has begun to exit has no working directory.
            if argument in arguments and (directory := process.cwd()):
                if is_deleted(pid, "cwd"):
                    directory += DELETED_SUFFIX
                yield ProcessInfo(pid, tuple(arguments), directory, process.environ())


def open_files(pid: int) -> list[Path]:
    """Return the present paths of a process's open files, if this user may inspect it. They follow a rename."""
    with suppress(psutil.Error, OSError):
        files = psutil.Process(pid).open_files()
        return [Path(file.path) for file in files if not is_deleted(pid, f"fd/{file.fd}")]
    return []


def process_table(roots: Iterable[int]) -> dict[int, ProcessLink]:
    """Return the processes `roots` and their descendants by their ids, except those that have exited."""
    found: dict[int, psutil.Process] = {}
    for pid in roots:
        if pid not in found:  # Each search for descendants scans all processes of the machine.
            with suppress(psutil.Error, OSError):  # It has exited.
                root = found[pid] = psutil.Process(pid)
                found |= {child.pid: child for child in _descendants(root)}
    table = {}
    for pid, process in found.items():
        with suppress(psutil.Error, OSError):  # It has exited meanwhile.
            if not _has_ended(process):
                table[pid] = ProcessLink(process.ppid(), process)
    return table


def _descendants(root: psutil.Process) -> list[psutil.Process]:
    with suppress(psutil.AccessDenied, OSError):
        return root.children(recursive=True)
    # That whole call fails if /proc has the option `hidepid=1` or `subset=pid`. This search is slower.
    children: dict[int, list[psutil.Process]] = {}
    for pid in psutil.pids():
        with suppress(psutil.Error):
            process = psutil.Process(pid)
            children.setdefault(process.ppid(), []).append(process)
    found = children.pop(root.pid, [])
    for process in found:
        found += children.pop(process.pid, ())
    return found


def is_detached(pid: int) -> bool:
    """Return whether a process has left this one's session, or was prepared to survive a hangup, as by `nohup`.

    A program may change how it treats SIGHUP after `nohup` has started it. So a handler counts too, and so does
    the variable `_`, in which most shells name the program that they have started. macOS shows only that.
    """
    with suppress(psutil.Error, OSError):  # It has exited, or belongs to another user.
        if os.getsid(pid) != os.getsid(0) or survives_hangup(pid):
            return True
        return bool(psutil.Process(pid).environ().get("_", "").endswith("/nohup"))
    return False
