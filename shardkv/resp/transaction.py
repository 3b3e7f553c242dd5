"""Runs commands inside an optimistic transaction. Each command sees the writes of the commands before it.

Writes are buffered, and each key gets one write at the end. So the cost of a transaction depends on how many
keys it has, not on how many commands. A key is read only if a reply depends on it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple, assert_never

from shardkv.client.errors import TransactionTooLarge, ValueTooLarge, error_for_status
from shardkv.client.requests import check_key
from shardkv.client.txn.api import AsyncTransaction
from shardkv.client.txn.atomic import MAX_SIZE_IN_VALUES
from shardkv.client.txn.buffer import add_write, put_keeping_ttl
from shardkv.resp.replies import MAX_REPLY_BYTES, REPLY_TOO_LARGE, CommandError, Reply
from shardkv.resp.work import (
    ABSENT,
    NO_TTL,
    AtomicWork,
    MultiKeyWork,
    ReadModifyWrite,
    Step,
    TransactionalWork,
    expire,
    put,
    reply_of_write,
)
from shardkv.wire.kv.effects import apply_write
from shardkv.wire.kv.frames import (
    CAS_OP,
    EXPIRE,
    GET,
    MAX_COUNTER,
    MIN_COUNTER,
    PUT,
    TTL,
    WITH_TTL,
    Limits,
    Status,
    parse_number,
    unpack_cas,
)
from shardkv.wire.kv.transactions import MAX_PART_KEYS, MAX_PARTS, PUT_KEEP_TTL, Body, without_ttl
from shardkv.wire.kv.ttl import NO_EXPIRY, pack_ttl, unpack_with_ttl
from shardkv.wire.kv.versions import expected_position, fingerprint_of_version

MAX_OPERATIONS = MAX_PARTS * MAX_PART_KEYS  # The reads and writes that the servers accept in one transaction.

Expected = Sequence[tuple[bytes, bytes | None]]
"""Keys with the fingerprints that they must have. None means that the key must be absent."""


class ProxyTransaction(AsyncTransaction):
    """A transaction with the proxy's limits."""

    transient_keys: Sequence[bytes] = ()
    """The keys that it has put and then deleted. Their groups must see both, or WATCH would miss them."""

    def end_by(self, deadline: float) -> None:
        """Limit its reads, its commit, and the wait for the next attempt's turn."""
        self._final_deadline = deadline

    @property
    def may_commit(self) -> bool:
        """False once it is certain that this attempt has applied nothing, and never will."""
        return self._committed is not False

    def _checked_body(self) -> Body:
        """Allow twice the native number of operations, because a Redis write may also have to read its key."""
        body, max_bytes = self._buffer.body(), MAX_SIZE_IN_VALUES * self._clerk._limits.value_bytes
        if body.count > MAX_OPERATIONS or body.size > max_bytes:
            raise TransactionTooLarge(
                f"the transaction has {body.count} reads and writes of keys with {body.size} bytes, "
                f"but the limits are {MAX_OPERATIONS} and {max_bytes} bytes"
            )
        puts = [(PUT, key, b"") for key in self.transient_keys]
        return replace(body, writes=(*puts, *body.writes)) if puts else body

    def has_read(self, expected: Expected) -> bool:
        """Whether the transaction has read these keys, and found what is expected. This ignores touches."""
        found = set(self._buffer.read_set().expected)
        for key, _ in expected:
            entry = self._buffer.entry(key)
            if entry is not None and entry.version is not None:
                found.add((key, fingerprint_of_version(entry.version)))
        return found.issuperset(each for each in expected if expected_position(each[1]) is None)

    def require_versions(self, conditions: Body) -> None:
        """Let the commit validate these versions. By itself, it validates only values and deadlines."""
        self._buffer.conditions = conditions


def plan_reads(works: Sequence[TransactionalWork]) -> dict[bytes, bool]:
    """The keys that the works will read from the cluster, each with whether its TTL is needed."""
    return footprint_of(works).reads


class Footprint(NamedTuple):
    """The keys of a command."""

    keys: set[bytes]
    reads: dict[bytes, bool]  # See `plan_reads`.
    updated: list[bytes]  # The keys that it reads and may write. Two commands that share one have a conflict.


