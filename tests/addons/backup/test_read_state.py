"""A restore does not hash chunks for their names, but still detects and names one with other contents."""

import asyncio
from types import SimpleNamespace

import pytest

from shardkv.state.digests import Digester
from shardkv.wire.kv.frames import pack_page
from shardkv_addons.backup.manifest import Damaged
from shardkv_addons.backup.retention import catalog
from shardkv_addons.backup.stores.store import DirectoryStore, chunk_name


def test_a_chunk_with_another_value_is_named(tmp_path):
    store, pairs, digester = DirectoryStore(f"file://{tmp_path}", True), [(b"dk", b"1")], Digester([])
    digester.add(pairs)
    digest, stored = store.pack(pack_page(True, b"", pairs))
    group = SimpleNamespace(chunks=[digest], ranges=[], incarnation="1", pairs=1, bytes=3, rest_pairs=1)
    group.digest_format = 0
    group.rest_digest = digester.remainder().value.hex()

    async def read(data):
        await store.put(chunk_name(digest), data)
        return [pair async for found, _ in catalog.read_state(store, "id", 1, group) for pair in found]

    assert asyncio.run(read(stored)) == pairs
    with pytest.raises(Damaged, match=f"{digest} is corrupt: its content does not match its name"):
        asyncio.run(read(store.pack(pack_page(True, b"", [(b"dk", b"2")]))[1]))
