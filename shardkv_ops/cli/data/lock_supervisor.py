"""The supervisor of `shardkv lock`: a dead man's switch that ends a process tree before its lease ends.

The supervisor is a process of its own, between the lock's holder and the command. The holder reports each
renewal to it. So the command also ends in time if the holder is killed, stopped or blocked.

The command stays in the holder's process group, so that the terminal, Ctrl-C, Ctrl-Z and pipelines work as they
would without the lock. Its descendants are found in the process table instead. On Linux the supervisor adopts
orphans, so none escapes. Elsewhere it follows the tree periodically, and misses a process whose parent starts
it and exits between two scans.
"""

import os
import signal
import socket
import subprocess
import sys
import traceback
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from math import inf
from multiprocessing.connection import Connection, Pipe, wait
from types import FrameType
from typing import NamedTuple, NoReturn

from shardkv.wire.util.platform import adopt_orphans, boot_time, die_with_parent
from shardkv_ops.cli.shared.output import print_line
from shardkv_ops.process.inspection import is_detached, process_table

# These signals are forwarded to the command and its descendants. Windows lacks some of them.
FORWARDED_SIGNALS = [each for each in signal.Signals if each.name in ("SIGTERM", "SIGHUP")]
# The signals of Ctrl-C and Ctrl-\ are not forwarded, because the terminal sends them to the command too.
TERMINAL_SIGNALS = [each for each in signal.Signals if each.name in ("SIGINT", "SIGQUIT")]


@dataclass(frozen=True, slots=True)
class SupervisorOptions:
    """How the supervisor times its signals. Fractions are of the lock's TTL."""

    # SIGKILL is sent this long before the lease ends, so that the processes are gone by then.
    margin_fraction: float = 0.05
    # When the lock is at risk, SIGTERM is sent this long before SIGKILL. A longer time would end commands
    # during outages that their locks survive.
    grace_fraction: float = 0.1
    max_grace_seconds: float = 10.0  # While the lock is safe, the full maximum applies.
    # Descendants get this long after the command's exit to finish, as the `tee` in `exec > >(tee log)` must.
    linger_seconds: float = 1.0
    follow_seconds: float = 0.2  # The interval at which the lease and the process tree are checked.
    ending_seconds: float = 0.02  # That interval while processes are being terminated.


OPTIONS = SupervisorOptions()


class Survivors(Enum):
    """The descendants that keep running if the command exits by itself."""

    NONE = auto()
    DETACHED = auto()
    ALL = auto()


class Start(NamedTuple):
    """The holder's first message: run the command."""

    variables: dict[str, str]  # Additions to the command's environment.
    lease_end: float
    survivors: Survivors


class Report(NamedTuple):
    """The holder's later messages."""

    lease_end: float  # When the lease ends, by the clock of `boot_time`.
    is_lost: bool
    signals: Sequence[int]  # The signals to forward.


class Result(NamedTuple):
    """The supervisor's only message, after the whole tree has ended."""

    return_code: int  # As in `subprocess`, it is negative after a signal.
    was_ended: bool  # Whether the supervisor has ended the command, because the lock was lost or about to be.


def install_handler(numbers: Iterable[int], handler: Callable[[int, FrameType | None], object]) -> None:
    """Install `handler` for these signals, except those that are ignored, as under `nohup`."""
    for number in numbers:
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, handler)


