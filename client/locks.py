"""Lease-based distributed locks with fencing tokens: the objects for locks, semaphores and registrations.

    with clerk.lock("nightly", wait=60) as lock:
        report(fence=lock.fence)

The clerk's `LeaseKeepAlive` (`coordination/leases.py`) does the work on the core's event loop.

A process cannot detect in time that it was paused. So a resource that a lock protects should check the fencing
token (see `tx.require`).
"""

from __future__ import annotations

import asyncio
import threading
import warnings
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from inspect import currentframe
from sys import is_finalizing
from types import FrameType
from typing import Self

from shardkv.client.coordination.leases import DEFAULT_TTL as DEFAULT_TTL
from shardkv.client.coordination.leases import Holder as Holder
from shardkv.client.coordination.leases import Lease, LeaseKeepAlive, LockRequest, reentry_error
from shardkv.client.coordination.leases import make_lock_request as make_lock_request
from shardkv.client.coordination.reentry import CallSite
from shardkv.client.errors import ClerkClosed, ForkedClerk, LockLost, LockTimeout
from shardkv.client.requests import check_seconds, check_value, quoted
from shardkv.client.waiting import Event, LoopCall


class LockBase:
    """The common base of the blocking and the async lock."""

    _keep_alive: LeaseKeepAlive  # The keep-alive of the current acquisition.

    def __init__(
        self, find_keep_alive: Callable[[], LeaseKeepAlive], check: Callable[[], None], request: LockRequest
    ) -> None:
        """`check` raises an error if the clerk cannot serve the caller. The keep-alive is looked up for each
        acquisition, because it belongs to one process and one event loop.
        """
        self._find_keep_alive, self._check, self._request = find_keep_alive, check, request
        self._lease: Lease | None = None
        # Whether a caller is acquiring, holding or releasing the lock through this object.
        self._is_used = False
        self._was_used = False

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

    def _begin(self, request: LockRequest, caller: CallSite) -> None:
        """Reserve this object for `caller`."""
        self._was_used = True
        self._check()
        if self._is_used:
            lease = self._lease
            if self._keep_alive.is_forked:
                raise self._forked_error()
            is_lock = not (request.slots or request.is_registration)
            if lease is not None and lease.caller.runner is caller.runner and is_lock:
                raise reentry_error(request, caller)
            raise RuntimeError(
                f"somebody holds {request.name} with this object, or waits for it: ask the clerk for "
                "another one"
            )
        self._keep_alive = self._find_keep_alive()
        self._is_used = True

    def _current_lease(self) -> Lease:
        """Return the current lease. Raises ForkedClerk or RuntimeError."""
        if self._lease is None:
            raise RuntimeError(f"{self._request.name} is not held: use `with` or `acquire()`")
        if self._keep_alive.is_forked:
            raise self._forked_error()
        return self._lease

    def _prepare_update(self, text: str | bytes) -> Lease:
        """Validate an update, make it part of this object's request, and return the lease to update."""
        if not self._request.is_registration:
            raise TypeError(f"{self._request.name} is a lock: only a registration can change its value")
        lease = self._current_lease()
        self._check()
        self._request = replace(self._request, text=check_value(text, self._request.limits))
        return lease

    @property
    def fence(self) -> int:
        """The fencing token: a number that is higher for each later holder.

        Pass it to the resource that the lock protects, so that the resource can reject an earlier holder.
        """
        return self._current_lease().fence

    @property
    def held(self) -> bool:
        """Whether the lock is acquired and its lease is still valid, as far as this process can determine. The
        lease may end at any moment.
        """
        return self._lease is not None and self._current_lease().is_valid

    @property
    def pair(self) -> tuple[bytes, bytes]:
        """The lock's key, and the value that the key has while this lock is held. Raises LockLost."""
        lease = self._current_lease()
        if lease.is_registration:
            raise TypeError(f"{self._request.name} is a registration, which protects nothing: require a lock")
        if not lease.is_valid:
            raise self._lost_error()
        return lease.key, lease.value

    def _lost_error(self) -> LockLost:
        return LockLost(f"{self._request.name}: the lock was lost before the end of its block")

    def _forked_error(self) -> ForkedClerk:
        return ForkedClerk(f"{self._request.name} is held by the parent process")


