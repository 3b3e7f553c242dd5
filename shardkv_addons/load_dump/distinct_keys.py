"""Counts the different keys of a load, in which several records may have the same key."""

from array import array
from collections.abc import Iterable

# The hashes are counted one partition at a time, because a set needs about ten times the memory of an array.
PARTITIONS = 256


class DistinctKeys:
    """It keeps a 64-bit hash for each record. Among 100 million keys, two share one with a chance of 0.03%."""

    def __init__(self) -> None:
        self._partitions = [array("q") for _ in range(PARTITIONS)]

    def add(self, keys: Iterable[bytes]) -> None:
        partitions = self._partitions
        for number in map(hash, keys):
            partitions[number % PARTITIONS].append(number)

    def merge(self, other: DistinctKeys) -> None:
        for own, others in zip(self._partitions, other._partitions, strict=True):
            own.extend(others)

    def count(self) -> int:
        return sum(len(set(partition)) for partition in self._partitions)

    def count_records(self) -> int:
        return sum(map(len, self._partitions))
