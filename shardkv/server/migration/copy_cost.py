"""Estimates how much copying a write frame adds to the migration of a shard.

The copy sends the whole current value of each key that a write names. So a tiny append to a large value is as
costly as that value. A cost is in bytes, and includes a fixed part for the CPU time of each item.
"""

from collections.abc import Iterator, Sequence
from itertools import islice

from shardkv.raft import STAMP, Replica
from shardkv.state import commands, layout
from shardkv.state.machine import ShardMachine
from shardkv.state.ownership import ShardDescriptor
from shardkv.state.writes import DELETE_PAGE_BYTES, DELETE_PAGE_KEYS
from shardkv.storage.engine import Engine
from shardkv.wire.kv import frames, transactions
from shardkv.wire.kv.frames import DELETE, DELETE_RANGE, PUT, WITH_TTL, MalformedFrame, Section

ITEM_BYTES = 128  # The fixed cost of an item. A chunk is full with as many items as it has room for these.
# These writes replace the value, so its present size does not matter.
REPLACING_KINDS = frozenset((PUT, WITH_TTL, DELETE, transactions.PUT_KEEP_TTL))
# These writes are free, because a delay would lose a lock, or keep the keys of a transaction locked.
FREE_KINDS = frozenset((frames.RENEW, frames.RELEASE, frames.SETTLE, frames.ABANDON))

CLAIM_RENEWAL = -1  # This replaces the kind of a write that is free if its key exists.

Write = tuple[int, bytes, bytes]  # The kind, the key and the argument.


def writes_of(frame: bytes) -> list[Write]:
    """The writes of a well-formed frame that are not free, including those inside its transactions."""
    return [write for section in frames.unpack_sections(frame) for write in _writes_in(section)]


def _writes_in(section: Section) -> Iterator[Write]:
    for kind, key, argument in zip(section.kinds, section.keys, section.values, strict=True):
        if kind in transactions.KINDS_WITH_BODY:
            yield from _writes_of_transaction(kind, argument)
        elif kind not in FREE_KINDS:
            yield kind, key, argument


def _writes_of_transaction(kind: int, argument: bytes) -> Sequence[Write]:
    try:
        body = transactions.unpack(transactions.packed_body_of(kind, argument))
    except MalformedFrame:
        return ()  # It changes nothing when it is applied.
    return [(CLAIM_RENEWAL, key, b"") for _, key, _ in body.writes] if _may_renew_claims(body) else body.writes


def _may_renew_claims(body: transactions.Body) -> bool:
    """Whether a transaction looks like a queue's renewal, which puts an empty claim for each expected stamp."""
    puts_claims = all(
        kind == WITH_TTL and transactions.without_ttl(kind, argument) == (PUT, b"")
        for kind, _, argument in body.writes
    )
    return puts_claims and len(body.writes) <= len(body.expected)


def cost_of(writes: Sequence[Write], descriptor: ShardDescriptor, engine: Engine) -> int:
    """The cost of those writes that go to this shard. It may read the engine."""
    costs: dict[bytes, int] = {}  # A key that is written repeatedly is copied once.
    for kind, key, argument in writes:
        if not descriptor.contains(key):
            continue
        item_bytes = ITEM_BYTES + len(key)
        if kind == DELETE_RANGE:
            costs[key] = item_bytes * max(1, _count_deleted(key, argument, descriptor, engine))
        elif kind == CLAIM_RENEWAL:
            if engine.get(layout.data_key(key)) is None:
                costs[key] = item_bytes
        elif kind in REPLACING_KINDS:
            costs[key] = item_bytes + len(argument)
        elif key in costs:
            costs[key] += len(argument)
        else:
            costs[key] = item_bytes + len(engine.get(layout.data_key(key)) or b"") + len(argument)
    session_bytes = ITEM_BYTES if costs else 0  # The writer's session entry changes too.
    return sum(costs.values()) + session_bytes


def _count_deleted(start: bytes, argument: bytes, descriptor: ShardDescriptor, engine: Engine) -> int:
    """About how many keys one page of a range deletion would remove now."""
    try:
        end, limit, _ = frames.unpack_range(argument)
    except MalformedFrame:
        return 0
    stop = min(filter(None, (end, descriptor.end)), default=b"")
    if stop and stop <= start:
        return 0
    count = size = 0
    max_keys = min(limit or DELETE_PAGE_KEYS, DELETE_PAGE_KEYS)
    for _, stored in islice(engine.scan(*layout.data_range(start, stop)), max_keys):
        count += 1
        size += len(stored)
        if size >= DELETE_PAGE_BYTES:
            break
    return count


def cost_in_flight(replica: Replica, machine: ShardMachine, descriptor: ShardDescriptor) -> int:
    """The cost of the writes that are in this replica's log, but not applied yet."""
    writes: list[Write] = []
    for data in replica.unapplied_commands():
        if data[STAMP.size] == commands.FRAME:
            frame, _, _ = commands.unpack_frame(data, STAMP.size)
            writes += writes_of(frame)
    return cost_of(writes, descriptor, machine.engine)
