"""MULTI and EXEC: the commands that a client queues, and the transaction that executes them.

If all commands are blind writes, such as a rate limiter's INCR and EXPIRE, the transaction is normally
committed without reading (`ProxyClerk.commit_blind`), and so does not conflict with others. Otherwise the
transaction is optimistic: it reads first, and runs again if something has changed since.

**Deduplication.** A client that loses its connection sends a transaction again, although it may have been done.
If one of its commands is `ECHO once:ID`, the id is an idempotency key: the transaction also stores its replies
under it. A retry gets these replies again, and does nothing else. In Redis itself, the ECHO has no effect.
A second key has a digest of the commands, so that another transaction with the same id is refused. Proxies of
0.17 neither write nor read that key, and send the whole value of the first one as the reply.
"""

from collections.abc import Awaitable, Callable, Container, Iterator
from hashlib import blake2b

from shardkv import CounterOverflow, NotANumber, ShardKVError, ValueTooLarge
from shardkv.client.low_level.expectations import Expected
from shardkv.wire.util.text import format_mib
from shardkv_addons.resp.clerk import ProxyClerk
from shardkv_addons.resp.commands.expiration import current_time
from shardkv_addons.resp.commands.keyspace import INTERNAL_PREFIX, RangeWork
from shardkv_addons.resp.commands.unsupported import wrong_argument_count
from shardkv_addons.resp.dispatch import work_of
from shardkv_addons.resp.parser import Command
from shardkv_addons.resp.replies import (
    NULL_ARRAYS,
    OK,
    PONG,
    QUEUED,
    CommandError,
    Encoded,
    Reply,
    encode,
    error_reply,
)
from shardkv_addons.resp.transaction import Footprint, footprint_of
from shardkv_addons.resp.work import (
    MultiKeyWork,
    ReadModifyWrite,
    TransactionalWork,
    TransactionContext,
    get,
    put,
)

MAX_QUEUE_BYTES = 64 << 20
STRING_OVERHEAD_BYTES = 128  # The approximate memory that a queued argument takes beside its content.
TOO_MANY = (
    f"ERR the queued commands take more than {format_mib(MAX_QUEUE_BYTES)}: use pipeline(transaction=False)"
)
KEPT_WORK_BYTES = 8 << 10  # Only the commands within this size keep their works, which take further memory.
TIMESTAMP_WORDS = frozenset((b"EXAT", b"PXAT", b"EXPIREAT", b"PEXPIREAT"))
IDEMPOTENCY_PREFIX = b"once:"
IDEMPOTENCY_TTL_MS = 600_000  # The replies are stored for this long. Clients retry for at most a minute.
ABORTING_ERRORS = (CommandError, NotANumber, CounterOverflow, ValueTooLarge)  # They make EXEC reply EXECABORT.
DIGEST_SUFFIX = b"\0digest"  # As a suffix, it keeps the digest in the shard of the replies.
REUSED_ID = "ERR this once: id belongs to a transaction with other commands: give each one its own id"
# The position at which the options of a command begin. Their case does not matter.
FIRST_OPTIONS = {
    b"GETEX": 2,
    **dict.fromkeys((b"SET", b"COPY", b"EXPIRE", b"PEXPIRE", b"EXPIREAT", b"PEXPIREAT"), 3),
}


