"""Queries the groups' leaders for undecided two-phase commits, and lets them resolve one."""

from __future__ import annotations

import asyncio
from typing import Any

from shardkv.admin.errors import Failed
from shardkv.admin.session import Session
from shardkv.shardctrler.shard_map import Gid
from shardkv.wire.calls import Code
from shardkv.wire.rpc.retries import call_once
from shardkv.wire.util.bounded_json import parse_json

# One prepared participant of a transaction, as a leader reports it in JSON.
Participant = dict[str, Any]


async def query_undecided(
    session: Session, name: str, timeout: float
) -> tuple[dict[Gid, dict[str, Any]], list[Gid]]:
    """Query each leader for its undecided transactions. Each also resolves the one with `name`, if any.

    Returns the replies by group, and the groups whose leader did not reply.
    """
    overview = await session.overview(timeout)

    async def query(gid: Gid) -> dict[str, Any] | None:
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


def group_by_transaction(replies: dict[Gid, dict[str, Any]]) -> dict[str, list[Participant]]:
    """Group the waiting participants by transaction, the oldest transaction first."""
    found: dict[str, list[Participant]] = {}
    parts = [{"group": gid, **participant} for gid, reply in replies.items() for participant in reply["parts"]]
    for participant in sorted(parts, key=lambda participant: -participant["seconds"]):
        found.setdefault(participant.pop("transaction"), []).append(participant)
    return found
