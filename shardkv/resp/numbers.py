"""Numbers and times as Redis clients write them. Pure."""

from __future__ import annotations

from shardkv.resp.replies import Refused
from shardkv.wire.frames import parse_number
from shardkv.wire.ttl import FOR_EVER, LEAST_MS, MOST_MS


def number_in(text: bytes) -> int:
    """Raises Refused."""
    number = parse_number(text)
    if number is None:
        raise Refused("ERR value is not an integer or out of range")
    return number


def is_below(text: bytes, limit: int) -> bool:
    """Whether the text is a whole number from 0 on, and below the limit."""
    return text.isdigit() and len(text) <= 20 and int(text) < limit


def least_ttl(ttl_ms: int) -> int:
    """The ttl that a key gets: it stays at least as long as the client asks."""
    return max(ttl_ms, LEAST_MS) if ttl_ms <= MOST_MS else FOR_EVER
