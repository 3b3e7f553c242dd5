"""Estimates the *base latency* of a leader's writes: the part of their wait that less load would not shorten.

Delay-based congestion control takes every rise of the latency for a queue. But a sync of one second takes that
long for one write or for thousands, so smaller frames would only lose throughput. A minimum RTT does not help:
it lags when a disk slows down, and a write waits for one sync or two, depending on when it arrives.

So at each tick, the leader reads how long its running sync and commit have taken so far
(`raft/protocol/replica_waits.py`). It leaves out what the load may have caused: the time in which its event
loop was busy, and the time that a slow disk would need for the waiting bytes. Backpressure (`backpressure.py`)
does not count the remainder as queueing delay. Neither do clerks, which find it in their replies.

For example, an entry waits 1 s for its sync, with an idle event loop and 400 kB of waiting writes. A slow disk
needs 0.1 s for those bytes, so 0.9 s remain. A write may wait for two syncs, so the base latency is 1.8 s.
"""

import asyncio

from shardkv.raft import Replica, follower_delay
from shardkv.server.writes.backpressure import NEGLIGIBLE_DELAY_SECONDS, WriteBacklog

# A write waits for the remainder of the running sync, and then for its own.
SYNCS_PER_WRITE = 2
# A shorter commit does not count, because followers that are only busy delay one by almost as much.
MIN_SLOW_COMMIT_SECONDS = 0.1
# The load is blamed for the time that its bytes would need at this rate.
SLOW_DISK_BYTES_PER_SECOND = 4e6
# The cap on the base latency. Beyond it a disk hangs, and further writes should be rejected.
MAX_BASE_SECONDS = 10.0


class BaseLatencyMonitor:
    """Keeps `WriteBacklog.base_latency` current. It is 0 in a group that is fast or idle, and at a follower."""

    def __init__(self, replica: Replica, backlog: WriteBacklog) -> None:
        self._replica = replica
        self._backlog = backlog
        self._now = asyncio.get_running_loop().time
        self._ticked_at = self._now()
        # The running sync and the running commit have lasted this long while the event loop was idle.
        self._idle_sync_seconds = 0.0
        self._idle_commit_seconds = 0.0
        self._sync_seconds = 0.0  # The estimate for one sync, at the leader or at the followers that it needs.

    def on_tick(self) -> None:
        now = self._now()
        if self._replica.is_leader:
            self._update_estimate(now)
        else:
            self._sync_seconds = 0.0
        self._ticked_at = now
        is_slow = self._sync_seconds > NEGLIGIBLE_DELAY_SECONDS
        base_latency = min(SYNCS_PER_WRITE * self._sync_seconds, MAX_BASE_SECONDS)
        self._backlog.base_latency = base_latency if is_slow else 0.0
        self._backlog.apply_seconds_per_byte = self._replica.applier.cost.seconds_per_byte

    def _update_estimate(self, now: float) -> None:
        waits = self._replica.waits
        waiting_bytes = self._backlog.waiting_bytes
        # A late timer shows that the loop is busy. It is late by about half of the time that the loop was busy.
        idle_seconds = max(0.0, now - self._ticked_at - 2 * waits.timers.high(now))
        self._idle_sync_seconds = min(self._idle_sync_seconds + idle_seconds, waits.sync.age(now))
        self._idle_commit_seconds = min(self._idle_commit_seconds + idle_seconds, waits.commit.age(now))
        # A commit may also wait for a narrow link, so it counts only as far as the followers are slow.
        max_commit_seconds = follower_delay(self._replica)

        # The estimate rises before a wait ends, so that even the first slow sync rejects no write.
        running_seconds = self._idle_sync_seconds
        commit_seconds = min(self._idle_commit_seconds, max_commit_seconds)
        # Followers that are busy applying delay a commit too. Counting that would admit more writes, which
        # would make them busier still. So the waiting work is subtracted, but only up to the latency of the
        # leader's own syncs. The rest may have queued behind slow followers, which it must not hide.
        own_latency = SYNCS_PER_WRITE * waits.sync.high(now)
        commit_seconds -= min(self._backlog.work_seconds(), own_latency)
        if commit_seconds > MIN_SLOW_COMMIT_SECONDS:
            running_seconds = max(running_seconds, commit_seconds)
        unexplained_seconds = running_seconds - waiting_bytes / SLOW_DISK_BYTES_PER_SECOND
        self._sync_seconds = max(self._sync_seconds, unexplained_seconds)

        # It falls only when the waits do, because an overload makes no disk faster. The waits expire if nothing
        # is appended, which says nothing about the disk while admitted writes are still being applied.
        recent_seconds = max(waits.sync.high(now), min(waits.commit.high(now), max_commit_seconds))
        if recent_seconds or not waiting_bytes:
            self._sync_seconds = min(self._sync_seconds, recent_seconds)