def lease_end(lock: LockBase) -> float:
    """Return the `boot_time` until which no other caller can get this lock, unless a client breaks it."""
    return lock._current_lease().valid_until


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

    The event `lost` is set if the lock is lost before it is released.
    """

    def __init__(
        self, find_keep_alive: Callable[[], LeaseKeepAlive], check: Callable[[], None], request: LockRequest
    ) -> None:
        super().__init__(find_keep_alive, check, request)
        self.lost = asyncio.Event()
        self._task: asyncio.Task[object] | None = None  # The task that is inside the `async with` block.
        self._cancelling = 0
        self._has_cancelled = False

    def __del__(self) -> None:
        self._warn_if_unused()

    async def acquire(self, blocking: bool = True, timeout: float | None = None) -> bool:
        """Wait for the lock, and hold it until `release` is called or the clerk is closed.

        Raises LockTimeout after `timeout`, which defaults to the lock's `wait`. With `blocking=False`, it tries
        once, and returns False if the lock is taken. Unlike `async with`, this cancels no task if the lock is
        lost.
        """
        try:
            await self._acquire(self._request_for(blocking, timeout), currentframe())
        except LockTimeout:
            if blocking:
                raise
            return False
        return True

    async def _acquire(self, request: LockRequest, frame: FrameType | None) -> None:
        caller = CallSite(frame, asyncio.current_task())
        self._begin(request, caller)
        self.lost, self._has_cancelled = asyncio.Event(), False
        try:
            self._lease = await self._keep_alive.acquire(request, self._on_lost, caller)
        except BaseException:
            self._is_used = False
            raise

    async def release(self) -> None:
        """Release the lock, from any task.

        Raises LockLost if it was lost, or RuntimeError if it is not held.
        """
        if await self._release(self._current_lease()):
            raise self._lost_error()

    async def update(self, text: str | bytes) -> None:
        """Change the value of a registration. The key exists throughout, and is replaced as by `register`."""
        lease = self._prepare_update(text)
        await self._keep_alive.update(lease, self._request)

    async def _release(self, lease: Lease) -> bool:
        """Return whether the lock had been lost."""
        if asyncio.get_running_loop() is not self._keep_alive.loop:
            raise RuntimeError(f"{self._request.name} was acquired on another event loop: release it there")
        self._lease, self._task, self._is_used = None, None, False
        lease.caller.forget_frames()
        return await self._keep_alive.release(lease)

    async def __aenter__(self) -> Self:
        await self.acquire()
        self._task = asyncio.current_task()
        self._cancelling = self._task.cancelling() if self._task is not None else 0
        return self

    def _on_lost(self, is_closing: bool) -> None:
        self.lost.set()
        if self._task is not None and not is_closing and not self._request.is_registration:
            self._has_cancelled = True
            self._task.cancel()

    async def __aexit__(self, kind: type[BaseException] | None, error: object, trace: object) -> None:
        lease, task = self._lease, self._task
        if lease is None or self._keep_alive.is_forked:  # The block may have released the lock early.
            return
        if task is not None and self._has_cancelled:
            if task.uncancel() <= self._cancelling and kind is asyncio.CancelledError:
                kind = None  # Swallow the cancellation that this lock caused, as `asyncio.timeout` does.
        if await self._release(lease) and kind is None:
            raise self._lost_error()


class Lock(LockBase):
    """A distributed lock for `with`, or for `acquire` and `release`. Get one from `ShardClerk.lock`,
    `semaphore` or `register`.

    The event `lost` is set if the lock is lost before it is released.
    """

    def __init__(
        self, find_keep_alive: Callable[[], LeaseKeepAlive], check: Callable[[], None], request: LockRequest
    ) -> None:
        super().__init__(find_keep_alive, check, request)
        self.lost: threading.Event = Event()
        # A signal may interrupt any step of `with`, so such a lock is also released when it is collected.
        self._is_in_block = False

    def acquire(self, blocking: bool = True, timeout: float | None = None) -> bool:
        """Wait for the lock, and hold it until `release` is called or the clerk is closed.

        Raises LockTimeout after `timeout`, which defaults to the lock's `wait`. With `blocking=False`, it tries
        once, and returns False if the lock is taken.
        """
        try:
            self._acquire(self._request_for(blocking, timeout), currentframe(), is_in_block=False)
        except LockTimeout:
            if blocking:
                raise
            return False
        return True

    def release(self) -> None:
        """Release the lock, from any thread.

        Raises LockLost if it was lost, or RuntimeError if it is not held.
        """
        if self._release(self._current_lease()):
            raise self._lost_error()

    def update(self, text: str | bytes) -> None:
        """Change the value of a registration. The key exists throughout, and is replaced as by `register`."""
        lease = self._prepare_update(text)
        LoopCall(self._keep_alive.loop, partial(self._keep_alive.update, lease, self._request)).start().result()

    def _acquire(self, request: LockRequest, frame: FrameType | None, is_in_block: bool) -> None:
        caller = CallSite(frame, threading.current_thread())
        self._begin(request, caller)
        self.lost = lost = Event()
        self._is_in_block, keep_alive = is_in_block, self._keep_alive
        attempt = LoopCall(keep_alive.loop, partial(keep_alive.acquire, request, lambda _: lost.set(), caller))
        try:
            self._lease = attempt.start().result()
        except BaseException:
            self._is_used = False
            attempt.cancel(undo=keep_alive.release_in_background)
            raise

    def _release(self, lease: Lease) -> bool:
        """Return whether the lock had been lost."""
        was_lost = lease.is_lost
        try:
            self._check()
            was_lost = (
                LoopCall(self._keep_alive.loop, partial(self._keep_alive.release, lease)).start().result()
            )
        except ClerkClosed:
            pass  # Closing the clerk has released the lock.
        except BaseException:  # A signal has interrupted the wait.
            self._keep_alive.loop.call_soon_threadsafe(self._keep_alive.release_in_background, lease)
            raise
        finally:
            self._lease, self._is_used = None, False
            lease.caller.forget_frames()
        return was_lost

    def __enter__(self) -> Self:
        self._acquire(self._request, currentframe(), is_in_block=True)
        return self

    def __exit__(self, kind: type[BaseException] | None, error: object, trace: object) -> None:
        lease = self._lease
        if lease is None or self._keep_alive.is_forked:  # The block may have released the lock early.
            return
        if self._release(lease) and kind is None:
            raise self._lost_error()

    def __del__(self) -> None:
        self._warn_if_unused()
        lease = getattr(self, "_lease", None)  # The attribute is missing if the constructor has failed.
        if lease is not None and self._is_in_block and not is_finalizing() and not self._keep_alive.is_forked:
            self._keep_alive.loop.call_soon_threadsafe(self._keep_alive.release_in_background, lease)
