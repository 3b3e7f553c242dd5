"""Load-based splitting: what a shard's sampled keys say about where a split divides its load. Pure.

A shard is a range of keys, and a split at a *split key* makes that key the start of a new shard. A *window* is
the period that one load report of the shard's group covers. Here the word also means the keys that were sampled
in that period, with repetitions. The thresholds are in `options.py`.

Every sample stands for the same amount of work (`shardkv/state/shard_load.py`). The functions take one list of
keys per window, newest first.

As in CockroachDB's split finder, a key is a good split key only if requests keep arriving on both of its sides,
and do not span it. Otherwise the split leaves an empty shard, which every scan then has to cross. So:

1. The key must divide the load of each single window.
2. It must also divide the load of its *neighbourhood* in each window. Those are the keys that share the common
   prefix of the two samples around it. With two queues, a key in the past of one passes the first rule, because
   the other queue supplies the load on one side. The bounds of scans do not count here: a scan continues across
   the split key.
3. The load must not be about to leave it behind. A split between the consumers and the producers of a queue
   helps only until the consumers have caught up with it.
"""

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import pairwise
from math import ceil

from shardkv.shardctrler.balance.options import OPTIONS
from shardkv.shardctrler.shard_map import Shard, boundary_between
from shardkv.wire.kv.frames import after_prefix

Samples = Sequence[Sequence[bytes]]


