"""Parsing of integers and TTLs as Redis clients write them."""

from shardkv.wire.kv.frames import parse_number
from shardkv.wire.kv.ttl import MAX_TTL_MS, MIN_TTL_MS, NO_EXPIRY
from shardkv_addons.resp.replies import CommandError

MIN_INTEGER, MAX_INTEGER = -(1 << 63), (1 << 63) - 1  # The range of the protocol's integers.


def parse_integer(text: bytes) -> int:
    """Parse a signed 64-bit integer. Raises CommandError."""
    number = parse_number(text)
    if number is None:
        raise CommandError("ERR value is not an integer or out of range")
    return number


def is_below(text: bytes, limit: int) -> bool:
    """Whether the text is a non-negative integer below the limit."""
    return text.isdigit() and len(text) <= 20 and int(text) < limit


def supported_ttl(ttl_ms: int) -> int:
    """Adjust a TTL to the range that the cluster supports, without shortening the key's life."""
    return max(ttl_ms, MIN_TTL_MS) if ttl_ms <= MAX_TTL_MS else NO_EXPIRY
