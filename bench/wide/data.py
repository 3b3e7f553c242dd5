"""The sizes, keys and values that a seed stands for. Every store gets the same ones.

A key is an area's prefix and random hexadecimal digits. A value is a JSON object with text that compresses to
about 40 %. All areas lie in the Redis proxy's database 0, so that every interface reads the same keys.
"""

import string
from functools import cached_property
from random import Random
from typing import NamedTuple

SMALL, LARGE = SIZES = ("small", "large")

ROOT = b"redis/0/"
TABLE = ROOT + b"table/"  # It is filled once, and its keys and values never change.
TEMPORARY = ROOT + b"temporary/"  # It is for jobs that write a range, and need it to be empty beforehand.
WORK = ROOT + b"work/"
AREAS = (TABLE, TEMPORARY, WORK)
KEY_DIGITS = 16

Pairs = list[tuple[bytes, bytes]]


class Sizes(NamedTuple):
    """The inputs of the jobs. The large numbers of keys are ten times the small ones."""

    key_digits: int
    value_bytes: int  # In the jobs on one key.
    small_value_bytes: int  # In the jobs on many keys.
    blob_bytes: int  # The size of the large values that are stored beside the table.
    atomic_keys: int

    @classmethod
    def draw(cls, size: str, seed: int) -> Sizes:
        """The seed 0 gives round numbers. Any other multiplies each of them by 0.5 to 1.25."""
        rng = Random(seed)
        digits, small, blob, keys = (
            round(number * (rng.uniform(0.5, 1.25) if seed else 1)) for number in (KEY_DIGITS, 100, 30_000, 10)
        )
        digits = max(digits, 12)  # Shorter random keys could collide.
        return (
            cls(digits, small, small, blob, keys)
            if size == SMALL
            else cls(digits, blob, small, blob, 10 * keys)
        )

    @property
    def batch_keys(self) -> int:
        return 10 * self.atomic_keys

    @property
    def range_keys(self) -> int:
        return 10 * self.batch_keys

    @property
    def scan_keys(self) -> int:
        return 50 * self.batch_keys

    @property
    def table_keys(self) -> int:
        return 200 * self.batch_keys

    @property
    def listed_keys(self) -> int:
        """About so many keys of the table have the same first digit."""
        return self.table_keys // 16

    @property
    def blobs(self) -> int:
        return self.table_keys // 94

    @property
    def stored_bytes(self) -> int:
        """The size of the table and the blobs."""
        pair_bytes = len(TABLE) + self.key_digits + self.small_value_bytes
        return self.table_keys * pair_bytes + self.blobs * self.blob_bytes


def end_of(prefix: bytes) -> bytes:
    return prefix[:-1] + bytes([prefix[-1] + 1])


class Data:
    def __init__(self, size: str, seed: int) -> None:
        self.sizes, self._seed = Sizes.draw(size, seed), seed
        self.rng = Random(seed)
        # The frequencies of the words follow Zipf's law, as in a natural language.
        ranks = range(1, 5000)
        words = ["".join(self.rng.choices(string.ascii_lowercase, k=self.rng.randint(2, 9))) for _ in ranks]
        self._text = " ".join(self.rng.choices(words, [1 / rank for rank in ranks], k=200_000)).encode()

    def reseed(self, purpose: str) -> None:
        """Make what follows independent of how many calls a store has managed before."""
        self.rng.seed(f"{self._seed} {purpose}")

    def key(self, area: bytes = WORK) -> bytes:
        digits = self.sizes.key_digits
        return b"%s%0*x" % (area, digits, self.rng.getrandbits(4 * digits))

    def value(self, size_bytes: int | None = None) -> bytes:
        length = (size_bytes or self.sizes.value_bytes) - len(b'{"text":""}')
        start = self.rng.randrange(len(self._text) - length)
        return b'{"text":"%s"}' % self._text[start : start + length]

    def pairs(self, count: int, area: bytes = WORK, value_bytes: int | None = None) -> Pairs:
        """New keys, by default with small values."""
        return [(self.key(area), self.value(value_bytes or self.sizes.small_value_bytes)) for _ in range(count)]

    @cached_property
    def table(self) -> Pairs:
        self.reseed("table")
        return sorted(self.pairs(self.sizes.table_keys, TABLE))

    @cached_property
    def blobs(self) -> Pairs:
        self.reseed("blobs")
        return self.pairs(self.sizes.blobs, WORK, self.sizes.blob_bytes)

    def table_range(self, keys: int) -> tuple[bytes, bytes]:
        """A random range with so many keys of the table."""
        first = self.rng.randrange(len(self.table) - keys)
        return self.table[first][0], self.table[first + keys][0]