class MultiQueue:
    """The commands of one client between MULTI and EXEC."""

    def __init__(self, excluded: Container[bytes]) -> None:
        """`excluded` has the commands that concern the connection, and so cannot be part of a transaction."""
        self._excluded = excluded
        self._commands: list[tuple[Command, bytes]] = []  # Each has the prefix of its database.
        self._first_works: list[TransactionalWork] = []  # Those of the first commands need not be built again.
        self.size = 0  # The approximate memory of the queued commands, in bytes.
        self._idempotency_key = b""
        self._has_failed = False

    def add(self, command: Command, prefix: bytes) -> Reply:
        """Queue a command. Raises CommandError or ShardKVError, after which EXEC does nothing."""
        try:
            self.size += sum(map(len, command)) + STRING_OVERHEAD_BYTES * len(command)
            if self.size > MAX_QUEUE_BYTES:
                raise CommandError(TOO_MANY)
            work = self._work_of(command, prefix)
            if len(self._first_works) == len(self._commands) and self._may_keep_work(command):
                self._first_works.append(work)
            self._commands.append((command, prefix))
        except CommandError, ShardKVError:
            self.fail()
            raise
        return QUEUED

    def _may_keep_work(self, command: Command) -> bool:
        """A work converts a timestamp such as PXAT to a TTL, so it must be built again at EXEC."""
        return self.size <= KEPT_WORK_BYTES and TIMESTAMP_WORDS.isdisjoint(map(bytes.upper, command))

    def _works(self) -> list[TransactionalWork]:
        others = self._commands[len(self._first_works) :]
        return self._first_works + [self._work_of(*queued) for queued in others]

    def fail(self) -> None:
        """Record that a command was rejected, so that EXEC will do nothing."""
        self._has_failed = True
        self._commands.clear()
        self._first_works.clear()
        self.size = min(self.size, MAX_QUEUE_BYTES)

    def _work_of(self, command: Command, prefix: bytes) -> TransactionalWork:
        match command[0].upper(), command[1:]:
            case b"PING", []:
                return constant_reply(PONG)
            case ((b"PING" | b"ECHO"), [text]):
                if text.startswith(IDEMPOTENCY_PREFIX):
                    self._idempotency_key = prefix + INTERNAL_PREFIX + text
                return constant_reply(text)
            case b"UNWATCH", []:
                return constant_reply(OK)
            case b"TIME", []:
                return MultiKeyWork((), lambda replies: current_time())
            case ((b"PING" | b"ECHO" | b"UNWATCH" | b"TIME"), _):
                raise wrong_argument_count(command[0])
        name = command[0].upper()
        if name in self._excluded or isinstance(work := work_of(command, prefix), RangeWork):
            raise CommandError(f"ERR {name.decode()} cannot be a part of a transaction")
        return work

    def commands(self) -> Iterator[Command]:
        return (command for command, _ in self._commands)

    def keys(self) -> set[bytes]:
        """The keys of the queued commands. Raises CommandError."""
        return footprint_of(self._works()).keys

    def written_keys(self) -> set[bytes]:
        """The keys that the queued commands may write. Raises CommandError."""
        return footprint_of(self._works()).written

    async def execute(self, clerk: ProxyClerk, watched: Expected | None, version: int) -> Reply:
        """Return the replies of all commands, or a null array if a watched key has changed.

        `watched` is None if that is known already. Raises CommandError or ShardKVError.
        """
        if self._has_failed:
            raise CommandError("EXECABORT Transaction discarded because of previous errors.")
        if watched is None:
            return await self._reply_after_change(clerk, version)
        try:
            works = self._works()
            replies = await clerk.atomically(
                [self._deduplicated(works, version)] if self._idempotency_key else works, watched
            )
        except ABORTING_ERRORS as error:
            raise _aborted(error) from None
        if replies is None:
            return await self._reply_after_change(clerk, version)
        return replies[0] if self._idempotency_key else replies

    def as_work(self, version: int) -> ReadModifyWrite:
        """The work of EXEC without watched keys, for a transaction that has further commands."""
        works = self._works()
        if self._idempotency_key:
            works = [self._deduplicated(works, version)]

        async def run(tx: TransactionContext) -> Reply:
            try:
                replies = [await tx.do_work(work) for work in works]
            except ABORTING_ERRORS as error:
                raise _aborted(error) from None
            return replies[0] if self._idempotency_key else replies

        return _wrapping(footprint_of(works), run)

    async def _reply_after_change(self, clerk: ProxyClerk, version: int) -> Reply:
        """The reply if a watched key has changed. An earlier attempt of this transaction may have done that."""
        key = self._idempotency_key
        stored = await clerk.get(key, timeout=clerk.time_left()) if key else None
        if stored is None:
            return NULL_ARRAYS[version]
        self._check_digest(await clerk.get(key + DIGEST_SUFFIX, timeout=clerk.time_left()))
        return _stored_replies(stored, version)

    def _digest(self) -> bytes:
        """A digest of the queued commands and their databases."""
        digest = blake2b(digest_size=16)
        for command, prefix in self._commands:
            name = command[0].upper()
            options = FIRST_OPTIONS.get(name, len(command))
            digest.update(encode([prefix, name, *command[1:options], *map(bytes.upper, command[options:])], 2))
        return digest.digest()

    def _check_digest(self, stored: bytes | None) -> None:
        """Raises CommandError if the id was used for other commands. An id of 0.17 has no digest."""
        if stored is not None and stored != self._digest():
            raise CommandError(REUSED_ID)

    def _deduplicated(self, works: list[TransactionalWork], version: int) -> ReadModifyWrite:
        """Wrap the works so that they run only if the idempotency key has no stored replies."""
        idempotency_key, digest_key = self._idempotency_key, self._idempotency_key + DIGEST_SUFFIX

        async def run(tx: TransactionContext) -> Reply:
            stored = await tx.get(idempotency_key)
            if stored is not None:
                self._check_digest(await tx.get(digest_key))
                return _stored_replies(stored, version)
            replies: list[Reply] = [await tx.do_work(work) for work in works]
            await tx.do(put(idempotency_key, bytes([version]) + encode(replies, version), IDEMPOTENCY_TTL_MS))
            await tx.do(put(digest_key, self._digest(), IDEMPOTENCY_TTL_MS))
            return replies

        own_steps = get(idempotency_key), put(idempotency_key, b""), put(digest_key, b"")
        return _wrapping(footprint_of([*own_steps, *works]), run)


def _wrapping(footprint: Footprint, run: Callable[[TransactionContext], Awaitable[Reply]]) -> ReadModifyWrite:
    """A work that executes other works, which have this footprint."""
    return ReadModifyWrite(
        list(footprint.reads),
        run,
        reads_ttls=any(footprint.reads.values()),
        overwrites=sorted(footprint.keys - footprint.reads.keys()),
        only_reads=footprint.keys - footprint.written,
    )


def _aborted(error: CommandError | ShardKVError) -> CommandError:
    reason = error.reply if isinstance(error, CommandError) else error_reply(error, True)
    return CommandError(f"EXECABORT nothing was done: {reason.text.removeprefix('ERR ')}")


def _stored_replies(stored: bytes, version: int) -> Encoded:
    """The replies in the value of an idempotency key. Raises CommandError."""
    if stored[0] != version:
        raise CommandError(f"ERR this was done, and its reply is in version {stored[0]} of the protocol")
    return Encoded(stored[1:])


def constant_reply(reply: Reply) -> MultiKeyWork:
    return MultiKeyWork((), lambda replies: reply)
