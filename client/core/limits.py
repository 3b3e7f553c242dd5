"""Learns the size limits of keys and values from the servers.

A clerk starts with the default limits, and asks the groups only when a key or value exceeds the limits that it
knows. So ordinary calls cost nothing, and a raised limit takes effect without a new clerk. The servers enforce
their limits in any case, including lowered ones.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import astuple
from functools import partial
from math import inf

from shardkv.client.core.commit.part_sizes import PartsTooLarge
from shardkv.client.core.runtime.restarting import RestartingTask
from shardkv.client.errors import (
    PermissionDenied,
    ShardKVError,
    Unavailable,
    ValueTooLarge,
    with_certificate_reason,
    with_reason,
)
from shardkv.shardctrler.client import AccessDenied, ControllerUnavailable
from shardkv.shardctrler.shard_map import Config
from shardkv.wire.calls import WITHOUT_SIZES, Unreachable
from shardkv.wire.kv.frames import MAX_VALUE_BYTES, PUT, Limits
from shardkv.wire.kv.transactions import PREPARES, largest_value
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.util.tasks import cancel, cancel_and_wait

DEFAULT_LIMITS = Limits()
# The most that a server can be configured to accept.
HIGHEST_LIMITS = Limits(key_bytes=65_535, value_bytes=MAX_VALUE_BYTES, frame_bytes=64 << 20)
FRESH_SECONDS = 30.0  # For this long, the clerk rejects oversized data without asking the servers again.
# The backoff after a round without a reply, and the wait for more replies after the first.
RETRY_SECONDS = 0.25
# An awaited call on a builder waits this long for the limits, so that an outage hardly delays its size error.
BUILDER_WAIT_SECONDS = 1.0

Recheck = Callable[[float | None], Limits]  # Its argument is the timeout of the call, or None for the clerk's.


class LearnedLimits(Limits):
    """The limits as far as a clerk knows them. `LimitLearner` updates them in place.

    `recheck` is called for data that exceeds them, and returns the limits to enforce.
    """

    __slots__ = ("for_builders", "recheck")
    recheck: Recheck
    for_builders: Limits


class AssumedLimits(Limits):
    """Limits that are enforced although the servers have not confirmed them yet."""

    __slots__ = ()


def limits_hint(limits: Limits) -> str:
    """The end of the error message for data that exceeds these limits."""
    if isinstance(limits, AssumedLimits):
        return ". If the servers allow more, call `await clerk.limits()` before the batch or transaction"
    return ""


def rechecked_limits(
    limits: Limits, key_bytes: int = 0, value_bytes: int = 0, timeout: float | None = None
) -> Limits:
    """Return the limits to enforce for data that exceeds `limits`. Raises Unavailable or PermissionDenied."""
    could_fit = key_bytes <= HIGHEST_LIMITS.key_bytes and value_bytes <= HIGHEST_LIMITS.value_bytes
    return limits.recheck(timeout) if could_fit and isinstance(limits, LearnedLimits) else limits


def for_builders(limits: Limits) -> Limits:
    """The limits for batches and transactions, which reject an oversized write when it is added."""
    return limits.for_builders if isinstance(limits, LearnedLimits) else limits


def exceeds_assumed_limits(limits: Limits, key_bytes: int, value_bytes: int) -> bool:
    """Whether a builder would reject these sizes without the servers' word. Raises like `rechecked_limits`."""
    if key_bytes <= limits.key_bytes and value_bytes <= limits.value_bytes:
        return False
    return isinstance(rechecked_limits(for_builders(limits), key_bytes, value_bytes), AssumedLimits)


def limits_for_tasks(learner: Callable[[], LimitLearner | None]) -> LearnedLimits:
    """Return limits for an async clerk, whose checks cannot wait for the servers.

    `learner` returns the `LimitLearner` of the running loop, if there is one. While the limits are unknown, a
    single call goes ahead, and the servers decide. A batch or a transaction has to decide at once, so it uses
    the limits known so far.
    """

    def fresh() -> Limits | None:
        current = learner()
        return None if current is None else current.fresh_limits()

    builders: LearnedLimits = _new_view(lambda _: fresh() or AssumedLimits(*astuple(builders)))
    return _new_view(lambda _: fresh() or HIGHEST_LIMITS, builders)


def _new_view(recheck: Recheck, builders: Limits | None = None) -> LearnedLimits:
    view = LearnedLimits()
    object.__setattr__(view, "recheck", recheck)
    object.__setattr__(view, "for_builders", builders or view)
    return view


