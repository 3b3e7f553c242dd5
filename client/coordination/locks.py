"""Lease-based distributed locks with fencing tokens: the objects for locks, semaphores and registrations.

    with clerk.lock("nightly", wait=60) as lock:
        report(fence=lock.fence)

The clerk's `LeaseKeepAlive` (`coordination/leases.py`) does the work on the core's event loop. Callers that
share an object wait in the servers' queue like any others, and each gets an `Acquisition` of its own.

A process cannot detect in time that it was paused. So a resource that a lock protects should check the fencing
token (see `tx.require`).
"""

from __future__ import annotations

import asyncio
import threading
import warnings
from collections.abc import Callable
from contextvars import ContextVar
from copy import copy
from dataclasses import dataclass, replace
from functools import partial
from inspect import currentframe
from math import inf
from sys import is_finalizing
from types import FrameType
from typing import Any, Self
from weakref import ref

from shardkv.client.coordination.leases import DEFAULT_TTL as DEFAULT_TTL
from shardkv.client.coordination.leases import (
    OPTIONS,
    Lease,
    LeaseKeepAlive,
    LockRequest,
    OnLost,
    reentry_error,
)
from shardkv.client.coordination.leases import Holder as Holder
from shardkv.client.coordination.leases import make_lock_request as make_lock_request
from shardkv.client.coordination.reentry import CallSite, calling_exit_stack
from shardkv.client.errors import ClerkClosed, ForkedClerk, LockLost, LockTimeout
from shardkv.client.requests import check_seconds, check_value, quoted
from shardkv.client.runtime.waiting import Event, LoopCall
from shardkv.wire.util.tasks import running_loop


class BlockId:
    """Identifies the code that acts for a `with` block, and may acquire the lock again in its name."""


# A task or `asyncio.to_thread` inherits these from the block that starts it, but another caller does not.
_block_ids = ContextVar[tuple[ref[BlockId], ...]]("shardkv_block_ids", default=())


@dataclass(eq=False)
class Acquisition:
    """One caller's use of a lock object."""

    caller: CallSite
    keep_alive: LeaseKeepAlive
    lost: Any  # An event of `threading` or of `asyncio`.
    is_block: bool  # Whether `__enter__` or `__aenter__` has made it.
    lease: Lease | None = None  # It is set from the end of `acquire` until the release.
    task: asyncio.Task[object] | None = None  # The task that is inside the `async with` block.
    cancelling: int = 0  # That task's pending cancellations at the start of the block.
    has_cancelled: bool = False
    exit_stack: int | None = None  # The `ExitStack` that has entered the block.
    block_id: BlockId | None = None  # Only an open block has one.
    made_for: tuple[Acquisition, ...] = ()  # The blocks on whose behalf `acquire` was called.

    def issue_id(self) -> None:
        """Let the current context, and those that are copied from it from now on, act for this block."""
        self.block_id = BlockId()
        valid = [each for each in _block_ids.get() if each() is not None]
        _block_ids.set((*valid, ref(self.block_id)))

    def is_resumed_by(self, caller: CallSite) -> bool:
        """Return whether an `acquire` that `caller` begins now is made on behalf of this block."""
        if caller.is_inside(self.caller):  # Each step of a generator may run in another context.
            return True
        block_id = self.block_id
        if block_id is None or ref(block_id) not in _block_ids.get():
            return False
        return self.lease is None or caller.runner is self.caller.runner

    def belongs_to(self, block: Acquisition) -> bool:
        """Return whether the end of `block` must release this. Code that may still run keeps its lock."""
        runner = self.caller.runner
        # Nothing shows when a function ends in another thread, unless that function was `acquire` itself.
        may_still_run = not runner.done() if isinstance(runner, asyncio.Task) else self.caller.has_acquirer
        return block in self.made_for and (runner is block.caller.runner or not may_still_run)