def footprint_of(works: Sequence[TransactionalWork]) -> Footprint:  # Hot path: runs per transaction.
    keys: set[bytes] = set()
    reads: dict[bytes, bool] = {}
    updated: dict[bytes, None] = {}
    for work in works:
        for key, kind in _accesses(work):
            is_overwritten = key in keys and key not in reads
            keys.add(key)
            if kind != PUT and not is_overwritten:
                reads[key] = reads.get(key, False) or kind == TTL
            may_write = kind not in (GET, TTL) or (type(work) is ReadModifyWrite and key not in work.only_reads)
            if key in reads and may_write:
                updated[key] = None
    return Footprint(keys, reads, list(updated))


def _accesses(work: TransactionalWork) -> list[tuple[bytes, int]]:
    """The keys of a work, each with the kind of operation that uses it."""
    match work:
        case tuple():
            return [(work[1], without_ttl(work[0], work[2])[0])]
        case ReadModifyWrite():
            kind = TTL if work.reads_ttls else GET
            return [(key, kind) for key in work.keys] + [(key, PUT) for key in work.overwrites]
        case MultiKeyWork(steps):
            return [access for step in steps for access in _accesses(step)]
        case AtomicWork(writes, _, expected):
            return [(key, GET) for key, _ in expected] + [
                access for step in writes for access in _accesses(step)
            ]
        case _:
            assert_never(work)


class BufferedWrite(NamedTuple):
    """The final write to one key."""

    value: bytes | None  # None deletes the key.
    ttl_ms: int | None  # None leaves the deadline unchanged.
    changes_value: bool = True
    follows_put: bool = False  # Whether this deletes a value that the transaction itself has written.


