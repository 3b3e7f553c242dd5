"""Redis's string commands. Each function parses a command's arguments and returns its work (`work.py`)."""

from collections.abc import Container, Sequence
from functools import partial

from shardkv.wire.kv.ttl import NO_EXPIRY
from shardkv_addons.resp.commands.expiration import UNITS, expire_or_delete, parse_expiration
from shardkv_addons.resp.commands.floats import add_floats
from shardkv_addons.resp.commands.numbers import MIN_INTEGER, parse_integer, supported_ttl
from shardkv_addons.resp.commands.unsupported import wrong_argument_count
from shardkv_addons.resp.replies import OK, SYNTAX_ERROR, CommandError, Reply
from shardkv_addons.resp.work import (
    NO_TTL,
    AtomicWork,
    MultiKeyWork,
    ReadModifyWrite,
    Step,
    TransactionalWork,
    TransactionContext,
    append,
    delete,
    expire,
    get,
    increment,
    length,
    ok_or_nil,
    put,
    put_if_absent,
    was_done,
)

SET_OPTIONS = frozenset((b"NX", b"XX", b"GET", b"KEEPTTL", *UNITS))
GETEX_OPTIONS = frozenset((b"PERSIST", *UNITS))
TTL_OPTIONS = frozenset((b"KEEPTTL", b"PERSIST", *UNITS))


class Options:
    """The options of SET or GETEX. An option may be repeated, but contradictory ones are a syntax error."""

    def __init__(self, words: Sequence[bytes], allowed: Container[bytes]) -> None:
        """Raises CommandError."""
        self.flags: set[bytes] = set()
        self._time: tuple[bytes, bytes] | None = None
        remaining = iter(words)
        for word in map(bytes.upper, remaining):
            if word not in allowed:
                raise CommandError(SYNTAX_ERROR)
            self.flags.add(word)
            if word in UNITS:
                if (text := next(remaining, None)) is None:
                    raise CommandError(SYNTAX_ERROR)
                self._time = text, word
        if len(self.flags & TTL_OPTIONS) > 1 or {b"NX", b"XX"} <= self.flags:
            raise CommandError(SYNTAX_ERROR)

    def left_ms(self, command: str) -> int | None:
        """The milliseconds until the given expiration time, or None if there is none. Raises CommandError."""
        return None if self._time is None else parse_expiration(*self._time, command)


def get_command(arguments: list[bytes], prefix: bytes) -> Step:
    return get(prefix + arguments[0])


def strlen(arguments: list[bytes], prefix: bytes) -> Step:
    return get(prefix + arguments[0], length)


def getrange(arguments: list[bytes], prefix: bytes) -> Step:
    return get(
        prefix + arguments[0], partial(_substring, parse_integer(arguments[1]), parse_integer(arguments[2]))
    )


def _substring(first: int, last: int, status: int, value: bytes) -> Reply:
    """Both offsets are inclusive. A negative one counts from the end, and is clamped to the first byte."""
    if last < first < 0:
        return b""
    first, last = (max(0, len(value) + offset) if offset < 0 else offset for offset in (first, last))
    return value[first : last + 1]


def set_command(arguments: list[bytes], prefix: bytes) -> TransactionalWork:
    key, value = prefix + arguments[0], arguments[1]
    if len(arguments) == 2:
        return put(key, value)
    options = Options(arguments[2:], SET_OPTIONS)
    flags, left_ms = options.flags, options.left_ms("set")
    if flags.isdisjoint((b"XX", b"GET", b"KEEPTTL")) and (left_ms is None or left_ms > 0):
        ttl_ms = NO_EXPIRY if left_ms is None else supported_ttl(left_ms)
        return put_if_absent(key, value, ttl_ms, ok_or_nil) if b"NX" in flags else put(key, value, ttl_ms)

    async def run(tx: TransactionContext) -> Reply:
        before = await tx.get(key)
        is_skipped = (b"XX" if before is None else b"NX") in flags
        if is_skipped:
            return before if b"GET" in flags else None
        if b"KEEPTTL" in flags:
            await tx.replace_value(key, value)
        else:
            await tx.do(put(key, value))
        if (left_ms := options.left_ms("set")) is not None:
            await tx.do(expire_or_delete(key, left_ms))
        return before if b"GET" in flags else OK

    def swap() -> Step:
        return put(key, value, NO_EXPIRY if left_ms is None else supported_ttl(left_ms))

    is_swap = flags.isdisjoint((b"NX", b"XX", b"KEEPTTL")) and (left_ms is None or left_ms > 0)
    return ReadModifyWrite([key], run, reads_ttls=b"KEEPTTL" in flags, swap=swap if is_swap else None)


