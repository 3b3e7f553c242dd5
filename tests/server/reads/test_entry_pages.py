"""A differential test: a page of entries, which slices most stored values, agrees with reads of single keys."""

from random import Random

import pytest

from shardkv.server.reads import pages
from shardkv.state import layout
from shardkv.state.expiry import Expiry
from shardkv.state.ownership import ShardDescriptor
from shardkv.state.timers import EXPIRY_ENTRY
from shardkv.state.values import HEADER, MARKER
from shardkv.storage.memory import MemoryEngine
from shardkv.storage.tombstones import TooManyTombstones
from shardkv.wire.kv import frames
from shardkv.wire.kv.entries import pack_entry
from tests.doubles import double_of

KEYS = [b"a", b"b", b"c", b"d", b"e"]
HEADERS = [b"", b"\xff", MARKER, *(HEADER.pack(MARKER, version) for version in (0, 1, 2, 3, 4, 5, 1 << 63))]
EXPIRY_ENTRIES = {b"b": EXPIRY_ENTRY.pack(9, 0, 0), b"d": EXPIRY_ENTRY.pack(9, 0, 7)}


class Source:
    """A `PageSource` in which one key has a TTL, and another is a lock."""

    expiry = double_of(Expiry, entries=lambda keys: list(map(EXPIRY_ENTRIES.get, keys)), ttl_of=lambda entry: 9)

    def __init__(self, has_versions, has_tombstones=False):
        self.has_versions, self._has_tombstones = has_versions, has_tombstones
        self.engine = double_of(MemoryEngine, keys=self._keys)

    def _keys(self, start, end, in_pieces=False):
        if self._has_tombstones:
            raise TooManyTombstones
        return (item for item in map(layout.expiry_key, EXPIRY_ENTRIES) if start <= item < end)


def test_an_entry_has_no_version_in_a_shard_without_base_versions():
    entry = pages.wire_entry(Source(has_versions=False), ShardDescriptor(1), b"a", b"1", None)
    assert entry.version is None


def test_a_long_page_without_ttls_reads_no_expiry_entries():
    source, pairs = Source(has_versions=False), [(b"c%02d" % n, b"") for n in range(pages.MIN_KEYS_FOR_SEEK)]
    source.expiry = None
    page = pages._page_of_entries(source, ShardDescriptor(1), frames.pack_page(True, b"", pairs))
    assert len(frames.unpack_page(page)[2]) == len(pairs)


@pytest.mark.parametrize("keys_for_seek", [1, pages.MIN_KEYS_FOR_SEEK])
def test_a_page_has_the_entries_of_its_keys_whatever_their_base_versions_and_headers(
    keys_for_seek, monkeypatch
):
    monkeypatch.setattr(pages, "MIN_KEYS_FOR_SEEK", keys_for_seek)
    chance = Random(1)
    for _ in range(1500):
        source = Source(has_versions=chance.random() < 0.9, has_tombstones=chance.random() < 0.2)
        starts = [b"", *sorted(chance.sample(KEYS, 2))][: chance.randrange(4)]
        descriptor = ShardDescriptor(1, base_versions=tuple((start, chance.randrange(5)) for start in starts))
        keys = sorted(chance.sample(KEYS, chance.randrange(5)), reverse=chance.random() < 0.5)
        pairs = [(key, chance.choice(HEADERS) + chance.randbytes(chance.randrange(3))) for key in keys]
        entries = [
            pack_entry(pages.wire_entry(source, descriptor, *pair, EXPIRY_ENTRIES.get(pair[0])))
            for pair in pairs
        ]
        page = pages._page_of_entries(source, descriptor, frames.pack_page(False, b"z", pairs))
        assert frames.unpack_page(page) == (False, b"z", list(zip(keys, entries, strict=True)))
