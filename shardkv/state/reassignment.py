"""A group's part in a reassignment, with which an operator ends a disagreement between the groups. Pure.

The controllers first *halt* all descriptors that have or expect any of the keys. A halted descriptor keeps its
state, so what they have found stays true. Their change of the map then lists new shards for those keys. Each
lies within one complete copy at its owner, or begins empty. Every group drops all else that it has of the keys,
including queued events. `shardctrler/recovery/reassignment.py` has the safety argument.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence

from shardkv.shardctrler.shard_map import Change, Shard, ShardId
from shardkv.state.ownership import (
    START,
    DropJournal,
    DropShard,
    Effect,
    Event,
    InheritSessions,
    Ownership,
    QueuedEvent,
    ShardDescriptor,
    SplitParticipants,
    State,
)
from shardkv.state.projection import Projection
from shardkv.wire.kv.key_ranges import NO_KEYS, KeyRanges


def halt(ownership: Ownership, shards: Iterable[ShardId], num: int) -> bool:
    """Halt these shards for the reassignment in configuration `num`. Returns False if that is in the past."""
    if num <= ownership.config_num:
        return False
    for shard in Projection(ownership).extents.keys() & set(shards):
        ownership.descriptors[shard].halted_for = num
        ownership.changed.add(shard)
    return True


def busy_shards(ownership: Ownership) -> set[ShardId]:
    """The shards that are part of a restore or a session copy. These must end before a reassignment."""
    busy = set()
    for descriptor in ownership.descriptors.values():
        if descriptor.restore_lock is not None:
            busy.add(descriptor.shard)
        if descriptor.session_source:
            busy |= {descriptor.shard, descriptor.session_source}
    return busy


def concerns(ownership: Ownership, change: Change) -> bool:
    """Whether the change reassigns keys to this group, or keys that it has or expects."""
    shards = change.reassigned_shards
    return any(shard.holder == ownership.gid for shard in shards) or bool(_affected(ownership, shards))


def reassign(ownership: Ownership, change: Change) -> tuple[list[Effect], list[ShardDescriptor]]:
    """Apply a reassignment. Returns its effects, and the gained shards, which still need base versions."""
    shards = change.reassigned_shards
    own = [shard for shard in shards if shard.holder == ownership.gid]
    affected, busy = _affected(ownership, shards), busy_shards(ownership)
    keys = KeyRanges.of((shard.start, shard.end) for shard in shards)
    is_halted = all(each.halted_for == change.num and each.shard not in busy for each in affected)
    is_covered = all(keys.covers(each.start, each.end) for each in affected if each.is_complete)
    if not (is_halted and is_covered):
        _await_next_reassignment(ownership, affected, own, change.num)
        return [], []
    effects: list[Effect] = []
    starts = [shard.start for shard in shards]
    for descriptor in affected:
        if descriptor.is_complete:
            first = bisect_right(starts, descriptor.start) - 1
            after_last = bisect_left(starts, descriptor.end) if descriptor.end else len(shards)
            effects += _divide_copy(ownership, descriptor, shards[first:after_last])
        elif descriptor.state is State.PULLING:
            effects.append(DropShard(descriptor.shard, descriptor.start, descriptor.end))
    ownership.load_former(change.reassigned)
    known = ownership.descriptors.keys() & set(change.reassigned)
    for shard in known.union(each.shard for each in affected):
        _clear(ownership.for_update(shard), change.num)
    return effects, [_serve(ownership, shard) for shard in own]


def _affected(ownership: Ownership, shards: Sequence[Shard]) -> list[ShardDescriptor]:
    keys = KeyRanges.of((shard.start, shard.end) for shard in shards)
    extents = Projection(ownership).extents
    return [ownership.descriptors[shard] for shard in sorted(extents) if keys.overlaps(*extents[shard])]


def _await_next_reassignment(
    ownership: Ownership, affected: Sequence[ShardDescriptor], own: Sequence[Shard], num: int
) -> None:
    """Keep all copies, because they are not those that the operator has decided on.

    This happens if the group was recovered after the halt, or did not reply to the controllers.
    """
    for shard in own:
        ownership.for_update(shard.id).queue.append(QueuedEvent(Event.CREATED, num, shard.start, shard.end))
    halt(ownership, [*(each.shard for each in affected), *(shard.id for shard in own)], num)


def _divide_copy(ownership: Ownership, copy: ShardDescriptor, shards: Sequence[Shard]) -> list[Effect]:
    """Cut a complete copy at the boundaries of the new `shards`, and drop the pieces that are not ours."""
    effects: list[Effect] = [DropJournal(copy.shard)]
    first, *others = shards
    end = copy.end
    for shard in reversed(others):  # As in a split, each step takes the upper keys off the copy.
        ownership.for_update(shard.id)
        effects.append(SplitParticipants(copy.shard, shard.id, shard.start))
        if shard.holder == ownership.gid:
            effects.append(InheritSessions(shard.id, copy.shard))
        else:
            effects.append(DropShard(shard.id, shard.start, end))
        end = shard.start
    if first.holder != ownership.gid:  # Otherwise it has the copy's id, and so its sessions and participants.
        effects.append(DropShard(copy.shard, copy.start, end))
    return effects


def _clear(descriptor: ShardDescriptor, num: int) -> None:
    descriptor.state = State.ABSENT
    descriptor.start = descriptor.end = b""
    descriptor.peer = None
    descriptor.queue = []
    descriptor.cursor = START
    descriptor.skipped_keys = NO_KEYS
    descriptor.attempt = descriptor.journal_length = descriptor.halted_for = 0
    descriptor.foreign_change = num


def _serve(ownership: Ownership, shard: Shard) -> ShardDescriptor:
    descriptor = ownership.for_update(shard.id)
    descriptor.state = State.SERVING
    descriptor.start, descriptor.end = shard.start, shard.end
    descriptor.epoch = descriptor.served_epoch = shard.epoch
    descriptor.grace_until_ms = ownership.grace_until_ms
    return descriptor
