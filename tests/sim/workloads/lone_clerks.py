"""The simulator's I/O driver for the direct path (`client/core/transport/direct.py`), with simulated signals.

It takes the same steps as the blocking driver, on the simulated network. A task stands for a caller's thread.
"""

import asyncio
from collections import Counter
from random import Random
from typing import Any

from shardkv.client import AsyncShardClerk
from shardkv.client.core.operations import DETACHED, WRITE_TRAFFIC, OperationFactory
from shardkv.client.core.transport.direct import NOT_SENT, Attempt, DirectPath, Reply, Result, Route
from shardkv.client.core.transport.options import DirectOptions
from shardkv.client.errors import DeadlineExceeded, OutcomeUnknown, ShardKVError
from shardkv.wire.calls import Unreachable
from shardkv.wire.rpc.interface import Dialer
from tests.sim.workloads.mixed import Workload
from tests.sim.workloads.pipelines import Pipelines
from tests.sim.world import World

OPTIONS = DirectOptions(lone_calls=0, redial_seconds=0.05)
MAX_SECONDS_TO_NEXT_WRITE = 3.0


class SimStream:
    """A stream whose frames may still arrive after it was closed."""

    def __init__(self, dialer: Dialer, address: str) -> None:
        self._dialer, self._address = dialer, address
        self._closed: asyncio.Future[Any] = asyncio.get_running_loop().create_future()

    def close(self) -> None:
        self._closed.set_result(None)

    async def call(self, method: bytes, payload: bytes, timeout: float) -> Reply:
        if self._closed.done():
            return NOT_SENT
        call = asyncio.ensure_future(self._call(method.decode(), payload, max(timeout, 5.0)))
        await asyncio.wait([call, self._closed], timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
        if call.done():
            return call.result()
        return Unreachable("the stream was closed") if self._closed.done() else None

    async def _call(self, method: str, payload: bytes, timeout: float) -> Reply:
        try:
            return await self._dialer.call(self._address, method, payload, timeout)
        except Unreachable as error:
            return error


class Signal(Exception):
    """The exception of a signal handler."""


class LoneClerk(AsyncShardClerk):
    """A clerk that uses the direct path whenever it can."""

    def use_direct_path(self, rng: Random, signal_rate: float) -> None:
        """`signal_rate` is the probability of a signal at each step of a call."""
        self._signals, self._signal_rate = rng, signal_rate
        self.counts = Counter[str]()
        core, clock = self._core, asyncio.get_running_loop().time

        async def open_stream(address: str) -> SimStream:
            return SimStream(core._dialer, address)

        self.direct = core.direct = DirectPath(
            core.operation_router,
            core.deadlines,
            core.in_doubt,
            rng.randbytes(16),
            (),
            open_stream,
            lambda address: True,
            clock,
            OPTIONS,
        )

    async def _submit(  # type: ignore[override]
        self, kind: int, key: bytes, value: bytes, traffic_class: int, timeout: float | None
    ) -> Result:
        seconds = self.timeout if timeout is None else timeout
        attempt = self.direct.prepare(kind, key, value, traffic_class, seconds)
        if attempt is None:
            return await super()._submit(kind, key, value, traffic_class, timeout)
        return await self._attempt_with_signals(attempt, seconds)

    async def _send(self, make_operation: OperationFactory, timeout: float | None) -> Result:
        seconds, write = self.timeout if timeout is None else timeout, make_operation(0.0, DETACHED)
        attempt = self.direct.prepare(write.kind, write.key, write.value, WRITE_TRAFFIC, seconds, write)
        if attempt is None:
            return await super()._send(make_operation, timeout)
        return await self._attempt_with_signals(attempt, seconds)

    async def _attempt_with_signals(self, attempt: Attempt[SimStream], seconds: float) -> Result:
        try:
            return await self._attempt(attempt, seconds)
        except (Signal, asyncio.CancelledError) as error:
            if self._signals.random() < 0.8:
                self.direct.cancel(attempt)
            else:
                # A second signal interrupts the cancellation. The thread's next write then transfers the
                # attempt (`transfer_interrupted`), unless the attempt's deadline comes first.
                delay = self._signals.uniform(0, MAX_SECONDS_TO_NEXT_WRITE)
                asyncio.get_running_loop().call_later(delay, self.direct.transfer_to_core, attempt, None, None)
            if isinstance(error, asyncio.CancelledError):
                raise
            self.counts["signals on the direct path"] += 1
            kind_of_error: type[ShardKVError] = (
                OutcomeUnknown if attempt.traffic_class == WRITE_TRAFFIC else DeadlineExceeded
            )
            raise kind_of_error("interrupted") from error

    async def _attempt(self, attempt: Attempt[SimStream], seconds: float) -> Result:
        reply: Reply = NOT_SENT
        route = self.direct.start(attempt)
        self._maybe_signal()
        if route is not None:
            if self._signals.random() < self._signal_rate:
                await route.stream.call(route.method, attempt.frame, 0.0)
                raise Signal  # The frame is on its way.
            reply = await self._send_directly(route, attempt, seconds)
            self._maybe_signal()
            if (result := self.direct.finish(attempt, route, reply)) is not None:
                self.counts["results on the direct path"] += 1
                return result
            self.counts["takeovers from the direct path"] += 1
        waiter: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
        self.direct.transfer_to_core(attempt, reply, waiter)
        return await waiter

    async def _send_directly(
        self, route: Route[SimStream], attempt: Attempt[SimStream], seconds: float
    ) -> Reply:
        return await route.stream.call(route.method, attempt.frame, seconds)

    def _maybe_signal(self) -> None:
        if self._signals.random() < self._signal_rate:
            raise Signal


def start_lone_clerks(
    world: World, rng: Random, work: Workload, pipelines: Pipelines, count: int
) -> list[LoneClerk]:
    """Start `count` clerks with one caller each, and one whose writes overlap, as those of threads do."""
    clerks = []
    for number in range(count + 1):
        clerk = world.clerk(rng.choice([2.0, 60.0]), LoneClerk)
        assert isinstance(clerk, LoneClerk)
        host = world.host_of(clerk)
        host.context.run(clerk.use_direct_path, Random(rng.random()), 0.01)
        if number < count:
            work.start(clerk, 1, host)
        else:
            pipelines.start(clerk, host)
        clerks.append(clerk)
    return clerks
