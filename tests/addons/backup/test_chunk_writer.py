"""Chunks are reused whichever compressor wrote them, and truncated ones are not."""

import asyncio
import json
import zlib
from collections import Counter
from compression import zstd
from random import Random
from unittest import mock

import pytest

from shardkv_addons.backup.creation import chunk_writer
from shardkv_addons.backup.creation.chunk_writer import ChunkWriter
from shardkv_addons.backup.manifest import BackupError, Damaged, GroupBackup, Manifest, manifest_name
from shardkv_addons.backup.stores import store as stores
from shardkv_addons.backup.stores.encryption import BackupKey, EncryptedStore
from shardkv_addons.backup.stores.store import chunk_name, compress
from tests.addons.backup.in_memory import InMemory
from tests.helpers.runners import on_a_real_loop


def text(seed):
    return b" ".join(b"word%d" % number for number in Random(seed).choices(range(50), k=500))


CONTENTS = [text(seed) for seed in range(10)]


class Counting(InMemory):
    def __init__(self):
        super().__init__()
        self.reads = Counter()
        self.synced = set()

    async def get(self, name):
        self.reads[name.partition("/")[0]] += 1
        return await super().get(name)

    async def sync(self, names):
        self.synced = set(names)


@pytest.fixture(params=["plain", "encrypted"])
def store(request):
    return Counting() if request.param == "plain" else EncryptedStore(Counting(), BackupKey(bytes(32)))


def name_of(store, content):
    return chunk_name(store.digest(content))


def manifest_of(store, id, contents):
    return Manifest(id, "c", 1, 1, groups={1: GroupBackup(1, 1, "0f" * 8, list(map(store.digest, contents)))})


def back_up(store, id, contents=CONTENTS, uses_zstd=True):
    """Returns the counts of written and of compressed chunks, and of the reads in each directory, unless 0."""

    async def run():
        writer, manifest = ChunkWriter(store), manifest_of(store, id, contents)
        writer.uses_zstd = uses_zstd
        await writer.find_existing()
        results = await asyncio.gather(*map(writer.write, contents))
        manifest.stored_bytes = await writer.finish(manifest.digests())
        await store.put(manifest_name(id), manifest.encode())
        assert store.plain.synced == {chunk_name(digest) for digest, size in results if not size}
        return sum(size > 0 for _, size in results)

    store.plain.reads.clear()
    with mock.patch.object(chunk_writer, "compress", wraps=compress) as compressing:
        written = asyncio.run(run())
    return Counter(written=written, compressed=len(compressing.call_args_list)) + store.plain.reads


async def write_with_another_compressor(store, content):
    stored = zlib.compress(content, 9)
    assert len(stored) not in (len(compress(content, uses_zstd)) for uses_zstd in (False, True))
    await store.put(name_of(store, content), stored)


def back_up_like_release_0_9(store, id):
    for content in CONTENTS:
        asyncio.run(write_with_another_compressor(store, content))
    document = json.loads(manifest_of(store, id, CONTENTS).encode())
    del document["stored_bytes"]
    asyncio.run(store.put(manifest_name(id), json.dumps(document).encode()))


@pytest.mark.costly
@pytest.mark.parametrize("earlier", [1, 10])
def test_an_unchanged_backup_reads_one_manifest_and_compresses_nothing(store, earlier):
    assert back_up(store, "a", CONTENTS[:3]) == {"written": 3, "compressed": 3}
    for number in range(earlier):
        back_up(store, f"b{number}")
    assert back_up(store, "c") == {"backups": 1}


@pytest.mark.costly
def test_the_chunks_of_another_compressor_are_read_once_and_never_rewritten(store):
    back_up_like_release_0_9(store, "a")
    assert back_up(store, "b") == {"backups": 1, "compressed": 10, "chunks": 10}
    assert back_up(store, "c") == {"backups": 1}


def test_a_backup_with_zstd_leaves_the_chunks_of_an_earlier_one_as_they_are(store):
    back_up(store, "a", CONTENTS[:7], uses_zstd=False)
    assert back_up(store, "b") == {"backups": 1, "compressed": 3, "written": 3}


def test_the_chunks_of_an_interrupted_backup_are_reused_without_being_read(store):
    back_up(store, "a")
    del store.plain.objects[manifest_name("a")]
    assert back_up(store, "b") == {"compressed": 10}


def test_newer_backups_of_other_data_and_corrupt_manifests_are_passed_over(store):
    back_up(store, "a")
    back_up(store, "b", [b"of another cluster"])
    store.plain.objects[manifest_name("c")] = b"corrupt"
    assert back_up(store, "d") == {"backups": 3}


@pytest.mark.costly
@pytest.mark.parametrize("make_first", [back_up, back_up_like_release_0_9])
@pytest.mark.parametrize(("chunks", "kept_bytes"), [(1, -1), (1, 0), (10, 0)])
def test_truncated_chunks_are_written_again(store, make_first, chunks, kept_bytes):
    make_first(store, "a")
    for content in CONTENTS[:chunks]:
        name = name_of(store, content)
        store.plain.objects[name] = store.plain.objects[name][:kept_bytes]
    assert back_up(store, "b")["written"] == chunks
    assert asyncio.run(store.get_chunk(store.digest(CONTENTS[0]))) == CONTENTS[0]


@on_a_real_loop
async def test_a_chunk_may_be_recompressed_during_a_backup_but_not_truncated_or_deleted(store):
    writer = ChunkWriter(store)
    digest, _ = await writer.write(CONTENTS[0])
    name, objects = chunk_name(digest), store.plain.objects
    await write_with_another_compressor(store, CONTENTS[0])
    assert await writer.finish([digest]) == len(objects[name])
    assert store.plain.synced == {name}
    objects[name] = objects[name][:50]
    with pytest.raises(BackupError, match="deleted or changed meanwhile"):
        await writer.finish([digest])
    del objects[name]
    with pytest.raises(BackupError, match="deleted or changed meanwhile"):
        await writer.finish([digest])


# ---- The two formats


both_formats = pytest.mark.parametrize("uses_zstd", [False, True])


@both_formats
@pytest.mark.parametrize("content", [b"", text(1) * 50, Random(1).randbytes(100_000)], ids=len)
def test_each_format_is_read_by_its_library_and_by_a_store(uses_zstd, content):
    stored = compress(content, uses_zstd)
    assert (zstd if uses_zstd else zlib).decompress(stored) == content
    assert InMemory().unpack("name", None, stored) == content


@both_formats
def test_every_truncation_and_a_wrong_checksum_are_rejected(uses_zstd):
    stored = compress(text(1), uses_zstd)
    for length in range(len(stored)):
        with pytest.raises(Damaged, match="cut short"):
            InMemory().unpack("name", None, stored[:length])
    with pytest.raises(Damaged, match="name is corrupt"):
        InMemory().unpack("name", None, stored[:-4] + bytes(4))


@both_formats
def test_a_chunk_is_unpacked_exactly_up_to_the_limit(uses_zstd, monkeypatch):
    monkeypatch.setattr(stores, "MAX_CONTENT_BYTES", 1000)
    assert InMemory().unpack("name", None, compress(bytes(1000), uses_zstd)) == bytes(1000)
    with pytest.raises(Damaged, match="more than 1,000 bytes"):
        InMemory().unpack("name", None, compress(bytes(1001), uses_zstd))
