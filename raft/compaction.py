"""Log compaction (§7): flushes the state machine in the background, and then drops the log up to there.

That happens when the log has grown to between half of `compact_bytes` and all of it. A log that grows slowly is
also bounded by the number of its entries (`quiet_groups/log_aging.py`).

A follower that is a little behind gets its entries from memory. For one that is further behind, or that is
unreachable, the entries go to the backlog on disk (`catch_up/backlog.py`).
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from math import inf
from random import Random
from typing import Any

from shardkv.raft.catch_up.backlog import Backlog
from shardkv.raft.machine import StateMachine
from shardkv.raft.node import Node
from shardkv.raft.protocol.log import Log
from shardkv.raft.protocol.messages import Index
from shardkv.raft.protocol.progress import Mode, Progress
from shardkv.raft.protocol.state import followers_of
from shardkv.raft.quiet_groups.log_aging import AgingOptions, is_costly_to_replay, last_aged_index
from shardkv.wire.util.tasks import cancel_and_wait

# These factors are multiples of `compact_bytes`. Followers delay compaction until the log has this size.
LAGGING_RETENTION_FACTOR = 4
# The backlog for a follower that gets a snapshot may reach this size even if the state is small.
SNAPSHOT_RETENTION_FACTOR = 16

# This many entries are compacted in one loop iteration, which takes about 8 ms.
COMPACT_BATCH_ENTRIES = 1 << 15
# A retained log must grow by `compact_bytes` divided by this before the next compaction.
MIN_GROWTH_DIVISOR = 4
# If the log grows slowly, compaction is retried after this time, since followers may have caught up.
COMPACT_RETRY_SECONDS = 10.0


def should_compact(log_bytes: int, compact_bytes: int, held_bytes: int, waited_seconds: float) -> bool:
    """Return whether to flush the state machine and compact the log.

    `held_bytes` is what the last compaction had to retain, and `waited_seconds` the time since then. A log that
    followers still need stays above `compact_bytes`. If that alone were the test, every write would flush the
    state.
    """
    if log_bytes <= compact_bytes:
        return False
    has_grown = log_bytes > held_bytes + compact_bytes // MIN_GROWTH_DIVISOR
    return has_grown or waited_seconds >= COMPACT_RETRY_SECONDS


def compact_to(durable: Index, log: Log, compact_bytes: int, followers: Iterable[Progress]) -> Index:
    """Return the last entry to drop from memory. `durable` is the last entry that the state has on disk."""
    if log.size_bytes >= LAGGING_RETENTION_FACTOR * compact_bytes:
        return durable
    last = durable
    for peer in followers:
        # A follower that is being probed may be down, so it does not hold entries in memory.
        if peer.snapshot.catching_up or peer.mode is Mode.REPLICATE:
            needed_after = peer.needed_after(log.base_index)
            if needed_after is not None:
                last = min(last, needed_after)
    return last


class LogCompactor:
    """Flushes one replica's state machine and drops the start of its log.

    At most one task does so at a time. It drops only entries that are durable in both the state and the log.
    """

    def __init__(
        self,
        node: Node,
        machine: StateMachine,
        backlog: Backlog,
        rng: Random,
        compact_bytes: int,
        aging: AgingOptions,
    ) -> None:
        self._node = node
        self._log = node.core.log
        self._machine = machine
        self._backlog = backlog
        self._rng = rng
        self._compact_bytes = compact_bytes
        self._aging = aging
        self._now = asyncio.get_running_loop().time
        self.last_unneeded_index: Callable[[], Awaitable[Index]] | None = None  # See `replica.Hooks`.
        self._flushing: asyncio.Task[None] | None = None  # This task flushes the state and compacts the log.
        self._flushed_index = machine.applied.index  # The state on disk is at least this new.
        self._flushed_at = 0.0  # The time of the last compaction.
        self._held_bytes = 0  # The size of the log after the last compaction.
        self._jitter = self._random_jitter()
        # The log had the entries up to here at the start. This is None once they are applied.
        self._replay_end: Index | None = self._log.last_index
        self._age_check_at = -inf  # The first check of the log's age follows the replay, and drops nothing.
        self._last_at_age_check: Index = 0

    @property
    def replay_entries(self) -> int:
        """How many committed entries from before its start this replica has yet to apply."""
        core = self._node.core
        if self._replay_end is None or core.state_lost:
            return 0
        return max(0, min(self._replay_end, core.commit_index) - self._machine.applied.index)

    def on_applied(self) -> None:  # Hot path: runs per `Ready`.
        """Start a compaction if the log's size calls for one."""
        log_bytes = self._log.size_bytes
        due_bytes = int(self._compact_bytes * self._jitter)
        is_due = should_compact(log_bytes, due_bytes, self._held_bytes, self._now() - self._flushed_at)
        # A flush writes about as much as it frees.
        if is_due and self._flushing is None and self._node.disk_space.has_room_for(log_bytes):
            self._start_flushing(self._flush_and_compact())

    def on_tick(self, applied: Index, now: float) -> None:
        """Start a check of the log's age, if one is due."""
        # A leader may have truncated the log since the start.
        if self._replay_end is not None and applied >= min(self._replay_end, self._log.last_index):
            self._replay_end = None
        is_due = now >= self._age_check_at and not self._node.disk_space.is_full
        if is_due and self._replay_end is None and self._flushing is None:
            self._start_flushing(self._age_log())

    async def shorten_replay(self) -> None:
        """Flush the state if a restart would otherwise apply many entries again. Raises OSError."""
        applied = self._machine.applied.index
        is_costly = is_costly_to_replay(self._log, self._flushed_index, applied, self._aging)
        if is_costly and not self._node.stopped and not self._node.disk_space.is_full:
            self._flushed_index = await self._machine.flush()

    async def stop(self) -> None:
        await cancel_and_wait(self._flushing)

    def _random_jitter(self) -> float:
        """Pick the share of the log's size, and of the interval, after which the next flush is due.

        If all replicas flushed at the same entry, no disk would be free to take writes.
        """
        return self._rng.uniform(0.5, 1.0)

    def _start_flushing(self, work: Coroutine[Any, Any, None]) -> None:
        self._flushing = asyncio.create_task(work)
        self._flushing.add_done_callback(self._flushed)

    async def _flush_and_compact(self) -> None:
        """Make the state machine durable, and only then drop the entries that it no longer needs."""
        self._flushed_index = await self._machine.flush()
        await self._compact(self._flushed_index)
        self._flushed_at = self._now()
        self._held_bytes = self._log.size_bytes
        self._jitter = self._random_jitter()
        if self._age_check_at > -inf:  # The first check is never postponed, or each start would replay as much.
            self._schedule_age_check()

    def _schedule_age_check(self) -> None:
        self._age_check_at = self._now() + self._aging.interval_seconds * self._jitter
        self._last_at_age_check = self._log.last_index

    async def _age_log(self) -> None:
        """Flush the state and drop old entries, if `quiet_groups/log_aging.py` calls for that."""
        aged_index = last_aged_index(self._log, self._last_at_age_check, self._aging)
        self._schedule_age_check()
        await self.shorten_replay()
        if aged_index > self._log.base_index:
            if self.last_unneeded_index is not None:
                aged_index = min(aged_index, await self.last_unneeded_index())
            await self._compact(min([aged_index, *self._backlog.leases.positions().values()]))

    async def _compact(self, max_index: Index) -> None:
        """Drop the entries up to `max_index`, except those that the state on disk or a follower needs."""
        log = self._log
        followers = followers_of(self._node.core).values()
        durable = min(max_index, self._flushed_index, log.durable_index)
        index = compact_to(durable, log, self._compact_bytes, followers)
        while index > log.base_index and not self._node.stopped:
            batch_end = min(index, log.base_index + COMPACT_BATCH_ENTRIES)
            step = await self._backlog.retain(batch_end)
            # Check again, because a snapshot may have moved the base during the wait.
            if step > log.base_index and not self._node.stopped:
                self._node.compact(step)
            if index > log.base_index:
                await asyncio.sleep(0)  # Let other tasks run.

    def _flushed(self, task: asyncio.Task[None]) -> None:
        self._flushing = None
        if not task.cancelled() and task.exception() is not None:
            self._node.fail(task.exception())  # The state machine's disk has failed.
