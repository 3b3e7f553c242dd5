"""The commands that iterate over a database, each as a range scan of its prefix: DBSIZE, FLUSHDB, KEYS, SCAN.

A Redis cursor is a number, so it cannot contain a key. So the position of a SCAN is stored in the cluster under
an expiring key, and any proxy can continue from it. These cursor keys lie under the database's prefix, because
a user may have no access to other prefixes. No command lists them.

A scan is a read, and must not depend on the group of the cursor keys. So the proxy also keeps each position in
memory. If the write fails, or the user may not write, the scan must continue at the same proxy.
"""

import random
import re
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import zip_longest

from shardkv import AsyncShardClerk, OutcomeUnknown, PermissionDenied, ShardKVError
from shardkv.wire.kv.frames import after_prefix
from shardkv_addons.resp.commands.numbers import is_below, parse_integer
from shardkv_addons.resp.read_budget import ReadBudget
from shardkv_addons.resp.replies import OK, SYNTAX_ERROR, CommandError, Reply

SCAN_PAGE_KEYS = 1000  # One SCAN examines this many keys.
# A cursor expires after this time.
CURSOR_SECONDS = 600.0
CURSOR_BITS = 53  # JavaScript clients keep a cursor in a double.
INTERNAL_PREFIX = b"\0shardkv "  # The keys of a database that begin with this belong to the proxy.
CURSOR_PREFIX = INTERNAL_PREFIX + b"cursor "
MAX_KEYS_REPLY_BYTES = 32 << 20  # The limit on the keys in one reply.
KEY_OVERHEAD_BYTES = 32  # The approximate memory that a key of a reply takes beside its bytes.
BUDGET_STEP_BYTES = 4 << 10  # Keys count toward the read budget in such steps, because each call costs time.
CURSOR_WRITE_SHARE = 0.5  # The share of the timeout for which a SCAN tries to write its cursor.
# The limit on the memory of each `LocalCursors`.
MAX_LOCAL_CURSOR_BYTES = 16 << 20
CURSOR_OVERHEAD_BYTES = 150  # The approximate memory that a cursor takes beside its key.


class LocalCursors:
    """SCAN positions by cursor. The oldest are evicted when memory is short."""

    def __init__(self) -> None:
        self._names: dict[int, bytes] = {}
        self._size = 0

    def put(self, cursor: int, name: bytes) -> None:
        self._names[cursor] = name
        self._size += len(name) + CURSOR_OVERHEAD_BYTES
        while self._size > MAX_LOCAL_CURSOR_BYTES:
            self._size -= len(self._names.pop(next(iter(self._names)))) + CURSOR_OVERHEAD_BYTES

    def get(self, cursor: int) -> bytes | None:
        return self._names.get(cursor)


_local_cursors = LocalCursors()  # The positions that could not be written.
_stored_cursors = LocalCursors()  # A cache of those that were.


@dataclass(frozen=True, slots=True)
class RangeWork:
    """The work of a command that scans a range of keys. It cannot be part of a transaction."""

    run: Callable[[AsyncShardClerk], Awaitable[Reply]]
    # The ranges in which it deletes the keys that a scan finds. A scan waits for no write of unknown outcome.
    deleted_spans: Sequence[tuple[bytes, bytes]] = ()


def _ranges(prefix: bytes, literal: bytes = b"") -> list[tuple[bytes, bytes]]:
    """The ranges of the keys that begin with `literal`, without the proxy's own keys."""
    start, end = prefix + literal, after_prefix(prefix + literal)
    first, last = prefix + INTERNAL_PREFIX, after_prefix(prefix + INTERNAL_PREFIX)
    if literal.startswith(INTERNAL_PREFIX):
        return []
    return [(start, first), (last, end)] if start <= first < end else [(start, end)]


def dbsize(arguments: list[bytes], prefix: bytes) -> RangeWork:
    async def run(clerk: AsyncShardClerk) -> Reply:
        return sum([await clerk.count(start, end) for start, end in _ranges(prefix)])

    return RangeWork(run)


async def count_keys(clerk: AsyncShardClerk, prefix: bytes) -> tuple[int, int]:
    """How many keys a database has, and how many of them have a TTL."""
    total = expiring = 0
    for start, end in _ranges(prefix):
        total += await clerk.count(start, end)
        async for _ in clerk.ttls(start, end):
            expiring += 1
    return total, expiring


def flushdb(arguments: list[bytes], prefix: bytes) -> RangeWork:
    if [word.upper() for word in arguments] not in ([], [b"SYNC"], [b"ASYNC"]):
        raise CommandError(SYNTAX_ERROR)

    async def run(clerk: AsyncShardClerk) -> Reply:
        deleted = 0
        for start, end in _ranges(prefix):
            try:
                deleted += await clerk.delete_range(start, end)
            except ShardKVError as error:
                if deleted:
                    raise OutcomeUnknown(f"some keys were deleted: {error}") from error
                raise
        return OK

    return RangeWork(run)


def keys(arguments: list[bytes], prefix: bytes) -> RangeWork:
    async def run(clerk: AsyncShardClerk) -> Reply:
        return [*await matching(clerk, prefix, arguments[0])]

    return RangeWork(run)


def spans_of(prefix: bytes, pattern: bytes) -> list[tuple[bytes, bytes]]:
    """The ranges that contain all keys of a database which match a glob pattern."""
    literal, _ = glob(pattern)
    return list(_ranges(prefix, literal))


