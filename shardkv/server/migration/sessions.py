"""Adjusts the dates of the session entries in the chunks of a shard migration.

A session entry expires by the time of the group that has it (`wire/sessions.py`), and the times of two groups
may be hours apart. So an entry must arrive with at least the lifetime that it had left. It does not get a whole
new one, or it would never expire in a shard that keeps moving.

Dates are only raised, which is always safe. That happens before a chunk enters the target's log, so replicas of
every release store the same.
"""

from collections.abc import Callable

from shardkv import shardkv_pb2 as pb
from shardkv.server.migration.shard_copy import Chunk
from shardkv.state import layout
from shardkv.state.codec import Items, items_of, put_items
from shardkv.wire.sessions import SessionClock, used_ms_of, with_used_ms


def date_kept_sessions(items: Items, clock: SessionClock) -> None:
    """At the source: write into the entries' dates for how long a jump of its time has postponed expiry."""
    if clock.now_ms < clock.keep_until_ms:
        _raise_dates(items, lambda used_ms: clock.keep_until_ms - clock.ttl_ms)


def with_target_dates(chunk: Chunk, now_ms: int) -> pb.PullReply:
    """At the target: a message with the chunk's items, in which session entries have the same age as at the
    source. A target whose time is behind needs no new dates, because it adopts the source's time.
    """
    ahead_ms = now_ms - chunk.reply.clock_ms
    first, _ = layout.ALL_SESSIONS
    has_only_data = max(chunk.keys, default=b"") < first  # Most chunks do, and need not be packed again.
    if ahead_ms <= 0 or has_only_data:
        return chunk.reply
    items = items_of(chunk.reply)
    _raise_dates(items, lambda used_ms: min(used_ms + ahead_ms, now_ms))
    dated = pb.PullReply()
    put_items(dated, items)  # This keeps the items in their order, by which the chunk lists their TTLs.
    return dated


def _raise_dates(items: Items, new_date: Callable[[int], int]) -> None:
    first, end = layout.ALL_SESSIONS
    for item, stored in items.items():
        if first <= item < end and stored is not None:
            used_ms = used_ms_of(stored)
            items[item] = with_used_ms(stored, max(used_ms, new_date(used_ms)))