class BufferedExecutor:
    """Executes commands in a transaction, with a write buffer. It implements `TransactionContext`."""

    def __init__(self, tx: ProxyTransaction, limits: Limits) -> None:
        self._tx, self._limits = tx, limits
        self._writes: dict[bytes, BufferedWrite] = {}
        # What the cluster has. The transaction remembers it too, but a call of it costs more than a command.
        self._stored_values: dict[bytes, bytes | None] = {}
        self._stored_left_ms: dict[bytes, int] = {}
        self._reply_bytes = self.written_bytes = 0

    async def prefetch(self, reads: dict[bytes, bool]) -> None:
        """Read the keys from `plan_reads` in few round trips. Raises CommandError for oversized values."""
        await self._tx.get_entries([key for key, needs_ttl in reads.items() if needs_ttl])
        self._stored_values |= await self._tx.get_many(reads)

    async def get(self, key: bytes) -> bytes | None:
        write = self._writes.get(key)
        if write is not None:
            return write.value
        return self._stored_values[key] if key in self._stored_values else await self._tx.get(key)

    async def left_ms(self, key: bytes) -> int:
        write = self._writes.get(key)
        if write is not None and write.ttl_ms is not None:
            return ABSENT if write.value is None else write.ttl_ms or NO_TTL
        if key not in self._stored_left_ms:
            self._stored_left_ms[key] = await self._read_left_ms(key)
        return self._stored_left_ms[key]

    async def _read_left_ms(self, key: bytes) -> int:
        entry = await self._tx.get_entry(key)
        if entry is None:
            return ABSENT
        return NO_TTL if entry.ttl is None else round(entry.ttl * 1000)

    async def replace_value(self, key: bytes, value: bytes) -> None:
        await self._apply(PUT_KEEP_TTL, key, value)

    def written_keys(self) -> list[bytes]:
        return list(self._writes)

    def check_value_size(self, size: int) -> None:
        if size > self._limits.value_bytes:
            raise ValueTooLarge(f"the value has {size} bytes: it may have at most {self._limits.value_bytes}")

    async def _apply(self, kind: int, key: bytes, argument: bytes) -> int:
        """Buffer a write, and return its result."""
        before = None if without_ttl(kind, argument)[0] == PUT else await self.get(key)
        effect = apply_write(kind, argument, before, self._limits.value_bytes)
        if isinstance(effect, Status):
            raise error_for_status(effect)
        value, ttl_ms, result = effect
        if kind != EXPIRE:
            self._write(key, value, ttl_ms)
        elif value is not None:
            self._writes[key] = BufferedWrite(
                value, ttl_ms, key in self._writes and self._writes[key].changes_value
            )
        return result

    def _write(self, key: bytes, value: bytes | None, ttl_ms: int | None) -> None:
        size, previous = len(value or b""), self._writes.get(check_key(key, self._limits))
        self.check_value_size(size)
        self.written_bytes += size - len((previous and previous.value) or b"")
        _check_size(self.written_bytes)
        if previous is None:
            self._writes[key] = BufferedWrite(value, ttl_ms)
        else:
            follows_put = value is None and (previous.value is not None or previous.follows_put)
            self._writes[key] = BufferedWrite(
                value, previous.ttl_ms if ttl_ms is None else ttl_ms, True, follows_put
            )

    async def do(self, step: Step) -> Reply:
        kind, key, argument, _, to_reply = step
        if kind == GET:
            value = await self.get(key)
            return to_reply(Status.NOT_FOUND if value is None else Status.OK, value or b"")
        if kind == TTL:
            left_ms = await self.left_ms(key)
            status = Status.NOT_FOUND if left_ms == ABSENT else Status.OK
            return to_reply(status, pack_ttl(left_ms) if left_ms >= 0 else b"")
        ttl_ms, inner_kind, cas = unpack_with_ttl(argument) if kind == WITH_TTL else (NO_EXPIRY, kind, argument)
        if inner_kind != CAS_OP:
            return reply_of_write(step, await self._apply(kind, key, argument))
        # The only compare-and-swap of the proxy is a SET with NX.
        if await self.get(key) is not None:
            return to_reply(Status.CAS_FAILED, b"")
        self._write(key, unpack_cas(cas)[1], ttl_ms)
        return to_reply(Status.OK, b"")

    async def do_work(self, work: TransactionalWork) -> Reply:
        """Execute any work. Raises CommandError if the replies of the transaction become too large."""
        match work:
            case tuple():
                return self._counted(await self.do(work))
            case ReadModifyWrite():
                return self._counted(await work.run(self))
            case MultiKeyWork(steps, join):
                return join([await self.do_work(step) for step in steps])
            case AtomicWork(steps, join, expected, otherwise):
                for key, value in expected:
                    if await self.get(key) != value:
                        return otherwise
                return join([await self.do(step) for step in steps])
            case _:
                assert_never(work)

    async def do_or_undo(self, works: Sequence[TransactionalWork]) -> list[Reply]:
        """Execute the works of one command. If they raise an error, the buffer is left as it was before."""
        savepoint = dict(self._writes), self.written_bytes
        self._reply_bytes = 0  # Each command has its own limit.
        try:
            return [await self.do_work(work) for work in works]
        except Exception:
            self._writes, self.written_bytes = savepoint
            raise

    def _counted(self, reply: Reply) -> Reply:
        if isinstance(reply, bytes):
            self._reply_bytes += len(reply)
            _check_size(self._reply_bytes)
        return reply

    async def flush(self) -> None:
        """Pass the buffered writes to the transaction."""
        self._tx.transient_keys = [key for key, write in self._writes.items() if write.follows_put]
        for key, write in self._writes.items():
            if write.value is None:
                # The deletion of an absent key is left out, because its group might count it as a touch.
                if write.follows_put or self._stored_values.get(key, b"") is not None:
                    self._tx.delete(key)
            elif write.ttl_ms is None:
                await self._put_keeping_deadline(key, write.value)
            else:
                step = put(key, write.value, write.ttl_ms) if write.changes_value else expire(key, write.ttl_ms)
                add_write(self._tx, step[0], step[2], key)

    async def _put_keeping_deadline(self, key: bytes, value: bytes) -> None:
        """Write a value, and leave the key's deadline unchanged.

        This prefers an increment or an append, which need no read of the TTL and work on groups of every
        version.
        """
        before = await self._tx.get(key) or b""
        old, new = parse_number(before), parse_number(value)
        if old is not None and new is not None and MIN_COUNTER <= new - old <= MAX_COUNTER:
            self._tx.add(key, new - old)
        elif value.startswith(before):
            self._tx.append(key, value[len(before) :])
        else:
            await self._tx.get_entry(key)
            put_keeping_ttl(self._tx, key, value)


def _check_size(size: int) -> None:
    if size > MAX_REPLY_BYTES:
        raise CommandError(REPLY_TOO_LARGE)