class LockBase:
    """The common base of the blocking and the async lock."""

    _last_lost: Any  # The event of the latest acquisition.

    def __init__(
        self, find_keep_alive: Callable[[], LeaseKeepAlive], check: Callable[[], None], request: LockRequest
    ) -> None:
        """`check` raises an error if the clerk cannot serve the caller. The keep-alive is looked up for each
        acquisition, because it belongs to one process and one event loop.
        """
        self._find_keep_alive, self._check, self._request = find_keep_alive, check, request
        # The callers that hold the lock, the oldest first. Only a semaphore has more than one.
        self._holders: list[Acquisition] = []
        self._waiters: list[Acquisition] = []  # The callers that are still acquiring it, the oldest first.
        self._blocks: list[Acquisition] = []  # The open `with` blocks, even if they have released the lock.
        # Only a view has these two: the acquisition of its block, and the semaphore, which it keeps alive.
        self._slot: Acquisition | None = None
        self._origin: LockBase | None = None
        self._was_used = False

    def _runner(self) -> object:
        """Return the caller's thread or task."""
        return threading.current_thread()

    def _warn_if_unused(self) -> None:
        """Warn from `__del__` if the lock was never acquired, because the program has run unprotected."""
        if not getattr(self, "_was_used", True) and not is_finalizing():
            text = f"{self._request.name} was never held: the call does nothing without `with` or `acquire()`"
            warnings.warn(text, RuntimeWarning, stacklevel=3)

    def _request_for(self, blocking: bool, timeout: float | None) -> LockRequest:
        """Validate the arguments of `acquire`, and return the request for this one acquisition."""
        self._was_used = True
        if blocking not in (True, False):
            raise TypeError(f"blocking must be True or False, not {blocking!r}: pass seconds as `timeout=`")
        if timeout is None:
            return self._request if blocking else replace(self._request, wait=0)
        if not blocking:
            raise ValueError("a call with blocking=False does not wait, so it takes no timeout")
        if check_seconds(timeout) < 0:
            raise ValueError(
                f"the timeout must be 0 seconds or more, or None for the lock's `wait`, not {timeout}"
            )
        return replace(self._request, wait=timeout)

    def _begin(self, request: LockRequest, frame: FrameType | None, lost: Any, is_block: bool) -> Acquisition:
        """Return a new acquisition. Raises an error if the caller would wait for itself."""
        self._was_used = True
        self._check()
        caller = CallSite(frame, self._runner())
        for holder in self._holders[:]:
            is_inherited = holder.keep_alive.is_forked
            if is_inherited and caller.affinity(holder.caller):
                raise self._forked_error()
            if is_inherited or holder.keep_alive.loop.is_closed():  # Its caller no longer exists here.
                _try_remove(self._holders, holder)
        waits_for = caller.is_inside if request.slots else caller.repeats
        if sum(waits_for(holder.caller) for holder in self._holders[:] if holder.lease) >= request.capacity:
            raise reentry_error(request, caller)
        self._slot = None  # A view that is acquired again works like its semaphore from then on.
        made_for = () if is_block else tuple(block for block in self._blocks[:] if block.is_resumed_by(caller))
        exit_stack = calling_exit_stack(frame)
        return Acquisition(
            caller, self._find_keep_alive(), lost, is_block, exit_stack=exit_stack, made_for=made_for
        )

    async def _acquire_lease(self, acquisition: Acquisition, request: LockRequest, on_lost: OnLost) -> Lease:
        """Acquire a lease, and join the holders. This runs on the core's event loop.

        The servers make callers wait, except for a registration, and for a holder that has lost its lock but
        not yet released it. If the next caller overtook that holder, both would see the new fencing token.
        """
        keep_alive = acquisition.keep_alive
        deadline = keep_alive.loop.time() + (inf if request.wait is None else request.wait)
        if request.is_registration:
            await self._wait_for_room(keep_alive, deadline)
            self._holders.append(acquisition)
            return await keep_alive.acquire(request, on_lost, acquisition.caller)
        while True:
            lease = await keep_alive.acquire(request, on_lost, acquisition.caller)
            if len(self._holders) < request.capacity:
                self._holders.append(acquisition)
                return lease
            keep_alive.release_in_background(lease)  # Other processes may have the lock meanwhile.
            await self._wait_for_room(keep_alive, deadline)
            if request.wait is not None:
                request = replace(request, wait=max(0, deadline - keep_alive.loop.time()))

    async def _wait_for_room(self, keep_alive: LeaseKeepAlive, deadline: float) -> None:
        """Wait until this object can have another holder, or the clerk is closed. Raises LockTimeout."""
        while len(self._holders) >= self._request.capacity and not keep_alive.is_closed:
            remaining = deadline - keep_alive.loop.time()
            if remaining <= 0:
                raise LockTimeout(f"{self._request.name}: another caller of this object has not released it")
            await asyncio.sleep(min(remaining, OPTIONS.free_slot_seconds))

    def _callers_own(self, acquisitions: list[Acquisition]) -> Acquisition | None:
        """Return the caller's newest acquisition, or else the oldest of those that may have been passed on."""
        if len(acquisitions) < 2:
            return next(iter(acquisitions), None)
        caller = CallSite(currentframe(), self._runner())
        newest = max(reversed(acquisitions), key=lambda each: caller.affinity(each.caller))
        if caller.affinity(newest.caller):
            return newest
        return min(acquisitions, key=lambda each: (each.is_block, each.caller.is_with_statement))

    def _holder(self, block: Acquisition | None) -> Acquisition | None:
        """Return the acquisition that `block` has now. Without a block, return that of the caller."""
        holders = [holder for holder in self._holders[:] if holder.lease]
        if block in holders:
            return block
        if block is not None:  # It has released the lock, but may have called `acquire` since.
            holders = [each for each in holders if each.belongs_to(block)]
        return self._callers_own(holders)

    def _current(self) -> tuple[Acquisition, Lease]:
        """Return the current acquisition and its lease. Raises ForkedClerk or RuntimeError."""
        while (holder := self._holder(self._slot)) is not None:
            if holder.keep_alive.is_forked:
                raise self._forked_error()
            if lease := holder.lease:  # Otherwise another thread has just released it.
                return holder, lease
        raise RuntimeError(f"{self._request.name} is not held: use `with` or `acquire()`")

    def _begin_block(self, block: Acquisition) -> Self:
        """Return the target of `with … as`. For a semaphore, that is a view of the block's own slot."""
        block.issue_id()
        self._blocks.append(block)
        if self._request.capacity == 1:
            return self
        view = copy(self)  # It shares the lists of holders, waiters and blocks.
        view._slot, view._origin = block, self._origin or self
        view._last_lost = block.lost
        return view

    def _pause_block(self, holder: Acquisition) -> None:
        """If a block releases its lock itself, the tasks that it has started so far become other callers."""
        if holder.block_id is not None and holder.caller.runner is self._runner():
            holder.issue_id()

    def _end_block(self, exit_stack: int | None) -> Acquisition | None:
        """End the caller's block, and return the acquisition to release, if there is one."""
        on_stack = [each for each in self._blocks[:] if exit_stack and each.exit_stack == exit_stack]
        block = on_stack[-1] if on_stack else self._callers_own(self._blocks[:])
        while block is not None and not _try_remove(self._blocks, block):
            block = self._callers_own(self._blocks[:])
        holder = self._holder(block)
        if block is not None:
            block.block_id = None
            block.caller.forget_frames()
        is_inherited = any(each.keep_alive.is_forked for each in (block, holder) if each is not None)
        return None if is_inherited else holder

    def _prepare_update(self, text: str | bytes) -> tuple[LeaseKeepAlive, Lease]:
        """Validate an update, make it part of this object's request, and return the lease to update."""
        if not self._request.is_registration:
            raise TypeError(f"{self._request.name} is a lock: only a registration can change its value")
        holder, lease = self._current()
        self._check()
        self._request = replace(self._request, text=check_value(text, self._request.limits))
        return holder.keep_alive, lease

    def _watched(self) -> Acquisition | None:
        """Return the acquisition that `lost` refers to. A watcher may begin before the lock is granted."""
        # The waiters are read first, because another thread may turn one into a holder meanwhile.
        waiters = [each for each in self._waiters[:] if not each.keep_alive.is_forked]
        if holder := self._holder(self._slot):
            return holder
        return waiters[-1] if waiters and self._slot is None else None

    @property
    def lost(self) -> Any:
        acquisition = self._watched()
        return self._last_lost if acquisition is None else acquisition.lost

    @lost.setter
    def lost(self, event: Any) -> None:
        self._last_lost = event
        if acquisition := self._watched():
            acquisition.lost = event

    @property
    def fence(self) -> int:
        """The fencing token: a number that is higher for each later holder.

        Pass it to the resource that the lock protects, so that the resource can reject an earlier holder.
        If a semaphore's slots lie in several groups, its tokens rise only for each slot.
        """
        _, lease = self._current()
        return lease.fence

    @property
    def held(self) -> bool:
        """Whether the lock is acquired and its lease is still valid, as far as this process can determine. The
        lease may end at any moment.
        """
        holder = self._holder(self._slot)
        if holder is not None and holder.keep_alive.is_forked:
            raise self._forked_error()
        lease = None if holder is None else holder.lease
        return lease is not None and lease.is_valid

    @property
    def pair(self) -> tuple[bytes, bytes]:
        """The lock's key, and the value that the key has while this lock is held. Raises LockLost."""
        _, lease = self._current()
        if lease.is_registration:
            raise TypeError(f"{self._request.name} is a registration, which protects nothing: require a lock")
        if not lease.is_valid:
            raise self._lost_error()
        return lease.key, lease.value

    def _lost_error(self) -> LockLost:
        return LockLost(f"{self._request.name}: the lock was lost before the end of its block")

    def _forked_error(self) -> ForkedClerk:
        return ForkedClerk(f"{self._request.name} is held by the parent process")


