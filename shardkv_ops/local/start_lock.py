"""Lets only one command at a time start a local cluster, and lets a signal end its wait."""

import os
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from hashlib import sha256
from pathlib import Path

from shardkv.wire.util.platform import MachineLock
from shardkv_ops.local.errors import Interrupted


@contextmanager
def interrupted_by_signals() -> Iterator[Callable[[], bool]]:
    """Let SIGINT, SIGTERM and SIGHUP set a flag instead of ending this process. Yields the flag's getter."""
    caught: list[int] = []

    numbers = [signal.SIGINT, signal.SIGTERM]
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # Under nohup, SIGHUP stays ignored.
        numbers.append(signal.SIGHUP)
    before = {number: signal.signal(number, lambda received, _: caught.append(received)) for number in numbers}
    try:
        yield lambda: bool(caught)
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def acquire_start_lock(directory: Path, interrupted: Callable[[], bool]) -> MachineLock:
    """Wait until no other command is starting the cluster in `directory`. Close the returned lock at the end.

    Without the lock, two concurrent commands would give the processes different addresses. Raises Interrupted
    if a signal ends the wait.
    """
    lock = MachineLock(f"shardkv up {sha256(os.fsencode(directory.resolve())).hexdigest()}")
    while not interrupted():
        if lock.try_acquire():
            return lock
        time.sleep(0.05)
    raise Interrupted(f"interrupted: another `shardkv up` is starting the cluster in {directory}")
