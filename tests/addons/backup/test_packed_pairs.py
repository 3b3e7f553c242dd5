"""Pairs that stay packed give the same chunks and digests as pairs that are decoded one by one."""

import zlib
from random import Random

import pytest

from shardkv.wire.kv.frames import MalformedFrame, pack_page
from shardkv.wire.kv.packed_pairs import PackedPairs
from shardkv_addons.backup.manifest import Chunker

RNG = Random(1)
KEYS = [prefix + b"%d" % number for prefix in (b"c", b"d", b"m") for number in range(100)]
PAIRS = [(key, RNG.randbytes(RNG.randrange(6))) for key in sorted(KEYS)]


def pages_of(count):
    yield PackedPairs.of([])
    for start in range(0, len(PAIRS), count):
        yield PackedPairs(pack_page(False, b"cursor", PAIRS[start : start + count]))


@pytest.mark.parametrize("count", [1, 2, 7, 1000])
def test_chunks_end_where_those_of_earlier_backups_do(count):
    expected, size = [[]], 0
    for key, value in PAIRS:
        expected[-1].append((key, value))
        size += len(key + value)
        if zlib.crc32(key) / 2**32 < len(key + value) / 32 or size >= 40:
            expected.append([])
            size = 0
    chunker = Chunker(target_bytes=32, max_bytes=40)
    chunks = [chunk for page in pages_of(count) for chunk in chunker.add_packed(page)]
    assert [*chunks, *chunker.flush()] == [pack_page(True, b"", pairs) for pairs in expected if pairs]


def test_no_empty_chunk_follows_one_that_ends_with_the_last_pair():
    chunker = Chunker(max_bytes=1)
    assert len([*chunker.add(PAIRS[:2]), *chunker.flush()]) == 2


def test_a_page_is_read_only_if_it_is_whole():
    page = pack_page(False, b"next", [(b"a", b""), (b"bb", b"123")])
    pairs = PackedPairs(page)
    assert (pairs.is_finished, pairs.cursor, pairs.last_key, pairs.size_bytes) == (False, b"next", b"bb", 6)
    for length in range(len(page)):
        with pytest.raises(MalformedFrame):
            PackedPairs(page[:length])
