"""Adjusts the TTLs in the chunks of a shard migration.

Each group counts time on its own, so a key migrates with the time that it has left. From level 3 on, both
groups deduct the time that they can measure, and only the network's share of a chunk's delay is added to a TTL.
Locks are exempt: they keep their full time, so that their holders can find the new owner.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

from shardkv import shardkv_pb2 as pb
from shardkv.state import layout
from shardkv.state.codec import Items
from shardkv.state.expiry import Expiry
from shardkv.state.txn.participant import Participant
from shardkv.wire.kv.features import Feature
from shardkv.wire.kv.ttl import COARSE_MIN_MS


def round_up_prepared(items: Items, expiry: Expiry, target_level: int) -> None:
    """At the source: round up the short TTLs in prepared transactions, which would stop a replica of 0.3."""
    if not expiry.is_exact or target_level >= Feature.EXACT_DEADLINES.level:
        return
    first, end = layout.ALL_PARTICIPANTS
    for item, stored in items.items():
        if first <= item < end and stored is not None:
            participant = Participant.decode(*layout.parse_participant_key(item)[1:], stored)
            ttls_ms = {key: max(ms, COARSE_MIN_MS) if ms > 0 else ms for key, ms in participant.ttls_ms.items()}
            if ttls_ms != participant.ttls_ms:
                items[item] = replace(participant, ttls_ms=ttls_ms).encode()


def add_ttls(reply: pb.PullReply, entries: Iterable[bytes | None], expiry: Expiry, target_level: int) -> None:
    """At the source: add the remaining time and the fencing token of each item, given by its expiry entry."""
    left_ms, tokens = expiry.remaining_and_tokens(entries)
    if expiry.is_exact and expiry.uncounted_ms is not None:
        min_ms = 1 if target_level >= Feature.EXACT_DEADLINES.level else COARSE_MIN_MS
        left_ms = _deduct(left_ms, tokens, int(expiry.uncounted_ms()), min_ms)
    reply.left_ms.extend(left_ms)
    reply.fences.extend(tokens)


def remaining_ttls(reply: pb.PullReply, expiry: Expiry, waited_seconds: float) -> Sequence[int]:
    """At the target: the remaining time of each item, `waited_seconds` after the reply arrived."""
    waited_ms = int(waited_seconds * 1000)
    if not (expiry.is_exact and waited_ms and reply.left_ms):
        return reply.left_ms
    return _deduct(reply.left_ms, reply.fences or [0] * len(reply.left_ms), waited_ms, 1)


def _deduct(left_ms: Sequence[int], tokens: Sequence[int], elapsed_ms: int, min_ms: int) -> list[int]:
    """Deduct `elapsed_ms` from each remaining time, except for locks. A time of 0 means no TTL."""
    return [
        max(left - elapsed_ms, min_ms) if left and not token else left
        for left, token in zip(left_ms, tokens, strict=True)
    ]
