"""The pure parts of a backup: chunks whose boundaries depend only on the keys, manifests, timestamps and
stores.
"""

import random
import zlib
from datetime import datetime
from pathlib import Path

import pytest
from click.testing import CliRunner
from hypothesis import given, settings
from hypothesis import strategies as st

from shardkv.wire.util.text import format_time
from shardkv_addons.backup.cli.restore import restore
from shardkv_addons.backup.manifest import (
    BackupError,
    Chunker,
    Damaged,
    GroupBackup,
    Manifest,
    manifest_name,
    pairs_of,
)
from shardkv_addons.backup.retention import catalog
from shardkv_addons.backup.stores.open import open_store
from shardkv_addons.backup.stores.store import chunk_name, compress
from tests.helpers.cases import examples
from tests.helpers.runners import on_a_real_loop

Pairs = list[tuple[bytes, bytes]]


def chunks_of(pairs: Pairs, page: int = 100) -> list[bytes]:
    chunker = Chunker(target_bytes=2000, max_bytes=8000)
    chunks: list[bytes] = []
    for start in range(0, len(pairs), page):
        chunks += chunker.add(pairs[start : start + page])
    return [*chunks, *chunker.flush()]


@settings(max_examples=examples(50), deadline=None)
@given(st.dictionaries(st.binary(max_size=20), st.binary(max_size=300), max_size=200), st.integers(1, 50))
def test_chunks_hold_every_pair_and_do_not_depend_on_pages(found: dict[bytes, bytes], page: int) -> None:
    pairs = sorted(found.items())
    chunks = chunks_of(pairs, page)
    assert [pair for chunk in chunks for pair in pairs_of(chunk)] == pairs
    assert chunks == chunks_of(pairs, 7)


def test_a_change_of_one_pair_changes_few_chunks() -> None:
    rng = random.Random(1)
    pairs = [(b"key-%06d" % n, rng.randbytes(100)) for n in range(5000)]
    before = chunks_of(pairs)
    sizes = [sum(map(len, (part for pair in pairs_of(chunk) for part in pair))) for chunk in before]
    assert 1000 < sum(sizes) / len(sizes) < 4000, "chunks have about the requested size"
    changed = [*pairs]
    changed[2500] = (pairs[2500][0], rng.randbytes(100))
    del changed[100]
    changed.insert(4000, (b"key-003999x", b"new"))
    assert len(set(before) - set(chunks_of(changed))) <= 4


def test_a_modified_manifest_is_rejected_by_name() -> None:
    part = GroupBackup(7, 2, "0f" * 8, ["a" * 64], 1, 10, ["b" * 64], 9)
    data = Manifest("id", "cluster", 3, 1000, 2, {1: part}).encode()
    assert Manifest.decode("x", data).groups[1] == part
    for damaged in (
        data.replace(b'"last": 9', b'"last": 8'),
        data[:-5],
        b"",
        b"[]",
        b'{"backup": {}, "sha256": ""}',
    ):
        with pytest.raises(Damaged, match="the name is corrupt"):
            Manifest.decode("the name", damaged)


@pytest.mark.parametrize("url", ["ftp://x/y", "file://relative", "backups", "s3://"])
def test_a_malformed_url_is_rejected(url: str) -> None:
    with pytest.raises(BackupError):
        open_store(url)


def test_a_plain_path_is_a_backup_location(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert (
        open_store("./backups").url == open_store(str(tmp_path / "backups")).url == f"file://{tmp_path}/backups"
    )
    assert open_store("backups", create=False).url == f"file://{tmp_path}/backups", "the directory is there now"


@pytest.mark.parametrize("time", ["0001-01-01T00:00:00+14:00", "9999-12-31T23:59:59-14:00", "yesterday"])
def test_a_timestamp_out_of_range_is_a_usage_error(time: str) -> None:
    result = CliRunner().invoke(restore, ["file:///nowhere", "--at", time])
    assert "is not a time like" in result.output, result.output


def test_a_printed_timestamp_can_be_parsed() -> None:
    text = format_time(1_700_000_000_123)
    assert round(datetime.fromisoformat(text).timestamp() * 1000) == 1_700_000_000_123


@on_a_real_loop
async def test_a_corrupt_manifest_hides_no_other_backup(tmp_path: Path) -> None:
    store = open_store(tmp_path.as_uri())
    part = GroupBackup(7, 2, "0f" * 8, [], 0, 10, [], 9)
    for n in (1, 2, 3):
        await store.put(manifest_name(f"b-{n}"), Manifest(f"b-{n}", "c", 3, 1000 * n, 2, {1: part}).encode())
    await store.put(manifest_name("b-3"), b"damaged")
    found, damaged = await catalog.scan(store)
    assert [manifest.id for manifest in found] == ["b-1", "b-2"] and len(damaged) == 1
    assert (await catalog.find(store, "b-2")).id == "b-2"
    with pytest.raises(Damaged, match=r"b-3\.json is corrupt.*Choose another backup"):
        await catalog.find(store, "")  # The newest backup may be the corrupt one.
    only = chunk_name("b3" * 32)
    await store.put(only, b"perhaps")
    assert await catalog.delete(store, "b-1") is None, (
        "no chunk is deleted, because those of the corrupt manifest are unknown"
    )
    assert [item.name async for item in store.list("chunks/")] == [only]
    assert await catalog.delete(store, "b-3") == (1, 0)
    assert [manifest.id for manifest in await catalog.list_backups(store)] == ["b-2"]


@pytest.mark.costly
@pytest.mark.parametrize("size", [0, 1, 100, 1 << 20])
def test_zlib_stores_incompressible_content_uncompressed(size: int) -> None:
    noise, text = random.Random(size).randbytes(size), b'{"name": "user %d"}' * (size // 19)
    for content in (noise, text, noise + text, text + noise):
        assert zlib.decompress(compress(content, uses_zstd=False)) == content
    if size > 1000:
        assert compress(noise, uses_zstd=False)[2] & 6 == 0, "the block is stored uncompressed"
        assert len(compress(text, uses_zstd=False)) < size / 10
        assert len(compress(noise + text, uses_zstd=False)) < size * 1.5
