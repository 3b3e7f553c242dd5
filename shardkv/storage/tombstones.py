"""Tombstone handling: keeps scans fast where many keys were deleted.

RocksDB keeps a tombstone for each deleted key until a compaction drops it. An iterator steps over tombstones
one by one, within a single call that holds the GIL, and a million of them take a second. Three rules hide that
from clients:

- After scanning a run of tombstones, cache the empty range (`EmptyRanges`), so that later reads seek past it.
  So reading the head of a queue is no slower after many jobs were deleted from it.
- A client's read skips a run in bounded pieces (`TombstoneSkipper`). After a few pieces it raises
  `TooManyTombstones`, and the caller yields to other tasks before it retries.
- Memtables with many tombstones are flushed early (`TombstoneCounter`), and RocksDB compacts tables with runs
  of tombstones at once (`database.rocks_options`). So no run grows long, and the state machine, which cannot
  stop halfway, meets only short ones. In a large database such a compaction takes seconds. The next flush then
  waits, and a run can grow up to `max_tombstones`.
"""

import time
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

MIN_RUN_TOMBSTONES = 500  # A read steps over this many tombstones (0.1 ms) before it treats them as a run.


@dataclass(frozen=True)
class TombstoneOptions:
    """The thresholds for skipping runs of tombstones, and for compacting them early."""

    # One piece of a run has up to this many tombstones, and takes a millisecond.
    piece_tombstones: int = 4000
    # This many pieces are tried before the caller must yield.
    pieces_per_call: int = 3
    # A piece that was halved this much more often than doubled is searched without a limit, so that every skip
    # ends. Its keys share about 128 bytes, or differ only in trailing zeros, which no halving separates.
    max_halvings: int = 1024
    # The cache of empty ranges is cleared when it exceeds this size.
    max_empty_ranges: int = 1000
    # Progress is remembered for this many runs that reads are skipping, or have given up on.
    max_tracked_runs: int = 1000
    # After this many deletions, it is worth checking for runs.
    check_after_tombstones: int = 20_000
    # After this many deletions, the check ignores the cooldown from earlier compactions.
    max_tombstones: int = 10 * check_after_tombstones
    # The rate limit for early compactions: a tenth of what one core can do.
    compaction_bytes_per_second: int = 4 << 20
    # A range tombstone slows reads as much as this many point tombstones.
    range_tombstone_weight: int = 100
    # One in this many deleted keys is sampled.
    sample_stride: int = 1000


OPTIONS = TombstoneOptions()


class TooManyTombstones(Exception):
    """A read has met a long run of tombstones. Yield to other tasks and retry: it resumes where it stopped."""


class EmptyRanges:
    """A cache of key ranges without a live key, as one sorted list of alternating starts and ends."""

    def __init__(self) -> None:
        self.boundaries: list[bytes] = []

    def after(self, key: bytes) -> bytes:
        """`key`, or the end of the empty range that contains it."""
        at = bisect_right(self.boundaries, key)
        return self.boundaries[at] if at & 1 else key

    def before(self, end: bytes) -> bytes:
        """`end`, or the start of the empty range just below it."""
        at = bisect_left(self.boundaries, end)
        return self.boundaries[at - 1] if at & 1 else end

    def add(self, start: bytes, end: bytes) -> None:
        """Remember that there is no key in [start, end)."""
        if start >= end:
            return
        boundaries = self.boundaries
        first = bisect_left(boundaries, start)
        last = bisect_right(boundaries, end)
        # Merge with the ranges that this one touches, by dropping the boundaries in between. An odd position
        # lies in a known range, whose own boundary then takes the place of the new one.
        new_start = [] if first & 1 else [start]
        new_end = [] if last & 1 else [end]
        boundaries[first:last] = new_start + new_end
        if len(boundaries) > 2 * OPTIONS.max_empty_ranges:
            # Keys are being put between the deleted ones. Later reads will find the ranges that matter again.
            boundaries.clear()

    def invalidate(self, changes: Mapping[bytes, bytes | None]) -> None:
        """Split the empty ranges at the keys that these changes put."""
        boundaries = self.boundaries
        if not boundaries:
            return
        for key in [key for key in changes if bisect_right(boundaries, key) & 1]:
            at = bisect_right(boundaries, key)
            if not at & 1 or changes[key] is None:
                continue
            start, end = boundaries[at - 1], boundaries[at]
            remaining = [start, key] if start < key else []
            remaining += [key + b"\0", end] if key + b"\0" < end else []
            boundaries[at - 1 : at + 1] = remaining
        if len(boundaries) > 2 * OPTIONS.max_empty_ranges:
            boundaries.clear()

    def clear(self) -> None:
        self.boundaries.clear()


