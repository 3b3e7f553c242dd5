"""Estimates how much of an incoming shard is left to copy, for the status and for the choice of tables."""

from __future__ import annotations

import asyncio


class CopyProgress:
    """The bytes of one copy: those that have arrived, and an estimate of the others."""

    def __init__(self, now: float) -> None:
        self._started_at, self._copied_bytes = now, 0
        self.remaining_bytes = 0  # The source's estimate, in bytes on its disk.
        self._first_estimate = 0
        self._baseline = 0, 0  # The copied and the remaining bytes from which the estimate's scale is measured.
        self.total_bytes = 0  # The estimated size of the whole copy, before compression.

    def record_estimate(self, remaining_bytes: int) -> None:
        """Record the source's estimate, which includes the chunk that came with it.

        The estimate counts compressed bytes, and omits unflushed ones. So it is scaled by how much has arrived
        for each byte that it has fallen. That is measured only once it has fallen by 5 %, because it may hardly
        fall while the copy is in a table that also has another shard's keys.
        """
        copied, first = self._copied_bytes, self._first_estimate or remaining_bytes
        self.remaining_bytes, self._first_estimate = remaining_bytes, first
        if remaining_bytes > first - first / 20:
            self._baseline = copied, remaining_bytes
            # If more has arrived than the whole estimate, it is far too low, so assume that 5 % is copied.
            scale = copied / (first / 20) if copied > first else 1
        else:
            arrived, fallen = copied - self._baseline[0], self._baseline[1] - remaining_bytes
            scale = arrived / fallen if arrived > 0 and fallen > 0 else 1
        self.total_bytes = copied + int(remaining_bytes * scale)

    def record_chunk(self, size: int) -> None:
        self._copied_bytes += size
        self.remaining_bytes = max(0, self.remaining_bytes - size)

    def status(self) -> dict[str, object]:
        """The progress fields for the shard's status. The remaining time assumes the average speed so far."""
        elapsed, copied = asyncio.get_running_loop().time() - self._started_at, self._copied_bytes
        left = max(0, self.total_bytes - copied)
        return {
            "copied_seconds": round(elapsed, 1),
            "copied_bytes": copied,
            "left_bytes": left,
            "seconds_left": round(elapsed * left / copied, 1) if copied else None,
        }
