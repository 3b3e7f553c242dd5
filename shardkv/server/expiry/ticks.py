"""Active expiry: while any key has a TTL, the leader proposes *ticks*, log entries that delete expired keys.

There is a tick at least twice a second. From feature level 3 on, there is also one at the earliest deadline,
but at most one per `MIN_INTERVAL_SECONDS`, and every entry carries the elapsed time (`ttl_clock.py`). Below
that level, a tick carries the time since the previous tick, by the leader's monotonic clock. A new leader
starts to count at its election.

A tick expires a limited number of keys, so that other writes are not delayed. If more are due, the leader
proposes *rounds* of one or more ticks until none is left (`pacing.py`).

A round waits until the previous one is applied. Otherwise a disk that hangs for an hour would let an hour pass
at once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from math import inf

from shardkv.raft.errors import RaftError
from shardkv.raft.replica import Replica
from shardkv.server.expiry.pacing import ExpiryPacer
from shardkv.server.service import Service, StatusRequest
from shardkv.state import commands
from shardkv.state.machine import ShardMachine
from shardkv.wire.status import ReplicaStatus
from shardkv.wire.util.tasks import cancel_and_wait

# The maximum and the minimum interval between two ticks, unless expired keys are left over.
TICK_SECONDS = 0.5
MIN_INTERVAL_SECONDS = 0.02
# While stale timers are being swept (`state/timers.py`), a round examines this many, in a few milliseconds.
SWEEP_TIMERS = 1000


class ExpiryTicker(Service):
    """Proposes ticks while this replica leads. Call `on_state_change` whenever the state may have changed."""

    def __init__(self, replica: Replica, machine: ShardMachine) -> None:
        self._replica, self._machine = replica, machine
        self._task: asyncio.Task[None] | None = None
        self._pacer = ExpiryPacer()
        self._ttls_set = 0  # The value of `Expiry.ttls_set` after the last round.
        self._ticked_at = -inf  # When the last tick was proposed, by the loop's clock.
        self._scheduled_ms: int | None = None  # The deadline for which the next tick is scheduled.
        self._reschedule = asyncio.Event()
        # Called with the keys of a round that has left due keys, and the seconds that applying it has taken.
        self.on_full_round: Callable[[int, float], None] = lambda keys, seconds: None

    @property
    def _should_tick(self) -> bool:
        return self._machine.expiry.any_ttls and self._replica.is_leader

    def on_state_change(self) -> None:
        if self._task is None and self._should_tick:
            self._task = asyncio.get_running_loop().create_task(self._tick(self._replica.term))
        elif self._machine.expiry.is_exact and self._machine.expiry.next_tick_ms != self._scheduled_ms:
            self._reschedule.set()

    def status(self, request: StatusRequest) -> ReplicaStatus:
        return ReplicaStatus(expiry_late_ms=self._machine.expiry.late_ms)

    async def stop(self) -> None:
        await cancel_and_wait(self._task)

    async def _tick(self, term: int) -> None:
        clock = asyncio.get_running_loop().time
        counted = clock()  # Below feature level 3, the ticks so far cover the time up to this reading.
        self._pacer.end_backlog()  # What an earlier term has measured is outdated.
        self._ttls_set = self._machine.expiry.ttls_set
        try:
            while True:
                if self._pacer.has_backlog:
                    await asyncio.sleep(self._pacer.sleep_seconds)
                elif self._machine.expiry.is_exact:
                    await self._wait_for_deadline()
                else:
                    await asyncio.sleep(TICK_SECONDS)
                if not self._should_tick or self._replica.term != term:
                    return
                now = self._ticked_at = clock()
                passed_ms = 0 if self._machine.expiry.is_exact else int((now - counted) * 1000)
                counted += passed_ms / 1000
                await self._run_round(passed_ms)
        except RaftError:
            pass  # The next state change starts the task again.
        finally:
            self._task = None

    async def _run_round(self, passed_ms: int) -> None:
        """Propose the ticks that the pacer has planned, and report their outcome to it."""
        machine, pacer = self._machine, self._pacer
        # A backlog comes first, and the sweep would distort the measured cost of its keys.
        sweeps = machine.expiry.sweep.is_running and not pacer.has_backlog
        first = commands.tick(passed_ms, pacer.max_keys, SWEEP_TIMERS if sweeps else 0)
        tick_ms_before = machine.tick_ms
        if pacer.ticks == 1:
            has_more = await self._replica.propose(first)
        else:
            others = [commands.tick(0, pacer.max_keys)] * (pacer.ticks - 1)
            *_, has_more = await asyncio.gather(*map(self._replica.propose, [first, *others]))

        new_ttls = machine.expiry.ttls_set - self._ttls_set
        self._ttls_set = machine.expiry.ttls_set
        if not has_more:
            pacer.end_backlog()
            return
        elapsed_seconds = asyncio.get_running_loop().time() - self._ticked_at
        # The wall clock has measured the ticks in whole milliseconds, and may have jumped.
        measured_seconds = (machine.tick_ms - tick_ms_before) / 1000
        apply_seconds = max(min(measured_seconds, elapsed_seconds), 0.001 * pacer.ticks)
        self.on_full_round(pacer.ticks * pacer.max_keys, apply_seconds)
        pacer.record_full_round(elapsed_seconds, apply_seconds, machine.expiry.late_ms / 1000, new_ttls)

    async def _wait_for_deadline(self) -> None:
        """Sleep until the next tick is due, following changes of the earliest deadline."""
        clock = asyncio.get_running_loop().time
        while True:
            expiry = self._machine.expiry
            tick_at = self._ticked_at + TICK_SECONDS
            due_ms = self._scheduled_ms = expiry.next_tick_ms
            if due_ms is not None and expiry.uncounted_ms is not None:
                # The margin makes sure that the tick's time, which is rounded down, reaches the deadline.
                wait_ms = due_ms - expiry.counted_ms - expiry.uncounted_ms() + 0.1
                tick_at = min(tick_at, max(clock() + wait_ms / 1000, self._ticked_at + MIN_INTERVAL_SECONDS))
            self._reschedule.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(max(0.0, tick_at - clock())):
                    await self._reschedule.wait()
            if not self._reschedule.is_set() or clock() >= tick_at:
                return
