"""Checks that every call ends by its timeout, whether it succeeds or fails.

`checking_timeouts` wraps the classes of the client, so it sees the calls of all workloads, and those of the
clerks inside gateways. It checks two layers:

- Each method in `CALLS` must return or raise by the timeout that its documentation gives.
- Each operation that enters a clerk's core must end by its first deadline. That covers the calls whose timeout
  applies to each page or request, such as scans, batches and those of queues.

The check only sets timers, so it does not change the course of a seed.
"""

import asyncio
import inspect
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager
from functools import wraps
from math import inf
from unittest import mock

from shardkv.client import AsyncShardClerk
from shardkv.client._async.queues import AsyncQueue
from shardkv.client._async.snapshots import AsyncSnapshot
from shardkv.client._async.transactions import AsyncAtomic, AsyncTransaction
from shardkv.client.coordination.locks import AsyncLock
from shardkv.client.core.clerk_core import ClerkCore
from shardkv.client.core.operation_table import OperationTable
from shardkv.client.core.operations import LOAD_LANE, LoadWrite
from shardkv.client.watches.api import AsyncWatch
from shardkv.wire.kv.frames import Status
from tests.gateway.grpc_world import FrontEnd

# A call may be late by this many steps. They are separate timers, so a pause of its process uses up only one.
SLACK_STEPS, STEP_SECONDS = 5, 0.1


class LateCall(AssertionError):
    """A call has outlasted its timeout."""


# ---- The timeout of a call. Each rule gets the method's object and arguments.


def _given_or_unlimited(_, *arguments, timeout=None, **keywords) -> float:
    return inf if timeout is None else timeout


def _given_or_default(subject, *arguments, timeout=None, **keywords) -> float:
    clerk = getattr(subject, "_clerk", subject)
    return clerk.timeout if timeout is None else timeout


def _of_the_transaction(transaction, *arguments, **keywords) -> float:
    return _given_or_default(transaction, timeout=transaction._timeout)


def _of_the_snapshot(clerk, ranges, timeout, **keywords) -> float:
    return _given_or_default(clerk, timeout=timeout)


def _of_the_lock(_, request, **keywords) -> float:
    """An attempt that begins within the wait may queue, read and acquire. Each request has the timeout."""
    return inf if request.wait is None else request.wait + 3 * request.timeout


def _of_the_watch(_, timeout=None) -> float:
    return inf if timeout is None else timeout


def _of_the_grpc_call(_, method, request, seconds=5.0, metadata=()) -> float:
    return seconds


def _methods_with_a_timeout(kind: type) -> list[tuple[type, str]]:
    methods = inspect.getmembers(kind, inspect.iscoroutinefunction)
    public = [(name, method) for name, method in methods if not name.startswith("_")]
    return [(kind, name) for name, method in public if "timeout" in inspect.signature(method).parameters]


CALLS: dict[tuple[type, str], Callable[..., float]] = {
    **dict.fromkeys(_methods_with_a_timeout(AsyncShardClerk), _given_or_default),
    **dict.fromkeys(_methods_with_a_timeout(AsyncAtomic), _given_or_default),
    **dict.fromkeys(_methods_with_a_timeout(AsyncSnapshot), _given_or_default),
    # The clerk's timeout limits only each page of these, but a given one limits the whole call.
    (AsyncShardClerk, "count"): _given_or_unlimited,
    (AsyncShardClerk, "delete_range"): _given_or_unlimited,
    (AsyncShardClerk, "delete_prefix"): _given_or_unlimited,
    (AsyncSnapshot, "count"): _given_or_unlimited,
    (AsyncShardClerk, "undo"): lambda *arguments, **keywords: inf,  # Its timeout applies to each request.
    (AsyncShardClerk, "_take_snapshot"): _of_the_snapshot,
    (AsyncSnapshot, "close"): _given_or_default,
    (AsyncQueue, "finish"): _given_or_default,
    (AsyncTransaction, "get_many"): _of_the_transaction,
    (AsyncTransaction, "get_entries"): _of_the_transaction,
    (AsyncTransaction, "_commit"): _of_the_transaction,
    (AsyncLock, "_acquire"): _of_the_lock,
    (AsyncWatch, "next"): _of_the_watch,
    (FrontEnd, "call"): _of_the_grpc_call,
}


class TimeoutChecker:
    """Cancels the task that has created it as soon as a call is late."""

    def __init__(self) -> None:
        self.failure: LateCall | None = None
        self._loop, self._scenario = asyncio.get_running_loop(), asyncio.current_task()
        # When a write in a clerk's load lanes was last done.
        self._load_served_at: dict[OperationTable, float] = {}

    def patches(self) -> list:
        calls = [
            mock.patch.object(kind, name, self._checked_call(getattr(kind, name), rule))
            for (kind, name), rule in CALLS.items()
        ]
        return [
            *calls,
            mock.patch.object(ClerkCore, "submit", self._checked_submit(ClerkCore.submit)),
            mock.patch.object(OperationTable, "complete", self._recording_progress(OperationTable.complete)),
        ]

    def _checked_call(self, method, timeout_of: Callable[..., float]):
        @wraps(method)
        async def call(*arguments, **keywords):
            seconds, has_ended = timeout_of(*arguments, **keywords), False
            deadline = self._loop.time() + seconds
            self._expect_end(method.__qualname__, seconds, lambda: deadline, lambda: has_ended)
            try:
                return await method(*arguments, **keywords)
            finally:
                has_ended = True

        return call

    def _checked_submit(self, submit):
        def checked(core, operation, traffic_class) -> None:
            waiter, first_deadline = operation.waiter, operation.deadline
            seconds = first_deadline - self._loop.time()

            def deadline() -> float:
                if not isinstance(operation, LoadWrite):
                    return first_deadline
                # It does not time out while the group serves the clerk's slowed batches (guarantees.md).
                return max(first_deadline, self._load_served_at.get(core.operations, -inf) + seconds)

            submit(core, operation, traffic_class)
            if isinstance(waiter, asyncio.Future):
                name = f"{type(operation).__name__} of kind {operation.kind} at {operation.key!r}"
                self._expect_end(name, seconds, deadline, waiter.done)

        return checked

    def _recording_progress(self, complete):
        def recording(table, members, statuses, values) -> None:
            if statuses[0] != Status.ABANDONED and any(each.lane_bits & LOAD_LANE for each in members):
                self._load_served_at[table] = self._loop.time()
            complete(table, members, statuses, values)

        return recording

    def _expect_end(
        self, name: str, seconds: float, deadline: Callable[[], float], has_ended: Callable[[], bool]
    ) -> None:
        """The timers run in the caller's process, so they use its clock, and wait while it is paused."""

        def check(steps_left: int) -> None:
            if has_ended():
                return
            if deadline() > self._loop.time():
                self._loop.call_at(deadline(), check, SLACK_STEPS)
            elif steps_left:
                self._loop.call_later(STEP_SECONDS, check, steps_left - 1)
            elif self.failure is None:
                self.failure = LateCall(f"{name} has outlasted its timeout of {seconds:.2f} s")
                self._scenario.cancel()

        if seconds < inf:
            self._loop.call_at(deadline(), check, SLACK_STEPS)


@asynccontextmanager
async def checking_timeouts() -> AsyncIterator[None]:
    """Decorate a scenario, which then raises LateCall if any call in it outlasts its timeout."""
    checker = TimeoutChecker()
    with ExitStack() as patches:
        for patch in checker.patches():
            patches.enter_context(patch)
        try:
            yield
        finally:
            if checker.failure is not None:
                raise checker.failure
