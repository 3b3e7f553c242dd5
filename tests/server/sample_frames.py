"""Builds frames of operations."""

from shardkv.wire.kv import frames


def frame(kind: int, *operations: tuple[int, bytes, bytes]) -> bytes:
    kinds, keys, values = zip(*operations, strict=True)
    seqs = range(1, len(keys) + 1) if kind == frames.WRITE else ()
    section = frames.pack_section(1, b"s" * 16, 0, bytes(kinds), list(seqs), keys, values)
    return frames.pack_frame(kind, 1, 1, [section])


def frame_of(kind: int, operations: list[tuple[int, bytes, bytes]], issued_ms: int = 0) -> bytes:
    kinds, keys, values = zip(*operations, strict=True)
    seqs = range(1, len(keys) + 1) if kind == frames.WRITE else ()
    section = frames.pack_section(1, frames.NO_SESSION, 0, bytes(kinds), seqs, keys, values)
    return frames.pack_frame(kind, 0, issued_ms, [section], version=frames.KEY_VERSIONS_VERSION)
