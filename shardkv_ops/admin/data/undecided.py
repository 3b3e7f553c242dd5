"""Queries the groups' leaders for undecided two-phase commits, and lets them resolve one."""

import asyncio
from typing import NotRequired, TypedDict

from shardkv.shardctrler.shard_map import Gid, ShardId
from shardkv.wire.calls import Code
from shardkv.wire.rpc.retries import call_once
from shardkv.wire.util.bounded_json import parse_json
from shardkv_ops.admin.errors import Failed
from shardkv_ops.admin.session import Session


class Participant(TypedDict):
    """One prepared participant of a transaction. Leaders send it as JSON, and `admin tx` prints it as JSON."""

    transaction: NotRequired[str]  # `group_by_transaction` replaces this field with the next one.
    group: NotRequired[Gid]
    shard: ShardId
    part: int  # Its number among the transaction's participants, from 1.
    parts: int  # The number of those participants.
    seconds: float  # The age of the transaction.
    key: str  # Its first key, which may be shortened.
    keys: int  # The number of keys and ranges that it has locked.
    heard: dict[str, str]  # The known statuses of the other participants, by their numbers.
    why: str  # Why it still waits, or "" if the leader has found no reason yet.


class UndecidedReply(TypedDict):
    """A leader's reply to `kv.undecided` (`shardkv/server/transaction_recovery.py`)."""

    count: int  # The number of its prepared participants.
    parts: list[Participant]  # The oldest of them.
    decided: list[str]  # The names of the decisions that this request has led to, such as "COMMIT".


async def query_undecided(
    session: Session, name: str, timeout: float
) -> tuple[dict[Gid, UndecidedReply], list[Gid]]:
    """Query each leader for its undecided transactions. Each also resolves the one with `name`, if any.

    Returns the replies by group, and the groups whose leader did not reply.
    """
    overview = await session.overview(timeout)

    async def query(gid: Gid) -> UndecidedReply | None:
        leader = overview.leader(gid)
        if leader is None:
            return None
        result = await call_once(session.dialer, leader.leader, "kv.undecided", name.encode(), timeout)
        if result.code is Code.DENIED:
            raise Failed(result.text, kind="PermissionDenied")
        if result.code is not Code.OK:
            return None
        try:
            return parse_json(result.body)
        except ValueError:
            return None  # A malformed reply counts as no reply, as in `CallResult`.

    gids = sorted(overview.groups)
    results = dict(zip(gids, await asyncio.gather(*map(query, gids)), strict=True))
    replies = {gid: reply for gid, reply in results.items() if reply is not None}
    return replies, [gid for gid in gids if gid not in replies]


def group_by_transaction(replies: dict[Gid, UndecidedReply]) -> dict[str, list[Participant]]:
    """Group the waiting participants by transaction, the oldest transaction first."""
    found: dict[str, list[Participant]] = {}
    parts: list[Participant] = [
        {"group": gid, **participant} for gid, reply in replies.items() for participant in reply["parts"]
    ]
    for participant in sorted(parts, key=lambda participant: -participant["seconds"]):
        found.setdefault(participant.pop("transaction"), []).append(participant)
    return found
