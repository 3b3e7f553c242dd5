"""Disaster recovery of groups: lets the cluster continue without groups that have lost all of their disks.

After a plain `leave`, the other groups would try to pull shards from the lost ones for ever. So the controllers
also record which joins are lost (`machine.py::Claims`). A group that waits for data from such a join queries
the controllers, and begins with an empty shard (`shardkv/server/migration/`). A shard that was still migrating
to a lost group stays at its source.

No two groups may serve a shard afterwards. So all other groups must first report their holdings. A replica of a
lost group that comes back queries the controllers before it serves, and exits (`shardkv/process/users.py`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import replace
from hashlib import blake2b

from shardkv.raft.replica import Replica
from shardkv.shardctrler import planner
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.codec import change_to_pb
from shardkv.shardctrler.machine import ControllerMachine
from shardkv.shardctrler.nodes.service import NodeService
from shardkv.shardctrler.recovery.foreign_groups import (
    CALL_TIMEOUT_SECONDS,
    as_json,
    check_lookups,
    fetch_holdings,
)
from shardkv.shardctrler.recovery.rebuild import PendingMigration, pending_migrations
from shardkv.shardctrler.rejections import AdminRejection, RejectionCode, unknown_group
from shardkv.shardctrler.shard_map import Config, Gid, KeyRange, Move, ShardId
from shardkv.wire.calls import Dialer, HandshakeFailed, Unreachable
from shardkv.wire.rpc.status import request_status
from shardkv.wire.util.key_text import range_arguments
from shardkv.wire.util.shield import shielded

Join = tuple[Gid, int]  # A group's number, and the configuration in which it joined.


def plan(
    config: Config, lost: Iterable[Join], pending: Sequence[PendingMigration]
) -> tuple[pb.Loss, list[str], list[KeyRange]]:
    """Plan the removal of the `lost` joins. Returns the request, lines for the operator, and the lost ranges.

    `pending` has all unfinished migrations. Raises AdminRejection if data of a lost shard remains where the map
    cannot assign it again.
    """
    lost = set(lost)
    # If the number has been reused, the group that has it now stays.
    leaving = [gid for gid, group in sorted(config.groups.items()) if (gid, group.joined) in lost]
    change = planner.leave(config, leaving) if leaving else None
    moves = {move.shard: move for move in change.moves} if change is not None else {}
    outcomes: dict[ShardId, str] = {}
    lost_ranges: dict[ShardId, KeyRange] = {}
    for migration in pending:
        source, target = migration.move.source, migration.move.target
        assert source is not None and target is not None
        if (target.gid, target.joined) in lost:
            moves[migration.move.shard] = _move_back(config, migration, moves)
            warning = ". What was written later is LOST" if migration.closed else ""
            outcomes[migration.move.shard] = f"stays at group {source.gid}, which still has it{warning}"
            if migration.closed:
                lost_ranges[migration.move.shard] = migration.move
        elif (source.gid, source.joined) in lost:
            outcomes[migration.move.shard] = (
                f"is LOST, and begins empty at group {target.gid}, which waits for it"
            )
            lost_ranges[migration.move.shard] = migration.move
    loss = pb.Loss(num=config.num)
    for gid, joined in sorted(lost):
        loss.lost.add(gid=gid, joined=joined)
    if change is not None:
        loss.change.CopyFrom(change_to_pb(replace(change, moves=tuple(moves.values()))))
    for shard in config.shards():
        if shard.gid in leaving and shard.id not in outcomes:
            target = moves[shard.id].target
            assert target is not None
            outcomes[shard.id] = f"is LOST, and begins empty at group {target.gid}"
            lost_ranges[shard.id] = shard
    ranges = {id: lost_ranges.get(id) or config.by_id[id] for id in outcomes}
    lines = [
        f"shard {id} ({range_arguments(keys.start, keys.end, ' to ')}) {outcomes[id]}"
        for id, keys in ranges.items()
    ]
    return loss, lines, list(lost_ranges.values())


def _move_back(config: Config, migration: PendingMigration, moves: dict[ShardId, Move]) -> Move:
    """The move that returns a shard to the source of its migration. Raises AdminRejection if the map has
    changed the shard since.
    """
    move, shard = migration.move, config.by_id.get(migration.move.shard)
    assert move.source is not None and move.target is not None
    source_group = config.groups.get(move.source.gid)
    situation = (
        f"group {move.source.gid} still has shard {move.shard}, which was on its way to group {move.target.gid}"
    )
    if source_group is None:
        raise AdminRejection(
            RejectionCode.UNSAFE,
            f"{situation}, but has left since: let it join again first (`shardkv admin join`)",
        )
    unchanged = shard is not None and (shard.start, shard.end, shard.epoch) == (
        move.start,
        move.end,
        migration.epoch,
    )
    if not unchanged or move.shard not in moves:
        raise AdminRejection(
            RejectionCode.UNSAFE,
            f"{situation}, but was split, merged or moved on since: only a new cluster can have all of its "
            "keys, from a backup (`shardkv restore`)",
        )
    return replace(moves[move.shard], target=source_group)


class GroupLossRecovery:
    """Collects the holdings of all groups, and then shows or commits the plan."""

    def __init__(
        self, replica: Replica, machine: ControllerMachine, dialer: Dialer, nodes: NodeService
    ) -> None:
        self._replica, self._machine, self._dialer, self._nodes = replica, machine, dialer, nodes

    async def rebuild(self, request: pb.RebuildRequest) -> bytes:
        """Plan the loss of the groups `request.lost`, and propose it if `request.confirmed` is its digest.

        Returns JSON like `ForeignGroups.rebuild`. Raises RaftError.
        """
        await self._replica.read_barrier()
        self._replica.check_leader()
        try:
            lost, found = await self._survey(set(request.lost))
            loss, lines, ranges = plan(self._machine.config, lost, pending_migrations(found))
            if not lines and not loss.HasField("change"):
                raise AdminRejection(
                    RejectionCode.UNSAFE,
                    "a replica still has the data, or nobody waits for it: start the group's other replicas, "
                    "or let that one continue alone (`shardkv recover`). Without --data-is-lost, a group "
                    "that runs hands its shards over",
                )
        except AdminRejection as rejected:
            return as_json([], refused=str(rejected))
        digest = blake2b(loss.SerializeToString(deterministic=True), digest_size=16).hexdigest()
        if request.confirmed != digest:
            return as_json(lines, ranges, plan=digest)
        # Both entries must be proposed, even if the caller disconnects between them.
        reply, note = await shielded(asyncio.ensure_future(self._commit(loss, request.user)))
        if reply.refusal:
            return as_json(lines, refused=reply.message)
        return as_json([*lines, note] if note else lines, ranges, done=reply.num)

    async def _commit(self, loss: pb.Loss, user: str) -> tuple[pb.AdminReply, str]:
        """Propose the loss, and let the nodes replace its groups. Also returns a note for the operator."""
        before, request = self._machine.nodes.settings, pb.AdminRequest(loss=loss, user=user)
        reply = pb.AdminReply.FromString(await self._replica.propose(request.SerializeToString()))
        return reply, "" if reply.refusal else await self._nodes.replace_lost_groups(before)

    async def _survey(self, gids: set[Gid]) -> tuple[set[Join], list[pb.Holdings]]:
        """The joins of these groups whose data no replica has, and the holdings of all other groups.

        Raises AdminRejection.
        """
        machine = self._machine
        for gid in gids - machine.known_groups.keys():
            raise unknown_group(gid, machine.config.num)
        groups = [group for gid, group in sorted(machine.known_groups.items()) if gid not in gids]
        replies = await asyncio.gather(*(fetch_holdings(self._dialer, group.addresses) for group in groups))
        found = []
        for group, holdings in zip(groups, replies, strict=True):
            if isinstance(holdings, pb.Holdings):
                found.append(holdings)
            if group.gid not in machine.config.groups:
                continue  # It has left, and may be gone for good.
            if isinstance(holdings, str):
                raise AdminRejection(
                    RejectionCode.UNSAFE,
                    f"group {group.gid} may still have some of the keys, so it must reply first. It {holdings}",
                )
            if holdings.config_num < machine.config.num:
                raise AdminRejection(
                    RejectionCode.OUTDATED,
                    f"group {group.gid} is still learning the map: repeat the command in some seconds",
                )
        lost: set[Join] = set()
        for gid in sorted(gids):
            held = await asyncio.gather(*map(self._held_at, machine.known_groups[gid].addresses))
            present = {number for pair in held for number in pair if number}
            joins = [claim for claim in machine.claims() if claim.gid == gid]
            lost |= {(gid, claim.joined) for claim in joins if not present & {claim.joined, claim.incarnation}}
        return lost, found

    async def _held_at(self, address: str) -> tuple[int, int]:
        """The incarnation and the last join whose data a replica has, or zeros if it is new or does not reply.

        Raises AdminRejection if the replica may have the data but cannot report it. After a restart without a
        majority, a replica cannot determine how much of its log is committed, so all of its data may be there.
        """
        try:
            status = await request_status(self._dialer, address, "kv.status", CALL_TIMEOUT_SECONDS)
        except HandshakeFailed as error:
            raise AdminRejection(
                RejectionCode.UNSAFE,
                f"a replica is running and may have the data, but rejects the login ({error}): give it "
                "the cluster's --secret-file or TLS files, or stop it",
            ) from None
        except (Unreachable, ValueError):
            check_lookups(self._dialer, [address])
            return 0, 0
        incarnation = int(status.incarnation or "0", 16)
        if not incarnation and status.last_index:
            raise AdminRejection(
                RejectionCode.UNSAFE,
                f"{address} has a log that it cannot use alone, and that may have the data: start the group's "
                "other replicas, or let that one continue alone (`shardkv recover`)",
            )
        return incarnation, status.joined