class TombstoneSkipper:
    """Finds the next live key beyond a run of tombstones, in bounded pieces, forwards or backwards.

    RocksDB does not report where it has stopped in a run. So this searches a part of the range, which it halves
    after each failure and doubles after each success.
    """

    def __init__(
        self,
        empty_ranges: EmptyRanges,
        first: Callable[[bytes, bytes, int], bytes | None],
        last: Callable[[bytes, int], bytes | None],
    ) -> None:
        """Both callbacks return None after `max_tombstones` tombstones, where 0 means no limit.

        `first(start, end, max_tombstones)` returns the first key in [start, end), or `end` if there is none.
        `last(end, max_tombstones)` returns the last key below `end` followed by a zero byte, or b"" if there is
        none.
        """
        self._empty_ranges, self._first, self._last = empty_ranges, first, last
        # For each run, by its start: the end of the last piece that was tried, and its halvings minus its
        # doublings. The next call resumes there, even if other runs were read in between. Backwards, a run is
        # identified by its end.
        self._progress: dict[bytes, tuple[bytes, int]] = {}
        self._progress_back: dict[bytes, tuple[bytes, int, bytes]] = {}

    def skip(self, start: bytes, end: bytes, in_pieces: bool) -> bytes:
        """The first key in [start, end), or `end`. Raises TooManyTombstones if the caller must yield."""
        start = self._empty_ranges.after(start)
        if start >= end:
            return end
        if not in_pieces:
            found = self._first(start, end, 0)
            assert found is not None
            self._empty_ranges.add(start, found)
            return found
        run = self._empty_ranges.before(start)
        stop, halvings = self._progress.pop(run, (end, 0))
        stop = stop if start < stop < end else end
        for _ in range(OPTIONS.pieces_per_call):
            found = self._first(start, stop, OPTIONS.piece_tombstones if halvings < OPTIONS.max_halvings else 0)
            if found is None:
                stop = midpoint(start, stop, by_bytes=start == run)
                halvings += 1
                continue
            self._empty_ranges.add(start, found)
            if found < stop or stop == end:
                return found
            start, stop = stop, extrapolate(start, stop, end)
            if start < stop < end:  # The piece has doubled.
                halvings -= 1
        _remember(self._progress, self._empty_ranges.before(start), (stop, halvings))
        raise TooManyTombstones

    def skip_back(self, start: bytes, end: bytes, in_pieces: bool) -> bytes:
        """The bound just above the last key in [start, end), or `start`.

        Raises TooManyTombstones if the caller must yield.
        """
        end = self._empty_ranges.before(end)
        if end <= start:
            return start
        run = self._empty_ranges.after(end)
        if not in_pieces or run not in self._progress_back:
            last = self._last(end, OPTIONS.piece_tombstones if in_pieces else 0)
            if last is not None:
                self._empty_ranges.add(last, end)
                return max(start, last)
            assert in_pieces
        # An iterator of rocksdict has no lower bound. So search forwards, for the first key in the piece below
        # `end`.
        stop, halvings, floor = self._progress_back.pop(run, (start, 0, start))
        floor = max(start, floor) if floor < end else start  # The last key ends at `floor` or above it.
        stop = stop if floor < stop < end else floor
        for _ in range(OPTIONS.pieces_per_call):
            found = self._first(stop, end, OPTIONS.piece_tombstones if halvings < OPTIONS.max_halvings else 0)
            if found == end:
                self._empty_ranges.add(stop, end)
                if stop == floor:
                    return floor
                end, stop = stop, extrapolate(end, stop, floor)
                if floor < stop < end:  # The piece has doubled.
                    halvings -= 1
                continue
            if found is not None:
                stop = floor = found + b"\0"
                if floor == end:
                    return end
            stop = midpoint(end, stop, by_bytes=end == run)
            halvings += 1
        _remember(self._progress_back, run, (stop, halvings, floor))
        raise TooManyTombstones


