"""The framing and the limits of a checkpoint's stream, on plain files without a database."""

import asyncio
import json
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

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