class ProcessTree:
    """Tracks the descendants of this process, except those that existed when this object was created."""

    def __init__(self) -> None:
        self.adopts_orphans = adopt_orphans()
        # While this is set, detached processes and their descendants are not members.
        self.spares_detached = False
        self.detached: set[int] = set()
        self._members: dict[int, object] = {}  # The identity of each process, by its id.
        self._excluded: dict[int, object] = {}
        self._excluded, self._members = dict(self.refresh()), {}
        self._terminated: set[int] = set()
        self._has_warned = False

    def refresh(self) -> dict[int, object]:
        """Return the running members, parents first. A process remains a member when its parent exits."""
        table, children = process_table([os.getpid(), *self._members]), dict[int, list[int]]()
        for pid, link in table.items():
            if self._excluded.get(pid) != link.identity:
                children.setdefault(link.parent, []).append(pid)
        found = [
            pid for pid, identity in self._members.items() if pid in table and table[pid].identity == identity
        ]
        found += children.get(os.getpid(), ())
        self._members = {}
        for pid in found:
            if pid not in self._members:
                self._members[pid] = table[pid].identity
                found += children.get(pid, ())
        if not self.spares_detached:
            self.detached.clear()
            return self._members
        for pid in self._members:
            if pid not in self.detached and (table[pid].parent in self.detached or is_detached(pid)):
                self.detached.add(pid)
        return {pid: identity for pid, identity in self._members.items() if pid not in self.detached}

    def send(self, number: int) -> None:
        """Send a signal to all members."""
        self._send(number, self.refresh())

    def terminate(self) -> None:
        """Send SIGTERM to the members that have not received it yet.

        Many programs skip their cleanup when they receive a second SIGTERM.
        """
        self._send(signal.SIGTERM, [pid for pid in self.refresh() if pid not in self._terminated])

    def _send(self, number: int, pids: Iterable[int]) -> None:
        for pid in pids:
            if number == signal.SIGTERM:
                self._terminated.add(pid)
            try:
                os.kill(pid, number)
            except ProcessLookupError:
                continue
            except PermissionError:  # It has become another user, as under sudo.
                if not self._has_warned:
                    self._has_warned = True
                    _warn("the command runs as another user, who has to end it: the lock stays until then")


def _warn(text: str) -> None:
    with suppress(OSError):  # The terminal may be gone.
        print_line(f"shardkv: {text}", err=True)


class Supervisor:
    """The holder's handle on the supervisor. Create it before any thread starts, because it forks."""

    def __init__(self, command: Sequence[str], ttl: float) -> None:
        self._connection, other_end = Pipe()
        signals = [*FORWARDED_SIGNALS, *TERMINAL_SIGNALS]
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signals)
        self._pid = os.fork()
        if not self._pid:
            self._connection.close()
            install_handler(signals, lambda *_: None)  # Unlike SIG_IGN, a handler does not survive exec.
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            _supervise(other_end, command, ttl)
        other_end.close()
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def close(self) -> None:
        """Wait until the supervisor has exited. It first ends the command, if that still runs."""
        self._connection.close()
        with suppress(ChildProcessError):  # If SIGCHLD is ignored, the kernel reaps the child itself.
            os.waitpid(self._pid, 0)

    def run(
        self, variables: dict[str, str], lease: Callable[[], tuple[float, bool]], survivors: Survivors
    ) -> Result:
        """Run the command until its whole tree has ended. Raises OSError if it cannot be started.

        `lease` returns when the lease ends, and whether it is lost.
        """
        signals: list[int] = []
        install_handler(FORWARDED_SIGNALS, lambda number, _: signals.append(number))
        install_handler(TERMINAL_SIGNALS, lambda *_: None)
        orphans, reported = ProcessTree(), lease()
        self._send(Start(variables, reported[0], survivors))
        while not self._connection.poll(OPTIONS.ending_seconds * 2):
            if (current := lease()) != reported or signals:
                reported, forwarded = current, signals[:]
                del signals[: len(forwarded)]
                self._send(Report(*current, forwarded))
        try:
            result: Result | OSError = self._connection.recv()
        except EOFError, ConnectionError:  # The supervisor was killed, and this process has its orphans.
            while orphans.refresh():
                orphans.send(signal.SIGKILL)
                wait([], OPTIONS.ending_seconds)
            return Result(-signal.SIGKILL, False)
        if isinstance(result, OSError):
            raise result
        return result

    def _send(self, message: Start | Report) -> None:
        with suppress(ConnectionError):  # The supervisor has exited, which the next receive reports.
            self._connection.send(message)


def _supervise(holder: Connection, command: Sequence[str], ttl: float) -> NoReturn:
    """The main function of the supervisor's process."""
    try:
        with suppress(EOFError, ConnectionError):  # The holder has exited.
            holder.send(Supervision(holder, ttl).run(command))
    except BaseException:
        traceback.print_exc()
        raise
    finally:
        os._exit(0)  # Skip the exit handlers and buffer flushes that were inherited from the holder.


