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
from shardkv.state.ownership import Event, Ownership, QueuedEvent, State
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
    held: dict[ShardId, ShardSpan] = {}

    def add_migration(
        shard: ShardId,
        epoch: int,
        source: Group,
        target: Group,
        start: bytes,
        end: bytes,
        closed: bool = False,
    ) -> None:
        move = ctl.Move(shard=shard, to=target.gid, start=start, end=end)
        move.source.CopyFrom(group_to_pb(source))
        move.target.CopyFrom(group_to_pb(target))
        reply.hand_overs.add(epoch=epoch, move=move, closed=closed)

    for descriptor in ownership.descriptors.values():
        reply.busy |= descriptor.restore_lock is not None
        if descriptor.state in (State.SERVING, State.PULLING):
            held[descriptor.shard] = descriptor.start, descriptor.end, descriptor.epoch
        if descriptor.state is State.PULLING and descriptor.peer is not None:
            add_migration(
                descriptor.shard,
                descriptor.epoch,
                descriptor.peer,
                this_group,
                descriptor.start,
                descriptor.end,
            )
        elif descriptor.state in (State.LENDING, State.FROZEN) and descriptor.peer is not None:
            add_migration(
                descriptor.shard,
                descriptor.epoch,
                this_group,
                descriptor.peer,
                descriptor.start,
                descriptor.end,
                closed=descriptor.state is State.FROZEN,
            )
    queues = {
        descriptor.shard: list(descriptor.queue)
        for descriptor in ownership.descriptors.values()
        if descriptor.queue
    }
    while ready := [shard for shard, queue in queues.items() if queue and _is_next(shard, queue[0], queues)]:
        for shard in ready:
            event = queues[shard].pop(0)
            match event.event:
                case Event.CREATED | Event.GAINED:
                    held[shard] = event.start, event.end, event.epoch
                    if event.peer is not None:
                        add_migration(shard, event.epoch, event.peer, this_group, event.start, event.end)
                case Event.LOST:
                    start, end, _ = held.pop(shard)
                    assert event.peer is not None
                    add_migration(shard, event.epoch, this_group, event.peer, start, end)
                case Event.SPLIT:
                    start, end, epoch = held[shard]
                    held[shard], held[event.other] = (start, event.key, epoch), (event.key, end, epoch)
                    queues[event.other].pop(0)
                case Event.MERGE:
                    (start, _, epoch), (_, end, other) = held[shard], held.pop(event.other)
                    held[shard] = start, end, max(epoch, other)
                    queues[event.other].pop(0)
                case _:
                    raise AssertionError(f"{event.event} is never queued alone")
    for shard, (start, end, epoch) in sorted(held.items()):
        reply.shards.add(id=shard, start=start, end=end, gid=this_group.gid, epoch=epoch, holder=this_group.gid)
    return reply


def _is_next(shard: ShardId, event: QueuedEvent, queues: dict[ShardId, list[QueuedEvent]]) -> bool:
    """Whether the event can be replayed now. A split or merge waits until its partner's event is next too."""
    if event.event in (Event.BORN, Event.MERGED):
        return False
    if event.event not in (Event.SPLIT, Event.MERGE):
        return True
    partner = queues.get(event.other) or [event]
    return partner[0].event in (Event.BORN, Event.MERGED) and partner[0].other == shard
