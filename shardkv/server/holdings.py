"""Reports the group's shards to the controllers for a disaster recovery (`shardctrler/recovery/`).

The same call halts shards for a reassignment. The users alone also go to a peer that is behind.
"""

from collections.abc import Iterator, Sequence

from shardkv.raft import Busy, Replica
from shardkv.server.host import GroupHost
from shardkv.server.migration.tasks import LeaderTasks
from shardkv.server.service import CallHandler, Service
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.codec import group_to_pb
from shardkv.shardctrler.shard_map import overlap
from shardkv.state import commands
from shardkv.state.machine import ShardMachine
from shardkv.state.ownership import Ownership, State
from shardkv.state.projection import Projection
from shardkv.state.reassignment import busy_shards
from shardkv.wire.calls import ok_reply


class HoldingsService(Service):
    """Gives the controllers what this group knows of their state: shards, users and the retention rule."""

    def __init__(self, replica: Replica, machine: ShardMachine, host: GroupHost, tasks: LeaderTasks) -> None:
        self._replica, self._machine, self._host, self._tasks = replica, machine, host, tasks

    def handlers(self) -> dict[str, CallHandler]:
        return {"kv.holdings": self._on_holdings, "kv.users": self._on_users}

    async def _on_users(self, payload: bytes) -> bytes:
        return ok_reply(self._host.users_copy(may_be_behind=True))

    async def _on_holdings(self, payload: bytes) -> bytes:
        halt = ctl.Halt.FromString(payload)
        await self._replica.read_barrier()
        if halt.num:
            await self._halt(halt)
        machine = self._machine
        reply = holdings(machine.ownership, machine.incarnation, self._replica.voters())
        reply.accounts = self._host.users_copy()
        if machine.change_log.state.terms:  # The group has learned a rule, which may be an empty one.
            reply.retention.CopyFrom(machine.change_log.rule)
        if self._tasks.gate.is_recovering:
            self._add_recovery(reply)
        return ok_reply(reply.SerializeToString())

    async def _halt(self, halt: ctl.Halt) -> None:
        self._replica.check_leader()
        await self._replica.propose(commands.halt(halt.SerializeToString()))
        if busy := busy_shards(self._machine.ownership).intersection(halt.shards):
            raise Busy(f"a split, a merge or a restore of shard {min(busy)} must end first")

    def _add_recovery(self, reply: ctl.Holdings) -> None:
        self._replica.check_leader()  # Only the leader knows which shards are still in doubt.
        blocked = self._tasks.reconciler.blocked_keys
        reply.is_recovering = True
        for shard in reply.held:
            shard.is_served &= not self._tasks.gate.is_closed
            shard.is_blocked |= blocked.overlaps(shard.start, shard.extent_end)
            for epoch, (start, end) in self._tasks.reconciler.newer_copies:
                if shard.is_complete and overlap(shard.start, shard.end, start, end):
                    shard.epoch = min(shard.epoch, epoch - 1)  # A reassignment keeps the later epoch.


def holdings(ownership: Ownership, incarnation: int, addresses: Sequence[str]) -> ctl.Holdings:
    """The shards that the map has assigned to this group, its unfinished migrations, and its copies."""
    gid, projection = ownership.gid, Projection(ownership, addresses)
    reply = ctl.Holdings(
        group=ctl.Claim(gid=gid, incarnation=incarnation, joined=ownership.joins[1], addresses=addresses),
        config_num=ownership.config_num,
        last_shard=ownership.last_shard,
        busy=any(descriptor.restore_lock is not None for descriptor in ownership.descriptors.values()),
        first_join=ownership.joins[0],
        held=_held_shards(ownership, projection),
        stuck_shards=sorted(projection.stuck),
    )
    for shard, (start, end, epoch) in sorted(projection.assigned.items()):
        reply.shards.add(id=shard, start=start, end=end, gid=gid, epoch=epoch, holder=gid)
    for each in sorted([*projection.outgoing, *projection.incoming], key=lambda each: each.epoch):
        move = ctl.Move(
            shard=each.move.shard,
            to=each.target.gid,
            start=each.move.start,
            end=each.move.end,
            source=group_to_pb(each.source),
            target=group_to_pb(each.target),
        )
        reply.hand_overs.add(
            epoch=each.epoch, move=move, closed=each.closed, foreign_change=each.foreign_change
        )
    return reply


def _held_shards(ownership: Ownership, projection: Projection) -> Iterator[ctl.HeldShard]:
    busy = busy_shards(ownership)
    for shard, (start, extent_end) in sorted(projection.extents.items()):
        descriptor = ownership.descriptors[shard]
        source = descriptor.peer if descriptor.state is State.PULLING else None
        yield ctl.HeldShard(
            shard=shard,
            start=start,
            end=descriptor.end,
            extent_end=extent_end,
            epoch=descriptor.epoch,
            is_complete=descriptor.is_complete,
            is_outgoing=descriptor.state in (State.LENDING, State.FROZEN),
            is_served=descriptor.serves,
            source=source.gid if source else 0,
            is_blocked=bool(descriptor.halted_for),
            halted_for=0 if shard in busy else descriptor.halted_for,
            skipped_keys=descriptor.skipped_keys.to_field(),
        )