def setex(arguments: list[bytes], prefix: bytes, unit: bytes, name: str) -> Step:
    return put(prefix + arguments[0], arguments[2], supported_ttl(parse_expiration(arguments[1], unit, name)))


def setnx(arguments: list[bytes], prefix: bytes) -> Step:
    return put_if_absent(prefix + arguments[0], arguments[1], NO_EXPIRY, was_done)


def getset(arguments: list[bytes], prefix: bytes) -> TransactionalWork:
    return set_command([*arguments, b"GET"], prefix)


def getdel(arguments: list[bytes], prefix: bytes) -> ReadModifyWrite:
    key = prefix + arguments[0]

    async def run(tx: TransactionContext) -> Reply:
        value = await tx.get(key)
        if value is not None:
            await tx.do(delete(key))
        return value

    return ReadModifyWrite([key], run, swap=partial(delete, key))


def _unbatched(read: Step) -> MultiKeyWork:
    """The work of a write command that only reads. A single step would skip `Session.check_permission`."""
    return MultiKeyWork([read], lambda replies: replies[0])


def getex(arguments: list[bytes], prefix: bytes) -> TransactionalWork:
    key, options = prefix + arguments[0], Options(arguments[1:], GETEX_OPTIONS)
    if not options.flags:
        return _unbatched(get(key))

    async def run(tx: TransactionContext) -> Reply:
        value = await tx.get(key)
        if value is None:  # Redis checks the time only if the key exists.
            return None
        if (left_ms := options.left_ms("getex")) is not None:
            await tx.do(expire_or_delete(key, left_ms))
        elif await tx.left_ms(key) != NO_TTL:  # This is a write, which WATCH would notice.
            await tx.do(expire(key, NO_EXPIRY))
        return value

    if b"PERSIST" in options.flags:
        return ReadModifyWrite([key], run, reads_ttls=True)
    return ReadModifyWrite([key], run, swap=lambda: expire_or_delete(key, options.left_ms("getex") or 0))


def append_command(arguments: list[bytes], prefix: bytes) -> AtomicWork:
    return append(prefix + arguments[0], arguments[1])


def setrange(arguments: list[bytes], prefix: bytes) -> TransactionalWork:
    key, offset, patch = prefix + arguments[0], parse_integer(arguments[1]), arguments[2]
    if offset < 0:
        raise CommandError("ERR offset is out of range")
    if not patch:
        return _unbatched(get(key, length))

    async def run(tx: TransactionContext) -> Reply:
        before = await tx.get(key) or b""
        tx.check_value_size(offset + len(patch))
        after = before[:offset].ljust(offset, b"\0") + patch + before[offset + len(patch) :]
        await tx.replace_value(key, after)
        return len(after)

    return ReadModifyWrite([key], run, reads_ttls=True)


def incr(arguments: list[bytes], prefix: bytes, sign: int) -> Step:
    by = parse_integer(arguments[1]) if len(arguments) > 1 else 1
    if by == MIN_INTEGER and sign < 0:
        raise CommandError("ERR decrement would overflow")
    return increment(prefix + arguments[0], sign * by)


def incrbyfloat(arguments: list[bytes], prefix: bytes) -> ReadModifyWrite:
    key = prefix + arguments[0]

    async def run(tx: TransactionContext) -> Reply:
        before = await tx.get(key)
        after = add_floats(b"0" if before is None else before, arguments[1])
        await tx.replace_value(key, after)
        return after

    return ReadModifyWrite([key], run, reads_ttls=True)


def mget(arguments: list[bytes], prefix: bytes) -> MultiKeyWork:
    return MultiKeyWork([get(prefix + key) for key in arguments], list)


def mset(arguments: list[bytes], prefix: bytes) -> AtomicWork:
    return AtomicWork(_puts(b"mset", arguments, prefix), lambda replies: OK)


def msetnx(arguments: list[bytes], prefix: bytes) -> AtomicWork:
    puts = _puts(b"msetnx", arguments, prefix)
    return AtomicWork(puts, lambda replies: 1, [(step[1], None) for step in puts], otherwise=0)


def _puts(command: bytes, arguments: list[bytes], prefix: bytes) -> list[Step]:
    if len(arguments) % 2:
        raise wrong_argument_count(command)
    return [put(prefix + key, value) for key, value in zip(arguments[::2], arguments[1::2], strict=True)]
