"""Deadlock detection for a caller that requests a lock which it already holds.

A thread or task does not own a lock: a pool's thread serves one request after another, and any thread may
release. So the test uses the call stack, and reports only two cases:

- The request comes from inside the `with` block that holds the lock. That block cannot end meanwhile.
- The request comes from the very function call that has acquired the lock with `acquire()`.

Both see through `contextlib` and other context managers that wrap a lock. In any other case, the caller waits.
Two requests through one lock object are compared more strictly (`repeats`). The stack also tells apart the
holders of a shared semaphore (`affinity` and `calling_exit_stack`).

This inference is frozen. It guesses who holds a shared lock object, which no rule can decide in all cases, and
each change to it has broken another correct program. A program with an object for each use needs no guess.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from inspect import CO_ASYNC_GENERATOR, CO_GENERATOR
from opcode import opname
from types import FrameType

ENTER_METHODS = ("__enter__", "__aenter__")
ACQUIRE_METHODS = ("acquire", "enter_context", "enter_async_context")


class CallSite:
    """Where a program has requested a lock."""

    def __init__(self, frame: FrameType | None, runner: object) -> None:
        """`frame` is that of the lock's method which the program has called. `runner` is its thread or task."""
        self.runner = runner
        self._blocks: set[int] = set()  # The ids of the frames whose `with` statements hold the lock.
        self._acquirers: set[int] = set()  # The ids of the frames that have called `acquire`.
        # A frame may end before the lock is released, and only a reference keeps its id unique. A block on the
        # lock itself needs none, because its end releases the lock.
        self._frames: list[FrameType] = []
        self._requesters: set[int] = set()
        while frame is not None and _acts_for_caller(frame) and (caller := frame.f_back) is not None:
            method = frame.f_code.co_name
            if _is_entering_block(caller):
                self._blocks.add(id(caller))
                if self._requesters:
                    self._frames.append(caller)
            # A pool's loop calls whatever it was given, without naming the method.
            elif method in ACQUIRE_METHODS and method in caller.f_code.co_names:
                if not _acts_for_caller(caller) or caller.f_code.co_flags & (CO_GENERATOR | CO_ASYNC_GENERATOR):
                    self._acquirers.add(id(caller))
                    self._frames.append(caller)
            self._requesters.add(id(caller))
            frame = caller
        self._stack = set(self._requesters)
        while frame is not None:
            self._stack.add(id(frame))
            frame = frame.f_back

    @property
    def is_with_statement(self) -> bool:
        """Whether a `with` statement has made the request. Its frame is then on the stack of the release."""
        return bool(self._blocks)

    @property
    def has_acquirer(self) -> bool:
        """Whether a function of the program has called `acquire`, instead of passing that method to a pool."""
        return bool(self._acquirers)

    def would_deadlock(self, holder: CallSite) -> bool:
        """Return whether the lock that `holder` has acquired cannot be released while this request waits."""
        if self.runner is not holder.runner:  # A task that starts eagerly has its creator's frames below it.
            return False
        return bool(holder._blocks & self._stack or holder._acquirers & self._requesters)

    def is_inside(self, holder: CallSite) -> bool:
        """Return whether this call comes from inside the `with` block of `holder`."""
        return self.runner is holder.runner and bool(holder._blocks & self._stack)

    def repeats(self, holder: CallSite) -> bool:
        """Return whether this request has the same caller as `holder`, who has used the same lock object."""
        return self.runner is holder.runner and self.continues(holder)

    def continues(self, holder: CallSite) -> bool:
        """Return whether the thread or task of `holder`, which makes this call, serves the same request."""
        if isinstance(self.runner, asyncio.Task) or self.runner is threading.main_thread():
            return True
        return bool((holder._blocks | holder._acquirers) & self._stack)

    def affinity(self, holder: CallSite) -> int:
        """Rank how clearly this call belongs to `holder`. It is 0 if nothing connects them."""
        is_same_runner = self.runner is holder.runner
        if (holder._blocks | holder._acquirers) & self._stack:  # A generator may move from thread to thread.
            return 2 + is_same_runner
        return int(is_same_runner and not holder.is_with_statement)

    def forget_frames(self) -> None:
        """Free the local variables of the frames, once the lock is released."""
        self._blocks, self._acquirers, self._frames = set(), set(), []


def calling_exit_stack(frame: FrameType | None) -> int | None:
    """Identify the `ExitStack` or `AsyncExitStack` that has called the method of `frame`, if one has."""
    caller = frame.f_back if frame is not None else None
    if caller is None or caller.f_globals is not vars(contextlib):
        return None
    # The queue of callbacks stands for the stack, because `pop_all` passes it on to a new one.
    callbacks = getattr(caller.f_locals.get("self"), "_exit_callbacks", None)
    return None if callbacks is None else id(callbacks)


def _acts_for_caller(frame: FrameType) -> bool:
    """Return whether the frame acquires the lock on behalf of the one that has called it."""
    if frame.f_code.co_flags & (CO_GENERATOR | CO_ASYNC_GENERATOR):
        return frame.f_back is not None and frame.f_back.f_code.co_name in ENTER_METHODS
    return frame.f_code.co_name in ENTER_METHODS + ACQUIRE_METHODS


def _is_entering_block(frame: FrameType) -> bool:
    """Return whether the frame is entering a `with` or `async with` block. Unknown bytecode counts as no."""
    code = frame.f_code.co_code
    offsets = range(frame.f_lasti, max(-1, frame.f_lasti - 32), -2)
    recent = [(opname[code[at]], code[at + 1]) for at in offsets if opname[code[at]] != "CACHE"] + [("", 0)] * 2
    return (
        recent[0][0] == "BEFORE_WITH"  # Python 3.11 to 3.13 enter a block with this instruction.
        or recent[1][0] == "LOAD_SPECIAL"  # Later versions load `__enter__`, and then call it.
        or ("GET_AWAITABLE", 1) in recent[:4]  # The argument 1 marks the result of `__aenter__`.
    )
