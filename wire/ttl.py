"""The arguments of operations on keys that expire. Pure. Clerks and servers use it.

    with ttl   key; ttl, and the kind and the argument of a put, cas or incr   the answer of that write
    expire     key; ttl                                                        whether the key exists
    ttl        key                                                             the ttl that is left; empty: for ever
    hold       key; ttl, flags, text                                           the fence
    renew      key; fence, ttl                                                 whether the key still has that fence
    release    key; fence                                                      the same; then the key is deleted

A ttl is the time for which a key stays at least, in milliseconds. FOR_EVER: it does not expire.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence

from shardkv.wire.frames import CAS_OP, INCR, PUT, MalformedFrame

TTL = struct.Struct("<Q")
WITH = struct.Struct("<QB")  # ttl, kind
FOR_EVER = 0
LEAST_MS, MOST_MS = 1, 10 * 365 * 86_400_000
COARSE_MIN_MS = 1000  # The shortest TTL that a group below level 3 accepts (`short_ttls.py`).
MAY_EXPIRE = frozenset((PUT, CAS_OP, INCR))
HOLD = struct.Struct("<QB")  # ttl, flags
RENEW = struct.Struct("<QQ")  # fence, ttl
NUMBERED, TAKES_OVER = 1, 2  # flags of a hold: the value begins with the fence; it replaces a key that is there
LEAST_HOLD_MS, MOST_HOLD_MS = 2000, 3_600_000


def pack_ttl(ttl_ms: int) -> bytes:
    return TTL.pack(ttl_ms)


def unpack_ttl(value: bytes) -> int:
    """Raises MalformedFrame."""
    if len(value) != TTL.size:
        raise MalformedFrame("a ttl of another length")
    return _checked(TTL.unpack(value)[0])


def pack_with_ttl(ttl_ms: int, kind: int, value: bytes) -> bytes:
    return WITH.pack(ttl_ms, kind) + value


def unpack_left(answer: bytes) -> int | None:
    """The ttl that is left to a key that exists. None: it stays for ever."""
    return int(TTL.unpack(answer)[0]) if answer else None


def unpack_with_ttl(value: bytes) -> tuple[int, int, bytes]:
    """(ttl, kind, argument) of a write. Raises MalformedFrame."""
    if len(value) < WITH.size:
        raise MalformedFrame("a write without its ttl")
    ttl_ms, kind = WITH.unpack_from(value)
    if kind not in MAY_EXPIRE or not ttl_ms:
        raise MalformedFrame(f"a ttl for a write of kind {kind}")
    return _checked(ttl_ms), kind, value[WITH.size :]


def unpack_puts(  # hot: runs per operation
    arguments: Sequence[bytes], min_ms: int = LEAST_MS
) -> tuple[list[int], list[bytes]] | None:
    """The ttls and the values of several writes with a ttl. None if one is no put, or malformed."""
    size = WITH.size
    heads = [WITH.unpack_from(argument) for argument in arguments if len(argument) >= size]
    ttls = [ttl_ms for ttl_ms, kind in heads if kind == PUT and min_ms <= ttl_ms <= MOST_MS]
    return (ttls, [argument[size:] for argument in arguments]) if len(ttls) == len(arguments) else None


def pack_hold(ttl_ms: int, flags: int, text: bytes) -> bytes:
    return HOLD.pack(ttl_ms, flags) + text


def unpack_hold(value: bytes) -> tuple[int, int, bytes]:
    """(ttl, flags, text). Raises MalformedFrame."""
    if len(value) < HOLD.size:
        raise MalformedFrame("a hold without its arguments")
    ttl_ms, flags = HOLD.unpack_from(value)
    if flags & ~(NUMBERED | TAKES_OVER):
        raise MalformedFrame(f"a hold with the unknown flags {flags:#x}")
    return _checked_hold(ttl_ms), flags, value[HOLD.size :]


def pack_renew(fence: int, ttl_ms: int) -> bytes:
    return RENEW.pack(fence, ttl_ms)


def unpack_renew(value: bytes) -> tuple[int, int]:
    """(fence, ttl). Raises MalformedFrame."""
    if len(value) != RENEW.size:
        raise MalformedFrame("a renewal without its arguments")
    fence, ttl_ms = RENEW.unpack(value)
    return fence, _checked_hold(ttl_ms)


def pack_release(fence: int) -> bytes:
    return TTL.pack(fence)


def unpack_release(value: bytes) -> int:
    """The fence. Raises MalformedFrame."""
    if len(value) != TTL.size:
        raise MalformedFrame("a release without its fence")
    return int(TTL.unpack(value)[0])


def pack_time(ttl_ms: int, fence: int) -> bytes:
    """Of a key in a restore. `fence`: 0 if nobody holds the key."""
    return TTL.pack(ttl_ms) + (TTL.pack(fence) if fence else b"")


def unpack_time(value: bytes) -> tuple[int, int]:
    """(ttl, fence). Raises MalformedFrame."""
    return unpack_ttl(value[: TTL.size]), unpack_release(value[TTL.size :]) if value[TTL.size :] else 0


def _checked_hold(ttl_ms: int) -> int:
    if not LEAST_HOLD_MS <= ttl_ms <= MOST_HOLD_MS:
        raise MalformedFrame(f"a hold of {ttl_ms} ms")
    return ttl_ms


def _checked(ttl_ms: int) -> int:
    if ttl_ms and not LEAST_MS <= ttl_ms <= MOST_MS:
        raise MalformedFrame(f"a ttl of {ttl_ms} ms")
    return ttl_ms
