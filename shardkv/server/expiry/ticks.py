"""Active expiry: while any key has a TTL, the leader proposes *ticks*, log entries that delete expired keys.

There is a tick at least twice a second. From feature level 3 on, there is also one at the earliest deadline,
but at most one per `MIN_INTERVAL_SECONDS`, and every entry carries the elapsed time (`ttl_clock.py`). Below
that level, a tick carries the time since the previous tick, by the leader's monotonic clock. A new leader
starts to count at its election.

A tick waits until the previous one is applied. Otherwise a disk that hangs for an hour would let an hour pass
at once.

A tick expires a limited number of keys, so that other writes are not delayed. If more are due, the next tick
follows after a sleep as long as the last one took to apply. The limit adapts to that time too, because each key
takes longer on a busy machine.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from math import inf

from shardkv.raft.errors import RaftError
from shardkv.raft.replica import Replica
from shardkv.server.service import Service, StatusRequest
from shardkv.state import commands
from shardkv.state.machine import ShardMachine
from shardkv.wire.status import ReplicaStatus
from shardkv.wire.util.tasks import cancel_and_wait

# The maximum and the minimum interval between two ticks, unless expired keys are left over.
TICK_SECONDS = 0.5
MIN_INTERVAL_SECONDS = 0.02
INITIAL_KEYS, MIN_KEYS, MAX_KEYS = 200, 50, 2000  # The initial limit on keys per tick, and its bounds.
# The bounds of the target time for applying a tick. The target is higher if other writes are slow anyway.
WORK_SECONDS = 0.005, 0.01


class ExpiryTicker(Service):
    """Proposes ticks while this replica leads. Call `on_state_change` whenever the state may have changed."""

    def __init__(self, replica: Replica, machine: ShardMachine) -> None:
        self._replica, self._machine = replica, machine
        self._task: asyncio.Task[None] | None = None
        self._max_keys = INITIAL_KEYS
        self._ticked_at = -inf  # When the last tick was proposed, by the loop's clock.
        self._scheduled_ms: int | None = None  # The deadline for which the next tick is scheduled.
        self._reschedule = asyncio.Event()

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
        backlog_sleep = None  # It is set while expired keys are left over.
        try:
            while True:
                if backlog_sleep is not None:
                    await asyncio.sleep(backlog_sleep)
                elif self._machine.expiry.is_exact:
                    await self._wait_for_deadline()
                else:
                    await asyncio.sleep(TICK_SECONDS)
                if not self._should_tick or self._replica.term != term:
                    return
                now = self._ticked_at = clock()
                passed_ms = 0 if self._machine.expiry.is_exact else int((now - counted) * 1000)
                counted += passed_ms / 1000
                has_more = await self._replica.propose(commands.tick(passed_ms, self._max_keys))
                backlog_sleep = self._adapt(clock() - now) if has_more else None
        except RaftError:
            pass  # The next state change starts the task again.
        finally:
            self._task = None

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

    def _adapt(self, elapsed: float) -> float:
        """Adapt the limit on keys after a full tick that took `elapsed` seconds from proposal to reply. Returns
        the sleep before the next tick.
        """
        # The bounds guard against jumps of the wall clock.
        apply_seconds = min(max(self._machine.tick_ms, 1) / 1000, max(elapsed, 0.001))
        min_seconds, max_seconds = WORK_SECONDS
        target_seconds = min(max((elapsed - apply_seconds) / 4, min_seconds), max_seconds)
        change = min(max(target_seconds / apply_seconds, 0.5), 2.0)
        self._max_keys = round(min(max(self._max_keys * change, MIN_KEYS), MAX_KEYS))
        return apply_seconds
