"""Reads the history of the shard map, and merges the planner's steps into it."""

import heapq
from dataclasses import dataclass

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.balance.state import BALANCER_USER
from shardkv.shardctrler.codec import change_from_pb
from shardkv.shardctrler.shard_map import RETURN_REASON, summarize_change
from shardkv.wire.util.text import format_time
from shardkv_ops.admin.session import Session
from shardkv_ops.planning.client import node_history


@dataclass(frozen=True, slots=True)
class HistoryEntry:
    """A change of the map, or without `num` a step that concerns nodes. The names are the keys in JSON."""

    num: int | None
    at_ms: int | None
    by: str
    what: str
    why: str

    @property
    def when(self) -> str:
        """The time for a table. Older versions recorded none."""
        return format_time(self.at_ms) if self.at_ms else "-"


async def read_history(session: Session, last: int, timeout: float) -> list[HistoryEntry]:
    """Return the `last` newest entries, the oldest first."""
    num = (await session.controller.query(None, timeout)).num
    found: list[pb.Change] = []
    before_first = max(0, num - last)
    while before_first + len(found) < num:
        page = await session.controller.history(before_first + len(found), timeout)
        if not page:
            break
        found += page
    changes = [
        HistoryEntry(
            each.num, each.at_ms or None, _author(each), summarize_change(change_from_pb(each)), each.reason
        )
        for each in found[:last]
    ]
    steps = [
        HistoryEntry(None, each.at_ms, each.user, each.what, each.reason)
        for each in await node_history(session.controller, timeout)
    ]
    # Merging keeps the order within each list, even where a time is unknown or a clock was wrong.
    merged = list(heapq.merge(steps, changes, key=lambda entry: entry.at_ms or 0))
    return merged[-last:]


def _author(change: pb.Change) -> str:
    """The admin whose command has caused a change, which is empty if unknown, or else the cluster itself."""
    is_automatic = not change.user and change.reason not in ("", RETURN_REASON)
    return BALANCER_USER if is_automatic else change.user
