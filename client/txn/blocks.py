"""Detection of nested transactions: records which threads and tasks are inside a transaction's `with` block.

A signal handler can raise an exception after `__enter__` has opened the transaction, or before `__exit__` has
closed it. No `try` statement covers those instants, so the record must not depend on `__exit__` being run. Nor
is a weak reference to the transaction enough, because a variable or a traceback may still refer to it.

A `with` statement looks up `__exit__` before it calls `__enter__`, and drops the result when it ends in any
way. So each lookup returns a new object, and a block counts as open only while that object exists.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar, cast
from weakref import ref

from shardkv.client import forks

F = TypeVar("F", bound=Callable[..., Any])

_open_blocks: dict[object, ref[object]] = {}  # The block of each thread or task. It may have ended.
# These owners do not exist in a forked child, and the child's new threads may get the same ids.
forks.in_child(_open_blocks.clear)


def current_owner() -> object:
    """Return the running task, or the thread's id if there is no task."""
    try:
        task = asyncio.current_task()
    except RuntimeError:
        task = None
    return task or threading.get_ident()


class Block:
    """A context manager that a thread or task must not nest. Its exit method needs `ends_block`."""

    _bound_exit: ref[object] | None = None  # The result of the last lookup of the exit method.

    def _try_open_block(self, owner: object) -> bool:
        """Record the block as open, and return True, unless `owner` is inside another one."""
        other = _open_blocks.get(owner)
        if other is not None and other() is not None:
            if isinstance(other(), Block):  # It may have been interrupted, so it rejects only one other block.
                self._close_block(owner)
            return False
        # Without a `with` statement, as in an `ExitStack`, the block lasts at most as long as this object.
        _open_blocks[owner] = self._bound_exit if self._bound_exit and self._bound_exit() else ref(self)
        return True

    def _close_block(self, owner: object) -> None:
        _open_blocks.pop(owner, None)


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


def ends_block(method: F) -> F:
    """Decorate `__exit__` or `__aexit__` of a `Block`."""
    return cast(F, _ExitMethod(method))
