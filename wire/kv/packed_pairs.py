"""Divides and joins pages of pairs (`frames.pack_page`) without creating an object for each key and value.

A page has the lengths of all its keys and values, followed by their bytes. So any run of its pairs is just two
slices, one of each part.
"""

import struct
from array import array
from collections.abc import Collection, Iterator, Sequence
from itertools import accumulate
from operator import add
from typing import NamedTuple

from shardkv.wire.kv.frames import LENGTHS_BYTES, PAGE, MalformedFrame, pack_page, unpack_page


class PairRun(NamedTuple):
    """Consecutive pairs of one page."""

    lengths: bytes
    data: memoryview


class PackedPairs:
    """The pairs of one page, which stay packed. Raises MalformedFrame."""

    def __init__(self, page: bytes) -> None:
        self.page = page
        try:
            finished, cursor_length, count = PAGE.unpack_from(page)
            lengths_start = PAGE.size + cursor_length
            data_start = lengths_start + LENGTHS_BYTES * count
            self.packed_lengths = page[lengths_start:data_start]
            lengths = array("I", self.packed_lengths)
        except (struct.error, ValueError) as error:
            raise MalformedFrame(f"the bytes are not a page: {error}") from None
        self.is_finished = bool(finished)
        self.cursor = page[PAGE.size : lengths_start]
        self.key_lengths = lengths[::2]
        self.sizes: list[int] = list(map(add, self.key_lengths, lengths[1::2]))  # Of each key with its value.
        # These are the offsets in the page at which each pair begins, and at which the last one ends.
        self.offsets: list[int] = list(accumulate(self.sizes, initial=data_start))
        if self.offsets[-1] > len(page):
            raise MalformedFrame("the bytes are not a page: they are cut short")

    @classmethod
    def of(cls, pairs: Collection[tuple[bytes, bytes]]) -> PackedPairs:
        return cls(pack_page(True, b"", pairs))

    def __len__(self) -> int:
        return len(self.sizes)

    def __iter__(self) -> Iterator[tuple[bytes, bytes]]:
        _, _, pairs = unpack_page(self.page)
        return iter(pairs)

    @property
    def size_bytes(self) -> int:
        """The size of all keys and values."""
        return self.offsets[-1] - self.offsets[0]

    @property
    def last_key(self) -> bytes:
        return self.key(len(self) - 1)

    def key(self, position: int) -> bytes:
        offset = self.offsets[position]
        return self.page[offset : offset + self.key_lengths[position]]

    def run(self, start: int, end: int) -> PairRun:
        """The pairs at the positions in [start, end)."""
        lengths = self.packed_lengths[LENGTHS_BYTES * start : LENGTHS_BYTES * end]
        return PairRun(lengths, memoryview(self.page)[self.offsets[start] : self.offsets[end]])


def join_runs(runs: Sequence[PairRun]) -> bytes:
    """Pack the pairs of these runs as one finished page."""
    lengths = b"".join(run.lengths for run in runs)
    header = PAGE.pack(True, 0, len(lengths) // LENGTHS_BYTES)
    return b"".join([header, lengths, *(run.data for run in runs)])
