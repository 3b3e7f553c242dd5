"""The bytes that servers store for the parts of a two-phase commit, and whether a transaction is within limits.

A prepared part holds the new value of each of its keys, and the participant list with the first and the last
key of every part. So it can be far larger than its request: an `expire` holds the whole stored value. A server
rejects a part that is too large as it does a value that is, and treats a shard that is full as locked, even if
the transaction's own parts have filled it. This module predicts both. It does no I/O.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence

from shardkv.client.errors import TransactionTooLarge, ValueTooLarge
from shardkv.shardctrler.shard_map import quote_key
from shardkv.wire.kv.frames import APPEND, EXPIRE, Limits
from shardkv.wire.kv.transactions import (
    MAX_PART_KEYS,
    MAX_PARTICIPANT_BYTES,
    MAX_PARTS,
    MAX_SHARD_BYTES,
    PARTICIPANT_OVERHEAD_BYTES,
    Body,
    without_ttl,
)

ValueSizes = Mapping[bytes, int]  # The lengths of stored values. A key that is missing counts as empty.

# A part that is filled up to this size has room for the participant list.
PART_FILL_BYTES = MAX_PARTICIPANT_BYTES * 7 // 8
# A transaction that two-phase commit cannot hold is sent as one operation up to this size. Servers that allow
# its values accept such an operation, because their limit for a frame is four times that for a value.
MAX_UNSPLIT_BYTES = 20 << 20


class PartsTooLarge(TransactionTooLarge, ValueTooLarge, kind="PartsTooLarge"):
    """The servers cannot hold the transaction's parts. It had no effect.

    The servers themselves reject such a part as they do a large value, so programs may catch either base class.
    """


def keys_of_kept_values(body: Body) -> list[bytes]:
    """Return the keys whose new values contain their stored ones, which the clerk does not know."""
    written = dict.fromkeys(key for _, key, _ in body.writes)
    replaced = {key for kind, key, _ in body.writes if kind not in (APPEND, EXPIRE)}
    return [key for key in written if key not in replaced]


def kept_bytes(body: Body, value_sizes: ValueSizes) -> int:
    """Return the bytes of stored values that a part holds in addition to its request."""
    return sum(value_sizes.get(key, 0) for key in keys_of_kept_values(body))


def held_bytes(body: Body, value_sizes: ValueSizes) -> dict[bytes, int]:
    """Return a lower bound of what a prepared part holds for each key: the key and its new value."""
    lengths = {key: value_sizes.get(key, 0) for key in keys_of_kept_values(body)}
    for kind, key, argument in body.writes:
        if kind == APPEND:
            lengths[key] = lengths.get(key, 0) + len(argument)
        elif kind != EXPIRE:
            _, value = without_ttl(kind, argument)
            lengths[key] = len(value)
    return {key: len(key) + lengths.get(key, 0) for key in body.keys}


def fits_one_operation(body: Body, max_bytes: int) -> bool:
    """Return whether to send a transaction as one operation, if one group serves all its keys.

    One above `max_bytes`, the limit for a value, would make a large log entry. So it is sent in one piece
    only if it has a value that no part could hold.
    """
    if body.count > MAX_PART_KEYS:
        return False
    size = body.size
    if size <= max_bytes:
        return True
    if not PART_FILL_BYTES < size <= MAX_UNSPLIT_BYTES:
        return False
    # The participant list repeats the key of a value that has a part to itself, as its start and its end.
    largest_part = max((held + 2 * len(key) + 1 for key, held in held_bytes(body, {}).items()), default=0)
    return PARTICIPANT_OVERHEAD_BYTES + largest_part > MAX_PARTICIPANT_BYTES


def find_excess(
    pieces: Sequence[Body],
    list_bytes: int,
    value_sizes: ValueSizes,
    max_bytes: int,
    shard_of: Callable[[bytes], int],
) -> str | None:
    """Return why the servers can never prepare all these parts, or None if they may.

    `list_bytes` is the size of the keys in the participant list, and `max_bytes` the limit for a value.
    """
    if len(pieces) > MAX_PARTS:
        return (
            f"the transaction needs {len(pieces)} parts: it may have at most {MAX_PARTS}, each with "
            f"{MAX_PART_KEYS} reads and writes of one group"
        )
    fixed_bytes = PARTICIPANT_OVERHEAD_BYTES + list_bytes
    total_bytes = sum(fixed_bytes + piece.size for piece in pieces) + sum(value_sizes.values())
    if total_bytes <= MAX_PARTICIPANT_BYTES:  # Nearly all transactions are below every limit.
        return None
    max_frame_bytes = max(Limits().frame_bytes, 4 * max_bytes)
    by_shard = Counter[int]()
    for piece in pieces:
        held = held_bytes(piece, value_sizes)
        for size, limit in (sum(held.values()), MAX_PARTICIPANT_BYTES), (piece.size, max_frame_bytes):
            if fixed_bytes + size > limit:
                return (
                    f"the transaction's part with the key {quote_key(piece.primary_key)} has {size} bytes of "
                    f"keys and values, and {fixed_bytes} of overhead: it may have at most {limit}"
                )
        added: dict[int, int] = {}
        for key, size in held.items():
            shard = shard_of(key)
            if by_shard[shard] > MAX_SHARD_BYTES:  # A shard accepts the part that takes it over its limit.
                return (
                    f"the transaction has over {MAX_SHARD_BYTES} bytes in the shard of the key "
                    f"{quote_key(key)}, including the stored values that it expires or appends to: divide it"
                )
            added[shard] = added.get(shard, fixed_bytes) + size
        by_shard.update(added)
    return None