class LimitLearner:
    """Fetches the size limits from the groups. It runs on the event loop of a clerk's core."""

    def __init__(self, dialer: Dialer, config: Callable[[float], Awaitable[Config]]) -> None:
        """`config` returns the shard map within a timeout."""
        self._dialer, self._config = dialer, config
        self._loop = asyncio.get_running_loop()
        self._known = DEFAULT_LIMITS
        self._views: list[Limits] = []
        self._learned_at = -inf
        self._refreshing: asyncio.Task[None] | None = None
        self._first_attempt: asyncio.Future[None] | None = None  # It ends with that call of `learn`.
        self._timeout = 0.0
        self.max_operation_bytes = inf
        """A larger operation must not be sent: its frame could be rejected with all other operations in it."""

    def for_threads(self, wait: Recheck) -> Limits:
        """Limits for a blocking clerk. `wait` runs `learn` and blocks until it returns."""
        view = _new_view(wait)
        self._views.append(view)
        self._adopt(self._known)
        return view

    def serve_tasks(self, view: LearnedLimits, timeout: float) -> None:
        """Keep the limits of an async clerk (`limits_for_tasks`) up to date, starting from their values now."""
        self._timeout = timeout
        self._views += [view, view.for_builders]
        self._adopt(Limits(*astuple(view)))

    def fresh_limits(self) -> Limits | None:
        """Return the servers' limits, or None while they are being requested."""
        return None if self.is_refreshing() else self._known

    def assume(self, limits: Limits) -> None:
        """Use the limits that another clerk has learned, unless our own are fresh."""
        if self._loop.time() - self._learned_at >= FRESH_SECONDS:
            self._adopt(limits)

    def _adopt(self, limits: Limits) -> None:
        self._known = limits
        for view in self._views:
            Limits.__init__(view, *astuple(limits))
        if self._timeout:  # Only an async clerk submits operations that it has not checked.
            self.max_operation_bytes = limits.frame_bytes * 3 // 4

    def is_refreshing(self) -> bool:
        """Whether the limits are unknown or stale. If so, they are now being requested in the background."""
        if self._loop.time() - self._learned_at < FRESH_SECONDS:
            return False
        if self._refreshing is None or self._refreshing.done():
            self._refreshing = self._loop.create_task(self._refresh())
        return True

    def too_large(self, kind: int = PUT, value: bytes = b"") -> ValueTooLarge:
        """Return the error for an operation that exceeds `max_operation_bytes`."""
        if kind in PREPARES and largest_value(kind, value) <= self._known.value_bytes:
            return PartsTooLarge(
                f"a part of the transaction has {len(value)} bytes, including the first and last keys of all "
                f"parts: it may have at most {self.max_operation_bytes}"
            )
        return ValueTooLarge(f"a value may have at most {self._known.value_bytes} bytes")

    async def _refresh(self) -> None:
        try:
            await self.learn(self._timeout)
        except ShardKVError:
            return  # The operations that wait for the limits start the next attempt, until they time out.

    async def close(self) -> None:
        await cancel_and_wait(self._refreshing)
        self._learned_at = inf  # No further refresh starts.

    async def learn(self, timeout: float) -> Limits:
        """Return the highest limits of any group, and fetch them first if they are stale.

        Raises Unavailable or PermissionDenied.
        """
        deadline = self._loop.time() + timeout
        if self._first_attempt is not None:
            # An attempt calls every replica, so concurrent callers share one. If that gets no reply, the rest
            # of the timeout lets this caller find out the reason for its own error.
            await asyncio.wait([self._first_attempt], timeout=timeout / 2)
            return await self._learn_until(deadline)
        self._first_attempt = self._loop.create_future()
        try:
            return await self._learn_until(deadline)
        finally:
            self._first_attempt.set_result(None)
            self._first_attempt = None

    async def _learn_until(self, deadline: float) -> Limits:
        while self._loop.time() - self._learned_at >= FRESH_SECONDS:
            try:
                config = await self._config(deadline - self._loop.time())
            except AccessDenied as error:
                raise with_reason(PermissionDenied(str(error)), error.reason) from None
            except ControllerUnavailable as error:
                unavailable = Unavailable(f"cannot learn the size limits: {error}")
                raise with_certificate_reason(unavailable, error) from None
            addresses = [address for group in config.groups.values() for address in group.addresses]
            reported = await RestartingTask(partial(self._fetch_all, addresses, deadline))
            if reported:
                values_by_field = zip(*map(astuple, reported), strict=True)
                highest = [max(values) for values in values_by_field]
                self._adopt(Limits(*highest))
                self._learned_at = self._loop.time()
            elif self._loop.time() + RETRY_SECONDS >= deadline:
                reason = "no replica of any group replied in time" if addresses else "no group has joined"
                raise Unavailable(f"cannot learn the size limits: {reason}")
            else:
                await asyncio.sleep(RETRY_SECONDS)
        return self._known

    async def _fetch_all(self, addresses: Sequence[str], deadline: float) -> list[Limits]:
        """Return the limits that the replicas report. An unreachable replica delays the result only briefly."""
        tasks = [self._loop.create_task(self._fetch(address, deadline)) for address in addresses]
        try:
            for reply in asyncio.as_completed(tasks):
                if await reply is not None:
                    await asyncio.wait(tasks, timeout=RETRY_SECONDS)
                    break
            results = [task.result() for task in tasks if task.done()]
            return [limits for limits in results if limits is not None]
        finally:
            cancel(*tasks)

    async def _fetch(self, address: str, deadline: float) -> Limits | None:
        from shardkv.wire.rpc.status import request_status  # Few clients need it, so they load it late.

        timeout = deadline - self._loop.time()
        try:
            status = await request_status(self._dialer, address, "kv.status", timeout, WITHOUT_SIZES, deadline)
        except Unreachable, ValueError:
            return None
        limits = status.limits
        return Limits(limits.key_bytes, limits.value_bytes, limits.frame_bytes) if limits else DEFAULT_LIMITS
