"""Fork detection with a generation counter: an object records `forks.generation`, and compares it later.

A forked child has copies of its parent's sockets and session ids, but none of its other threads. So it must
abandon everything that talks to the cluster, and start over.
"""

import os
import threading
from collections.abc import Callable

from shardkv.wire.util.platform import after_fork_in_child

# The number of forks that led to this process. Unlike a process id, it is never reused by a descendant.
generation = 0
# The process in which the callbacks have last run.
pid = os.getpid()

_callbacks: list[Callable[[], object]] = []
_inherited: list[object] = []
# A lock for each process, because a lock of the parent may have been held during the fork.
_detecting: dict[int, threading.RLock] = {}


def in_child(callback: Callable[[], object]) -> None:
    """Call `callback` in the child after every fork, once `generation` has changed."""
    _callbacks.append(callback)


def abandon(inherited: object) -> None:
    """Keep an object of the parent alive for ever. Its finalizers would act on the parent's sockets."""
    _inherited.append(inherited)


def detect() -> None:
    """Notice a fork by C code that bypassed Python's hooks, as uWSGI does by default."""
    if os.getpid() != pid:
        with _detecting.setdefault(os.getpid(), threading.RLock()):
            if os.getpid() != pid:
                _on_fork()


def _on_fork() -> None:
    global generation, pid
    generation += 1
    for callback in _callbacks:
        callback()
    pid = os.getpid()


after_fork_in_child(_on_fork)
