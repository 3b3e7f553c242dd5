"""The tuning values of read snapshots at a replica."""

from dataclasses import dataclass

from shardkv.wire.kv.snapshots import IDLE_SECONDS, REFRESH_SECONDS


@dataclass(frozen=True, slots=True)
class SnapshotOptions:
    # The share of a group's time that barriers may take in the long run. Within any period, they may also use
    # `burst_seconds`, `max_debt_seconds` and the time of one more barrier. With barriers of up to 20 ms, the
    # sum is at most 5% of any 10 s.
    barrier_share: float = 0.035
    # An idle group saves up this much barrier time, so that a few snapshots in a row need not wait.
    burst_seconds: float = 0.03
    # Once barriers have overdrawn their share by this much, even clerks whose turn has come must wait.
    max_debt_seconds: float = 0.1
    # The limit on the hold time that a clerk requests. Writes to the range are retried for that long.
    max_hold_seconds: float = 1.0
    # A clerk loses its place in the queue for a barrier if it does not probe for this long.
    ticket_seconds: float = 15.0
    max_tickets: int = 4096
    # A transaction that stays prepared for this long during a probe is overdue, and the leader resolves it.
    overdue_seconds: float = 0.5
    # A probe waits for at most this many prepared transactions, because a dead group may leave very many.
    max_probed_transactions: int = 64

    # The limits on the open snapshots of a group. The second is per user, or without logins per client host.
    max_open: int = 128
    max_open_per_user: int = 64
    # A replica closes a snapshot without a read or a refresh for this long. The margin covers a late refresh.
    idle_seconds: float = IDLE_SECONDS + 1.5 * REFRESH_SECONDS
    # A replica closes a snapshot that keeps this much overwritten data alive, or half of its spare disk space.
    max_held_bytes: int = 4 << 30
    # All snapshots together may keep this much memory alive. One of them keeps up to 64 MiB of memtables.
    max_held_memory_bytes: int = 160 << 20
    sweep_seconds: float = 1.0  # The interval at which these three limits are checked.
    retry_seconds: float = 0.05  # The delay before a rejected release or request is tried again.


DEFAULT_OPTIONS = SnapshotOptions()