def has_sequential_keys(windows: Samples) -> bool:
    """Whether the keys are sequential: most keys of each window are above most keys of the previous window.

    Not all of them need to be: under load, consecutive writes arrive up to a second apart.
    """
    if len(windows) < OPTIONS.decision_windows:
        return False
    if any(len(window) < OPTIONS.min_sampled_keys // 2 for window in windows):
        return False
    for after, before in pairwise(windows):
        quantile = high_quantile(before)
        above = [key for key in after if key > quantile]
        if len(above) <= OPTIONS.sequential_fraction * len(after):
            return False
    return True


def high_quantile(keys: Sequence[bytes]) -> bytes:
    """The key that most keys of the next window exceed, if the keys are sequential."""
    return sorted(keys)[int(OPTIONS.sequential_fraction * len(keys))]


def hot_key(windows: Samples) -> bytes | None:
    """The key that has most of the load, if there is one."""
    keys = Counter(key for window in windows for key in window)
    if keys.total() < OPTIONS.min_sampled_keys:
        return None
    key, count = keys.most_common(1)[0]
    return key if count > OPTIONS.hot_key_fraction * keys.total() else None


def is_one_spot(windows: Samples) -> bool:
    """Whether most of the load is on one key, or at the end of sequential keys, so that no split divides it."""
    return has_sequential_keys(windows) or hot_key(windows) is not None


def find_split_key(shard: Shard, windows: Samples, wanted: float) -> tuple[bytes, float] | None:
    """A split key that has about the `wanted` fraction of the load above it, and the actual fraction.

    Returns None if no key would keep dividing the load.
    """
    keys = sorted(key for window in windows for key in window)
    if len(keys) < OPTIONS.min_sampled_keys or is_one_spot(windows):
        return None
    sorted_windows = [sorted(window) for window in windows]
    bounds = _scan_bounds(shard, keys)
    without_bounds = [[key for key in window if key not in bounds] for window in sorted_windows]
    # Each candidate is the fraction of the load above a gap between two samples, and those samples.
    gaps = []
    for count_below, (low, high) in enumerate(pairwise(keys), start=1):
        if low < high:
            gaps.append((1 - count_below / len(keys), low, high))
    gaps.sort(key=lambda gap: abs(gap[0] - wanted))
    for fraction, low, high in gaps:
        # The three checks are the three rules of this module.
        is_balanced = OPTIONS.min_split_fraction <= fraction <= 1 - OPTIONS.min_split_fraction
        if not is_balanced or not _divides_each(sorted_windows, high):
            continue
        prefix = common_prefix(low, high)
        split_key = boundary_between(low, high)
        if not split_key or not _divides_each(_with_prefix(without_bounds, prefix), split_key):
            continue
        # A prefix may cut off a part of a queue, so the wider neighbourhoods have to be checked too.
        if not any(_will_be_left_behind(each, split_key) for each in _neighbourhoods(without_bounds, prefix)):
            return split_key, fraction
    return None


def find_tail_key(windows: Samples) -> bytes:
    """A split key that sequential keys will pass within about one window, or b"" if there is none.

    It is the largest sample, rounded up at the first byte that changes within a window, so that the map shows
    no whole key. A carry changes an earlier byte, so the window with the longest common prefix counts.
    """
    largest = max(map(max, windows))
    common_bytes = max(len(common_prefix(*_edges(sorted(window)))) for window in windows)
    return after_prefix(largest[: min(common_bytes + 1, len(largest) - 1)])


def _scan_bounds(shard: Shard, keys: Sequence[bytes]) -> set[bytes]:
    """The sorted samples that look like the bounds of scans: the shard's start, and the ends of prefixes.

    A report does not say which samples are from scans. A wrong guess only rules out the gap next to that key.

    For example, "user/" counts if the next sample is "user/17", and "user0" counts if the previous one is. That
    is because "0" follows "/", so "user0" is the first key after the prefix "user/".
    """
    bounds = {shard.start}
    for low, high in pairwise(keys):
        if low < high and high.startswith(low):
            bounds.add(low)  # A scan of a prefix is sampled by that prefix.
        elif len(low) > len(high) and high == after_prefix(low[: len(high)]):
            bounds.add(high)  # A reverse scan is sampled by its end.
    return bounds


def _prefix_range(window: Sequence[bytes], prefix: bytes) -> slice:
    """The part of a sorted window that begins with `prefix`."""
    end = after_prefix(prefix)
    return slice(bisect_left(window, prefix), bisect_left(window, end) if end else len(window))


def _with_prefix(windows: Samples, prefix: bytes) -> Samples:
    return [window[_prefix_range(window, prefix)] for window in windows]


def _min_side(window: Sequence[bytes]) -> int:
    """The number of a window's samples that each side of a split must get."""
    return max(1, ceil(OPTIONS.min_window_split_fraction * len(window)))


def _divides_each(windows: Samples, key: bytes) -> bool:
    """Whether each sorted window has enough samples below `key`, and enough others."""
    for window in windows:
        below = bisect_left(window, key)
        if min(below, len(window) - below) < _min_side(window):
            return False
    return True


def _neighbourhoods(windows: Samples, prefix: bytes) -> Iterator[Samples]:
    """The sorted samples that begin with `prefix`, and then those of each shorter prefix that has more."""
    while True:
        yield _with_prefix(windows, prefix)
        # The nearest samples outside the prefix share the most with it, so they give the next shorter one.
        adjacent: list[bytes] = []
        for window in windows:
            inside = _prefix_range(window, prefix)
            if inside.start > 0:
                adjacent.append(window[inside.start - 1])
            if inside.stop < len(window):
                adjacent.append(window[inside.stop])
        if not adjacent:
            return
        prefix = max((common_prefix(prefix, key) for key in adjacent), key=len)


def _will_be_left_behind(windows: Samples, split_key: bytes) -> bool:
    """Whether the load moves, and its trailing edge would pass `split_key` before a merge could undo the split.

    The windows are sorted, and not empty. An edge is a quantile, to ignore stragglers. It has moved if it has
    left twice that share of each previous window behind, which rarely happens by chance.
    """
    ascends = descends = True
    for after, before in pairwise(windows):
        low, high = _edges(after)
        left_below = bisect_left(before, low)
        left_above = len(before) - bisect_right(before, high)
        ascends &= left_below >= 2 * _min_side(before)
        descends &= left_above >= 2 * _min_side(before)
    new_low, new_high = _edges(windows[0])
    old_low, old_high = _edges(windows[-1])
    if ascends and _arrives_soon(windows, old_low, new_low, split_key):
        return True
    return descends and _arrives_soon(windows, old_high, new_high, split_key)


def _edges(window: Sequence[bytes]) -> tuple[bytes, bytes]:
    """The low and the high edge of a sorted window. With 50 samples, the fifth from each end."""
    share = _min_side(window)
    return window[share - 1], window[-share]


def _arrives_soon(windows: Samples, old: bytes, new: bytes, target: bytes) -> bool:
    """Whether load that has moved from `old` to `new` in these windows reaches `target` before a merge is due.

    The keys are read as numbers. Their digits are the bytes that the samples have in the positions that matter,
    so that distances are right for decimal and hexadecimal keys alike.

    For example, an edge has moved from "job/120" to "job/180" in three windows, which count as 2 s. The target
    "job/5" reads as 500. So the edge has moved by 60 and has 320 to go, which takes about 11 s. That is far
    less than `merge_warmup_ms`, for which a shard must be observed before it can be merged.
    """
    first = len(common_prefix(old, new, target))
    # The digit after the first one that has changed runs through all its values.
    positions = slice(first, len(common_prefix(old, new)) + 2)
    digits = sorted({digit for window in windows for key in window for digit in key[positions]})

    def to_number(key: bytes) -> int:
        number = 0
        for digit in key[positions].ljust(positions.stop - first, b"\0"):
            number = number * len(digits) + bisect_left(digits, digit)
        return number

    moved = abs(to_number(new) - to_number(old))
    remaining = abs(to_number(target) - to_number(new))
    elapsed_ms = (len(windows) - 1) * OPTIONS.min_window_ms
    # At its speed so far, the load needs `remaining / moved * elapsed_ms`. But `moved` may be 0.
    return remaining * elapsed_ms < moved * OPTIONS.merge_warmup_ms


def common_prefix(*keys: bytes) -> bytes:
    # Whatever the lowest and the highest key share, all keys between them share too.
    low, high = min(keys), max(keys)
    for length, byte in enumerate(low):
        if byte != high[length]:
            return low[:length]
    return low
