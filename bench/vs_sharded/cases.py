"""The data of the comparison: one range that moves between the groups 0 and 1, and its neighbours."""

from collections.abc import Iterator
from dataclasses import dataclass
from hashlib import shake_128

# A range is the keys with one prefix. The braces make it a single hash slot in Valkey.
MOVING = "{m}"
# The first owner of each range, in key order. Both groups have data on both sides of the moving range.
OWNERS = {"{a}": 0, "{b}": 1, MOVING: 0, "{y}": 0, "{z}": 1}
NEIGHBOUR_KEYS = 5000
BATCH_BYTES = 500_000


@dataclass(frozen=True)
class Case:
    """The contents of the moving range. Keys have 16 bytes, and values are incompressible."""

    keys: int
    value_bytes: int
    ttl_seconds: int | None = None

    def value(self, number: int) -> bytes:
        """The value with which this key is loaded."""
        return shake_128(b"%d" % number).digest(self.value_bytes)

    def batches(self, prefix: str) -> Iterator[dict[str, bytes]]:
        """The pairs of a range, in batches for loading."""
        count = self.keys if prefix == MOVING else NEIGHBOUR_KEYS
        batch_keys = BATCH_BYTES // self.value_bytes
        for first in range(0, count, batch_keys):
            numbers = range(first, min(first + batch_keys, count))
            yield {key_of(number, prefix): self.value(number) for number in numbers}


CASES = {
    "small": Case(keys=300_000, value_bytes=100),
    "million": Case(keys=1_000_000, value_bytes=100),
    "1kb": Case(keys=100_000, value_bytes=1000),
    "ttl": Case(keys=300_000, value_bytes=100, ttl_seconds=86_400),
}


def key_of(number: int, prefix: str = MOVING) -> str:
    return f"{prefix}{number:013d}"
