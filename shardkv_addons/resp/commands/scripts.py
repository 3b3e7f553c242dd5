"""EVAL without Lua: the scripts of popular packages are recognized by a digest, and run as Python functions.

A Lua script could not be stopped safely, and would be slow as a transaction that reads. The digest ignores
comments, whitespace, the kind of quotes and case, in which the versions of a package differ.
"""

import re
from collections.abc import Callable
from functools import partial
from hashlib import blake2b, sha1

from shardkv import AsyncShardClerk
from shardkv.wire.kv.ttl import NO_EXPIRY
from shardkv_addons.resp.commands.keyspace import RangeWork, matching, spans_of
from shardkv_addons.resp.commands.numbers import parse_integer, supported_ttl
from shardkv_addons.resp.replies import OK, CommandError, Reply
from shardkv_addons.resp.work import (
    AtomicWork,
    ReadModifyWrite,
    Step,
    TransactionalWork,
    TransactionContext,
    delete,
    expire,
    first,
    increment,
    put,
)

Work = TransactionalWork | RangeWork
# A script takes its keys, its arguments and the prefix of the database.
Script = Callable[[list[bytes], list[bytes], bytes], Work]
UNKNOWN_SCRIPT = (
    "ERR unknown script: shardkv runs no Lua, only the scripts of the packages in docs/addons/redis.md"
)
MAX_LOADED = 1024  # The limit on cached scripts. Any number of texts can have the same digest.


# ---- Locks, whose key holds the token of the owner


def _delete_if_equal(keys: list[bytes], arguments: list[bytes], prefix: bytes) -> AtomicWork:
    return AtomicWork([delete(keys[0])], first, [(keys[0], arguments[0])])


def _extend(keys: list[bytes], arguments: list[bytes], prefix: bytes, may_end: bool) -> ReadModifyWrite:
    """Extend a lock. The arguments are the token, milliseconds, and 0 if these are added to the remaining time.

    With `may_end`, the lock is deleted if no time remains.
    """
    (key,), (token, more, is_new) = keys, arguments
    more_ms = _milliseconds(more)

    async def run(tx: TransactionContext) -> Reply:
        if await tx.get(key) != token or (left_ms := await tx.left_ms(key)) < 0:
            return 0
        ttl_ms = more_ms + left_ms if is_new == b"0" else more_ms
        if ttl_ms > 0:
            await tx.do(expire(key, supported_ttl(ttl_ms)))
        elif may_end:
            await tx.do(delete(key))
        return 1

    return ReadModifyWrite([key], run, reads_ttls=True)


def _renew(
    keys: list[bytes], arguments: list[bytes], prefix: bytes, may_end: bool
) -> AtomicWork | ReadModifyWrite:
    """Set the TTL of a lock. With `may_end`, the lock is deleted if the TTL is not positive."""
    (key,), (token, time) = keys, arguments
    if (ttl_ms := _milliseconds(time)) > 0:
        return AtomicWork([expire(key, supported_ttl(ttl_ms))], first, [(key, token)])

    async def run(tx: TransactionContext) -> Reply:
        if await tx.get(key) != token:
            return 0
        return await tx.do(delete(key)) if may_end else 1

    return ReadModifyWrite([key], run)


def _set_if_equal(keys: list[bytes], arguments: list[bytes], prefix: bytes) -> AtomicWork:
    """Compare and set. The arguments are the new value, the old one, and optionally EX or PX with a time."""
    value, token, *time = arguments
    ttl_ms = NO_EXPIRY
    if time:
        ttl_ms = supported_ttl(parse_integer(time[1]) * (1000 if time[0].upper() == b"EX" else 1))
    return AtomicWork([put(keys[0], value, ttl_ms)], lambda replies: OK, [(keys[0], token)])


# ---- Counters


def _count(keys: list[bytes], arguments: list[bytes], prefix: bytes) -> Step:
    return increment(keys[0], parse_integer(arguments[0]))


def _count_if_present(keys: list[bytes], arguments: list[bytes], prefix: bytes) -> ReadModifyWrite:
    key, by = keys[0], parse_integer(arguments[0])

    async def run(tx: TransactionContext) -> Reply:
        if await tx.get(key) is None:
            return None
        return await tx.do(increment(key, by))

    return ReadModifyWrite(keys, run)


def _count_with_ttl(
    keys: list[bytes], arguments: list[bytes], prefix: bytes, by: int, ttl: int, unit_ms: int
) -> Step:
    """Increment a counter, which gets a TTL when it is created. `by` and `ttl` are positions in `arguments`."""
    return increment(
        keys[0], parse_integer(arguments[by]), supported_ttl(_milliseconds(arguments[ttl], unit_ms))
    )


def _delete_matching(keys: list[bytes], arguments: list[bytes], prefix: bytes) -> RangeWork:
    pattern = keys[0][len(prefix) :]

    async def run(clerk: AsyncShardClerk) -> Reply:
        found = [prefix + name for name in await matching(clerk, prefix, pattern)]
        async with clerk.batch() as batch:
            for key in found:
                batch.delete(key)
        return sum(result is True for result in batch.results)

    return RangeWork(run, spans_of(prefix, pattern))


# ---- A sliding-window rate limiter
#
# It has one counter for the previous window and one for the current window. The current key lives for two
# windows.


async def _rotate_windows(tx: TransactionContext, previous: bytes, current: bytes, window_ms: int) -> None:
    """If the current window is over, it becomes the previous one."""
    left_ms = await tx.left_ms(current)
    if 0 < left_ms < window_ms:
        count = await tx.get(current) or b"0"
        await tx.do(put(previous, count, supported_ttl(left_ms)))
        await tx.do(put(current, b"0", supported_ttl(left_ms + window_ms)))


