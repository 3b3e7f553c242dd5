"""Makes Python on Linux lack what it lacks on macOS or Windows. Tests install this file as `sitecustomize`.

The variable IMITATED_SYSTEM names the system, so child processes imitate it too. This finds calls that do not
exist there. It cannot find calls that behave differently.
"""

import asyncio  # noqa: F401 (the standard library's own imports need the real calls)
import errno
import fcntl
import os
import random  # noqa: F401
import resource
import select
import signal
import socket
import sys
import time
from concurrent.futures import thread  # noqa: F401
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

LINUX_ONLY = {
    os: "fdatasync posix_fadvise posix_fallocate O_PATH O_DIRECT O_TMPFILE pidfd_open eventfd pipe2 "
    "memfd_create sched_getaffinity sendfile splice",
    time: "CLOCK_BOOTTIME",
    errno: "EUCLEAN",
    select: "epoll",
    signal: "pidfd_send_signal sigtimedwait sigwaitinfo",
    socket: "TCP_INFO TCP_USER_TIMEOUT TCP_KEEPIDLE TCP_QUICKACK TCP_CORK MSG_MORE SO_PEERCRED SOCK_NONBLOCK",
}
POSIX_ONLY = {
    os: "fork register_at_fork pread pwrite fchmod chown getuid geteuid killpg getpgid setsid statvfs sync "
    "nice O_CLOEXEC O_DIRECTORY O_NOFOLLOW O_NONBLOCK",
    time: "clock_gettime CLOCK_MONOTONIC",
    select: "poll",
    signal: "SIGHUP SIGKILL SIGQUIT SIGSTOP SIGCONT SIGPIPE SIGALRM SIGCHLD SIGTSTP pthread_sigmask",
    socket: "AF_UNIX MSG_DONTWAIT MSG_NOSIGNAL",
}
F_FULLFSYNC = 51


def hide(names: dict[Any, str]) -> None:
    for module, each in names.items():
        for name in each.split():
            vars(module).pop(name, None)


def is_proc(path: object) -> bool:
    """Whether `path` is in /proc, and the caller is not psutil, which uses other calls on other systems."""
    frame: Any = sys._getframe()
    if not str(path).startswith("/proc"):
        return False
    while frame is not None and "psutil" not in frame.f_code.co_filename:
        frame = frame.f_back
    return frame is None


def audit(event: str, arguments: tuple[Any, ...]) -> None:
    if event in ("open", "os.listdir", "os.scandir") and is_proc(arguments[0]):
        raise FileNotFoundError(errno.ENOENT, "there is no /proc")
    if event == "socket.bind" and isinstance(arguments[1], str) and arguments[1].startswith("\0"):
        raise FileNotFoundError(errno.ENOENT, "there are no abstract sockets")


def imitate_macos() -> None:
    real_fcntl, real_fsync, real_setrlimit = fcntl.fcntl, os.fsync, resource.setrlimit
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    real_getrlimit = resource.getrlimit

    def full_sync(descriptor: int, command: int, *arguments: Any) -> Any:
        return real_fsync(descriptor) if command == F_FULLFSYNC else real_fcntl(descriptor, command, *arguments)

    def fsync(descriptor: int) -> None:
        raise AssertionError("fsync is not durable on macOS")

    def getrlimit(kind: int) -> tuple[int, int]:
        return (256, resource.RLIM_INFINITY) if kind == resource.RLIMIT_NOFILE else real_getrlimit(kind)

    def setrlimit(kind: int, limits: tuple[int, int]) -> None:
        if limits[0] == resource.RLIM_INFINITY:
            raise ValueError("current limit exceeds maximum limit")
        real_setrlimit(kind, (min(limits[0], hard), hard))

    vars(fcntl).update(F_FULLFSYNC=F_FULLFSYNC, fcntl=full_sync)
    vars(os).update(fsync=fsync)
    vars(resource).update(getrlimit=getrlimit, setrlimit=setrlimit)


def imitate_windows() -> None:
    def dup(descriptor: int) -> int:
        raise OSError(errno.EBADF, "a socket is not a file")

    vars(socket).update(socketpair=partial(socket.socketpair, socket.AF_UNIX))
    vars(os).update(dup=dup)
    statvfs = os.statvfs
    hide(POSIX_ONLY)
    os.supports_dir_fd.clear()  # Otherwise `shutil.rmtree` would use the hidden flags.
    import shutil  # It must see the changes above.

    # Windows has this function, but implements it without `statvfs`.
    shutil.disk_usage = lambda path: SimpleNamespace(free=statvfs(path).f_bavail * statvfs(path).f_frsize)
    sys.modules.update(dict.fromkeys(("fcntl", "resource", "termios", "pwd", "grp", "uvloop")))


if system := os.environ.get("IMITATED_SYSTEM"):
    import psutil  # noqa: F401 (its Linux version needs the real calls for its import)

    {"macos": imitate_macos, "windows": imitate_windows}[system]()
    hide(LINUX_ONLY)
    sys.addaudithook(audit)
    real_is_dir = Path.is_dir
    Path.is_dir = lambda path, **options: not is_proc(path) and real_is_dir(path, **options)
