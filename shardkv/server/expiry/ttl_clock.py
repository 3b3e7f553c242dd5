"""The replicated clock for TTLs: the leader measures elapsed time with its monotonic clock, and logs it.

From feature level 3 on, each entry carries the milliseconds that have elapsed since the leader's previous entry
(`commands.with_elapsed`). The group's count (`state/expiry.py`) is thus current whenever an entry starts a TTL.

A new leader starts at zero, so time without a leader does not count. At most `MAX_TICK_MS` count between two
ticks (the log entries that expire keys, `ticks.py`), and a round of ticks waits until the previous one is
applied. So a stalled disk or process stops the count too, and locks do not expire while their holders cannot
renew them.
"""

import asyncio
from collections import deque

from shardkv.raft import Index, Replica
from shardkv.state import commands
from shardkv.state.expiry import MAX_TICK_MS
from shardkv.state.machine import ShardMachine


class ElapsedTime:
    """Adds the elapsed time to the entries that this replica proposes. Implements `replica.CommandEncoder`."""

    def __init__(self, replica: Replica, machine: ShardMachine) -> None:
        self._replica, self._machine = replica, machine
        self._clock = asyncio.get_running_loop().time
        self._term = 0  # The term in which this replica last led, and to which the next fields belong.
        self._logged_until = 0.0  # The log covers the time up to this reading of the clock.
        self._budget_ms = MAX_TICK_MS  # How much more may count before the next tick.
        self._unapplied = deque[tuple[Index, int]]()  # The index and elapsed time of entries in flight.
        self._unapplied_ms = 0
        # The elapsed time in the pending proposal, and whether that proposal is a tick.
        self._encoded: tuple[int, bool] | None = None
        self._applied: tuple[Index, float] = (0, 0.0)  # On a follower: the last applied entry, and when.

    def encode(self, head: bytes, command: bytes) -> tuple[bytes, ...]:  # Hot path: runs per frame.
        """Add the time that has not been logged yet to a command, and return the pieces of its entry."""
        if not (self._machine.expiry.is_exact and self._replica.is_leader):
            return head, command
        elapsed_ms = int(self._unlogged_ms())
        pieces = commands.with_elapsed(head, command, elapsed_ms)
        if pieces is None:
            return head, command
        self._encoded = elapsed_ms, (head or command)[0] == commands.TICK
        return pieces

    def proposed(self, index: Index | None) -> None:  # Hot path: runs per frame.
        """Account for the entry that was just encoded. `index` is None if it was not appended."""
        encoded, self._encoded = self._encoded, None
        if encoded is None or index is None:
            return  # The next entry carries the time instead.
        elapsed_ms, is_tick = encoded
        self._budget_ms -= elapsed_ms
        # The fraction of a millisecond carries over to the next entry. Time beyond the budget is dropped.
        self._logged_until = self._logged_until + elapsed_ms / 1000 if self._budget_ms else self._clock()
        if elapsed_ms:
            self._drop_applied()
            self._unapplied.append((index, elapsed_ms))
            self._unapplied_ms += elapsed_ms
        if is_tick:
            self._budget_ms = MAX_TICK_MS

    def uncounted_ms(self) -> float:
        """How far real time is ahead of the count in the applied state. This is never an overestimate.

        The leader has the exact value. A follower measures from when it applied its last entry, so it misses
        the time that the entry took to commit, and overstates remaining TTLs by that much.
        """
        if not self._replica.is_leader:
            self.observe()
            return min((self._clock() - self._applied[1]) * 1000, MAX_TICK_MS)
        unlogged_ms = self._unlogged_ms()
        self._drop_applied()
        return self._unapplied_ms + unlogged_ms

    def observe(self) -> None:
        """Record when the applied index last changed. Call this after entries were applied."""
        index = self._machine.applied.index
        if index != self._applied[0]:
            self._applied = index, self._clock()

    def _unlogged_ms(self) -> float:
        now = self._clock()
        if self._term != self._replica.term:
            self._term, self._logged_until, self._budget_ms = self._replica.term, now, MAX_TICK_MS
            self._unapplied.clear()
            self._unapplied_ms = 0
        return min(max(0.0, (now - self._logged_until) * 1000), self._budget_ms)

    def _drop_applied(self) -> None:
        applied = self._machine.applied.index
        while self._unapplied and self._unapplied[0][0] <= applied:
            self._unapplied_ms -= self._unapplied.popleft()[1]