def _read_windows(keys: list[bytes], arguments: list[bytes], prefix: bytes) -> ReadModifyWrite:
    """Return the counts and the TTLs of both windows."""
    previous, current = keys
    window_ms = _window_ms(arguments[0])

    async def run(tx: TransactionContext) -> Reply:
        await _rotate_windows(tx, previous, current, window_ms)
        return [
            await tx.get(previous),
            await tx.left_ms(previous),
            await tx.get(current),
            await tx.left_ms(current),
        ]

    return ReadModifyWrite(keys, run, reads_ttls=True)


def _acquire_in_window(keys: list[bytes], arguments: list[bytes], prefix: bytes) -> ReadModifyWrite:
    """Count a request if the limit allows it. The previous window is weighted by its remaining time."""
    previous, current = keys
    limit, window_ms, amount = (
        parse_integer(arguments[0]),
        _window_ms(arguments[1]),
        parse_integer(arguments[2]),
    )

    async def run(tx: TransactionContext) -> Reply:
        if amount > limit:
            return None
        await _rotate_windows(tx, previous, current, window_ms)
        before, now = parse_integer(await tx.get(previous) or b"0"), await tx.get(current)
        weight = before * max(0, await tx.left_ms(previous)) // window_ms
        if weight + parse_integer(now or b"0") + amount > limit:
            return None
        if now is None:
            await tx.do(put(current, b"%d" % amount, supported_ttl(2 * window_ms)))
        else:
            await tx.do(increment(current, amount))
        return 1

    return ReadModifyWrite(keys, run, reads_ttls=True)


def _milliseconds(text: bytes, unit_ms: int = 1) -> int:
    """Parse a time, which may have a fraction as in Lua. Raises CommandError."""
    try:
        return int(float(text) * unit_ms)
    except ValueError, OverflowError:
        raise CommandError("ERR value is not a number") from None


def _window_ms(seconds: bytes) -> int:
    """Parse the length of a window. Raises CommandError."""
    if (window_ms := _milliseconds(seconds, 1000)) <= 0:
        raise CommandError("ERR the window must be longer than 0")
    return window_ms


# ---- Recognizing scripts


SCRIPTS: dict[str, Script] = {  # The scripts by digest. The comments name the packages that send them.
    "0545ef5f44dfc081": _delete_if_equal,  # redis-py
    "01fa16b5788f298e": _delete_if_equal,  # redlock-py, aiocache, cashews
    "cc2fb67fe70b5d9a": _delete_if_equal,  # redis-semaphore
    "3f8297c874ca6add": partial(_extend, may_end=False),  # redis-py from 8 on
    "8cb190bc9b0208dc": partial(_extend, may_end=True),  # redis-py before 8
    "f82d09a67c5ae480": partial(_renew, may_end=False),
    "7c05f0b4fd5c86f1": partial(_renew, may_end=True),
    "c66c84331b4b0422": partial(_renew, may_end=True),  # redis-semaphore
    "7c112b0d93e4f28c": _set_if_equal,  # aiocache
    "26733892de6ac029": _count,  # django-redis
    "5b812f9027ff0ed0": _count_if_present,
    "f27f725d4135c697": partial(_count_with_ttl, by=0, ttl=1, unit_ms=1),  # cashews
    "69cd204c14dba096": partial(_count_with_ttl, by=1, ttl=0, unit_ms=1000),  # limits
    "dc0e9747b396305b": _delete_matching,
    "4ea8cda03c01bc60": _delete_matching,  # fastapi-cache2
    "b82dc99229e8a4a3": _read_windows,
    "8e6a273f08a963b8": _acquire_in_window,
}
_IGNORED = re.compile(rb"--[^\n]*|\s+")
# One package embeds its key pattern in the text of its script.
_PATTERN = re.compile(rb"(?<='KEYS',) *'([^'\\]*)'")


def digest(text: bytes) -> str:
    return blake2b(_IGNORED.sub(b"", text).replace(b"'", b'"').lower(), digest_size=8).hexdigest()


def _recognized(text: bytes) -> Script:
    """Find the function for the text of a script. Raises CommandError."""
    script, pattern = SCRIPTS.get(digest(_PATTERN.sub(b"", text))), _PATTERN.search(text)
    if script is None:
        raise CommandError(UNKNOWN_SCRIPT)
    if pattern is None:
        return script
    return lambda keys, arguments, prefix: script([prefix + pattern[1]], arguments, prefix)


_loaded: dict[bytes, Script] = {}  # The loaded scripts, by the SHA-1 digest that EVALSHA uses.


def load(text: bytes) -> bytes:
    """Returns the name for EVALSHA. Raises CommandError for an unknown script."""
    script = _recognized(text)
    if len(_loaded) >= MAX_LOADED:
        _loaded.clear()  # Clients load a script again after NOSCRIPT.
    name = sha1(text, usedforsecurity=False).hexdigest().encode()
    _loaded[name] = script
    return name


def is_loaded(name: bytes) -> bool:
    return name.lower() in _loaded


def evaluate(arguments: list[bytes], prefix: bytes) -> Work:
    return evaluate_loaded([load(arguments[0]), *arguments[1:]], prefix)


def evaluate_loaded(arguments: list[bytes], prefix: bytes) -> Work:
    script = _loaded.get(arguments[0].lower())
    if script is None:
        raise CommandError("NOSCRIPT No matching script. Please use EVAL.")
    keys = parse_integer(arguments[1])
    if not 0 <= keys <= len(arguments) - 2:
        raise CommandError("ERR Number of keys can't be greater than number of args")
    operands = arguments[2:]
    try:
        return script([prefix + key for key in operands[:keys]], operands[keys:], prefix)
    except IndexError, ValueError:
        raise CommandError("ERR wrong number of keys or arguments for this script") from None