def _try_remove(acquisitions: list[Acquisition], acquisition: Acquisition) -> bool:
    """Remove an acquisition in one atomic step. Return False if another thread was faster."""
    try:
        acquisitions.remove(acquisition)
    except ValueError:
        return False
    return True


def lease_end(lock: LockBase) -> float:
    """Return the `boot_time` until which no other caller can get this lock, unless a client breaks it."""
    _, lease = lock._current()
    return lease.valid_until


def required_pair(lock: LockBase) -> tuple[bytes, bytes]:
    """Return the key and the value that a transaction expects for `require`. Raises TypeError or LockLost."""
    if not isinstance(lock, LockBase):
        raise TypeError(f"require takes the lock itself, as in `with clerk.lock(…) as lock`, not {lock!r}")
    return lock.pair


def required_lock_lost(key: bytes) -> LockLost:
    """Return the error of a commit at which a required lock had another value."""
    return LockLost(f"key {quoted(key)}: somebody else has had the lock: nothing was done")


class AsyncLock(LockBase):
    """A distributed lock for `async with`, or for `acquire` and `release`. Get one from `AsyncShardClerk.lock`,
    `semaphore` or `register`.
    """

    lost: asyncio.Event
    """The event that is set if the lock is lost before it is released. Each acquisition has a new one."""

    def __init__(
        self, find_keep_alive: Callable[[], LeaseKeepAlive], check: Callable[[], None], request: LockRequest
    ) -> None:
        super().__init__(find_keep_alive, check, request)
        self._last_lost = asyncio.Event()

    def __del__(self) -> None:
        self._warn_if_unused()

    def _runner(self) -> object:
        return running_loop() and asyncio.current_task()

    async def acquire(self, blocking: bool = True, timeout: float | None = None) -> bool:
        """Wait for the lock, and hold it until `release` is called or the clerk is closed.

        Raises LockTimeout after `timeout`, which defaults to the lock's `wait`. With `blocking=False`, it tries
        once, and returns False if the lock is taken. Unlike `async with`, this cancels no task if the lock is
        lost.
        """
        try:
            await self._acquire(self._request_for(blocking, timeout), currentframe(), is_block=False)
        except LockTimeout:
            if blocking:
                raise
            return False
        return True

    async def _acquire(self, request: LockRequest, frame: FrameType | None, is_block: bool) -> Acquisition:
        acquisition = self._begin(request, frame, asyncio.Event(), is_block)
        on_lost = partial(self._on_lost, acquisition)
        try:
            self._waiters.append(acquisition)
            acquisition.lease = await self._acquire_lease(acquisition, request, on_lost)
        except BaseException:
            _try_remove(self._holders, acquisition)
            raise
        finally:
            _try_remove(self._waiters, acquisition)
        self._last_lost = acquisition.lost
        return acquisition

    async def release(self) -> None:
        """Release the lock. Raises LockLost if it was lost, or RuntimeError if it is not held."""
        holder, lease = self._current()
        self._pause_block(holder)
        if await self._release(holder, lease, None):
            raise self._lost_error()

    async def update(self, text: str | bytes) -> None:
        """Change the value of a registration. The key exists throughout, and is replaced as by `register`."""
        keep_alive, lease = self._prepare_update(text)
        self._check_loop(keep_alive)
        await keep_alive.update(lease, self._request)

    def _check_loop(self, keep_alive: LeaseKeepAlive) -> None:
        if asyncio.get_running_loop() is not keep_alive.loop:
            raise RuntimeError(f"{self._request.name} was acquired on another event loop: use it there")

    async def _release(self, holder: Acquisition, lease: Lease, kind: type[BaseException] | None) -> bool:
        """Return whether the lock had been lost. `kind` is the exception that has ended its block."""
        self._check_loop(holder.keep_alive)
        _try_remove(self._holders, holder)
        holder.lease, holder.task = None, None
        if holder not in self._blocks:
            holder.caller.forget_frames()
        return await holder.keep_alive.release(lease, kind)

    async def __aenter__(self) -> Self:
        block = await self._acquire(self._request, currentframe(), is_block=True)
        block.task = asyncio.current_task()
        block.cancelling = block.task.cancelling() if block.task is not None else 0
        return self._begin_block(block)

    def _on_lost(self, holder: Acquisition, is_closing: bool) -> None:
        holder.lost.set()
        if holder.task is not None and not is_closing and not self._request.is_registration:
            holder.has_cancelled = True
            holder.task.cancel()

    async def __aexit__(self, kind: type[BaseException] | None, error: object, trace: object) -> None:
        holder = self._end_block(calling_exit_stack(currentframe()))
        if holder is None or holder.lease is None:
            return
        if holder.task is not None and holder.has_cancelled:
            if holder.task.uncancel() <= holder.cancelling and kind is asyncio.CancelledError:
                kind = None  # Swallow the cancellation that this lock caused, as `asyncio.timeout` does.
        if await self._release(holder, holder.lease, kind) and kind is None:
            raise self._lost_error()


