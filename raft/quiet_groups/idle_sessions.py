"""Lets sessions expire in a group to which nobody writes.

Sessions expire by the time in the log's entries (`wire/sessions.py`). Without entries that time stands still,
and the next write looks like a jump of the clock, which postpones all expiry. A group that is written once an
hour would thus keep its sessions for ever.

So while a quiet group has sessions, its leader logs commands that do nothing but carry the time. Only time that
has really passed arrives in such steps. A real jump is still a single step, and still postpones expiry.
"""

import asyncio
from typing import Protocol

from shardkv.raft.replica import Replica
from shardkv.wire.sessions import SWEEP_INTERVAL_MS, SessionClock

# Entries are at most two checks apart. That must be less than half of the TTL, which counts as a jump.
CHECKS_PER_TTL = 5


class MachineWithSessions(Protocol):
    """A state machine that deletes expired sessions as its time advances."""

    clock: SessionClock

    def session_tick(self) -> bytes | None:
        """A command that only advances the time, or None if there are no sessions that it could expire."""

    def is_sweeping_sessions(self) -> bool:
        """Whether a pass over all sessions has begun, and needs further entries to end."""


class IdleSessions:
    """Advances the time whenever the sessions need it. Implements `timekeeper.Timer`."""

    def __init__(self, replica: Replica, machine: MachineWithSessions) -> None:
        self._replica, self._machine = replica, machine
        self._now = asyncio.get_running_loop().time
        self._check_at = 0.0
        self._is_sweeping = False  # The last tick has left sessions to examine.

    def wait_seconds(self) -> float:
        return self._check_at - self._now()

    async def log_time(self) -> None:
        replica, machine = self._replica, self._machine
        interval_ms = machine.clock.ttl_ms // CHECKS_PER_TTL
        wait_ms = machine.clock.now_ms + interval_ms - replica.now_ms()
        if wait_ms <= 0 or self._is_sweeping:
            with replica.guard_read():
                command = machine.session_tick()
            if command is not None:
                await replica.propose(command)
            with replica.guard_read():
                self._is_sweeping = command is not None and machine.is_sweeping_sessions()
            wait_ms = SWEEP_INTERVAL_MS if self._is_sweeping else interval_ms
        self._check_at = self._now() + wait_ms / 1000
