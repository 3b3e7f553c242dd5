"""Cooperative time slicing: bounds a run of reads on the event loop by elapsed time.

Bytes and keys say little about time, because a read from the disk takes a thousand times as long as one from
memory. The result of a slice depends on the clock, so a state machine must not let it decide an entry's effect.
"""

from collections.abc import Callable

SLICE_MS = 5
# This suits work that is costly to continue later, as with another log entry.
LONG_SLICE_MS = 20
MAX_STRIDE = 16  # While steps are fast, the clock is read once per this many, because it costs as much as one.
MAX_BATCH_STEPS = 64  # The same for steps that run in batches, without a Python loop.


class TimeSlice:
    """One slice of work, which begins now. With the default clock, it never ends."""

    __slots__ = ("_began_ms", "_last_ms", "_length_ms", "_now_ms", "_skips", "batch_steps", "is_over")

    def __init__(self, now_ms: Callable[[], int] = lambda: 0, length_ms: int = SLICE_MS) -> None:
        self._now_ms = now_ms
        self._length_ms = length_ms
        self._began_ms = now_ms()
        self._last_ms = self._began_ms  # The last reading of the clock.
        self.batch_steps = 1  # This many steps may run as one batch before the next call of `has_elapsed`.
        self._skips = 1  # This many calls of `is_up` come before the next reading. So the first step is free.
        self.is_over = False  # Once this is set, it stays set.

    def is_up(self) -> bool:  # Hot path: runs per key.
        """Whether the slice must end. Call this before each step. The first is always allowed, for progress."""
        if self._skips:
            self._skips -= 1
            return self.is_over
        return self.has_elapsed()

    def has_elapsed(self) -> bool:
        """Like `is_up`, but it always reads the clock. Call this after each step that may be long."""
        now_ms = self._now_ms()
        if now_ms == self._last_ms:
            # The last steps took less than a millisecond, so more may follow before the next reading.
            self.batch_steps = min(2 * self.batch_steps, MAX_BATCH_STEPS)
        else:
            self.batch_steps = 1
        self._skips = min(self.batch_steps, MAX_STRIDE) - 1
        self._last_ms = now_ms
        elapsed_ms = now_ms - self._began_ms
        # A clock that was set back ends the slice too.
        if elapsed_ms < 0 or elapsed_ms >= self._length_ms:
            self.is_over = True
        return self.is_over