async def matching(clerk: AsyncShardClerk, prefix: bytes, pattern: bytes) -> list[bytes]:
    """A database's keys that match a glob pattern. Raises CommandError if they exceed one reply."""
    literal, matches = glob(pattern)
    names: list[bytes] = []
    size = counted = 0  # The memory of the names, and how much of it the budget has counted.
    # Only the matches stay in memory, so this must not become the current budget, which counts whole reads.
    with closing(ReadBudget()) as budget:
        for start, end in _ranges(prefix, literal):
            async for key in clerk.scan(start, end, keys_only=True):  # Hot path: runs per key.
                name = key.removeprefix(prefix)
                if not matches(name):
                    continue
                names.append(name)
                size += len(name) + KEY_OVERHEAD_BYTES
                if size > MAX_KEYS_REPLY_BYTES:
                    raise CommandError("ERR too many keys for one reply: use SCAN")
                if size - counted >= BUDGET_STEP_BYTES:
                    budget.add(size - counted)
                    budget.check()
                    counted = size
    return names


def scan(arguments: list[bytes], prefix: bytes) -> RangeWork:
    cursor, options = arguments[0], arguments[1:]
    if not is_below(cursor, 1 << 64):
        raise CommandError("ERR invalid cursor")
    given: dict[bytes, bytes] = {}
    for name, value in zip_longest(map(bytes.upper, options[::2]), options[1::2]):
        if value is None or name not in (b"MATCH", b"COUNT", b"TYPE"):
            raise CommandError(SYNTAX_ERROR)
        if name == b"COUNT" and parse_integer(value) < 1:
            raise CommandError(SYNTAX_ERROR)
        given[name] = value
    pattern = given.get(b"MATCH", b"*")
    literal, matches = glob(pattern)
    has_type = given.get(b"TYPE", b"string").lower() == b"string"

    async def run(clerk: AsyncShardClerk) -> Reply:
        after = b""
        if number := int(cursor):
            position = _local_cursors.get(number)
            if position is None:
                position = _stored_cursors.get(number)
            if position is None:
                with suppress(PermissionDenied):
                    position = await clerk.get(_cursor_key(prefix, number))
            if position is None:
                raise CommandError(
                    f"ERR unknown cursor: a SCAN must go on within {CURSOR_SECONDS:.0f} seconds. If the user "
                    "may not write, or a group is down or full, it must also stay at one proxy, so send the "
                    "whole scan through one connection"
                )
            after = prefix + position + b"\0"
        found: list[bytes] = []
        for start, end in _ranges(prefix, literal) if has_type else []:
            if after < end:
                first, left = max(start, after), SCAN_PAGE_KEYS - len(found)
                found += [key async for key in clerk.scan(first, end, left, keys_only=True)]
            if len(found) == SCAN_PAGE_KEYS:
                break
        names = [key[len(prefix) :] for key in found]
        next_cursor = 0
        if len(found) == SCAN_PAGE_KEYS:
            next_cursor = random.SystemRandom().randrange(1, 1 << CURSOR_BITS)
            # A scan that is bound to this proxy already does not wait for another write that would fail.
            is_bound = _local_cursors.get(number) is not None
            is_stored = not is_bound and await _try_store(clerk, _cursor_key(prefix, next_cursor), names[-1])
            (_stored_cursors if is_stored else _local_cursors).put(next_cursor, names[-1])
        return [b"%d" % next_cursor, [name for name in names if matches(name)]]

    return RangeWork(run)


async def _try_store(clerk: AsyncShardClerk, cursor_key: bytes, position: bytes) -> bool:
    try:
        await clerk.put(cursor_key, position, ttl=CURSOR_SECONDS, timeout=CURSOR_WRITE_SHARE * clerk.timeout)
    except ShardKVError:
        return False
    return True


def _cursor_key(prefix: bytes, cursor: int) -> bytes:
    return prefix + CURSOR_PREFIX + b"%d" % cursor


# ---- Glob patterns

_GLOB_TOKEN = re.compile(rb"\\(.)|\[(\^?)((?:\\.|[^\]])*)(?:\]|$)|(\?)|(\*+)|([^\\\[?*]+|\\$)", re.DOTALL)


def glob(pattern: bytes) -> tuple[bytes, Callable[[bytes], object]]:
    """Compile a glob pattern. Returns the literal prefix of all matches, and a function that matches a key.

    `*`, `?`, `[a-z]`, `[^a]` and `\\` mean the same as in Redis.
    """
    pieces = [b""]  # The pieces between the stars. Each matches a fixed number of bytes.
    literal, is_literal = b"", True
    for escaped, negation, members, one, stars, plain in _GLOB_TOKEN.findall(pattern):
        if escaped or plain:
            text = escaped or plain
            pieces[-1] += re.escape(text)
            literal += text if is_literal else b""
            continue
        is_literal = False
        if stars:
            pieces.append(b"")
        elif one:
            pieces[-1] += b"."
        else:
            pieces[-1] += _character_class(members, bool(negation))
    first, *middle = pieces
    if middle:
        # Each middle piece takes its first match without backtracking, so the time grows only with the key's
        # length, whatever the pattern is.
        first += b"".join(b"(?>.*?%b)" % piece for piece in middle[:-1]) + b".*" + middle[-1]
    return literal, re.compile(first, re.DOTALL).fullmatch


def _character_class(members: bytes, is_negated: bool) -> bytes:
    """A set of bytes as a regular expression."""
    ranges: list[bytes] = []
    for first, last in re.findall(rb"(\\.|[^\\])(?:-(\\.|[^\\]))?", members, re.DOTALL):
        low, high = sorted((first[-1], (last or first)[-1]))
        ranges.append(b"\\x%02x-\\x%02x" % (low, high))
    if not ranges:
        return b"." if is_negated else b"(?!)"
    return b"[%b%b]" % (b"^" if is_negated else b"", b"".join(ranges))
