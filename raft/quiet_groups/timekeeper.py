"""The one task with which a leader logs that time has passed.

A state machine reads no clock, so nothing expires or ages in it without new entries. Each thing that needs them
has a `Timer`: idle sessions (`idle_sessions.py`), and in a group also TTLs and the change log.

No timer runs while the leader's disk is FULL. A failed append would stop the replica, and end its reads.
"""

import asyncio
from contextlib import suppress
from typing import Protocol

from shardkv.raft.errors import RaftError
from shardkv.raft.monitoring.disk_monitor import SPACE_POLL_SECONDS
from shardkv.raft.replica import Replica

MAX_SLEEP_SECONDS = 10.0  # A timer that must run sooner than this after a change calls `reschedule`.
RESOLUTION_SECONDS = 1e-5  # A timer is due within this time, since rounding may end a sleep a little early.
RETRY_SECONDS = 0.1  # The pause after a proposal has failed.


class Timer(Protocol):
    def wait_seconds(self) -> float:
        """The time until `log_time` is due. It is negative if that is overdue, and may be infinite."""

    async def log_time(self) -> None:
        """Propose the entries that are due, and wait until they are applied. Raises RaftError."""


class Timekeeper:
    """Runs its timers, one at a time, whenever this replica leads."""

    def __init__(self, replica: Replica, *timers: Timer) -> None:
        self._replica, self._timers = replica, timers
        self._is_running = False
        self._rescheduled = asyncio.Event()

    def on_state_change(self) -> None:
        if not self._is_running and self._replica.is_leader:
            self._is_running = True
            self._replica.spawn(self._run())

    def reschedule(self) -> None:
        """Ask the timers again when they are due."""
        self._rescheduled.set()

    async def _run(self) -> None:
        while self._replica.is_leader:
            timer = min(self._timers, key=lambda each: each.wait_seconds())
            seconds = timer.wait_seconds()
            if self._replica.is_disk_full:
                await asyncio.sleep(SPACE_POLL_SECONDS)
            elif seconds > RESOLUTION_SECONDS:
                self._rescheduled.clear()
                with suppress(TimeoutError):
                    async with asyncio.timeout(min(seconds, MAX_SLEEP_SECONDS)):
                        await self._rescheduled.wait()
            else:
                try:
                    await timer.log_time()
                except RaftError:
                    await asyncio.sleep(RETRY_SECONDS)
        self._is_running = False
