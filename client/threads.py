"""The link between an application's threads and a clerk's core, which runs on a thread of its own. `tasks.py` is the same link for tasks.

A caller puts its operation into a queue and waits on a lock. The clerk's thread is woken once for everything that queued
up meanwhile, so the calls of many threads share frames.
"""

from __future__ import annotations

import asyncio
import atexit
import inspect
import os
import random
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Sequence
from concurrent.futures import Future
from functools import partial
from random import Random
from sys import is_finalizing
from threading import get_ident
from typing import Any, Self, TypeVar
from weakref import ref

from shardkv.client.core import ClerkCore
from shardkv.client.endpoint import LIMITS, Clerk
from shardkv.client.errors import ClerkClosed, DeadlineExceeded, ForkedClerk, OutcomeUnknown, ShardKVError
from shardkv.client.limits import LearnedLimits
from shardkv.client.operations import WRITE_LANE, Make, Operation
from shardkv.client.requests import DEFAULT_TIMEOUT, Ask, seconds
from shardkv.client.transaction_bodies import Turns
from shardkv.wire.auth import Login, Operator
from shardkv.wire.dialer import TcpDialer
from shardkv.wire.frames import Limits
from shardkv.wire.tls import Tls

T = TypeVar("T")


class Link(Clerk):
    """A clerk whose callers are threads, any number of them."""

    def __init__(
        self,
        controllers: Sequence[str],
        timeout: float = DEFAULT_TIMEOUT,
        *,
        limits: Limits = LIMITS,
        tls: Tls | None = None,
        login: Login | Operator | None = None,
    ) -> None:
        super().__init__(controllers, timeout, limits=limits, tls=tls, login=login)
        self._rng, self._turns = Random(), Turns(threading.Lock)
        self._submitted: deque[tuple[Operation, int]] = deque()
        self._gathering: list[Callable[[], None]] = []  # frames that wait for callers
        self._woken = False
        # Threads that are inside `_wake`, once for each signal that interrupted it there and called us:
        self._waking: list[int] = []
        self._closed = False
        self._loop = background_loop()
        self._relay = Relay(self._loop, partial(_wake_for_what_waits_of, ref(self)))
        self._core: ClerkCore = asyncio.run_coroutine_threadsafe(
            self._open(controllers, tls, login), self._loop
        ).result(_max_wait)
        if limits is LIMITS:
            self._limits = self._core.limits.for_threads(partial(_limits_of, ref(self)))

    async def _open(
        self, controllers: Sequence[str], tls: Tls | None, login: Login | Operator | None
    ) -> ClerkCore:
        return ClerkCore(
            controllers,
            TcpDialer(tls=tls, login=login),
            Random(random.SystemRandom().getrandbits(128)),
            after_callers=partial(_after_callers_of, ref(self)),
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __del__(self) -> None:
        if hasattr(self, "_core"):  # otherwise the constructor has failed
            self._begin_to_close()

    def close(self) -> None:
        """End outstanding calls with ClerkClosed, and close the connections. Does nothing in a forked child."""
        closing = self._begin_to_close()
        if closing is not None and not is_own_thread():  # a finalizer may run there, and `closing` waits for it
            closing.result(_max_wait)

    def _begin_to_close(self) -> Future[None] | None:
        """The closing that has begun; None if there is nothing to close."""
        if self._closed or _is_stopped or is_finalizing():  # The connections close with the process.
            return None
        try:
            self._core.check_process()
        except ForkedClerk:
            return None
        self._closed = True
        return asyncio.run_coroutine_threadsafe(self._core.close(), self._loop)

    def limits(self, *, timeout: float | None = None) -> Limits:
        """The size limits of keys and values: those given to the constructor, or else the servers'."""
        if not isinstance(self._limits, LearnedLimits):
            return self._limits
        return self._on_loop(partial(self._core.limits.learn, self._left(self._deadline(timeout))))

    def answered_by_group(self) -> dict[int, int]:
        """How many operations each group has answered for this clerk. Shows how even the load is; costs nothing."""
        return self._core.answered_by_group()

    # ---- for the calls

    def _deadline(self, timeout: float | None) -> float:
        return time.monotonic() + (self.timeout if timeout is None else seconds(timeout))

    def _left(self, deadline: float) -> float:
        return deadline - time.monotonic()

    def _submit(
        self, kind: int, key: bytes, value: bytes, lane: int, timeout: float | None
    ) -> tuple[int, bytes]:
        """Submit an operation, and wait for its answer."""
        return self._begin(kind, key, value, lane, timeout).wait()

    def _on_loop(self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a coroutine of the clerk's core, where that runs."""
        self._check()
        return asyncio.run_coroutine_threadsafe(work(), self._loop).result(_max_wait)

    def _together(
        self, asked: Iterable[Ask], lane: int, timeout: float | None, may_fail: bool = False
    ) -> list[Any]:
        """Submit operations together. Returns their answers; if they `may_fail`, with errors in the place of answers."""
        begun: list[Caller | ShardKVError] = []
        for each in asked:
            try:
                begun.append(self._begin(*each, lane, timeout))
            except ShardKVError as error:  # it was not sent; those before it may have been
                if not may_fail:
                    raise
                begun.append(error)
        answers: list[Any] = []
        for waiter in begun:
            try:
                answers.append(waiter if isinstance(waiter, ShardKVError) else waiter.wait())
            except ShardKVError as error:
                if not may_fail:
                    raise
                answers.append(error)
        return answers

    def _send(self, make: Make, timeout: float | None) -> tuple[int, bytes]:
        """Submit a write that is about more than one key, and wait for its answer."""
        self._check()
        waiter = Caller(self._relay)
        self._queue(make(self._deadline(timeout), waiter), WRITE_LANE)
        try:
            return waiter.wait()
        except OutcomeUnknown as error:
            self._sign(error)
            raise

    # ---- to the clerk's thread

    def _check(self) -> None:  # hot: runs per operation
        """Refuse a call that nobody would answer. Raises ClerkClosed, ForkedClerk, RuntimeError."""
        self._core.check_process()
        if self._closed:
            raise ClerkClosed("the clerk is closed")
        check_caller()

    def _queue(self, operation: Operation, lane: int) -> None:  # hot: runs per operation
        """Hand an operation to the clerk's thread."""
        self._submitted.append((operation, lane))
        if not self._woken:
            if not self._relay.line:  # else its last caller wakes the clerk's thread
                self._wake()
        elif self._waking and get_ident() in self._waking:  # this is a signal handler, and `_wake` waits for it
            self._wake()

    def _begin(  # hot: runs per operation
        self, kind: int, key: bytes, value: bytes, lane: int, timeout: float | None
    ) -> Caller:
        self._check()
        waiter = Caller(self._relay)
        # uvloop's clock runs by the millisecond; see _submit_all.
        deadline = time.monotonic() + (self.timeout if timeout is None else seconds(timeout))
        self._queue(Operation(kind, key, value, deadline, waiter), lane)
        return waiter

    def _after_callers(self, send: Callable[[], None]) -> None:
        """Runs on the clerk's thread: call `send` once the callers that have their answers are awake."""
        self._gathering.append(send)
        if not self._relay.line:
            self._wake_for_what_waits()

    def _wake_for_what_waits(self) -> None:
        if (self._submitted or self._gathering) and not self._woken:
            self._wake()

    def _wake(self) -> None:
        """Have the clerk's thread process what was submitted. If two threads both do this, it costs a loop turn."""
        thread = get_ident()
        self._waking.append(thread)
        self._woken = True
        try:
            self._loop.call_soon_threadsafe(self._submit_all)
        except BaseException:  # from a signal handler: other threads rely on this wake-up
            self._woken = False  # another signal may follow
            self._loop.call_soon_threadsafe(self._submit_all)
            raise
        finally:
            self._waking.remove(thread)

    def _submit_all(self) -> None:
        self._woken = False  # before the queue is emptied: a caller that appends later wakes us again
        now = time.monotonic()
        drift = self._loop.time() - now
        submitted = self._submitted
        while submitted:
            operation, lane = submitted.popleft()
            try:
                if operation.deadline < now:  # a signal ended its call before the call woke us
                    raise DeadlineExceeded("the operation was not sent before the timeout")
                operation.deadline += drift
                self._core.submit(operation, lane)
            except Exception as error:
                assert operation.waiter is not None
                operation.waiter.set_exception(error)
        gathering, self._gathering = self._gathering, []
        for send in gathering:
            send()


def acquired(lock: threading.Lock, timeout: float) -> bool:
    """Whether the lock was free in time. Then the caller has it."""
    return lock.acquire(timeout=timeout)


def _limits_of(clerk: ref[Link], timeout: float | None) -> Limits:
    """The reference is weak, so that a clerk that nobody uses is still closed at once."""
    found = clerk()
    return LIMITS if found is None else found.limits(timeout=timeout)


def _after_callers_of(clerk: ref[Link], send: Callable[[], None]) -> None:
    """See `ClerkCore`. The clerk's thread refers to the clerk weakly, so that a clerk that nobody closes can end."""
    if (there := clerk()) is not None:
        there._after_callers(send)
    else:  # it is closing, and has no callers
        asyncio.get_running_loop().call_soon(send)


def _wake_for_what_waits_of(clerk: ref[Link]) -> None:
    """See `Relay`, which the clerk refers to: otherwise the clerk would last until the next full garbage collection."""
    if (there := clerk()) is not None:
        there._wake_for_what_waits()


# ---- background
#
# The event loop that all blocking clerks of a process share, on a thread of its own.
#
# The blocking clerk waits for this thread. Python can run an application's code in places where that would last for ever:
# on this thread itself (a finalizer during garbage collection, a handler of log lines), and at the very end of the
# interpreter, when the thread no longer runs. `check_caller` refuses such calls.


try:  # faster, where it is installed: pip install 'shardkv[fast]'
    from uvloop import new_event_loop
except ModuleNotFoundError:
    from asyncio import new_event_loop

STOP_SECONDS = 5.0  # An exiting program waits at most this long for the thread to finish its current callback.

_background: asyncio.AbstractEventLoop | None = None
_threads: set[int] = set()
_is_stopped = (
    False  # Whether `_StopAtExit` has stopped the thread. That happens before `is_finalizing()` is true.
)
# The timeout of a wait for the clerks' thread, which bounds each call itself. gevent needs one: it does not know of
# that thread, and raises LoopExit if a greenlet waits while no timer or socket is active.
_max_wait: float | None = None
_starting = threading.RLock()  # a signal handler may create a clerk while its thread creates one


def _begin_anew() -> None:
    """In a forked child: the thread stayed with the parent, and so did any thread that held the lock."""
    global _background, _threads, _starting
    _background, _threads, _starting = None, set(), threading.RLock()


os.register_at_fork(after_in_child=_begin_anew)


def background_loop() -> asyncio.AbstractEventLoop:
    """The event loop of the blocking clerks. Raises as `check_caller` does.

    It is never closed, because clerks come and go on it. A forked child gets a loop of its own,
    since the parent's thread does not exist there.
    """
    global _background
    check_caller()
    with _starting:
        if _background is None:
            loop = _started()
            _background = loop
        return _background


def _started() -> asyncio.AbstractEventLoop:
    """A new loop, on a thread of the system.

    gevent makes greenlets of `threading.Thread`, and a loop in one of them stops all others. Its replacements are also
    inside asyncio's own loop, which then waits for ever.
    """
    global _max_wait
    gevent = sys.modules.get("gevent.monkey")
    is_patched = gevent is not None and gevent.is_module_patched("threading")
    if is_patched and new_event_loop is asyncio.new_event_loop:
        raise RuntimeError("under gevent, clerks need the package uvloop: run pip install 'shardkv[fast]'")
    loop = new_event_loop()
    new_lock: Callable[[], threading.Lock] = threading.Lock
    if gevent is not None and is_patched:
        _max_wait = threading.TIMEOUT_MAX
        new_lock = gevent.get_original("_thread", "allocate_lock")
        gevent.get_original("_thread", "start_new_thread")(_run_forever, (loop,))
    else:
        threading.Thread(target=_run_forever, args=(loop,), name="shardkv-clerk", daemon=True).start()
    atexit.register(_StopAtExit(loop, new_lock))
    return loop


class _StopAtExit:
    """Stops the clerks' thread after the last `atexit` function, and before the interpreter is finalized.

    Otherwise uvloop calls into an interpreter that no longer exists, and the process crashes. An `atexit` function
    would be too early, because those that were registered before it run after it and may still use a clerk. CPython
    releases the registered callables only when all have run, so the finalizer of one runs at the right time.

    The thread blocks for good instead of ending. Its stack keeps the tasks and sockets of open clerks alive, which
    would each print a warning if they were collected.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, new_lock: Callable[[], threading.Lock]) -> None:
        self._loop, self._pid = loop, os.getpid()
        self._stopped, self._forever = new_lock(), new_lock()

    def __call__(self) -> None:
        """Do nothing yet."""

    def __del__(self) -> None:
        # A forked child has no such thread, and if Python code has reset `atexit`, the program is not exiting.
        frame = inspect.currentframe()
        if os.getpid() != self._pid or (frame is not None and frame.f_back is not None):
            return
        global _is_stopped
        _is_stopped, stopped, forever = True, self._stopped, self._forever

        def block() -> None:
            stopped.release()
            forever.acquire()

        stopped.acquire()
        forever.acquire()
        self._loop.call_soon_threadsafe(block)
        stopped.acquire(timeout=STOP_SECONDS)


def _run_forever(loop: asyncio.AbstractEventLoop) -> None:
    _threads.add(get_ident())
    asyncio.set_event_loop(loop)
    loop.run_forever()


def is_own_thread() -> bool:
    """Whether the caller runs on the clerks' thread."""
    return get_ident() in _threads


def check_caller() -> None:  # hot: runs per operation
    """Refuse a call that would wait for ever. Raises RuntimeError on the clerks' thread, ClerkClosed at the end."""
    if get_ident() in _threads:
        raise RuntimeError(
            "a blocking clerk was called on the clerks' own thread, by a finalizer or a handler of log lines:"
            " let such code hand the call to another thread"
        )
    if _is_stopped or is_finalizing():
        raise ClerkClosed("the interpreter is exiting, and its clerks are closed: use `atexit` for last calls")


# ---- relay
#
# Wakes the threads that wait for a blocking clerk: each caller wakes the next one.
#
# The clerk's thread gets the answers to a whole frame at once. If it woke all callers at once, each would wait a second
# time, for the interpreter's lock. So it wakes only the first caller, which wakes the second before it does anything
# else, and so on. Their next operations queue up meanwhile, and the last caller wakes the clerk's thread. So the callers
# of one frame share the next frame too.
#
# A woken caller may not get to run, or a signal may end it at any step. So it stays first in line until it has woken the
# next one. The clerk's thread checks the line from time to time, and wakes all callers in it if it has not moved.


LOOK_SECONDS = 0.005


class Caller:
    """A thread that waits for an answer, by a lock that is held until the answer is there."""

    __slots__ = ("_lock", "_relay", "error", "left", "result", "waits")

    def __init__(self, relay: Relay) -> None:  # hot: runs per operation
        self._relay = relay
        self._lock = threading.Lock()
        self._lock.acquire()
        self.result = (0, b"")
        self.error: Exception | None = None
        self.waits = False  # if not, the thread waits for another call first, and would wake nobody
        self.left = False  # a signal (KeyboardInterrupt) ended the wait

    def done(self) -> bool:
        return self.left

    def set_result(self, result: tuple[int, bytes], /) -> None:  # hot: runs per operation
        self.result = result
        if self.waits:
            self._relay.answered(self)
        else:
            self.wake()

    def set_exception(self, exception: Exception, /) -> None:
        self.error = exception
        self.set_result(self.result)

    def wake(self) -> None:  # hot: runs per operation
        try:
            self._lock.release()
        except RuntimeError:
            pass  # the caller was already awake

    def wait(self) -> tuple[int, bytes]:  # hot: runs per operation
        self.waits = True
        try:
            self._lock.acquire(True, _max_wait or -1)
        except BaseException:
            self.left = True
            raise
        finally:
            relay = self._relay
            if relay.alone is self:
                relay.alone = None
            elif relay.line:
                relay.pass_on(self)
        if self.error is not None:
            raise self.error
        return self.result


class Relay:
    """The callers whose answers are there, but who still sleep.

    `at_end` is called after the last one was woken, on its thread or on the clerk's.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, at_end: Callable[[], None]) -> None:
        self._loop, self._at_end = loop, at_end
        self.line: deque[Caller] = deque()  # the first one is awake, and wakes the next
        self.alone: Caller | None = None  # awake, with no other to wake: the usual case
        self._seen: Caller | None = None  # who was first at the last check
        self._looks = False  # whether the next check is scheduled

    def answered(self, caller: Caller) -> None:  # hot: runs per operation
        """Runs on the clerk's thread: wake this caller when its turn comes."""
        line = self.line
        if line:
            line.append(caller)
            try:
                if line[0] is caller:  # the previous one has left meanwhile, perhaps without seeing this one
                    caller.wake()
            except IndexError:
                pass  # the previous one has woken this one, which has left too
        elif self.alone is None:
            self.alone = caller
            caller.wake()
        else:
            self.alone = None
            line.append(caller)
            caller.wake()
            if not self._looks:
                self._looks = True
                self._loop.call_later(LOOK_SECONDS, self._look)

    def pass_on(self, caller: Caller) -> None:  # hot: runs per operation
        """Runs on the thread of a caller that leaves: wake the next one, if this was the first."""
        line = self.line
        try:
            if line[0] is caller:
                line.popleft()
                line[0].wake()
        except IndexError:
            self._at_end()

    def _look(self) -> None:
        """If the same caller is first at two checks, it does not run: wake all others."""
        line = self.line
        try:
            first = line[0]
        except IndexError:
            first = None
        if first is not None and first is self._seen:
            self.line, first = deque(), None  # a caller that leaves the old line meanwhile does no harm
            for caller in line.copy():
                caller.wake()
        self._seen = first
        self._looks = first is not None
        if self._looks:
            self._loop.call_later(LOOK_SECONDS, self._look)
        self._at_end()
