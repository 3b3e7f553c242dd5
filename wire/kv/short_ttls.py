"""Detects TTLs under one second. This module is pure.

A frame with such a TTL has `SHORT_TTL_VERSION`. Entries below feature level 3 reject it, also in a replay.
"""

from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import MalformedFrame
from shardkv.wire.kv.transactions import FULL_BODY_KINDS, Body, packed_body_of, unpack
from shardkv.wire.kv.ttl import COARSE_MIN_MS, TTL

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
