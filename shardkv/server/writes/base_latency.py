"""Estimates the *base latency* of a leader's writes: the part of their wait that less load would not shorten.

Delay-based congestion control takes every rise of the latency for a queue. But a sync of one second takes that
long for one write or for thousands, so smaller frames would only lose throughput. A minimum RTT does not help:
it lags when a disk slows down, and a write waits for one sync or two, depending on when it arrives.

So the leader times one entry after another, until it is durable here, and until it is committed. It leaves out
what the load may have caused: the time in which its event loop was busy, and the time that a slow disk or link
would need for the waiting bytes. Backpressure (`backpressure.py`) does not count the remainder as queueing
delay. Neither do clerks, which find it in their replies.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from shardkv.raft.protocol.core import Raft
from shardkv.raft.protocol.messages import Index
from shardkv.server.writes.backpressure import WriteBacklog

# A write waits for the remainder of the running sync, and then for its own. A sample may cover only the latter.
SYNCS_PER_WRITE = 2


@dataclass(frozen=True, slots=True)
class BaseLatencyOptions:
    """The tuning values of the estimate."""

    # The log is polled at this interval while writes wait, so that a single write costs nothing.
    poll_seconds: float = 0.05
    # The load is blamed for the time that its bytes would need at these rates.
    slow_disk_bytes_per_second: float = 4e6
    narrow_link_bytes_per_second: float = 32e3
    # A sample that the load could explain multiplies the estimate by this, so an outdated estimate fades.
    decay: float = 0.9
    # The cap on the estimate. Beyond it a disk hangs, and further writes should be rejected.
    max_seconds: float = 10.0


OPTIONS = BaseLatencyOptions()


class _StageTimer:
    """Times how long entries take to pass one index of the log, such as the commit index."""

    def __init__(self, passed_index: Callable[[], Index], bytes_per_second: float) -> None:
        self._passed_index, self._bytes_per_second = passed_index, bytes_per_second
        self.seconds = 0.0  # The estimate.
        self._index: Index = 0  # The entry that is being timed, or 0 if there is none.
        self._waited = 0.0
        self._max_waiting_bytes = 0

    def on_poll(self, idle_seconds: float, last_index: Index, waiting_bytes: int) -> None:
        """Continue the sample. If its entry has passed, begin the next sample with the log's last entry."""
        if self._passed_index() < self._index:
            self._waited += idle_seconds
            # Later entries count too, because they may share this one's sync.
            self._max_waiting_bytes = max(self._max_waiting_bytes, waiting_bytes)
            # The estimate rises before the sample ends, so that even the first slow sync rejects no write.
            self.seconds = max(self.seconds, self._unexplained_seconds())
            return
        faded = max(OPTIONS.decay * self.seconds, self._unexplained_seconds())
        self.seconds = min(faded, self._waited)
        self._index, self._waited, self._max_waiting_bytes = last_index, 0.0, waiting_bytes

    def _unexplained_seconds(self) -> float:
        return self._waited - self._max_waiting_bytes / self._bytes_per_second


class BaseLatencyMonitor:
    """Keeps `WriteBacklog.base_latency` current. It is 0 while no write waits, and in a fast group."""

    def __init__(self, core: Raft, backlog: WriteBacklog) -> None:
        self._core, self._backlog = core, backlog
        self._loop = asyncio.get_running_loop()
        self.is_running = False

    def start(self) -> None:
        """Poll until no write waits."""
        self.is_running = True
        core = self._core
        # The commit shows slow followers too. The local sync stays measurable with far more waiting bytes.
        sync = _StageTimer(lambda: core.log.durable_index, OPTIONS.slow_disk_bytes_per_second)
        commit = _StageTimer(lambda: core.commit_index, OPTIONS.narrow_link_bytes_per_second)
        self._schedule([sync, commit])

    def _schedule(self, stages: list[_StageTimer]) -> None:
        due_at = self._loop.time() + OPTIONS.poll_seconds
        self._loop.call_at(due_at, self._poll, stages, due_at)

    def _poll(self, stages: list[_StageTimer], due_at: float) -> None:
        backlog = self._backlog
        if not backlog.waiting_bytes:
            self.is_running, backlog.base_latency = False, 0.0
            return
        # A late timer shows that the loop is busy. Then entries wait for the processor, which is overload.
        lateness = self._loop.time() - due_at
        idle_seconds = max(0.0, OPTIONS.poll_seconds - lateness)
        for stage in stages:
            stage.on_poll(idle_seconds, self._core.log.last_index, backlog.waiting_bytes)
        slowest = max(stage.seconds for stage in stages)
        backlog.base_latency = min(SYNCS_PER_WRITE * slowest, OPTIONS.max_seconds)
        self._schedule(stages)