def _remember[Progress](progress: dict[bytes, Progress], run: bytes, piece: Progress) -> None:
    progress[run] = piece
    if len(progress) > OPTIONS.max_tracked_runs:
        del progress[next(iter(progress))]


def _numbers(one: bytes, other: bytes) -> tuple[int, int, int]:
    """Two keys as big-endian integers of the same length, and that length."""
    length = max(len(one), len(other)) + 1
    return int.from_bytes(one.ljust(length, b"\0")), int.from_bytes(other.ljust(length, b"\0")), length


def midpoint(near: bytes, far: bytes, by_bytes: bool) -> bytes:
    """A key between two others, or `far` if there is none.

    The keys of a run share a long prefix. So with `by_bytes`, the result keeps about half of the bytes of
    `near` that `far` does not share. Otherwise, or if that leaves a single byte, the range is halved
    numerically.
    """
    first, last, length = _numbers(near, far)
    if abs(last - first) < 2:
        return far
    low, high = sorted((near, far))
    pairs = enumerate(zip(low + b"\0", high, strict=False))
    shared = next((n for n, (a, b) in pairs if a != b), len(low) + 1)
    kept = (shared + len(near)) // 2 + 1
    if by_bytes and kept > shared + 1:
        between = near[:kept]
        if near == low:  # A prefix sorts before its key, so take the next prefix. The extra byte holds a carry.
            incremented = (int.from_bytes(between) + 1).to_bytes(kept + 1)
            between = incremented[1:].rstrip(b"\0")
        if low < between < high:
            return between
    return ((first + last) // 2).to_bytes(length).rstrip(b"\0")


def extrapolate(near: bytes, far: bytes, limit: bytes) -> bytes:
    """A key twice as far beyond `far` as `near` is before it, but not beyond `limit`."""
    first, last, length = _numbers(near, far)
    number = last + 2 * (last - first)
    if not 0 <= number < 1 << 8 * length:
        return limit
    key = number.to_bytes(length).rstrip(b"\0")
    return min(limit, key) if near < far else max(limit, key)


class TombstoneCounter:
    """Counts the tombstones written since the last check, and decides when an early flush may be worth it."""

    def __init__(self) -> None:
        self._count = 0
        self._ranges = 0
        self._samples: list[bytes] = []
        self._cooldown_until = 0.0

    def add(self, keys: Sequence[bytes], ranges: int) -> bool:
        """Count deleted keys and ranges. Returns whether to check for runs now (`take`)."""
        before = self._count
        self._count += len(keys)
        self._ranges += ranges
        self._samples += keys[-before % OPTIONS.sample_stride :: OPTIONS.sample_stride]
        tombstones = self._count + self._ranges * OPTIONS.range_tombstone_weight
        return tombstones >= OPTIONS.check_after_tombstones and (
            tombstones >= OPTIONS.max_tombstones or time.monotonic() >= self._cooldown_until
        )

    def take(self) -> tuple[bool, Sequence[bytes]]:
        """Reset the count. Returns whether range tombstones alone justify a flush, and sampled deleted keys."""
        taken = self._ranges * OPTIONS.range_tombstone_weight >= self._count, self._samples
        self._count = self._ranges = 0
        self._samples = []
        return taken

    def start_cooldown(self, compacted_bytes: int) -> None:
        """Delay the next early flush in proportion to the bytes that the last one made RocksDB compact."""
        self._cooldown_until = time.monotonic() + compacted_bytes / OPTIONS.compaction_bytes_per_second
