"""The leader's task that brings a recovered group into agreement with the rest of the cluster.

It first learns the whole map, which shows every migration that the lost entries may have advanced, and has its
peers confirm the takeovers at the end of its log (`tail.py`). Then it works in rounds, until no key is in
doubt:

1. It deletes its partial copies. It asks the target of each outgoing migration to do the same, and to *confirm*
   that it has never installed the shard. From then on, only this group's new log can complete that migration.
   Keys without a known complete copy stay in doubt instead, because a partial one may be all that is left.
2. It skips the migrations whose keys have reached a later owner, and deletes its outdated copies of them. That
   owner's copy must have existed after the recovery. Otherwise ours may be the last one, and stays in doubt.
3. It freezes the outgoing shards that are still in doubt, and opens the gate for all others. A shard that is
   in doubt but not outgoing cannot be frozen, so it keeps the gate closed.

Every step may be repeated, so a new leader simply begins again.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from shardkv import shardkv_pb2 as pb
from shardkv.raft import Replica, end_recovery
from shardkv.server.cluster_time.service import ClusterTime
from shardkv.server.migration.options import MigrationOptions
from shardkv.server.peers import CALL_SECONDS, PeerClient
from shardkv.server.recovery.doubts import (
    ForeignCopies,
    arrivals_before,
    differences_from_map,
    without_changing_shards,
    without_doomed_copies,
)
from shardkv.server.recovery.gate import MigrationId, RecoveryGate
from shardkv.server.recovery.peer_recoveries import PeerRecoveries
from shardkv.server.recovery.tail import Takeover
from shardkv.shardctrler.client import ControllerClient
from shardkv.shardctrler.locating.whereabouts import (
    STATUS_TIMEOUT_SECONDS,
    partners_of,
    poll_group,
    poll_groups,
)
from shardkv.shardctrler.recovery.rebuild import PendingMigration
from shardkv.shardctrler.shard_map import Config, Gid, Group, Move, ShardId
from shardkv.state import commands
from shardkv.state.machine import ShardMachine
from shardkv.state.ownership import START, ShardDescriptor, State
from shardkv.state.projection import Projection
from shardkv.wire.calls import Code
from shardkv.wire.kv.key_ranges import NO_KEYS, KeyRanges
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.retries import call_once
from shardkv.wire.status import RecoveryStatus, ReplicaStatus, Span
from shardkv.wire.util.backoff import next_delay

log = logging.getLogger(__name__)


@dataclass
class _Findings:
    """What one leader has found out."""

    # The latest configuration when it began, or 0. The lost entries cannot have known any later migration.
    horizon: int = 0
    confirmed: set[MigrationId] = field(default_factory=set)
    # These migrations will not be confirmed: the target has served the shard, or is gone and may have.
    refuted: set[MigrationId] = field(default_factory=set)
    # The last status of each other group's leader. A group that has served our keys may do so again.
    leaders: dict[Gid, ReplicaStatus] = field(default_factory=dict)
    restarted: set[MigrationId] = field(default_factory=set)  # The incoming migrations that began again.
    confirmed_takeovers: set[Takeover] = field(default_factory=set)
    # The copies with which peers refute takeovers, each with the epoch of the takeover.
    newer_copies: list[tuple[int, Span]] = field(default_factory=list)
    uncopied_keys: KeyRanges = NO_KEYS  # At most a partial copy of these is known to exist.
    awaited_groups: list[Gid] = field(default_factory=list)
    silent_groups: list[Gid] = field(default_factory=list)  # Their leaders did not reply to the last poll.
    blocked_keys: KeyRanges = NO_KEYS  # No reply of a target can end the doubt about these.


@dataclass(eq=False)
class Reconciler:
    """Call `run` while this replica leads a recovering group, and `reset` when it stops leading."""

    replica: Replica
    machine: ShardMachine
    gate: RecoveryGate
    peer_recoveries: PeerRecoveries
    controller: ControllerClient
    dialer: Dialer
    peers: PeerClient
    options: MigrationOptions
    on_progress: Callable[[], None]  # It starts the tasks of the migrations that are no longer held back.
    time: ClusterTime
    _found: _Findings = field(default_factory=_Findings)

    def reset(self) -> None:
        self._found = _Findings()
        self.gate.reset()

    @property
    def blocked_keys(self) -> KeyRanges:
        """The keys that need a reassignment, unless a silent group turns out to have a newer copy."""
        return self._found.blocked_keys

    @property
    def newer_copies(self) -> Sequence[tuple[int, Span]]:
        return self._found.newer_copies

    def status(self) -> RecoveryStatus:
        return RecoveryStatus(
            awaits_map=not self._found.horizon,
            awaited_groups=self._found.awaited_groups,
            needs_reassignment=bool(self.blocked_keys),
            silent_groups=self._found.silent_groups,
            lacks_copy=bool(self._found.uncopied_keys),
            serves_nothing=self.gate.is_closed,
            shards=sorted(descriptor.shard for descriptor in self._held_back()),
        )

    async def run(self) -> None:
        """Work until no key is in doubt. After a retriable error, another call continues."""
        backoff = self.options.reconcile_seconds[0]
        while self.gate.is_recovering:
            await self._run_round()
            if self.gate.doubted_keys:
                await asyncio.sleep(backoff)
                backoff = next_delay(backoff, self.options.reconcile_seconds)
            else:
                end_recovery(self.replica)
                log.info("the recovery is complete: this group knows which shards it owns")

    async def _run_round(self) -> None:
        await self.replica.read_barrier()
        config = await self.controller.query(None, CALL_SECONDS)
        ownership = self.machine.ownership
        # A group whose id another one has taken learns no further changes, and none of them concerns it.
        is_replaced = ownership.foreign_joins_through > ownership.config_num
        if not is_replaced and (not ownership.joins[0] or ownership.config_num != config.num):
            return
        misassigned = [] if is_replaced else differences_from_map(self._project(), ownership.gid, config)
        if not self._found.horizon:
            # Controllers reject this call while their map may lack changes (`recovery/foreign_groups.py`).
            newer = await self.controller.changes(config.num, 0.0, CALL_SECONDS, limit=1)
            if newer and not is_replaced:
                return  # The map may have been rebuilt during the call, with migrations that `config` lacks.
            self._found.horizon = config.num
        if not self.machine.recovered_through:
            # `shardkv recover` has only its own machine's clock, so it has left the new base versions to this
            # leader.
            await self.time.require_vote()
            await self.replica.propose(commands.skip_tokens(commands.Skip.FINAL))
        if self.gate.may_be_outdated:
            await self._confirm_takeovers(config)
        if self.gate.may_be_outdated:
            return
        self._found.uncopied_keys = await self._find_uncopied_keys(config)
        await self._restart_incoming_copies()
        await self._query_targets()
        recoveries = self.peer_recoveries.count
        copies = await self._find_copies(config)  # A target that has served the shard must show its copy.
        if not await self._skip_superseded_migrations(copies, recoveries):
            return
        await self._narrow_doubts(copies, misassigned)
        self.on_progress()

    def _project(self) -> Projection:
        return Projection(self.machine.ownership)

    def _held_back(self) -> list[ShardDescriptor]:
        descriptors = self.machine.ownership.descriptors.values()
        return [each for each in descriptors if each.state is not State.ABSENT and self.gate.holds_back(each)]

    def _unconfirmed(self, projection: Projection) -> list[PendingMigration]:
        """The outgoing migrations that the lost entries may have completed."""
        found = self._found
        return [
            each
            for each in projection.outgoing
            if each.epoch <= found.horizon and each.id not in found.confirmed
        ]

    # ---- Before the rounds: confirm takeovers

    async def _confirm_takeovers(self, config: Config) -> None:
        """Ask the peer of each takeover, unless an operator has given that group up. The gate stays closed."""
        found, ownership = self._found, self.machine.ownership
        joins = await self.controller.joins(CALL_SECONDS)
        live = {join.gid for join in joins if not join.lost}
        lost = {(join.gid, join.joined) for join in joins if join.lost}
        groups = await self.controller.locate(live - config.groups.keys()) | config.groups
        silent, newer_copies = set[Gid](), []
        for note in sorted(self.replica.membership.unproven - found.confirmed_takeovers):
            takeover = shard, epoch, attempt, gid, joined = Takeover(*note)
            has_had_effect = ownership.serves_epoch(shard, epoch)
            if not has_had_effect or gid not in live or (gid, joined) in lost:
                continue
            request = pb.ServesRequest(
                shard=shard, epoch=epoch, attempt=attempt, gid=gid, joined=joined, restart=True, takeover=True
            )
            body = None
            if gid in groups and gid not in silent:
                payload = request.SerializeToString()
                body = await self.peers.call(gid, groups[gid].addresses, "shard.serves", payload)
            if body is None:
                silent.add(gid)
            elif span := pb.ServesReply.FromString(body).newer_copy:
                newer_copies.append((epoch, (span[0], span[1])))
            else:
                found.confirmed_takeovers.add(takeover)
        found.awaited_groups, found.newer_copies = sorted(silent), newer_copies
        found.blocked_keys = KeyRanges.of(span for _, span in newer_copies)
        self.gate.are_takeovers_confirmed = not silent and not newer_copies

    # ---- Step 1: restart the copies, and confirm outgoing migrations

    async def _find_uncopied_keys(self, config: Config) -> KeyRanges:
        """The keys of which this group or a target may have a partial copy, and no group a complete one."""
        copies, lost_joins = await self._find_copies(config), await self.controller.lost_joins(CALL_SECONDS)
        own = [
            (each.start, each.end) for each in self._held_back() if each.is_complete and not each.skipped_keys
        ]
        # An operator has agreed to the loss of the keys that were to come from a lost group.
        lost = [
            each.move
            for each in self._project().incoming
            if (each.source.gid, each.source.joined) in lost_joins
        ]
        complete = KeyRanges.of([*own, *copies.spans, *((move.start, move.end) for move in lost)])
        partial = [each for each in self._held_back() if each.state is State.PULLING and each.cursor != START]
        outgoing = [each.move for each in self._unconfirmed(self._project())]
        at_risk: list[ShardDescriptor | Move] = [*partial, *outgoing]
        return KeyRanges.of(
            (each.start, each.end)
            for each in at_risk
            if not complete.covers(each.start, each.end) and each.shard not in copies.unbounded
        )

    async def _restart_incoming_copies(self) -> None:
        """Delete the partial copies. A lost entry may have done so, because their source was recovered too."""
        found = self._found
        for each in self._held_back():
            id = each.shard, each.epoch
            is_due = each.state is State.PULLING and id not in found.restarted
            if is_due and not found.uncopied_keys.overlaps(each.start, each.end):
                await self.replica.propose(commands.abandon(*id, each.attempt))
                found.restarted.add(id)

    async def _query_targets(self) -> None:
        uncopied = self._found.uncopied_keys
        unconfirmed = [
            each
            for each in self._unconfirmed(self._project())
            if not uncopied.overlaps(each.move.start, each.move.end)
        ]
        if not unconfirmed:
            return
        lost_joins = await self.controller.lost_joins(CALL_SECONDS)
        arrivals = defaultdict[ShardId, list[PendingMigration]](list)
        for arrival in self._project().incoming:
            arrivals[arrival.move.shard].append(arrival)
        by_target = defaultdict[Group, list[PendingMigration]](list)
        for migration in unconfirmed:
            target = migration.target
            if (target.gid, target.joined) not in lost_joins:
                by_target[target].append(migration)
            elif any(arrival.returns(migration) for arrival in arrivals[migration.move.shard]):
                self._found.confirmed.add(migration.id)  # No other group has owned the shard since.
            else:
                self._found.refuted.add(migration.id)
        await asyncio.gather(*(self._query_target(*each) for each in by_target.items()))

    async def _query_target(self, target: Group, migrations: Sequence[PendingMigration]) -> None:
        for migration in migrations:
            request = pb.ServesRequest(
                shard=migration.move.shard,
                epoch=migration.epoch,
                gid=target.gid,
                joined=target.joined,
                frozen=True,
                restart=True,
            )
            body = await self.peers.call(
                target.gid, target.addresses, "shard.serves", request.SerializeToString()
            )
            if body is None:
                return  # Each further call to a silent group would take another timeout.
            reply = pb.ServesReply.FromString(body)
            if reply.yes or reply.other_group:
                self._found.refuted.add(migration.id)
            elif reply.restarted or reply.given_up:
                self._found.confirmed.add(migration.id)

    # ---- Step 2: skip what others have completed

    async def _find_copies(self, config: Config) -> ForeignCopies:
        """Poll the groups that hold data: those of the map, and the leaving ones that migrations name."""
        projection, own = self._project(), self.machine.gid
        peers = [*(each.source for each in projection.incoming), *(each.target for each in projection.outgoing)]
        groups = {peer.gid: peer for peer in peers} | config.groups
        statuses, others = dict[Gid, ReplicaStatus](), set[Gid]()
        while gids := (groups.keys() | partners_of(statuses.values())) - others - {own}:
            others |= gids
            if departed := gids - config.groups.keys():
                groups |= await self.controller.locate(sorted(departed))
            statuses |= await poll_groups(self.dialer, [groups[gid] for gid in sorted(gids & groups.keys())])
        leaders = {gid: status for gid, status in statuses.items() if status.is_leader}
        self._found.leaders = {gid: old for gid, old in self._found.leaders.items() if gid in others} | leaders

        # Any replica may lag behind, so a shard that is still changing counts only in a current status.
        unchanging = {gid: without_changing_shards(status, config) for gid, status in statuses.items()}
        changing = [each for gid, each in leaders.items() if len(unchanging[gid].shards) < len(each.shards)]
        replies = await asyncio.gather(*map(self._current_status, changing))
        current = {status.gid: status for status in replies if status is not None}
        unproven_leaders = {status.gid for status in changing} - current.keys()
        self._found.silent_groups = sorted((others - leaders.keys()) | unproven_leaders)
        lasting = without_doomed_copies((unchanging | current).values(), projection.incoming)
        return ForeignCopies(lasting, self._found.leaders.values(), config)

    async def _current_status(self, leader: ReplicaStatus) -> ReplicaStatus | None:
        """A status with all entries that the leader's group had committed before this call, or None.

        The leader may be deposed, or still be replaying its log. So it must first pass a read barrier, which
        precedes every request with `restart`. This one names no migration, and announces our recovery
        instead. So the group deletes no copy in the status because of what this group has replied before that.
        """
        request = pb.ServesRequest(
            restart=True, recovered_gid=self.machine.gid, recovered_term=self.replica.term
        )
        barrier = request.SerializeToString()
        result = await call_once(self.dialer, leader.leader, "shard.serves", barrier, CALL_SECONDS)
        if result.code is not Code.OK:
            return None
        status = await poll_group(self.dialer, Group(leader.gid, (leader.leader,)), STATUS_TIMEOUT_SECONDS)
        has_kept_leading = status is not None and status.is_leader and status.term == leader.term
        return status if has_kept_leading else None

    async def _skip_superseded_migrations(self, copies: ForeignCopies, recoveries: int) -> bool:
        """Take the remaining steps of these migrations without any data. Each may begin a queued one.

        `recoveries` is the count of `peer_recoveries` before the copies were found. Returns False if a peer
        has been recovered since, and may have lost such a copy.
        """
        has_advanced = True
        while has_advanced:
            has_advanced = False
            for descriptor in self._held_back():
                if descriptor.peer is not None and copies.supersede(descriptor):
                    if self.peer_recoveries.count != recoveries:
                        return False
                    has_advanced |= await self._skip_step(descriptor)
        return True

    async def _skip_step(self, descriptor: ShardDescriptor) -> bool:
        shard, epoch = descriptor.shard, descriptor.epoch
        if descriptor.state is State.PULLING:
            step = commands.empty(shard, epoch, is_skip=True)
        elif descriptor.state is State.LENDING:
            step = commands.freeze(shard, epoch, descriptor.attempt)
        else:
            step = commands.release(shard, epoch)
            log.info("shard %d has a later owner, so its outdated copy here is deleted", shard)
        # The state machine may serve an empty shard between these steps, which no client must see.
        self.gate.admits_clients = False
        return bool(await self.replica.propose(step))

    # ---- Step 3: open the gate

    async def _narrow_doubts(self, copies: ForeignCopies, misassigned: Sequence[Span]) -> None:
        found, gate = self._found, self.gate
        projection, held_back = self._project(), self._held_back()
        unconfirmed = self._unconfirmed(projection)
        contested = [
            (each.start, each.end) for each in held_back if each.halted_for or copies.compete_with(each)
        ]
        # The later owner of these keys has not shown its copy in this round, so it may have lost that.
        skipped = [span for each in held_back for span in each.skipped_keys]
        disputed = KeyRanges.of([*misassigned, *contested, *skipped, *found.uncopied_keys])
        doubted = KeyRanges.of([*disputed, *((each.move.start, each.move.end) for each in unconfirmed)])

        for descriptor in held_back:
            await self._freeze_or_thaw(descriptor, doubted.overlaps(descriptor.start, descriptor.end))

        gate.doubted_keys = doubted
        gate.doubted_arrivals = set(arrivals_before(projection, unconfirmed, disputed))
        gate.admits_clients = not any(descriptor.serves for descriptor in self._held_back())
        found.awaited_groups = sorted({each.target.gid for each in unconfirmed if each.id not in found.refuted})
        refuted = [(each.move.start, each.move.end) for each in unconfirmed if each.id in found.refuted]
        found.blocked_keys = KeyRanges.of([*disputed, *refuted])

    async def _freeze_or_thaw(self, descriptor: ShardDescriptor, is_doubted: bool) -> None:
        shard, epoch, attempt = descriptor.shard, descriptor.epoch, descriptor.attempt
        if is_doubted and descriptor.state is State.LENDING:
            await self.replica.propose(commands.freeze(shard, epoch, attempt))
        elif not is_doubted and descriptor.state is State.FROZEN and (shard, epoch) in self._found.confirmed:
            # The target has no copy, and has had no chunk since. It adopts this attempt at its next pull.
            await self.replica.propose(commands.thaw(shard, epoch, attempt + 1))
