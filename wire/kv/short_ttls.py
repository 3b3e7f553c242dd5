"""Detects TTLs under one second, and rounds them up for groups that do not support them. This module is pure.

A group below feature level 3 may have replicas of 0.3, which reject such a TTL. A newer leader therefore rounds
it up before it logs the frame. A server of 0.3 cannot do that, so the clerk has to. To detect such a server,
the clerk sends frames with short TTLs as `SHORT_TTL_VERSION`. An old server rejects that version without
applying any operation, and the clerk sends the frame again with rounded TTLs.
"""

from __future__ import annotations

from dataclasses import replace

from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import SHORT_TTL_VERSION, TTL_VERSION, MalformedFrame
from shardkv.wire.kv.transactions import FULL_BODY_KINDS, Body, pack, packed_body_of, unpack
from shardkv.wire.kv.ttl import COARSE_MIN_MS, TTL, pack_ttl

# The kinds of operation whose argument begins with a TTL.
STARTS_WITH_TTL = frozenset((frames.WITH_TTL, frames.EXPIRE))


def has_short_ttl(kind: int, argument: bytes) -> bool:  # Hot path: runs per operation.
    """Whether an operation sets a TTL under one second. False if the operation is malformed."""
    if kind in STARTS_WITH_TTL:
        if len(argument) < TTL.size:
            return False
        ttl_ms: int = TTL.unpack_from(argument)[0]
        return 0 < ttl_ms < COARSE_MIN_MS
    if kind not in FULL_BODY_KINDS:
        return False
    try:
        return body_has_short_ttl(unpack(packed_body_of(kind, argument)))
    except MalformedFrame:
        return False


def body_has_short_ttl(body: Body) -> bool:
    return any(has_short_ttl(kind, argument) for kind, _, argument in body.writes)


def round_up(kind: int, argument: bytes) -> bytes:
    """The argument of an operation, with each TTL under one second replaced by one second."""
    if not has_short_ttl(kind, argument):
        return argument
    if kind in STARTS_WITH_TTL:
        return pack_ttl(COARSE_MIN_MS) + argument[TTL.size :]
    packed = packed_body_of(kind, argument)
    body = unpack(packed)
    writes = tuple((write, key, round_up(write, value)) for write, key, value in body.writes)
    before_body = argument[: -len(packed)]  # The body is the last part of the argument.
    return before_body + pack(replace(body, writes=writes))


def round_up_frame(frame: bytes) -> bytes:
    """A well-formed write frame with its short TTLs rounded up, and without the version that marks them."""
    header = frames.read_header(frame)
    sections = [
        frames.pack_section(
            section.shard,
            section.session,
            section.acked_below,
            section.kinds,
            section.seqs,
            section.keys,
            list(map(round_up, section.kinds, section.values)),
        )
        for section in frames.unpack_sections(frame)
    ]
    version = TTL_VERSION if header.version == SHORT_TTL_VERSION else header.version
    return frames.pack_frame(
        header.kind,
        header.config_num,
        header.issued_ms,
        sections,
        header.max_seen_ms,
        version,
        header.remaining_ms,
    )
