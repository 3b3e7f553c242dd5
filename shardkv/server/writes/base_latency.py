"""Estimates the *base latency* of a leader's writes: the part of their wait that less load would not shorten.

Delay-based congestion control takes every rise of the latency for a queue. But a sync of one second takes that
long for one write or for thousands, so smaller frames would only lose throughput. A minimum RTT does not help:
it lags when a disk slows down, and a write waits for one sync or two, depending on when it arrives.

So the leader times one entry after another, until it is durable here, and until it is committed. It leaves out
what the load may have caused: the time in which its event loop was busy, and the time that a slow disk or link
would need for the waiting bytes. Backpressure (`backpressure.py`) does not count the remainder as queueing
delay. Neither do clerks, which find it in their replies.

For example, an entry waits 1 s for its sync, with an idle event loop and 400 kB of waiting writes. A slow disk
needs 0.1 s for those bytes, so 0.9 s remain. A write may wait for two syncs, so the base latency is 1.8 s.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from shardkv.raft.log_progress import LogProgress
from shardkv.raft.protocol.messages import Index
from shardkv.raft.replica import Replica
from shardkv.server.writes.backpressure import WriteBacklog

# A write waits for the remainder of the running sync, and then for its own. A sample may cover only the latter.
SYNCS_PER_WRITE = 2


@dataclass(frozen=True, slots=True)
class BaseLatencyOptions:
    """The tuning values of the estimate."""

    # The log is polled at this interval while writes wait, so that a single write costs nothing.
    poll_seconds: float = 0.05
    # A shorter wait is noise: one poll may be on time by chance, although the loop is busy.
    negligible_seconds: float = 0.075
    # The load is blamed for the time that its bytes would need at these rates.
    slow_disk_bytes_per_second: float = 4e6
    narrow_link_bytes_per_second: float = 125e3
    # The estimate is a maximum that decays by this factor with each sample, or with each poll without one.
    decay: float = 0.9
    # The cap on the estimate. Beyond it a disk hangs, and further writes should be rejected.
    max_seconds: float = 10.0


OPTIONS = BaseLatencyOptions()


class _StageTimer:
    """Times how long entries take to pass one index of the log, such as the commit index."""

    def __init__(self, passed_index: Callable[[], Index], bytes_per_second: float) -> None:
        self._passed_index = passed_index
        self._bytes_per_second = bytes_per_second
        self.seconds = 0.0  # The estimate.
        self._index: Index = 0  # The entry that is being timed, or 0 if there is none.
        self._waited = 0.0  # The seconds that it has waited while the event loop was idle.
        self._max_waiting_bytes = 0  # The most bytes that have waited meanwhile.

    def on_poll(self, idle_seconds: float, last_index: Index, waiting_bytes: int) -> None:
        """Continue the sample. If its entry has passed, begin the next sample with the log's last entry."""
        # Without waiting writes, the entry may never pass, because this replica has stopped or was deposed.
        if waiting_bytes and self._passed_index() < self._index:
            self._waited += idle_seconds
            # Later entries count too, because they may share this one's sync.
            self._max_waiting_bytes = max(self._max_waiting_bytes, waiting_bytes)
            # The estimate rises before the sample ends, so that even the first slow sync rejects no write.
            self.seconds = max(self.seconds, self._unexplained_seconds())
            return
        self.seconds = max(OPTIONS.decay * self.seconds, self._unexplained_seconds())
        self._index = last_index
        self._waited = 0.0
        self._max_waiting_bytes = waiting_bytes

    def _unexplained_seconds(self) -> float:
        """The part of the sample's wait that the waiting bytes cannot have caused. It may be negative."""
        return self._waited - self._max_waiting_bytes / self._bytes_per_second


class BaseLatencyMonitor:
    """Keeps `WriteBacklog.base_latency` current. It is 0 in a group that is fast or idle."""

    def __init__(self, replica: Replica, backlog: WriteBacklog) -> None:
        self._log = LogProgress(replica)
        self._backlog = backlog
        self._apply_cost = replica.applier.cost
        self._loop = asyncio.get_running_loop()
        self._sync = _StageTimer(self._log.durable_index, OPTIONS.slow_disk_bytes_per_second)
        self._commit = _StageTimer(self._log.commit_index, OPTIONS.narrow_link_bytes_per_second)
        self.is_running = False

    def start(self) -> None:
        """Poll until no write waits, and the estimate has faded."""
        self.is_running = True
        due_at = self._loop.time() + OPTIONS.poll_seconds
        self._loop.call_at(due_at, self._poll, due_at)

    def _poll(self, due_at: float) -> None:
        waiting_bytes = self._backlog.waiting_bytes
        # A late timer shows that the loop is busy. Then entries wait for the processor, which is overload.
        lateness = self._loop.time() - due_at
        idle_seconds = max(0.0, OPTIONS.poll_seconds - lateness)
        for stage in (self._sync, self._commit):
            stage.on_poll(idle_seconds, self._log.last_index(), waiting_bytes)
        # A commit may also wait for a narrower link, so it counts only as far as the followers are slow.
        commit_seconds = min(self._commit.seconds, SYNCS_PER_WRITE * self._log.follower_delay())
        seconds = max(self._sync.seconds, commit_seconds)
        is_slow = seconds > OPTIONS.negligible_seconds
        self._backlog.base_latency = min(SYNCS_PER_WRITE * seconds, OPTIONS.max_seconds) if is_slow else 0.0
        self._backlog.apply_seconds_per_byte = self._apply_cost.seconds_per_byte
        self.is_running = False
        if waiting_bytes or is_slow:
            self.start()
