"""Lets sessions expire in a group to which nobody writes.

Sessions expire by the time in the log's entries (`sessions.py`). Without entries that time stands still, and
the next write looks like a jump of the clock, which postpones all expiry. A group that is written once an hour
would thus keep its sessions for ever.

So while a quiet group has sessions, its leader logs commands that do nothing but carry the time. Only time that
has really passed arrives in such steps. A real jump is still a single step, and still postpones expiry. The
state machines use commands that older replicas know, so this needs no feature level of its own.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Protocol

from shardkv.raft.errors import RaftError
from shardkv.raft.replica import Replica
from shardkv.raft.sessions import SWEEP_INTERVAL_MS, SessionClock

# Entries are at most two checks apart. That must be less than half of the TTL, which counts as a jump.
CHECKS_PER_TTL = 5


class MachineWithSessions(Protocol):
    """A state machine that deletes expired sessions as its time advances."""

    clock: SessionClock

    def session_tick(self) -> bytes | None:
        """A command that only advances the time, or None if there are no sessions that it could expire."""

    def is_sweeping_sessions(self) -> bool:
        """Whether a pass over all sessions has begun, and needs further entries to end."""


async def expire_idle_sessions(replica: Replica, machine: MachineWithSessions) -> None:
    """Advance the time whenever the sessions need it. This runs until it is cancelled."""
    while True:
        before_ms = machine.clock.now_ms
        await asyncio.sleep(machine.clock.ttl_ms / 1000 / CHECKS_PER_TTL)
        if replica.is_leader and machine.clock.now_ms == before_ms:
            with suppress(RaftError):  # The next check, or the next leader, tries again.
                await _sweep(replica, machine)


async def _sweep(replica: Replica, machine: MachineWithSessions) -> None:
    """Advance the time, until the state machine has come to the end of its sessions."""
    with replica.guard_read():
        command = machine.session_tick()
    if command is None:
        return
    while True:
        await replica.propose(command)
        with replica.guard_read():
            if not machine.is_sweeping_sessions():
                return
        await asyncio.sleep(SWEEP_INTERVAL_MS / 1000)
