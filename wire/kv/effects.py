"""The one definition of what a write does to a key. This module is pure.

Replicas, a transaction's write buffer and the Redis proxy all call `apply_write`. The batched paths of the
state machine do not, and `tests/state/test_write_effects.py` compares them with it. Replicas of different
releases apply the same log, so a changed effect needs a new kind of write.
"""

from shardkv.wire.kv.frames import APPEND, DELETE, EXPIRE, PUT, WITH_TTL, Status, appended, incremented
from shardkv.wire.kv.transactions import PUT_KEEP_TTL
from shardkv.wire.kv.ttl import NO_EXPIRY, unpack_ttl, unpack_with_ttl

Effect = tuple[bytes | None, int | None, int]
"""The key's new value, or None if it is absent; its new TTL, or None if its deadline stays; and the result.

The result of an incr is the new number, and that of an append is the new length. A delete or an expire yields 1
if the key existed and 0 otherwise. A put yields 0.
"""


def apply_write(kind: int, argument: bytes, before: bytes | None, max_value: int) -> Effect | Status:
    """Return the effect of a well-formed write on a key with the value `before`, or why it is impossible."""
    ttl_ms = NO_EXPIRY
    if kind == WITH_TTL:
        ttl_ms, kind, argument = unpack_with_ttl(argument)
    if kind == PUT:
        return argument, ttl_ms, 0
    if kind == DELETE:
        return None, NO_EXPIRY, int(before is not None)
    if kind == EXPIRE:
        return (None, NO_EXPIRY, 0) if before is None else (before, unpack_ttl(argument), 1)
    # The remaining kinds set a TTL only if they create the key.
    new_ttl_ms = ttl_ms if before is None else None
    if kind == PUT_KEEP_TTL:
        return argument, new_ttl_ms, 0
    after = appended(before, argument, max_value) if kind == APPEND else incremented(before, argument)
    if isinstance(after, Status):
        return after
    return after, new_ttl_ms, len(after) if kind == APPEND else int(after)
