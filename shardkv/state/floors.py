"""The floors of a shard: for each of its key ranges, the lowest version of the keys in it (`values.py`). Pure.

A shard begins with one floor. It gets more when it absorbs a neighbour, because a merge changes no version.

For example, with `((b"", 10), (b"m", 25))`, the keys below "m" have at least version 10, and the others at
least 25. A shard whose group has no versions yet has no floors: `()`.
"""

from bisect import bisect_right
from operator import itemgetter

Floors = tuple[tuple[bytes, int], ...]
"""Each item is (first key, floor), in key order. The first key of the first item is empty."""


def uniform_floors(floor: int) -> Floors:
    return ((b"", floor),)


def floor_at(floors: Floors, key: bytes) -> int:
    following = bisect_right(floors, key, key=itemgetter(0))
    _, floor = floors[following - 1]
    return floor


def highest_floor(floors: Floors, first: bytes, last: bytes) -> int:
    """The highest floor of the keys from `first` to `last`, inclusive."""
    later = [floor for start, floor in floors if first < start <= last]
    return max([floor_at(floors, first), *later])


def split_floors(floors: Floors, at: bytes) -> tuple[Floors, Floors]:
    """The floors of the keys below `at`, and those of the other keys."""
    if not floors:
        return (), ()
    below = tuple((start, floor) for start, floor in floors if start < at)
    above = tuple((start, floor) for start, floor in floors if start > at)
    # The upper half begins with the floor that applies at the split key.
    return below, uniform_floors(floor_at(floors, at)) + above


def join_floors(below: Floors, above: Floors, at: bytes) -> Floors:
    """The inverse of `split_floors`."""
    if not above:
        return below
    _, floor_before = below[-1]
    _, floor_after = above[0]
    if floor_before == floor_after:  # The two ranges that meet at the boundary become one.
        return below + above[1:]
    return (*below, (at, floor_after), *above[1:])
