"""Keeps `fork()` out of native calls that hold a global lock, like a readers-writer lock in `pthread_atfork`.

A child has only the thread that forked, so a lock that another thread held at that moment is never released.
OpenSSL and `getaddrinfo` have such locks, and Python calls both without the GIL. So a fork waits until the
other threads have left their *sections*, and no thread enters one until the fork is over.

A fork must never hang because of this, although a section may wait for a file system, for a name server, or for
the forking thread itself. So sections and forks expire, and nobody waits for an expired one. That also covers
one whose end a signal handler's exception has skipped. Both sides poll, because a signal handler could find a
real lock held. Each announces itself before it looks for the other, so at least one of them sees the other.
"""

import _thread
import time
from collections.abc import Iterator
from contextlib import contextmanager
from time import monotonic

from shardkv.wire.util.daemon_calls import unpatched
from shardkv.wire.util.platform import around_fork

MAX_SECONDS = 2.0  # No section or fork delays the other side for longer. Both usually take milliseconds.
POLL_SECONDS = 0.0005

# These have the time at which each section and each fork in progress expires, by its thread.
_sections: dict[int, float] = {}
_forks: dict[int, float] = {}


@contextmanager
def no_fork(seconds: float = MAX_SECONDS) -> Iterator[None]:
    """A section in which other threads do not fork, unless it lasts longer than `seconds`. It may be nested."""
    thread = _native_thread()
    if _sections.get(thread, 0.0) > monotonic():
        yield  # A fork waits for the outer section, so this one must not wait for the fork.
        return
    try:
        _enter(thread, seconds)
        yield
    finally:
        _sections.pop(thread, None)


def _enter(thread: int, seconds: float) -> None:
    deadline = monotonic() + MAX_SECONDS  # Several threads may fork without a pause.
    while True:
        _sections[thread] = monotonic() + seconds
        if not _has_other(_forks, thread) or monotonic() >= deadline:
            return
        _sections.pop(thread, None)
        _pause()


def _before_fork() -> None:
    """A thread that forks within its own section runs Python code at that moment, and so holds no such lock."""
    thread = _native_thread()
    deadline = monotonic() + MAX_SECONDS
    while True:
        _forks[thread] = monotonic() + MAX_SECONDS
        if not _has_other(_sections, thread) or monotonic() >= deadline:
            return
        _pause()


def _after_fork_in_parent() -> None:
    _forks.pop(_native_thread(), None)


def _after_fork_in_child() -> None:
    _sections.clear()
    _forks.clear()


def _has_other(expiries: dict[int, float], thread: int) -> bool:
    """Whether another thread has an entry that has not expired."""
    now = monotonic()
    return any(other != thread and expires_at > now for other, expires_at in expiries.copy().items())


def _native_thread() -> int:
    thread: int = unpatched("_thread", "get_ident", _thread.get_ident)()
    return thread


def _pause() -> None:
    """Under gevent, this must not switch to another greenlet, which would share the thread's entries."""
    unpatched("time", "sleep", time.sleep)(POLL_SECONDS)


around_fork(_before_fork, _after_fork_in_parent, _after_fork_in_child)
