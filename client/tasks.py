"""The link between the tasks of one event loop and a clerk's core. `threads.py` is the same link for threads.

A link turns a call into an operation with a deadline, and waits for its answer. `clerk.py` and `transactions.py` have
the calls themselves. They are written for tasks, and `tests/check/unasync.py` makes those for threads from them.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from random import Random
from typing import Any, Self, TypeVar

from shardkv.client.core import ClerkCore
from shardkv.client.endpoint import LIMITS, Clerk
from shardkv.client.errors import ForkedClerk, OutcomeUnknown, ShardKVError
from shardkv.client.limits import LearnedLimits
from shardkv.client.operations import WRITE_LANE, Make, Operation
from shardkv.client.requests import DEFAULT_TIMEOUT, Ask, seconds
from shardkv.client.transaction_bodies import Turns
from shardkv.wire.auth import Login, Operator
from shardkv.wire.calls import Dialer
from shardkv.wire.dialer import TcpDialer
from shardkv.wire.frames import Limits
from shardkv.wire.tls import Tls

T = TypeVar("T")


class AsyncLink(Clerk):
    """A clerk whose callers are the tasks of one event loop."""

    _has_sockets = False  # of its own: others may share a dialer that was passed

    def __init__(
        self,
        controllers: Sequence[str],
        timeout: float = DEFAULT_TIMEOUT,
        *,
        limits: Limits = LIMITS,
        tls: Tls | None = None,
        login: Login | Operator | None = None,
        dialer: Dialer | None = None,
        rng: Random | None = None,
    ) -> None:
        super().__init__(controllers, timeout, limits=limits, tls=tls, login=login)
        self._loop = asyncio.get_running_loop()
        self._rng = rng or Random(random.SystemRandom().getrandbits(128))
        self._turns = Turns(asyncio.Lock)
        self._has_sockets, dialer = dialer is None, dialer or TcpDialer(tls=tls, login=login)
        self._core = ClerkCore(controllers, dialer, self._rng)
        if limits is LIMITS:
            self._limits = self._core.limits.for_tasks(timeout)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()

    async def close(self) -> None:
        """End outstanding calls with ClerkClosed and close the connections."""
        self._has_sockets = False
        await self._core.close()

    def __del__(self) -> None:
        """A clerk that nobody has closed gives its sockets back, if its loop still runs."""
        if self._has_sockets and self._loop.is_running():
            with suppress(ForkedClerk):  # then they are the parent's
                self._core.check_process()
                asyncio.run_coroutine_threadsafe(self._core.close(), self._loop)

    async def limits(self, *, timeout: float | None = None) -> Limits:
        """The size limits of keys and values: those given to the constructor, or else the servers'."""
        self._check()
        if not isinstance(self._limits, LearnedLimits):
            return self._limits
        return await self._core.limits.learn(self._left(self._deadline(timeout)))

    def answered_by_group(self) -> dict[int, int]:
        """How many operations each group has answered for this clerk. Shows how even the load is; costs nothing."""
        return self._core.answered_by_group()

    # ---- for the calls

    def _check(self) -> None:
        """Refuse a call that nobody would answer. Raises RuntimeError, ForkedClerk."""
        self._core.check_loop()

    def _deadline(self, timeout: float | None) -> float:
        return self._loop.time() + (self.timeout if timeout is None else seconds(timeout))

    def _left(self, deadline: float) -> float:
        return deadline - self._loop.time()

    def _submit(  # hot: runs per operation
        self, kind: int, key: bytes, value: bytes, lane: int, timeout: float | None
    ) -> asyncio.Future[tuple[int, bytes]]:
        """Submit an operation, and wait for its answer."""
        self._core.check_loop()
        loop = self._loop
        future: asyncio.Future[tuple[int, bytes]] = loop.create_future()
        deadline = loop.time() + (self.timeout if timeout is None else seconds(timeout))
        self._core.submit(Operation(kind, key, value, deadline, future), lane)
        return future

    async def _on_loop(self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a coroutine of the clerk's core, where that runs."""
        self._core.check_loop()
        return await work()

    async def _together(
        self, asked: Iterable[Ask], lane: int, timeout: float | None, may_fail: bool = False
    ) -> list[Any]:
        """Submit operations together. Returns their answers; if they `may_fail`, with errors in the place of answers."""
        begun: list[asyncio.Future[tuple[int, bytes]]] = []
        for each in asked:
            try:
                begun.append(self._submit(*each, lane, timeout))
            except ShardKVError as error:  # it was not sent; those before it may have been
                begun.append(self._loop.create_future())
                begun[-1].set_exception(error)
        return await asyncio.gather(*begun, return_exceptions=may_fail)

    async def _send(self, make: Make, timeout: float | None) -> tuple[int, bytes]:
        """Submit a write that is about more than one key, and wait for its answer."""
        self._core.check_loop()
        future: asyncio.Future[tuple[int, bytes]] = self._loop.create_future()
        self._core.submit(make(self._deadline(timeout), future), WRITE_LANE)
        try:
            return await future
        except OutcomeUnknown as error:
            self._sign(error)
            raise


async def acquired(lock: asyncio.Lock, timeout: float) -> bool:
    """Whether the lock was free in time. Then the caller has it."""
    try:
        async with asyncio.timeout(timeout):
            return await lock.acquire()
    except TimeoutError:
        return False
