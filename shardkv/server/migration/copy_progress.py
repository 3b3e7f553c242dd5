"""Estimates how much of an incoming shard is left to copy, for the status and for the choice of tables.

A migrating shard arrives from its source in chunks (`target.py`). Those of a large shard may be SST files
(`tables.py`).
"""

from collections import deque
from collections.abc import Callable

from shardkv.wire.status import ShardStatus

# The rate is measured over at most this many of the latest chunks, so that it follows the clients' load.
MAX_RATE_CHUNKS = 64
# Fewer chunks give no rate: the first ones are small, and several are in flight at once.
MIN_RATE_CHUNKS = 16


class CopyProgress:
    """The bytes of one copy: those that have arrived, and an estimate of the others."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._started_at = now()
        self._copied_bytes = 0  # The bytes that have arrived, before compression.
        self.remaining_bytes = 0  # The source's latest estimate, in bytes on its disk.
        self._first_estimate = 0  # The first such estimate that was not 0.
        self._baseline = 0, 0  # The copied and the remaining bytes from which the estimate's scale is measured.
        self.total_bytes = 0  # The estimated size of the whole copy, before compression.
        self._is_guess = False  # Whether the source's estimate has proved useless so far.
        self._samples = deque[tuple[float, int]](maxlen=MAX_RATE_CHUNKS)  # Times, and the bytes by then.

    def record_estimate(self, remaining_bytes: int) -> None:
        """Record the source's estimate, which includes the chunk that came with it.

        The estimate counts compressed bytes, and omits unflushed ones. So it is scaled by how much has arrived
        for each byte that it has fallen. That is measured only once it has fallen by 5 %, because it may hardly
        fall while the copy is in a table that also has another shard's keys.

        For example, if 30 MB arrive while the estimate falls from 100 MB to 90 MB, then 270 MB are left.
        """
        self.remaining_bytes = remaining_bytes
        self._first_estimate = self._first_estimate or remaining_bytes
        copied, first = self._copied_bytes, self._first_estimate
        five_percent = first / 20
        has_fallen = remaining_bytes <= first - five_percent
        # If more has arrived than the whole estimate, and that has hardly fallen, it is far too low.
        self._is_guess = copied > first and not has_fallen
        if has_fallen:
            copied_before, remaining_before = self._baseline
            arrived = copied - copied_before
            fallen = remaining_before - remaining_bytes
            scale = arrived / fallen if arrived > 0 and fallen > 0 else 1
        else:
            self._baseline = copied, remaining_bytes
            scale = copied / five_percent if self._is_guess else 1  # A guess assumes that 5 % is copied.
        self.total_bytes = copied + int(remaining_bytes * scale)

    def record_chunk(self, size: int) -> None:
        self._copied_bytes += size
        self.remaining_bytes = max(0, self.remaining_bytes - size)
        self._samples.append((self._now(), self._copied_bytes))

    def reset_rate(self) -> None:
        """Measure the rate anew from the next chunk on, because the earlier ones do not predict it."""
        self._samples.clear()

    def _bytes_per_second(self) -> int:
        """The recent rate, or 0 if it is not known yet."""
        if len(self._samples) < MIN_RATE_CHUNKS:
            return 0
        since, copied_before = self._samples[0]
        seconds = self._now() - since
        return int((self._copied_bytes - copied_before) / seconds) if seconds else 0

    def status(self) -> ShardStatus:
        """The progress fields for the shard's status. The remaining time assumes the recent rate."""
        elapsed = self._now() - self._started_at
        left = 0 if self._is_guess else max(0, self.total_bytes - self._copied_bytes)
        rate = self._bytes_per_second()
        return ShardStatus(
            copied_seconds=round(elapsed, 1),
            copied_bytes=self._copied_bytes,
            left_bytes=left,
            bytes_per_second=rate,
            seconds_left=round(left / rate, 1) if rate and not self._is_guess else None,
        )
