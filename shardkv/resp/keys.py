"""Redis's commands on whole keys. Each function parses a command's arguments and returns its work."""

from __future__ import annotations

from shardkv.resp.database import select
from shardkv.resp.numbers import least_ttl
from shardkv.resp.replies import OK, SYNTAX_ERROR, Answer, Refused
from shardkv.resp.steps import (
    NO_TTL,
    Inside,
    Joined,
    Meaning,
    Reading,
    Several,
    Step,
    delete,
    look,
    put,
    was_done,
)
from shardkv.wire.ttl import FOR_EVER


def inspect(arguments: list[bytes], prefix: bytes, meaning: Meaning) -> Step:
    return look(prefix + arguments[0], meaning)


def del_command(arguments: list[bytes], prefix: bytes) -> Joined:
    if len(arguments) == 1:
        return delete(prefix + arguments[0])
    return Several([delete(prefix + key) for key in arguments], _sum)


def exists(arguments: list[bytes], prefix: bytes) -> Joined:
    if len(arguments) == 1:
        return look(prefix + arguments[0], was_done)
    return Several([look(prefix + key, was_done) for key in arguments], _sum)


def _sum(answers: list[Answer]) -> Answer:
    return sum(answer for answer in answers if isinstance(answer, int))


def rename(arguments: list[bytes], prefix: bytes, replaces: bool) -> Reading:
    source, target = prefix + arguments[0], prefix + arguments[1]

    async def run(inside: Inside) -> Answer:
        if await inside.get(source) is None:
            raise Refused("ERR no such key")
        is_renamed = source != target and await _copy(inside, source, target, replaces)
        if is_renamed:
            await inside.do(delete(source))
        return OK if replaces else int(is_renamed)

    return Reading([source] if replaces else [source, target], run, reads_ttls=True)


def copy(arguments: list[bytes], prefix: bytes) -> Reading:
    target_prefix, replaces = prefix, False
    options = iter(arguments[2:])
    for option in map(bytes.upper, options):
        if option == b"REPLACE":
            replaces = True
        elif option == b"DB" and (number := next(options, None)) is not None:
            target_prefix = select(prefix, number)
        else:
            raise Refused(SYNTAX_ERROR)
    source, target = prefix + arguments[0], target_prefix + arguments[1]
    if source == target:
        raise Refused("ERR source and destination objects are the same")

    async def run(inside: Inside) -> Answer:
        return int(await _copy(inside, source, target, replaces))

    return Reading([source] if replaces else [source, target], run, reads_ttls=True)


async def _copy(inside: Inside, source: bytes, target: bytes, replaces: bool) -> bool:
    """Copy a value with its remaining TTL. Returns whether it was copied."""
    value = await inside.get(source)
    if value is None or (not replaces and await inside.get(target) is not None):
        return False
    left_ms = await inside.left_ms(source)
    await inside.do(put(target, value, FOR_EVER if left_ms == NO_TTL else least_ttl(left_ms)))
    return True
