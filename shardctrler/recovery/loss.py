"""Disaster recovery of groups: lets the cluster continue without groups that have lost all of their disks.

After a plain `leave`, the other groups would try to pull shards from the lost ones for ever. So the controllers
also record which joins are lost (`machine.py::Claims`). A group that waits for data from such a join queries
the controllers, and begins with an empty shard (`shardkv/server/migration/`). A shard that was still migrating
to a lost group stays at its source.

If the map has moved such a shard on, further groups wait for it behind the lost one. The change then voids
those migrations (`VoidedChain`), which is safe for these reasons:

- The source has not frozen the shard, so no later group of the chain can have any of its data, and each
  reports that it still waits. Only a pull of the lost group could change that. The source cannot take the shard
  back and pass it on meanwhile, because a chain is voided only if the source cannot end it by itself.
- A later group would begin with an empty shard when it learns of the loss. But it acts on a loss only after it
  has learned the change of the same log entry (`StallTracker.is_peer_lost`), which makes it give up its copy.
- Older releases do neither. So all groups of the chain must be at a feature level that rules them out.

The keys of any other broken chain are reassigned (`reassignment.py`). So are those on which the groups disagree
after a recovery, if the request names no lost group.

No two groups may serve a shard afterwards. So all other groups must first report their holdings. A replica of a
lost group that comes back queries the controllers before it serves, and exits
(`shardkv/process/serving/user_sources.py`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from dataclasses import replace
from typing import NamedTuple

from shardkv.raft.replica import Replica
from shardkv.shardctrler import planner
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.codec import change_to_pb
from shardkv.shardctrler.machine import ANY_INCARNATION, PLACEMENT_LEVEL, REASSIGNMENT_LEVEL, ControllerMachine
from shardkv.shardctrler.nodes.service import NodeService
from shardkv.shardctrler.recovery.foreign_groups import (
    CALL_TIMEOUT_SECONDS,
    NOTHING_TO_REBUILD,
    as_json,
    check_lookups,
    fetch_holdings,
    halt_groups,
    plan_digest,
)
from shardkv.shardctrler.recovery.former_owners import possible_holders
from shardkv.shardctrler.recovery.intact_map import check_intact, fetch_named
from shardkv.shardctrler.recovery.reassignment import Reassignment, can_reassign, disputed_keys, with_copies
from shardkv.shardctrler.recovery.rebuild import PendingMigration, pending_migrations
from shardkv.shardctrler.rejections import AdminRejection, RejectionCode, unknown_group
from shardkv.shardctrler.shard_map import (
    NO_GROUP,
    Change,
    Config,
    Gid,
    Group,
    KeyRange,
    Move,
    ShardId,
    VoidedChain,
)
from shardkv.wire.calls import Dialer, HandshakeFailed, Unreachable
from shardkv.wire.kv.features import Feature
from shardkv.wire.rpc.status import request_status
from shardkv.wire.status import ForeignGroup, Span
from shardkv.wire.util.key_text import range_arguments
from shardkv.wire.util.shield import shielded
from shardkv.wire.util.steps import run_in_steps

Join = tuple[Gid, int]  # A group's number, and the configuration in which it joined.
ALREADY_LOST = "the data of these groups is declared lost already, and nobody waits for it"
NOTHING_IS_LOST = (
    "a replica still has the data, or nobody waits for it: start the group's other replicas, or let that one "
    "continue alone (`shardkv recover`). Without --data-is-lost, a group that runs hands its shards over"
)


def plan(
    config: Config,
    lost: Iterable[Join],
    pending: Sequence[PendingMigration],
    able_to_void: Collection[Gid] = (),
) -> tuple[pb.Loss, list[str], list[KeyRange]]:
    """Plan the removal of the `lost` joins. Returns the request, lines for the operator, and the lost ranges.

    `pending` has all unfinished migrations in epoch order. `able_to_void` has the groups that can follow a
    `VoidedChain`. Raises AdminRejection if data of a lost shard remains where the map cannot assign it again.
    """
    loss = _LossPlan(config, set(lost), pending, able_to_void)
    loss.check_unbroken()
    return loss.request(), loss.lines(), list(loss.lost_ranges.values())


class _LossPlan:
    """Decides what becomes of each shard that a lost group owns, was to get, or was to pass on."""

    def __init__(
        self,
        config: Config,
        lost: set[Join],
        pending: Sequence[PendingMigration],
        able_to_void: Collection[Gid],
    ) -> None:
        self._config, self._lost, self._pending, self._able_to_void = config, lost, pending, able_to_void
        # If the number has been reused, the group that has it now stays.
        self._leaving = [gid for gid, group in sorted(config.groups.items()) if self._is_lost(group)]
        leave_moves = planner.leave(config, self._leaving).moves if self._leaving else ()
        self._moves = {move.shard: move for move in leave_moves}
        self._voided: list[VoidedChain] = []
        self._cancelled: set[PendingMigration] = set()  # These end without a copy, so they lose nothing.
        self._outcomes: dict[ShardId, str] = {}
        self.lost_ranges: dict[ShardId, KeyRange] = {}
        # The migrations whose source has keys that only a reassignment can keep.
        self._broken: list[PendingMigration] = []
        self._reassignment: Reassignment | None = None
        for migration in pending:
            if migration not in self._cancelled:
                self._add_migration(migration)
        for shard in config.shards():
            if shard.gid in self._leaving and shard.id not in self._outcomes:
                _, target = _route(self._moves[shard.id])
                self._outcomes[shard.id] = f"is LOST, and begins empty at group {target.gid}"
                self.lost_ranges[shard.id] = shard

    @property
    def has_effect(self) -> bool:
        return bool(self._leaving or self._outcomes or self._reassignment)

    def check_unbroken(self) -> None:
        """Raises AdminRejection if the plan needs a reassignment."""
        for migration in self._broken:
            if migration.source.gid not in self._config.groups:
                raise AdminRejection(
                    RejectionCode.UNSAFE,
                    f"{_situation(migration)}, but has left since: let it join again first "
                    "(`shardkv admin join`)",
                )
            raise AdminRejection(
                RejectionCode.UNSAFE,
                f"{_situation(migration)}, but was split, merged or moved on since: upgrade all groups to "
                f"version {Feature.REASSIGNMENTS.release} or later, and repeat this command",
            )

    def reassign(
        self, found: Sequence[pb.Holdings], disputed: Iterable[Span], next_shard: ShardId
    ) -> Reassignment:
        """Replace the plan for the broken chains and the `disputed` keys. Raises AdminRejection."""
        if not can_reassign(found):
            self.check_unbroken()
        config = self._config
        broken = [(each.move.start, each.move.end) for each in self._broken]
        kept = {each.move.shard for each in self._pending if self._is_lost(each.target)}
        emptied = [(keys.start, keys.end) for id, keys in self.lost_ranges.items() if id not in kept]
        default_owner = min(config.groups.keys() - set(self._leaving), default=NO_GROUP)
        reassignment = Reassignment(
            found,
            [*disputed, *broken, *with_copies(emptied, found)],  # A recovered group may have an older copy.
            config.in_order,
            num=config.num + 1,
            next_shard=next_shard,
            default_owner=default_owner,
        )
        if not reassignment.shards:
            return reassignment
        if default_owner == NO_GROUP:
            raise AdminRejection(RejectionCode.UNSAFE, "the map has no group: run `shardkv admin join` first")
        self._reassignment = reassignment
        replaced = {shard.id for shard in config.in_order if reassignment.includes(shard)}
        replaced |= {each.move.shard for each in self._pending if reassignment.includes(each.move)}
        self._voided = [chain for chain in self._voided if chain.shard not in replaced]
        for id in replaced:
            self._moves.pop(id, None)
            self._outcomes.pop(id, None)
            self.lost_ranges.pop(id, None)
        for shard in reassignment.shards:
            if shard.gid not in config.groups:  # A group that has left passes its copy on at once.
                source, target = Group(shard.gid, ()), config.groups[default_owner]
                self._moves[shard.id] = Move(shard.id, shard.start, shard.end, source, target)
        return reassignment

    def request(self) -> pb.Loss:
        loss = pb.Loss(num=self._config.num)
        for gid, joined in sorted(self._lost):
            loss.lost.add(gid=gid, joined=joined)
        if self._leaving or self._moves or self._reassignment:
            moves, voided = tuple(self._moves.values()), tuple(self._voided)
            change = Change(self._config.num + 1, left=tuple(self._leaving), moves=moves, voided=voided)
            if self._reassignment:
                shards = self._reassignment.applied_to(self._config.in_order)
                reassigned = tuple(shard.id for shard in self._reassignment.shards)
                change = replace(change, initial=shards, reassigned=reassigned)
            loss.change.CopyFrom(change_to_pb(change))
        return loss

    def lines(self) -> list[str]:
        ranges = {id: self.lost_ranges.get(id) or self._config.by_id[id] for id in self._outcomes}
        return [
            f"shard {id} ({range_arguments(keys.start, keys.end, ' to ')}) {self._outcomes[id]}"
            for id, keys in ranges.items()
        ]

    def _is_lost(self, group: Group) -> bool:
        return (group.gid, group.joined) in self._lost

    def _add_migration(self, migration: PendingMigration) -> None:
        move = migration.move
        source, target = _route(move)
        if self._is_lost(target):
            self._keep_at_source(migration)
            if move.shard not in self.lost_ranges:  # Otherwise an earlier migration has lost its keys.
                warning = ". What was written later is LOST" if migration.closed else ""
                self._outcomes[move.shard] = f"stays at group {source.gid}, which still has it{warning}"
            if migration.closed:
                self.lost_ranges[move.shard] = move
        elif self._is_lost(source):
            self._outcomes[move.shard] = f"is LOST, and begins empty at group {target.gid}, which waits for it"
            self.lost_ranges[move.shard] = move

    def _keep_at_source(self, migration: PendingMigration) -> None:
        """Cancel a migration to a lost group, or leave it to a reassignment. Raises AdminRejection."""
        move, shard = migration.move, self._config.by_id.get(migration.move.shard)
        source, target = _route(move)
        later = [each for each in self._pending if each.epoch > migration.epoch and each.move.overlaps(move)]
        if shard is not None and later and later[0].returns(migration):
            self._cancelled.add(later[0])  # The source takes the shard back by itself.
            return
        has_left = source.gid not in self._config.groups
        is_whole = shard is not None and (shard.start, shard.end) == (move.start, move.end)
        is_moved_on = shard is None or shard.epoch != migration.epoch
        if has_left or not is_whole or (is_moved_on and not self._is_only_copy(migration, later)):
            self._broken.append(migration)
            return
        if is_moved_on:
            self._check_able_to_void([migration, *later], _situation(migration))
            self._voided.append(VoidedChain(move.shard, migration.epoch))
            self._cancelled.update(later)
        self._moves[move.shard] = replace(move, source=target, target=self._config.groups[source.gid])

    def _is_only_copy(self, migration: PendingMigration, later: Sequence[PendingMigration]) -> bool:
        """Whether the source has the only data of a shard, and all its later owners are lost or wait for it."""
        if migration.closed or any(each.shape != migration.shape for each in later):
            return False
        waiting = {_route(migration.move)[0].gid}
        for each in later:
            source, target = _route(each.move)
            if source.gid not in waiting and not self._is_lost(source):
                return False
            waiting.add(target.gid)
        holder = self._config.by_id[migration.move.shard].holder
        return holder in waiting or holder in self._leaving

    def _check_able_to_void(self, chain: Sequence[PendingMigration], situation: str) -> None:
        """Raises AdminRejection unless every remaining group of the chain would drop its part in it."""
        gids = {group.gid for each in chain for group in _route(each.move) if not self._is_lost(group)}
        unable = " ".join(str(gid) for gid in sorted(gids) if gid not in self._able_to_void)
        if unable:
            raise AdminRejection(
                RejectionCode.UNSAFE,
                f"{situation}, but was moved on since. To keep its keys, the groups of those moves need "
                f"feature level {Feature.VOIDED_CHAINS.level}: start and upgrade them, let any that has left "
                f"join again, run `shardkv admin raise-level {unable}`, and repeat this command",
            )


def _route(move: Move) -> tuple[Group, Group]:
    assert move.source is not None and move.target is not None
    return move.source, move.target


def _situation(migration: PendingMigration) -> str:
    source, target = migration.source.gid, migration.target.gid
    return f"group {source} still has shard {migration.move.shard}, which was on its way to group {target}"


class _Proposal(NamedTuple):
    """A complete plan, which the operator has yet to confirm."""

    loss: pb.Loss
    reassignment: Reassignment
    lines: list[str]
    lost_ranges: list[KeyRange]


class GroupLossRecovery:
    """Collects the holdings of all groups, and then shows or commits the plan."""

    def __init__(
        self,
        replica: Replica,
        machine: ControllerMachine,
        dialer: Dialer,
        nodes: NodeService,
        require_level: Callable[[int], Awaitable[object]],
        foreign_groups: Callable[[], list[ForeignGroup]] = list,
    ) -> None:
        """`require_level` raises the controllers' feature level. It raises AdminRejection and RaftError."""
        self._require_level = require_level
        self._foreign_groups = foreign_groups
        self._replica, self._machine, self._dialer, self._nodes = replica, machine, dialer, nodes

    async def rebuild(self, request: pb.RebuildRequest, has_halted: bool = False) -> bytes:
        """Plan the loss of the groups `request.lost`, and propose it if `request.confirmed` is its digest.

        Returns JSON like `ForeignGroups.rebuild`. A refusal has "is_intact" if the map is known to need no
        repair, and "is_settling" if the groups need a moment before that can be known. Raises RaftError.
        """
        await self._replica.read_barrier()
        self._replica.check_leader()
        try:
            proposal = await self._plan(set(request.lost), request.addresses)
            if proposal is None:
                return as_json([], refused=NOTHING_TO_REBUILD, is_intact=True)
            loss, reassignment, lines, ranges = proposal
            reassignment.check_consent(request.data_is_lost)
        except AdminRejection as rejected:
            is_settling = not request.lost and rejected.kind == RejectionCode.OUTDATED
            return as_json([], refused=str(rejected), kind=rejected.kind, is_settling=is_settling)
        digest = plan_digest(loss, reassignment)
        if request.confirmed != digest:
            return as_json(lines, ranges, plan=digest)
        try:
            if loss.change.reassigned:
                await self._require_level(REASSIGNMENT_LEVEL)
            elif loss.change.voided:
                await self._require_level(PLACEMENT_LEVEL)
            if reassignment.missing_halts():
                await halt_groups(self._dialer, reassignment, has_halted)
                return await self.rebuild(request, has_halted=True)
        except AdminRejection as rejected:
            return as_json(lines, refused=str(rejected), kind=rejected.kind)
        # Both entries must be proposed, even if the caller disconnects between them.
        reply, note = await shielded(asyncio.ensure_future(self._commit(loss, request.user)))
        if reply.refusal:
            return as_json(lines, refused=reply.message, kind=reply.refusal)
        return as_json([*lines, note] if note else lines, ranges, done=reply.num)

    async def _commit(self, loss: pb.Loss, user: str) -> tuple[pb.AdminReply, str]:
        """Propose the loss, and let the nodes replace its groups. Also returns a note for the operator."""
        before, request = self._machine.nodes.settings, pb.AdminRequest(loss=loss, user=user)
        reply = pb.AdminReply.FromString(await self._replica.propose(request.SerializeToString()))
        return reply, "" if reply.refusal else await self._nodes.replace_lost_groups(before)

    async def _plan(self, gids: set[Gid], addresses: Sequence[str]) -> _Proposal | None:
        """Returns None if the map is right, also for the groups at `addresses`. Raises AdminRejection."""
        machine = self._machine
        lost = await self._lost_joins(gids)
        if gids and not lost:
            raise AdminRejection(RejectionCode.UNSAFE, NOTHING_IS_LOST)
        found, silent = await self._survey(lost)
        config = machine.config
        able_to_void = {
            holdings.group.gid
            for holdings in found
            if holdings.level >= Feature.VOIDED_CHAINS.level and holdings.config_num >= config.num
        }
        plan = _LossPlan(config, lost, pending_migrations(found), able_to_void)
        # Without a lost group, this is `rebuild-map`. That refuses if a departed group is silent, and advises
        # declaring it lost. Such a loss has no effect of its own, so it makes the reassignment instead.
        disputed = () if plan.has_effect else disputed_keys(config, found)
        reassignment = plan.reassign(found, disputed, machine.next_shard)
        loss, lines = plan.request(), plan.lines() + reassignment.lines
        if not plan.has_effect and gids:
            is_repeated = all(claim.lost for claim in machine.claims() if claim.gid in gids)
            raise AdminRejection(RejectionCode.UNSAFE, ALREADY_LOST if is_repeated else NOTHING_IS_LOST)
        if not plan.has_effect:
            found += [await fetch_named(self._dialer, address) for address in addresses]
            check_intact(machine, found, silent, [group.gid for group in self._foreign_groups()])
            return None
        ranges = [*plan.lost_ranges.values(), *reassignment.lost]
        holders = await run_in_steps(possible_holders(machine.history, ranges, found, silent))
        if holders:
            named = " ".join(map(str, sorted(gids | holders)))
            raise AdminRejection(
                RejectionCode.UNSAFE,
                f"group {', '.join(map(str, sorted(holders)))} has left, but may still have some of the keys, "
                f"and does not reply. Start it. If its disks are gone, run `shardkv admin leave {named} "
                "--data-is-lost`",
            )
        return _Proposal(loss, reassignment, lines, ranges)

    async def _lost_joins(self, gids: set[Gid]) -> set[Join]:
        """The joins of these groups whose data no replica has. Raises AdminRejection."""
        machine = self._machine
        for gid in gids - machine.known_groups.keys():
            raise unknown_group(gid, machine.config.num)
        lost: set[Join] = set()
        for gid in sorted(gids):
            group = machine.known_groups[gid]
            held = await asyncio.gather(*map(self._held_at, group.addresses))
            present = {number for pair in held for number in pair if number}
            joins = [claim for claim in machine.claims() if claim.gid == gid]
            # A group that was silent during a rebuild claims only its last join, but has the earlier ones too.
            last_join = max((joined for _, joined in held), default=0)
            joins = [each for each in joins if each.incarnation != ANY_INCARNATION or each.joined > last_join]
            lost |= {(gid, claim.joined) for claim in joins if not present & {claim.joined, claim.incarnation}}
        return lost

    async def _survey(self, lost: set[Join]) -> tuple[list[pb.Holdings], set[Gid]]:
        """The holdings of the groups that are not lost, and the silent ones among those that have left.

        Raises AdminRejection.
        """
        machine = self._machine
        alive = {(claim.gid, claim.joined) for claim in machine.claims() if not claim.lost} - lost
        groups = [group for gid, group in sorted(machine.known_groups.items()) if (gid, group.joined) in alive]
        replies = await asyncio.gather(*(fetch_holdings(self._dialer, group.addresses) for group in groups))
        found, silent = [], set()
        for group, holdings in zip(groups, replies, strict=True):
            # Another group, or one on empty disks, may have the addresses of one that has left.
            has_replied = (
                not isinstance(holdings, str) and holdings.group.gid == group.gid and holdings.group.joined
            )
            if group.gid not in machine.config.groups and not has_replied:
                # The nodes' planner deletes a group only after it has given away all of its shards.
                is_deleted = machine.nodes.founding and not machine.nodes.as_group(group.gid).addresses
                if not is_deleted:
                    silent.add(group.gid)
            elif isinstance(holdings, str):
                raise AdminRejection(
                    RejectionCode.UNSAFE,
                    f"group {group.gid} may still have some of the keys, so it must reply first. It {holdings}",
                )
            elif holdings.config_num < machine.config.num:
                raise AdminRejection(
                    RejectionCode.OUTDATED,
                    f"group {group.gid} is still learning the map: repeat the command in some seconds",
                )
            else:
                found.append(holdings)
        return found, silent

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
