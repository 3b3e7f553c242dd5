"""Reports the group's shards, so that lost controllers can rebuild the shard map
(`shardctrler/recovery/rebuild.py`).

The map assigns shards to a group by events that may still wait in the descriptors' queues
(`shardkv/state/ownership.py`). So this replays the queues to their ends. The result is what the map has
assigned to the group, as of the last configuration that the group has learned.
"""

from __future__ import annotations

from collections.abc import Sequence

from shardkv.raft.replica import Replica, voters
from shardkv.server.host import GroupHost
from shardkv.server.service import CallHandler, Service
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.codec import group_to_pb
from shardkv.shardctrler.shard_map import Group, ShardId
from shardkv.state.machine import ShardMachine
from shardkv.state.ownership import Event, Ownership, QueuedEvent, ShardDescriptor, State
from shardkv.wire.calls import ok_reply

ShardSpan = tuple[bytes, bytes, int]  # A shard's start, end and epoch.


class HoldingsService(Service):
    """Gives the controllers what this group knows of their state: shards, users and the retention rule."""

    def __init__(self, replica: Replica, machine: ShardMachine, host: GroupHost) -> None:
        self._replica, self._machine, self._host = replica, machine, host

    def handlers(self) -> dict[str, CallHandler]:
        return {"kv.holdings": self._on_holdings}

    async def _on_holdings(self, payload: bytes) -> bytes:
        await self._replica.read_barrier()
        machine = self._machine
        reply = holdings(machine.ownership, machine.incarnation, voters(self._replica))
        reply.level = machine.level
        reply.accounts = self._host.users_copy()
        if machine.change_log.state.terms:  # The group has learned a rule, which may be an empty one.
            reply.retention.CopyFrom(machine.change_log.rule)
        return ok_reply(reply.SerializeToString())


def holdings(ownership: Ownership, incarnation: int, addresses: Sequence[str]) -> ctl.Holdings:
    """The shards that the map has assigned to this group, and its unfinished migrations."""
    this_group = Group(ownership.gid, tuple(addresses), ownership.joins[1])
    reply = ctl.Holdings(config_num=ownership.config_num, last_shard=max(ownership.descriptors, default=0))
    reply.group.CopyFrom(
        ctl.Claim(
            gid=this_group.gid,
            incarnation=incarnation,
            joined=this_group.joined,
            addresses=this_group.addresses,
        )
    )
    replay = _Replay(this_group, reply)
    for descriptor in ownership.descriptors.values():
        reply.busy |= descriptor.restore_lock is not None
        replay.add_present_state(descriptor)
    replay.add_queued_events(ownership)
    for shard, (start, end, epoch) in sorted(replay.held.items()):
        reply.shards.add(id=shard, start=start, end=end, gid=this_group.gid, epoch=epoch, holder=this_group.gid)
    return reply


class _Replay:
    """Follows the group's shards to the ends of their queues, and adds each migration on the way to `reply`."""

    def __init__(self, group: Group, reply: ctl.Holdings) -> None:
        self._group, self._reply = group, reply
        self.held: dict[ShardId, ShardSpan] = {}  # The shards that are assigned to the group at this point.

    def add_present_state(self, descriptor: ShardDescriptor) -> None:
        shard, state, peer = descriptor.shard, descriptor.state, descriptor.peer
        span = (descriptor.start, descriptor.end, descriptor.epoch)
        if state in (State.SERVING, State.PULLING):
            self.held[shard] = span
        if peer is None:
            return
        if state is State.PULLING:
            self._add_migration(shard, span, source=peer, target=self._group)
        elif state in (State.LENDING, State.FROZEN):
            self._add_migration(shard, span, source=self._group, target=peer, is_frozen=state is State.FROZEN)

    def add_queued_events(self, ownership: Ownership) -> None:
        queues = {each.shard: list(each.queue) for each in ownership.descriptors.values() if each.queue}
        while True:
            ready = [shard for shard, queue in queues.items() if queue and _is_next(shard, queue[0], queues)]
            if not ready:
                return
            for shard in ready:
                event = queues[shard].pop(0)
                self._apply(shard, event)
                if event.event in (Event.SPLIT, Event.MERGE):
                    queues[event.other].pop(0)  # This is the partner's half of the same event.

    def _apply(self, shard: ShardId, event: QueuedEvent) -> None:
        held = self.held
        match event.event:
            case Event.CREATED | Event.GAINED:
                held[shard] = (event.start, event.end, event.epoch)
                if event.peer is not None:
                    self._add_migration(shard, held[shard], source=event.peer, target=self._group)
                    self._reply.hand_overs[-1].foreign_change = event.foreign_change
            case Event.LOST:
                start, end, _ = held.pop(shard)
                assert event.peer is not None
                self._add_migration(shard, (start, end, event.epoch), source=self._group, target=event.peer)
            case Event.SPLIT:
                start, end, epoch = held[shard]
                held[shard] = (start, event.key, epoch)
                held[event.other] = (event.key, end, epoch)
            case Event.MERGE:
                start, _, left_epoch = held[shard]
                _, end, right_epoch = held.pop(event.other)
                held[shard] = (start, end, max(left_epoch, right_epoch))
            case _:
                raise AssertionError(f"{event.event} is never queued alone")

    def _add_migration(
        self, shard: ShardId, span: ShardSpan, source: Group, target: Group, is_frozen: bool = False
    ) -> None:
        start, end, epoch = span
        move = ctl.Move(shard=shard, to=target.gid, start=start, end=end)
        move.source.CopyFrom(group_to_pb(source))
        move.target.CopyFrom(group_to_pb(target))
        self._reply.hand_overs.add(epoch=epoch, move=move, closed=is_frozen)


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
