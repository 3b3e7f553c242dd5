"""How replicas of release 0.5 compute the writes of a transaction. Newer replicas must agree, so never edit it.

Each function returns (status, key, changes, TTLs, results).
"""

from shardkv.wire.kv.frames import APPEND, DELETE, EXPIRE, INCR, PUT, WITH_TTL, Status, appended, incremented
from shardkv.wire.kv.transactions import PUT_KEEP_TTL
from shardkv.wire.kv.ttl import NO_EXPIRY, unpack_ttl, unpack_with_ttl

READ_MODIFY_WRITE = frozenset((APPEND, INCR))
KEEP_TTL = READ_MODIFY_WRITE | {PUT_KEEP_TTL}


def evaluate_basic_writes(writes, get, max_value):
    changes = {}
    for kind, key, value in writes:
        if kind == PUT:
            changes[key] = value
        elif kind == DELETE:
            changes[key] = None
        else:
            before = changes[key] if key in changes else get(key)
            after = appended(before, value, max_value) if kind == APPEND else incremented(before, value)
            if isinstance(after, Status):
                return after, key, {}, {}, []
            changes[key] = after
    return Status.OK, b"", changes, {}, []


def evaluate_full_writes(writes, get, max_value):
    changes, ttls_ms, results = {}, {}, []
    for kind, key, value in writes:
        ttl_ms, number = NO_EXPIRY, 0
        if kind == WITH_TTL:
            ttl_ms, kind, value = unpack_with_ttl(value)
        after = before = changes[key] if key in changes else get(key)
        if kind in (PUT, PUT_KEEP_TTL):
            after = value
        elif kind == DELETE:
            after, number = None, before is not None
        elif kind == EXPIRE:
            ttl_ms, number = unpack_ttl(value), before is not None
        elif kind == APPEND:
            after = appended(before, value, max_value)
        else:
            after = incremented(before, value)
        if isinstance(after, Status):
            return after, key, {}, {}, []
        if kind in READ_MODIFY_WRITE:
            number = int(after) if kind == INCR else len(after)
        if kind not in KEEP_TTL or before is None:
            ttls_ms[key] = ttl_ms if after is not None else NO_EXPIRY
        changes[key] = after
        results.append(number)
    return Status.OK, b"", changes, ttls_ms, results
