"""A shard's base versions: for each of its key ranges, the lowest version of its keys (`values.py`). Pure.

A shard begins with one base version. It gets more when it absorbs a neighbour, because a merge changes no
version.

For example, with `((b"", 10), (b"m", 25))`, the keys below "m" have at least version 10, and the others at
least 25. A shard whose group has no versions yet has no base versions: `()`.
"""

from bisect import bisect_right
from operator import itemgetter

BaseVersions = tuple[tuple[bytes, int], ...]
"""Each item is (first key, base version), in key order. The first key of the first item is empty."""


def uniform_base_versions(version: int) -> BaseVersions:
    return ((b"", version),)


def base_version_at(base_versions: BaseVersions, key: bytes) -> int:
    following = bisect_right(base_versions, key, key=itemgetter(0))
    _, version = base_versions[following - 1]
    return version


def highest_base_version(base_versions: BaseVersions, first: bytes, last: bytes) -> int:
    """The highest base version of the keys from `first` to `last`, inclusive."""
    later = [version for start, version in base_versions if first < start <= last]
    return max([base_version_at(base_versions, first), *later])


def split_base_versions(base_versions: BaseVersions, at: bytes) -> tuple[BaseVersions, BaseVersions]:
    """The base versions of the keys below `at`, and those of the other keys."""
    if not base_versions:
        return (), ()
    below = tuple((start, version) for start, version in base_versions if start < at)
    above = tuple((start, version) for start, version in base_versions if start > at)
    # The upper half begins with the base version that applies at the split key.
    return below, uniform_base_versions(base_version_at(base_versions, at)) + above


def join_base_versions(below: BaseVersions, above: BaseVersions, at: bytes) -> BaseVersions:
    """The inverse of `split_base_versions`."""
    if not above:
        return below
    _, before = below[-1]
    _, after = above[0]
    if before == after:  # The two ranges that meet at the boundary become one.
        return below + above[1:]
    return (*below, (at, after), *above[1:])
