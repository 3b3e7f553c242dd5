"""Bulk traffic: how long a replica's own large messages may keep a healthy uplink busy.

Moves, backups and bulk loads send as much as the link carries, so they delay the leader's other messages. A
successor would have to send the same data, so `pace.py` does not hold that delay against the leader.

The bandwidth is unknown. So a leaky bucket models the narrowest link that still counts as healthy. Large
messages fill it, and it drains at that link's rate. A *busy period* lasts until it is empty again. On a link
that is at least as fast, no message queues for longer than the busy period. For example, a leader that sends an
entry of 500 kB to two followers begins a busy period of 4 s. A longer wait shows that its link is narrower.

A *chunk* of a move, a backup or a restore fills the whole bucket, whatever its size, so these transfers are
excused on any link. A handover would only interrupt them, and unlike a client's load, they end by themselves.

The module is pure. All times are seconds on one monotonic clock.
"""

from math import inf

HEALTHY_BYTES_PER_SECOND = 250_000  # The narrowest healthy uplink has 2 Mbit/s.
# Smaller messages do not count, or any busy leader with a bad link would be excused.
MIN_BULK_BYTES = 16 << 10


class BulkTraffic:
    """The busy periods that one replica's large messages would cause on the narrowest healthy link."""

    def __init__(self) -> None:
        self._new_bytes = 0.0  # These were sent since the last call of `advance`.
        # The latest busy period lasts between these times.
        self._began_at = -inf
        self._ends_at = -inf

    def on_sent(self, size: int) -> None:  # Hot path: runs per append and per reply.
        if size >= MIN_BULK_BYTES:
            self._new_bytes += size

    def on_chunk(self) -> None:
        self._new_bytes = inf

    def advance(self, now: float, max_seconds: float) -> None:
        """Add the recent messages to the bucket, which holds at most what drains in `max_seconds`.

        Without that limit, a short copy over a fast link would excuse a bad one for hours.
        """
        if now >= self._ends_at:
            self._began_at = now
            self._ends_at = now
        crossing_seconds = self._new_bytes / HEALTHY_BYTES_PER_SECOND
        self._ends_at = min(self._ends_at + crossing_seconds, now + max_seconds)
        self._new_bytes = 0.0

    def busy_seconds(self, now: float) -> float:
        """The whole length of the present busy period, or 0 outside of one."""
        return self._ends_at - self._began_at if now < self._ends_at else 0.0