class Supervision:
    """The state of the supervisor's process."""

    def __init__(self, holder: Connection, ttl: float) -> None:
        self._holder: Connection | None = holder
        self._tree = ProcessTree()
        self._margin = OPTIONS.margin_fraction * ttl
        self._grace = min(OPTIONS.grace_fraction * ttl, OPTIONS.max_grace_seconds)
        self._start: Start = holder.recv()
        self._lease_end, self._is_lost = self._start.lease_end, False
        self._kill_at = inf  # When SIGKILL is due. It is set once the tree has been sent SIGTERM.
        self._was_signalled = False  # Whether the holder has forwarded a signal.

    def run(self, command: Sequence[str]) -> Result | OSError:
        """Start the command, and return when it and all descendants that may not survive it have exited."""
        if self._seconds_to_act() <= 0:
            return Result(0, True)
        child_exited, wakeup = socket.socketpair()
        wakeup.setblocking(False)
        signal.set_wakeup_fd(wakeup.fileno(), warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        # If the holder and the supervisor are killed together, only the kernel is left to end the command.
        tie = die_with_parent() if sys.platform == "linux" else None
        try:
            child = subprocess.Popen(command, env=os.environ | self._start.variables, preexec_fn=tie)
        except OSError as error:
            return error
        was_ended = has_ended_leftovers = False
        linger_until = inf
        while True:
            has_children = self._reap(child)
            is_undisturbed = (
                child.returncode is not None
                and child.returncode >= 0
                and not (self._was_signalled or was_ended)
            )
            self._tree.spares_detached = (
                is_undisturbed and self._start.survivors is Survivors.DETACHED and self._seconds_to_act() > 0
            )
            if child.returncode is not None or not self._tree.adopts_orphans:
                members = self._tree.refresh()
                # A scan of the process table can miss a process that forks and exits, but `waitpid` cannot.
                if child.returncode is not None and not members and (self._tree.detached or not has_children):
                    return Result(child.returncode, was_ended)
            if self._seconds_to_act() <= 0 and not was_ended and child.returncode is None:
                was_ended = True
                self._terminate(self._grace)
            if child.returncode is not None and not has_ended_leftovers:
                if is_undisturbed and self._start.survivors is Survivors.ALL:
                    return Result(child.returncode, False)
                linger_until = min(linger_until, boot_time() + OPTIONS.linger_seconds)
                if not is_undisturbed or boot_time() >= linger_until or self._seconds_to_act() <= 0:
                    has_ended_leftovers = True
                    self._terminate(OPTIONS.max_grace_seconds)
                    if is_undisturbed:
                        _warn("ending the processes that the command has left: --keep-daemons lets them run")
            if self._is_lost:
                self._kill_at = min(self._kill_at, boot_time() + self._grace)
            if boot_time() >= min(self._kill_at, self._lease_end - self._margin):
                self._tree.send(signal.SIGKILL)
            is_ending = self._kill_at < inf or child.returncode is not None
            timeout = (
                OPTIONS.ending_seconds if is_ending else min(OPTIONS.follow_seconds, self._seconds_to_act())
            )
            if child_exited in wait([child_exited, *filter(None, [self._holder])], max(0.0, timeout)):
                child_exited.recv(4096)
            self._receive()

    def _seconds_to_act(self) -> float:
        """Return the time until the command must get SIGTERM."""
        return 0.0 if self._is_lost else self._lease_end - self._margin - self._grace - boot_time()

    def _terminate(self, grace: float) -> None:
        self._tree.terminate()
        self._kill_at = min(self._kill_at, boot_time() + grace)

    def _receive(self) -> None:
        try:
            while self._holder is not None and self._holder.poll():
                self._lease_end, self._is_lost, signals = self._holder.recv()
                for number in signals:
                    self._was_signalled = True
                    self._tree.send(number)
        except EOFError, ConnectionError:  # The holder was killed, so nothing renews the lease.
            self._holder, self._is_lost = None, True

    @staticmethod
    def _reap(child: subprocess.Popen[bytes]) -> bool:
        """Collect the command and the adopted orphans that have exited. Return whether any child is left."""
        try:
            while (exited := os.waitpid(-1, os.WNOHANG))[0]:
                if exited[0] == child.pid:
                    child.returncode = os.waitstatus_to_exitcode(exited[1])
        except ChildProcessError:
            return False
        return True
