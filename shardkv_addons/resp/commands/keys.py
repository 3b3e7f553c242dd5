"""Redis's commands on whole keys. Each function parses a command's arguments and returns its work."""

from shardkv.wire.kv.ttl import NO_EXPIRY
from shardkv_addons.resp.commands.database import select
from shardkv_addons.resp.commands.numbers import supported_ttl
from shardkv_addons.resp.replies import OK, SYNTAX_ERROR, CommandError, Reply
from shardkv_addons.resp.work import (
    NO_TTL,
    MultiKeyWork,
    ReadModifyWrite,
    Step,
    ToReply,
    TransactionalWork,
    TransactionContext,
    delete,
    probe,
    put,
    was_done,
)


def inspect(arguments: list[bytes], prefix: bytes, to_reply: ToReply) -> Step:
    return probe(prefix + arguments[0], to_reply)


def del_command(arguments: list[bytes], prefix: bytes) -> TransactionalWork:
    if len(arguments) == 1:
        return delete(prefix + arguments[0])
    return MultiKeyWork([delete(prefix + key) for key in arguments], _sum)


def exists(arguments: list[bytes], prefix: bytes) -> TransactionalWork:
    if len(arguments) == 1:
        return probe(prefix + arguments[0], was_done)
    return MultiKeyWork([probe(prefix + key, was_done) for key in arguments], _sum)


def _sum(replies: list[Reply]) -> Reply:
    return sum(reply for reply in replies if isinstance(reply, int))


def rename(arguments: list[bytes], prefix: bytes, replaces: bool) -> ReadModifyWrite:
    source, target = prefix + arguments[0], prefix + arguments[1]

    async def run(tx: TransactionContext) -> Reply:
        if await tx.get(source) is None:
            raise CommandError("ERR no such key")
        is_renamed = source != target and await _copy(tx, source, target, replaces)
        if is_renamed:
            await tx.do(delete(source))
        return OK if replaces else int(is_renamed)

    return ReadModifyWrite(
        [source] if replaces else [source, target], run, reads_ttls=True, overwrites=[target]
    )


def copy(arguments: list[bytes], prefix: bytes) -> ReadModifyWrite:
    target_prefix, replaces = prefix, False
    options = iter(arguments[2:])
    for option in map(bytes.upper, options):
        if option == b"REPLACE":
            replaces = True
        elif option == b"DB" and (number := next(options, None)) is not None:
            target_prefix = select(prefix, number)
        else:
            raise CommandError(SYNTAX_ERROR)
    source, target = prefix + arguments[0], target_prefix + arguments[1]
    if source == target:
        raise CommandError("ERR source and destination objects are the same")

    async def run(tx: TransactionContext) -> Reply:
        return int(await _copy(tx, source, target, replaces))

    return ReadModifyWrite(
        [source] if replaces else [source, target],
        run,
        reads_ttls=True,
        overwrites=[target],
        only_reads=[source],
    )


async def _copy(tx: TransactionContext, source: bytes, target: bytes, replaces: bool) -> bool:
    """Copy a value with its remaining TTL. Returns whether it was copied."""
    value = await tx.get(source)
    if value is None or (not replaces and await tx.get(target) is not None):
        return False
    left_ms = await tx.left_ms(source)
    await tx.do(put(target, value, NO_EXPIRY if left_ms == NO_TTL else supported_ttl(left_ms)))
    return True
