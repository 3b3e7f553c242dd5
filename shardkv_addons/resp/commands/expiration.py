"""Expiration times as Redis clients write them, and the commands that set and read them.

The cluster stores only TTLs. The proxy converts Unix timestamps to and from TTLs with its own wall clock.
"""

import time

from shardkv.wire.kv.ttl import NO_EXPIRY
from shardkv_addons.resp.commands.numbers import MAX_INTEGER, MIN_INTEGER, parse_integer, supported_ttl
from shardkv_addons.resp.replies import CommandError, Reply
from shardkv_addons.resp.work import (
    ABSENT,
    NO_TTL,
    ReadModifyWrite,
    Step,
    TransactionContext,
    delete,
    expire,
    milliseconds_left,
)

# For each option: its unit in milliseconds, and whether the time is a Unix timestamp.
UNITS = {b"EX": (1000, False), b"PX": (1, False), b"EXAT": (1000, True), b"PXAT": (1, True)}


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def current_time() -> Reply:
    """The reply to TIME: the seconds and microseconds of the proxy's wall clock."""
    return [b"%d" % part for part in divmod(time.time_ns() // 1000, 1_000_000)]


def parse_expiration(text: bytes, unit: bytes, command: str, must_be_positive: bool = True) -> int:
    """The milliseconds until the time in `text`, which are 0 or less if it has passed. Raises CommandError."""
    unit_ms, is_timestamp = UNITS[unit]
    given_ms, now = parse_integer(text) * unit_ms, now_ms()
    deadline_ms = given_ms if is_timestamp else given_ms + now
    if given_ms < (1 if must_be_positive else MIN_INTEGER) or deadline_ms > MAX_INTEGER:
        raise CommandError(f"ERR invalid expire time in '{command}' command")
    return deadline_ms - now


def expire_or_delete(key: bytes, left_ms: int) -> Step:
    return expire(key, supported_ttl(left_ms)) if left_ms > 0 else delete(key)


def expire_command(arguments: list[bytes], prefix: bytes, unit: bytes, name: str) -> Step | ReadModifyWrite:
    key, conditions = prefix + arguments[0], _parse_conditions(arguments[2:])
    left_ms = parse_expiration(arguments[1], unit, name, must_be_positive=False)
    if not conditions:
        return expire_or_delete(key, left_ms)

    async def run(tx: TransactionContext) -> Reply:
        current_ms = await tx.left_ms(key)
        # A timestamp is converted again in each attempt, because time has passed.
        new_ms = parse_expiration(arguments[1], unit, name, must_be_positive=False)
        is_permanent = current_ms == NO_TTL
        holds = {
            b"NX": is_permanent,
            b"XX": not is_permanent,
            b"GT": not is_permanent and new_ms > current_ms,
            b"LT": is_permanent or new_ms < current_ms,
        }
        if current_ms == ABSENT or not all(holds[condition] for condition in conditions):
            return 0
        return await tx.do(expire_or_delete(key, new_ms))

    return ReadModifyWrite([key], run, reads_ttls=True)


def _parse_conditions(words: list[bytes]) -> set[bytes]:
    """Parse the options NX, XX, GT and LT of EXPIRE. Raises CommandError."""
    for word in words:
        if word.upper() not in (b"NX", b"XX", b"GT", b"LT"):
            raise CommandError(f"ERR Unsupported option {word[:64].decode(errors='replace')}")
    conditions = {word.upper() for word in words}
    if b"NX" in conditions and len(conditions) > 1:
        raise CommandError("ERR NX and XX, GT or LT options at the same time are not compatible")
    if {b"GT", b"LT"} <= conditions:
        raise CommandError("ERR GT and LT options at the same time are not compatible")
    return conditions


def persist(arguments: list[bytes], prefix: bytes) -> ReadModifyWrite:
    key = prefix + arguments[0]

    async def run(tx: TransactionContext) -> Reply:
        if await tx.left_ms(key) in (NO_TTL, ABSENT):
            return 0
        return await tx.do(expire(key, NO_EXPIRY))

    return ReadModifyWrite([key], run, reads_ttls=True)


def format_ttl(status: int, value: bytes, unit: bytes) -> Reply:
    """The reply of TTL, PTTL, EXPIRETIME or PEXPIRETIME. Like Redis, it rounds to the nearest second."""
    left_ms = milliseconds_left(status, value)
    if left_ms in (NO_TTL, ABSENT):
        return left_ms
    unit_ms, is_timestamp = UNITS[unit]
    return (left_ms + (now_ms() if is_timestamp else 0) + unit_ms // 2) // unit_ms
