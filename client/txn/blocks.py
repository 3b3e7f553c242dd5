"""Detection of nested transactions: records which threads and tasks are inside a transaction's `with` block.

A signal handler can raise an exception after `__enter__` has opened the transaction, or before `__exit__` has
closed it. No `try` statement covers those instants, so the record must not depend on `__exit__` being run. Nor
is a weak reference to the transaction enough, because a variable or a traceback may still refer to it.

A `with` statement looks up `__exit__` before it calls `__enter__`, and drops the result when it ends in any
way. So each lookup returns a new object, and a block counts as open only while that object exists.

A pool's thread may open a block for one request, and then serve another. So the call stack decides whether such
a thread is still inside the block (`client/coordination/reentry.py`).
"""

import asyncio
import threading
from collections.abc import Callable
from functools import partial
from types import FrameType
from typing import Any, cast
from weakref import ref

from shardkv.client.coordination.reentry import CallSite
from shardkv.client.core.runtime import forks

_open_blocks: dict[object, ref[Block]] = {}  # The last block of each thread or task. It may have ended.
# These owners do not exist in a forked child, except for the forking thread, whose block is the parent's.
forks.in_child(_open_blocks.clear)


def current_owner() -> object:
    """Return the running task, or the thread if there is no task."""
    try:
        task = asyncio.current_task()
    except RuntimeError:
        task = None
    return task or threading.current_thread()


class Block:
    """A context manager that a thread or task must not nest. Its exit method needs `ends_block`."""

    _bound_exit: ref[object] | None = None  # The result of the last lookup of the exit method.
    _statement: ref[object] | None = None  # The result that the block's `with` statement holds, if it has one.
    _opener: CallSite

    def _try_open_block(self, frame: FrameType | None, owner: object) -> bool:
        """Record the block as open, and return True, unless the caller of `frame` is inside another one."""
        caller = CallSite(None, owner)
        if not caller.continues(caller):  # Reading the stack is slow, so it is skipped if the owner decides.
            caller = CallSite(frame, owner)
        other = _last_block(caller.runner)
        if other is not None and caller.continues(other._opener):
            if other._statement is None:  # It may have been interrupted, so it rejects only one other block.
                other._close_block()
                return False
            if other._statement() is not None:
                return False
        # Without a `with` statement, as in an `ExitStack`, the block lasts at most as long as this object.
        self._statement = self._bound_exit if self._bound_exit and self._bound_exit() else None
        self._opener = caller
        _open_blocks[caller.runner] = ref(self)
        return True

    def _close_block(self) -> None:
        self._opener.forget_frames()
        if _last_block(self._opener.runner) is self:
            _open_blocks.pop(self._opener.runner, None)


def _last_block(owner: object) -> Block | None:
    reference = _open_blocks.get(owner)
    return None if reference is None else reference()


class _ExitMethod:
    """A descriptor that binds a method as usual, and gives the instance a weak reference to the result."""

    def __init__(self, method: Callable[..., Any]) -> None:
        self._method = method

    def __get__(self, block: Block | None, kind: type | None = None) -> Callable[..., Any]:
        if block is None:
            return self._method
        bound = partial(self._method, block)
        block._bound_exit = ref(bound)
        return bound


def ends_block[F: Callable[..., Any]](method: F) -> F:
    """Decorate `__exit__` or `__aexit__` of a `Block`."""
    return cast(F, _ExitMethod(method))
