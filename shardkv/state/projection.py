"""Follows a group's shards to the ends of their queues, without changing them. Pure.

The map assigns shards to a group by events that may still wait in the descriptors' queues (`ownership.py`). The
result of replaying them is what the map has assigned to the group, as of the last configuration that the group
has learned, and each migration on the way there.
"""

from collections.abc import Sequence

from shardkv.shardctrler.recovery.rebuild import PendingMigration
from shardkv.shardctrler.shard_map import Group, Move, ShardId
from shardkv.state.ownership import GAINS, Event, Ownership, QueuedEvent, ShardDescriptor, State
from shardkv.wire.status import Span

ShardSpan = tuple[bytes, bytes, int]  # A shard's start, end and epoch.


class Projection:
    """The future of a group's shards, if all queued events fire."""

    def __init__(self, ownership: Ownership, addresses: Sequence[str] = ()) -> None:
        self._group = Group(ownership.gid, tuple(addresses), ownership.joins[1])
        self.assigned: dict[ShardId, ShardSpan] = {}
        self.incoming: list[PendingMigration] = []
        self.outgoing: list[PendingMigration] = []
        # All keys that each shard has on the way. They are one range, because a shard's start never changes.
        self.extents: dict[ShardId, Span] = {}
        # The shards with an event that can never fire: the group is to gain a shard that it has, or to change
        # one that it lacks. Only a recovered group has any, if a rebuilt map lacks changes that it has lost.
        self.stuck: set[ShardId] = set()
        for descriptor in ownership.descriptors.values():
            if descriptor.state is not State.ABSENT:
                self._add_present_state(descriptor)
        self._add_queued_events(ownership)

    def _add_present_state(self, descriptor: ShardDescriptor) -> None:
        shard, state, peer = descriptor.shard, descriptor.state, descriptor.peer
        self._assign(shard, descriptor.start, descriptor.end, descriptor.epoch)
        if state is State.PULLING:
            self._add_incoming(shard, peer)
        elif state is not State.SERVING:
            self._add_outgoing(shard, descriptor.epoch, peer, is_frozen=state is State.FROZEN)

    def _add_queued_events(self, ownership: Ownership) -> None:
        queues = {each.shard: list(each.queue) for each in ownership.descriptors.values() if each.queue}
        while True:
            ready = [shard for shard, queue in queues.items() if queue and _is_next(shard, queue[0], queues)]
            if not ready:
                return
            for shard in ready:
                event = queues[shard].pop(0)
                if self._has_shards_for(shard, event):
                    self._apply(shard, event)
                else:
                    self.stuck.add(shard)
                if event.event in (Event.SPLIT, Event.MERGE):
                    queues[event.other].pop(0)  # This is the partner's half of the same event.

    def _has_shards_for(self, shard: ShardId, event: QueuedEvent) -> bool:
        """Whether the group will have the shards that the event changes."""
        if event.event in GAINS:
            return True
        return shard in self.assigned and (event.event is not Event.MERGE or event.other in self.assigned)

    def _apply(self, shard: ShardId, event: QueuedEvent) -> None:
        match event.event:
            case Event.CREATED | Event.GAINED:
                if shard in self.assigned:
                    self.stuck.add(shard)
                self._assign(shard, event.start, event.end, event.epoch)
                if event.peer is not None:
                    self._add_incoming(shard, event.peer, event.foreign_change)
            case Event.LOST:
                self._add_outgoing(shard, event.epoch, event.peer)
            case Event.SPLIT:
                start, end, epoch = self.assigned[shard]
                self._assign(shard, start, event.key, epoch)
                self._assign(event.other, event.key, end, epoch)
            case Event.MERGE:
                start, _, left_epoch = self.assigned[shard]
                _, end, right_epoch = self.assigned.pop(event.other)
                self._assign(shard, start, end, max(left_epoch, right_epoch))
            case _:
                raise AssertionError(f"{event.event} is never queued alone")

    def _assign(self, shard: ShardId, start: bytes, end: bytes, epoch: int) -> None:
        self.assigned[shard] = (start, end, epoch)
        _, former_end = self.extents.get(shard, (start, end))
        self.extents[shard] = start, max(end, former_end) if end and former_end else b""

    def _add_incoming(self, shard: ShardId, source: Group | None, foreign_change: int = 0) -> None:
        start, end, epoch = self.assigned[shard]
        move = Move(shard, start, end, source, self._group)
        self.incoming.append(PendingMigration(epoch, move, foreign_change=foreign_change))

    def _add_outgoing(self, shard: ShardId, epoch: int, target: Group | None, is_frozen: bool = False) -> None:
        start, end, _ = self.assigned.pop(shard)
        self.outgoing.append(PendingMigration(epoch, Move(shard, start, end, self._group, target), is_frozen))


def _is_next(shard: ShardId, event: QueuedEvent, queues: dict[ShardId, list[QueuedEvent]]) -> bool:
    """Whether the event can be replayed now. A split or merge waits until its partner's event is next too."""
    if event.event in (Event.BORN, Event.MERGED):
        return False  # It is replayed together with the partner's SPLIT or MERGE.
    if event.event not in (Event.SPLIT, Event.MERGE):
        return True
    partner_queue = queues.get(event.other)
    if not partner_queue:
        return False
    partner_event = partner_queue[0]
    return partner_event.event in (Event.BORN, Event.MERGED) and partner_event.other == shard
