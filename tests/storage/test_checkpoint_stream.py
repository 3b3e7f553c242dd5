"""The framing and the limits of a checkpoint's stream, on plain files without a database."""

import asyncio
import json
import os
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from shardkv.raft.errors import CorruptState
from shardkv.storage import checkpoint
from shardkv.storage.checkpoint import (
    HEAD,
    MAGIC,
    MAX_FILE_BYTES,
    MAX_MANIFEST_BYTES,
    CheckpointSink,
    CheckpointSource,
    ReusableTables,
    read_manifest,
)
from shardkv.storage.checksums import hash_file
from shardkv.storage.database import RocksOptions
from tests.storage.rocks_files import META

FILES = {"000001.sst": b"table", "CURRENT": b"name", "IDENTITY": b"", "MANIFEST-000002": b"end"}
BODY = b"".join(FILES.values())


@pytest.fixture
def source(tmp_path):
    for name, data in FILES.items():
        (tmp_path / name).write_bytes(data)
    return CheckpointSource(tmp_path, META, {name: hash_file(tmp_path / name) for name in FILES})


@pytest.fixture
def stream(source):
    return asyncio.run(source.read(0, source.size))


@pytest.fixture
def sink(tmp_path):
    def open_received(path, files):
        pytest.fail("these files are not a database")

    sink = CheckpointSink(
        tmp_path / "incoming", META, RocksOptions(), open_received, ReusableTables(tmp_path), {}
    )
    yield sink
    sink.abort()


def test_a_chunk_may_begin_and_end_anywhere_in_the_files(source, stream):
    assert stream.endswith(BODY)
    with asyncio.Runner() as runner:
        for offset in range(source.size - len(BODY) - 1, source.size + 1):
            for length in 1, 6, 100:
                assert runner.run(source.read(offset, length)) == stream[offset : offset + length]


def test_a_stream_may_arrive_byte_by_byte_but_not_continue_after_its_files(stream, sink):
    async def send():
        for byte in stream:
            await sink.write(bytes([byte]))

    asyncio.run(send())
    assert {path.name: path.read_bytes() for path in sink.path.iterdir()} == FILES
    with pytest.raises(ValueError, match="continues after"):
        asyncio.run(sink.write(b"x"))


@pytest.mark.parametrize("end", [HEAD.size, -1], ids=["manifest", "last byte"])
def test_a_stream_with_a_missing_part_cannot_be_finished(stream, sink, end):
    asyncio.run(sink.write(stream[:end]))
    with pytest.raises(ValueError, match="ended before"):
        asyncio.run(sink.finish())


@pytest.mark.parametrize("excess", [0, 1])
def test_the_head_suffices_to_reject_an_oversized_manifest(sink, excess):
    with pytest.raises(ValueError, match="too much") if excess else nullcontext():
        asyncio.run(sink.write(HEAD.pack(MAGIC, MAX_MANIFEST_BYTES + excess)))


@pytest.mark.parametrize("excess", [0, 1])
def test_the_manifest_suffices_to_reject_files_that_exceed_the_free_space(stream, sink, monkeypatch, excess):
    monkeypatch.setattr("shutil.disk_usage", lambda path: SimpleNamespace(free=len(BODY) - excess))
    with pytest.raises(ValueError, match="are free") if excess else nullcontext():
        asyncio.run(sink.write(stream.removesuffix(BODY)))


@pytest.mark.parametrize(
    ("size", "is_valid"), [(-1, False), (0, True), (MAX_FILE_BYTES, True), (MAX_FILE_BYTES + 1, False)]
)
def test_a_files_size_must_be_between_zero_and_the_limit(size, is_valid):
    manifest = {"applied": [META.index, META.term], "files": [["CURRENT", size, "hash", "tail"]]}
    with nullcontext() if is_valid else pytest.raises(ValueError, match=f"has {size} bytes"):
        read_manifest(json.dumps(manifest).encode(), META)


def test_a_manifest_of_another_entry_is_rejected():
    manifest = {"applied": [META.index + 1, META.term], "files": [["CURRENT", 1, "hash", "tail"]]}
    with pytest.raises(ValueError, match="was announced at"):
        read_manifest(json.dumps(manifest).encode(), META)


def test_a_file_is_synced_after_each_full_piece_and_at_its_end(stream, sink, monkeypatch):
    synced_sizes = []
    monkeypatch.setattr(checkpoint, "SYNC_BYTES", 2)
    monkeypatch.setattr(checkpoint, "sync_file", lambda file: synced_sizes.append(os.fstat(file).st_size))
    asyncio.run(sink.write(stream.removesuffix(BODY)))
    for byte in b"table":
        asyncio.run(sink.write(bytes([byte])))
    assert synced_sizes == [2, 4, 5]


def test_a_sender_checks_the_last_chunks_files_when_the_receiver_starts_again(source, stream, tmp_path):
    (tmp_path / "000001.sst").write_bytes(b"TABLE")
    assert asyncio.run(source.read(source.size - len(BODY), 5)) == b"TABLE"
    with pytest.raises(CorruptState, match="000001"):
        asyncio.run(source.read(0, 1))


@pytest.fixture
def resumed(stream, sink, tmp_path):
    """A second sink that has the whole stream, and has skipped the table that the first one received."""
    asyncio.run(sink.write(stream))
    resumed = CheckpointSink(tmp_path / "resumed", META, RocksOptions(), Mock(), ReusableTables(tmp_path), {})
    assert asyncio.run(resumed.skip()) == 0
    asyncio.run(resumed.write(stream.removesuffix(BODY)))
    assert asyncio.run(resumed.skip()) == len(b"table")
    asyncio.run(resumed.write(BODY.removeprefix(b"table")))
    return resumed


def test_a_reused_table_that_is_corrupt_is_rejected_and_deleted(resumed, tmp_path):
    (kept,) = tmp_path.glob("arrived-*/*")
    kept.write_bytes(b"TABLE")
    with pytest.raises(ValueError, match="earlier copy of 000001"):
        asyncio.run(resumed.finish())
    assert not kept.exists()


def test_an_abort_interrupts_the_check_of_reused_tables(resumed, monkeypatch):
    monkeypatch.setattr(checkpoint, "remove_in_background", Mock())  # The removal has not begun yet.
    resumed.abort()
    with pytest.raises(ValueError, match="was aborted"):
        asyncio.run(resumed.finish())


def test_arrived_tables_serve_a_later_snapshot_until_they_are_discarded(stream, sink, tmp_path):
    asyncio.run(sink.write(stream))
    digest = hash_file(tmp_path / "000001.sst").hash
    reusable = ReusableTables(tmp_path)
    kept = reusable.begin(META.index + 1, {digest}, {})[digest]
    assert kept.read_bytes() == b"table"
    reusable.discard()
    assert reusable.size_bytes == 0
    assert not kept.exists()