class Lock(LockBase):
    """A distributed lock for `with`, or for `acquire` and `release`. Get one from `ShardClerk.lock`,
    `semaphore` or `register`.
    """

    lost: threading.Event
    """The event that is set if the lock is lost before it is released. Each acquisition has a new one."""

    def __init__(
        self, find_keep_alive: Callable[[], LeaseKeepAlive], check: Callable[[], None], request: LockRequest
    ) -> None:
        super().__init__(find_keep_alive, check, request)
        self._last_lost = Event()

    def acquire(self, blocking: bool = True, timeout: float | None = None) -> bool:
        """Wait for the lock, and hold it until `release` is called or the clerk is closed.

        Raises LockTimeout after `timeout`, which defaults to the lock's `wait`. With `blocking=False`, it tries
        once, and returns False if the lock is taken.
        """
        try:
            self._acquire(self._request_for(blocking, timeout), currentframe(), is_block=False)
        except LockTimeout:
            if blocking:
                raise
            return False
        return True

    def release(self) -> None:
        """Release the lock. Raises LockLost if it was lost, or RuntimeError if it is not held."""
        holder, lease = self._current()
        while not _try_remove(self._holders, holder):  # Another thread has released that slot.
            holder, lease = self._current()
        self._pause_block(holder)
        if self._release(holder, lease, None):
            raise self._lost_error()

    def update(self, text: str | bytes) -> None:
        """Change the value of a registration. The key exists throughout, and is replaced as by `register`."""
        keep_alive, lease = self._prepare_update(text)
        LoopCall(keep_alive.loop, partial(keep_alive.update, lease, self._request)).start().result()

    def _acquire(self, request: LockRequest, frame: FrameType | None, is_block: bool) -> Self:
        lost = Event()
        acquisition = self._begin(request, frame, lost, is_block)
        keep_alive = acquisition.keep_alive
        work = partial(self._acquire_lease, acquisition, request, lambda _: lost.set())
        attempt = LoopCall(keep_alive.loop, work)
        try:
            self._waiters.append(acquisition)
            acquisition.lease = attempt.start().result()
            self._last_lost = lost
            _try_remove(self._waiters, acquisition)
            return self._begin_block(acquisition) if is_block else self
        except BaseException:
            acquisition.lease = None
            _try_remove(self._waiters, acquisition)
            attempt.cancel(undo=keep_alive.release_in_background)
            # Only the loop can tell that the attempt will not join the holders any more.
            keep_alive.loop.call_soon_threadsafe(_try_remove, self._holders, acquisition)
            raise

    def _release(self, holder: Acquisition, lease: Lease, kind: type[BaseException] | None) -> bool:
        """Return whether the lock had been lost. `kind` is the exception that has ended its block."""
        keep_alive, was_lost = holder.keep_alive, lease.is_lost
        try:
            _try_remove(self._holders, holder)
            self._check()
            was_lost = LoopCall(keep_alive.loop, partial(keep_alive.release, lease, kind)).start().result()
        except ClerkClosed:
            pass  # Closing the clerk has released the lock.
        except BaseException:  # A signal has interrupted the wait.
            _try_remove(self._holders, holder)
            keep_alive.loop.call_soon_threadsafe(keep_alive.release_in_background, lease)
            raise
        finally:
            holder.lease = None
            if holder not in self._blocks:
                holder.caller.forget_frames()
        return was_lost

    def __enter__(self) -> Self:
        return self._acquire(self._request, currentframe(), is_block=True)

    def __exit__(self, kind: type[BaseException] | None, error: object, trace: object) -> None:
        holder = self._end_block(calling_exit_stack(currentframe()))
        if holder is None or (lease := holder.lease) is None:
            return
        if self._release(holder, lease, kind) and kind is None:
            raise self._lost_error()

    def __del__(self) -> None:
        """A signal may interrupt any step of `with`, so a block's lock is also released on collection."""
        self._warn_if_unused()
        # The attribute is missing if the constructor has failed, and a view does not own the blocks.
        if getattr(self, "_origin", True) is None and not is_finalizing():
            for holder in self._holders:
                keep_alive = holder.keep_alive
                if holder.is_block and holder.lease and not (keep_alive.is_forked or keep_alive.is_exiting):
                    keep_alive.loop.call_soon_threadsafe(keep_alive.release_in_background, holder.lease)
