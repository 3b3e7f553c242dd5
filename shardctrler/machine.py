"""The controllers' replicated state machine. It is deterministic: every controller derives the same state from
the same log.

The state is the shard map with its whole history, the accounts, the balancer's state (`balance/state.py`), and
which group was meant whenever a group number joined the map (`JoinRecords`). Client sessions deduplicate
retries (Raft thesis §6.3), so a request is applied exactly once. A request that is invalid in the current state
gets a rejection as its reply.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Self

from google.protobuf.message import DecodeError

from shardkv.raft import STAMP, Directory, Entry, EntryKind, InMemoryMachine, SnapshotMeta, check_level, unstamp
from shardkv.shardctrler import nodes_pb2, planner
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.access.accounts import Accounts
from shardkv.shardctrler.balance.modes import DRY_RUN, ON
from shardkv.shardctrler.balance.state import BalancerState, OperationRecord
from shardkv.shardctrler.codec import (
    ShardEncoder,
    change_from_pb,
    change_to_pb,
    config_to_pb,
    decode_config,
    group_from_pb,
    group_to_pb,
    placement_in,
)
from shardkv.shardctrler.dates import present_date
from shardkv.shardctrler.features import (
    DISABLED_USERS_LEVEL,
    DRAIN_LEVEL,
    HISTORY_LEVEL,
    LEVEL,
    LOSS_LEVEL,
    MOVE_RATE_LEVEL,
    NODES_LEVEL,
    PLACEMENT_LEVEL,
    POLICY_LEVEL,
    PROTECTION_LEVEL,
    REBUILD_LEVEL,
    RELOCATION_LEVEL,
    WALL_DATES_LEVEL,
    WITHDRAWALS_LEVEL,
)
from shardkv.shardctrler.history import MapHistory
from shardkv.shardctrler.nodes.state import NodeTable, founding_accounts
from shardkv.shardctrler.prepared_change import PreparedChange, as_stored, prepare_change
from shardkv.shardctrler.rejections import AdminRejection, RejectionCode, unknown_group
from shardkv.shardctrler.shard_map import (
    NO_GROUP,
    Change,
    Config,
    Gid,
    Group,
    Incarnation,
    Move,
    Shard,
    ShardId,
)
from shardkv.shardctrler.upgrades.hold import HOLD_SESSION, hold_end_ms
from shardkv.wire.sessions import DEFAULT_TTL_MS, SessionClock, SessionEntry
from shardkv.wire.util.proto_fields import as_field, encode_with
from shardkv.wire.util.steps import ITEMS_PER_STEP, Steps, map_batches, run_at_once

EXPORT_FORMAT = 1
MAX_CHANGE_BYTES = 32 << 20  # A change is sent in one piece, so it is limited to half of the largest RPC.


class ControllerMachine(InMemoryMachine):
    """Applies admin requests to the shard map, the accounts and the balancer's state."""

    def __init__(self, directory: Directory, session_ttl_ms: int = DEFAULT_TTL_MS) -> None:
        super().__init__(directory)
        self._ttl_ms = session_ttl_ms
        self._wall_ms = 0  # The wall time of the entry that is being applied, or 0 if it is not to be recorded.
        self._reset()

    def _reset(self) -> None:
        self.clock = SessionClock(self._ttl_ms)
        self.membership = b""
        self.config = Config()
        self.accounts = Accounts()
        self.auto = BalancerState()  # The state of automatic balancing.
        self.nodes = NodeTable()
        self.level = 0  # The feature level.
        # The newest level of the release that has founded the cluster. It is not part of the snapshots.
        self.founder_level = 0
        self.in_doubt = False  # `shardkv recover` has run, so the groups may have newer changes of the map.
        self.history = MapHistory()
        self._shard_encoder = ShardEncoder()
        self._next_shard = 2
        self._sessions: dict[bytes, SessionEntry] = {}
        self._last_addresses: dict[Gid, Group] = {}  # This includes the groups that have left.
        self._join_records = JoinRecords()
        self._prepared: PreparedChange | None = None  # It is valid only for the next entry.

    # ---- Queries

    @property
    def clock_ms(self) -> int:
        return self.clock.now_ms

    @property
    def _date_ms(self) -> int:
        """The date of the entry that is being applied, for people."""
        return self._wall_ms or self.clock_ms

    @property
    def next_shard(self) -> int:
        """The id for the next new shard."""
        return self._next_shard

    @property
    def known_groups(self) -> Mapping[Gid, Group]:
        """All groups, including those that have left, with their last addresses."""
        return self._last_addresses

    @property
    def lost_groups(self) -> set[Gid]:
        """The groups whose data an admin has declared lost."""
        return set(self._join_records.lost_groups)

    @property
    def level_hold_end_ms(self) -> int:
        """Until this time, the feature levels do not rise by themselves."""
        return hold_end_ms(self._sessions.get(HOLD_SESSION))

    def departed_group(self, gid: Gid) -> Group | None:
        """The group with its last addresses, if it has left the map."""
        return None if gid in self.config.groups else self._last_addresses.get(gid)

    def replay(self, num: int) -> Iterator[Config]:
        """See `MapHistory.replay`."""
        return self.history.replay(num)

    def encode_shards(self) -> Steps[list[bytes]]:
        """The field `shards` of a `pb.Config` as of this call, in parts."""
        return self._shard_encoder.encode(self.config.in_order)

    def changes_since(self, num: int, limit: int, for_people: bool = False) -> list[pb.Change]:
        """A decoded `MapHistory.page`. Times and users are included only with `for_people`."""
        page = [pb.Change.FromString(encoded) for encoded in self.history.page(num, limit)]
        for change in page:
            present_date(change, for_people)
            if not for_people:
                change.ClearField("user")
        return page

    def joined_since(self, at_ms: int) -> set[Gid]:
        """The groups that joined after this time. Changes without a time (below level 1) count as old."""
        return {gid for change in self.history.group_changes_after(at_ms) for gid in change.joined}

    def left_since(self, at_ms: int) -> set[Gid]:
        """The groups that left after this time, and have not joined again."""
        left = {gid for change in self.history.group_changes_after(at_ms) for gid in change.left}
        return {gid for gid in left if gid in self._last_addresses and gid not in self.config.groups}

    def join_records(self) -> list[pb.Claim]:
        """Each time that a group has joined the map, with the random number that identifies that group."""
        return [
            pb.Claim(gid=gid, joined=join.num, incarnation=join.incarnation, lost=join.is_lost)
            for gid, join in self._join_records
        ]

    def will_execute(self, request: pb.AdminRequest, now_ms: int) -> bool:
        """Whether the request would be executed now, rather than treated as a retry or rejected as too old."""
        record = self._sessions.get(request.session)
        is_done = record is not None and record.reply_to(request.seq) is not None
        return not is_done and now_ms < request.issued_ms + self.clock.ttl_ms

    def is_history_of(self, group: pb.Claim, since: int) -> bool:
        """Whether the group has followed our history of the map, and no other, up to configuration `since`.

        Each join is registered by one incarnation, and no other history has the same registrations. So the
        registrations are the identity of the controllers' history.
        """
        join = self._join_records.join_of(group.gid, group.joined)
        if join is None or join.is_lost or join.incarnation not in (ANY_INCARNATION, group.incarnation):
            return False
        if self.in_doubt:
            # The newest changes may be lost. So a group that has reached the end of this history counts as
            # following another one until the map is rebuilt.
            return since < self.config.num
        return since <= self.config.num

    def has_lost(self, group: pb.Claim) -> bool:
        """Whether an admin has declared all disks of this group lost. That is permanent."""
        join = self._join_records.join_of(group.gid, group.joined)
        return join is not None and join.is_lost

    def awaits_registration(self, group: pb.Claim) -> bool:
        """Whether the group has registered a join of this history, but the history lacks that registration.

        Either the group did not reply when the map was rebuilt, or `shardkv recover` has lost the registration.
        """
        join = self._join_records.join_of(group.gid, group.joined)
        if join is None or join.is_lost:
            return False
        return join.incarnation == ANY_INCARNATION or (self.in_doubt and not join.incarnation)

    @property
    def has_registrations(self) -> bool:
        """Whether any group has ever followed this history."""
        return any(join.incarnation for joins in self._join_records.joins.values() for join in joins)

    # ---- Applying entries

    def preparation(self, entry: Entry) -> Steps[None] | None:
        """The work that precedes the next entry, if that may move many shards (`prepared_change.py`)."""
        if entry.kind is not EntryKind.COMMAND or len(self.config.by_id) <= ITEMS_PER_STEP:
            return None
        _, command = unstamp(entry)
        request = pb.AdminRequest.FromString(command)
        if not is_redistribution(request):
            return None
        return self._prepare(entry, partial(self.plan_change, request))

    def _prepare(self, entry: Entry, plan: Callable[[], Change | None]) -> Steps[None]:
        try:
            change = plan()
        except AdminRejection:
            return  # The entry gets its rejection when it is applied.
        yield
        # A snapshot may overtake the entry at any `yield`.
        if change is not None and self.applied.index < entry.index:
            prepared = yield from prepare_change(self.config, self._with_addresses(change))
            if self.applied.index < entry.index:
                self._prepared = prepared

    def apply(self, entries: Sequence[Entry]) -> list[bytes]:
        replies = []
        for entry in entries:
            replies.append(self._apply(entry) if entry.kind is EntryKind.COMMAND else b"")
            if entry.kind is EntryKind.MEMBERSHIP:
                self.membership = entry.data
            self._applied = SnapshotMeta(entry.index, entry.term)
            self._prepared = None
        return replies

    def _apply(self, entry: Entry) -> bytes:
        """Apply one command. Internal operations need no session, and all others are deduplicated by theirs."""
        stamp, command = unstamp(entry)
        request = pb.AdminRequest.FromString(command)
        self._advance_clock(stamp.clock_ms)
        has_wall_date = request.dated_by_wall_clock and self.level >= WALL_DATES_LEVEL
        self._wall_ms = stamp.wall_ms if has_wall_date else 0
        try:
            match request.WhichOneof("op"):
                case "initialize":  # Leaders propose this, and it is idempotent.
                    self._execute(request)
                case "level":
                    self._upgrade_level(request.level)
                case "recovered":
                    self.in_doubt = True
                    self.nodes.begin_recovery()
                case "nodes":
                    return self._apply_node_change(request)
                case "rebuild":
                    return self._rebuild(request.rebuild, request.user)
                case "loss":
                    return self._apply_loss(request.loss, request.user)
                case "claim":  # A registration is idempotent.
                    return self._register_join(request.claim)
                case _:
                    return self._apply_once(request)
        except AdminRejection as rejected:
            return self._reply(rejected.kind, str(rejected))
        return b""

    def _apply_once(self, request: pb.AdminRequest) -> bytes:
        """Execute a request, unless its session has its reply already or has expired."""
        record = self._sessions.get(request.session)
        earlier_reply = record.reply_to(request.seq) if record is not None else None
        if earlier_reply is None and not self.clock.may_begin(request.issued_ms):
            # The request may have been executed in a session that has expired since.
            return self._reply(RejectionCode.SESSION_EXPIRED, "the request is too old to be retried")
        if record is None:
            record = self._sessions[request.session] = SessionEntry()
        record.used_ms = max(record.used_ms, self.clock.used_ms(request.issued_ms))
        if earlier_reply is not None:
            return earlier_reply
        if request.seq < record.acked_below:
            return self._reply(RejectionCode.SESSION_EXPIRED, "the request has already had its reply")
        record.acknowledge(request.acked_below)
        reply = self._execute(request)
        record.add(request.seq, reply)
        return reply

    def _upgrade_level(self, level: int) -> None:
        """Upgrade the feature level. Raises StorageError if this release does not support it."""
        check_level(level, LEVEL, "the controllers'")
        self.level = max(self.level, level)

    def session_tick(self) -> bytes | None:
        """See `raft/quiet_groups/idle_sessions.py`. Every `initialize` but the first changes nothing."""
        if not self._sessions or self.config.num == 0:
            return None
        return pb.AdminRequest(initialize=pb.Initialize()).SerializeToString()

    def is_sweeping_sessions(self) -> bool:
        return False  # `_advance_clock` checks all sessions at once.

    def _advance_clock(self, now_ms: int) -> None:
        """Advance the replicated clock, and expire sessions once a minute. A full scan is cheap, because only
        admins have sessions.
        """
        before = self.clock.now_ms
        self.clock.advance(now_ms)
        if self.clock.now_ms // 60_000 > before // 60_000:
            self._sessions = {
                session: record
                for session, record in self._sessions.items()
                if not self.clock.has_expired(record.used_ms)
            }

    def _execute(self, request: pb.AdminRequest) -> bytes:
        """Execute a request that is not a duplicate, and return its reply."""
        op = request.WhichOneof("op")
        try:
            accounts = self._plan_accounts(request)
            if accounts is not None:
                self._check_not_in_doubt()  # The groups may have newer accounts, and the newest version wins.
                self.accounts = accounts
            elif op == "act":
                self._apply_operation(request.act)
            elif op == "set_auto":
                self.auto.set_mode(request.set_auto.mode)
            elif op == "set_move_rate":
                self._check_level(MOVE_RATE_LEVEL)
                self.auto.set_move_rate(request.set_move_rate.bytes_per_second)
            elif op == "relocate":
                self._check_level(RELOCATION_LEVEL)
                if group := self.plan_relocation(request):
                    self._last_addresses[group.gid] = group
            elif op == "pin":
                self.auto.pin(self.config, request.pin.shard, request.pin.pinned)
            elif self._protects_boundary(request.split):
                self._check_not_in_doubt()
                self.auto.manual_boundaries.add(request.split.shard)
            else:
                self._change_map(request)
        except AdminRejection as rejected:
            return self._reply(rejected.kind, str(rejected))
        return self._reply()

    def _protects_boundary(self, split: pb.SplitShard) -> bool:
        """Whether a split has nothing to do but to protect the start of its shard."""
        if not split.protects_existing or self.level < PROTECTION_LEVEL:
            return False
        return planner.require_shard(self.config, split.shard).start == split.key

    def _change_map(self, request: pb.AdminRequest) -> None:
        """Make the change of the map that an operator has requested. Raises AdminRejection."""
        change = self._prepared.change if self._prepared else self.plan_change(request)
        if change is None:
            return
        self._append_change(self._with_addresses(change), request.user)
        self.auto.record_manual_change(request.WhichOneof("op"), change, self.clock_ms)
        group_count = len(self.config.groups)
        self.nodes.record_leave(change.left, group_count, request.leave.force)
        self.nodes.record_rejoin([group.gid for group in change.joined], group_count)

    def _apply_operation(self, operation: pb.Act) -> None:
        """Apply a split, move or merge of the balancer, in one or two changes. Raises AdminRejection."""
        self._check_not_in_doubt()
        plan = plan_operation(self.config, operation, self.auto, self._next_shard, self.clock_ms)
        for step in plan.steps:
            change = replace(self._with_addresses(step(self.config)), reason=operation.reason)
            self._append_change(change)
            self.auto.forget_merged(change)
        kind = plan.record.kind
        if kind == "shed" and self.level < DRAIN_LEVEL:
            kind = "move"  # An older controller records it so, and all replicas must have the same state.
        self.auto.record(replace(plan.record, num=self.config.num, kind=kind, wall_ms=self._wall_ms))

    def _apply_node_change(self, request: pb.AdminRequest) -> bytes:
        """Apply a change of the machines or their replicas, automatic or by an admin. Raises AdminRejection."""
        change = nodes_pb2.NodeChange.FromString(request.nodes)
        self._check_level(NODES_LEVEL)
        if self.level > NODES_LEVEL and not self.nodes.founding:
            raise AdminRejection(RejectionCode.BAD_REQUEST, "this cluster was started by hand, without nodes")
        self._check_not_in_doubt()
        self.nodes.check_version(change)
        if change.joins:
            joined = self._prepared.change if self._prepared else self._plan_node_joins(request)
            self._append_change(self._with_addresses(joined))
            self.auto.record_manual_change("join", joined, self.clock_ms)
        self.nodes.apply(change, self._date_ms)
        return self._reply()

    def _plan_node_joins(self, request: pb.AdminRequest) -> Change:
        """No operator has requested this join, so it leaves pinned shards where they are."""
        groups = [self.nodes.as_group(gid) for gid in joining_groups(request)]
        joined = planner.join(self.config, groups, self._placement(request))
        moves = tuple(
            move
            for move in joined.moves
            if move.shard not in self.auto.pinned or not self.config.by_id[move.shard].gid
        )
        return replace(joined, moves=moves, reason="the nodes have a new group")

    def _placement(self, request: pb.AdminRequest) -> planner.Placement | None:
        """The moves that the leader has chosen. Older controllers ignore them, so lower levels do too."""
        return placement_in(request) if self.level >= PLACEMENT_LEVEL else None

    def _reply(self, refusal: RejectionCode | None = None, message: str = "") -> bytes:
        return pb.AdminReply(
            refusal=refusal or "", message=message, num=self.config.num, clock_ms=self.clock_ms
        ).SerializeToString()

    def _register_join(self, record: pb.Claim) -> bytes:
        """Record which incarnation a join belongs to. No shard moves, so there is no new configuration."""
        joined = self._join_records.register(record.gid, record.incarnation, record.joined)
        self._copy_incarnation_to_config(record.gid)
        return pb.AdminReply(num=joined).SerializeToString()

    def _copy_incarnation_to_config(self, gid: Gid) -> None:
        """Copy the incarnation of a group's last join into the configuration, if the group is in it."""
        holder = self._join_records.holder(gid)
        if holder and gid in self.config.groups:
            self.config.incarnations[gid] = holder

    def _rebuild(self, rebuild: pb.Rebuild, user: str) -> bytes:
        """Replace the map and its history as planned in `recovery/rebuild.py`. A rejection changes nothing."""
        self._check_level()
        if rebuild.num != self.config.num:
            return self._reply(RejectionCode.OUTDATED, "the map has changed meanwhile: repeat the command")
        if not self.in_doubt:
            self.config, self.history = Config(), MapHistory()  # No group has followed this history.
        self._extend_history(rebuild.changes, user)
        # The last change lists all groups of the rebuilt map.
        last = change_from_pb(rebuild.changes[-1])
        self.config.groups = {group.gid: group for group in last.joined + last.readdressed}
        self._last_addresses |= self.config.groups
        self._join_records = JoinRecords()
        self.config.incarnations = {}
        for record in rebuild.claims:
            self._join_records.joins.setdefault(record.gid, []).append(Join(record.joined, record.incarnation))
            self._copy_incarnation_to_config(record.gid)
        self._next_shard = rebuild.next_shard
        self.auto.keep_only(self.config.by_id.keys())
        self.auto.redistributed_num = self.config.num
        if rebuild.accounts:
            self.accounts = Accounts.decode(rebuild.accounts)
        if rebuild.nodes:
            departed = self._last_addresses.keys() - self.config.groups.keys()
            self.nodes.finish_recovery(nodes_pb2.NodeChange.FromString(rebuild.nodes), departed, self._date_ms)
        self.in_doubt = False
        self.config.check()
        return self._reply()

    def _extend_history(self, changes: Sequence[pb.Change], user: str) -> None:
        """Append those changes of a rebuilt map that the history lacks."""
        for change in changes:
            if change.num <= self.config.num:
                continue  # The existing history has this change.
            # Fill gaps with empty changes, because groups learn configurations one after the other.
            while self.config.num < change.num - 1:
                self.history.append(pb.Change(num=self.config.num + 1).SerializeToString(deterministic=True))
                self.config.num += 1
            if change.num == changes[-1].num:
                change.at_ms, change.wall_ms = self.clock_ms, self._wall_ms
                change.user = user
                change.reason = "the map was made again from the groups"
            self.history.append(change.SerializeToString(deterministic=True))
            self.config.apply(change_from_pb(change))

    def _apply_loss(self, loss: pb.Loss, user: str) -> bytes:
        """Remove groups that have lost all of their disks, as planned in `recovery/loss.py`."""
        self._check_level(LOSS_LEVEL)
        self._check_not_in_doubt()
        if loss.num != self.config.num:
            return self._reply(RejectionCode.OUTDATED, "the map has changed meanwhile: repeat the command")
        if loss.HasField("change"):
            change = self._with_addresses(change_from_pb(loss.change))
            self._append_change(change, user)
            self.auto.record_manual_change("leave", change, self.clock_ms)
            if change.reassigned:
                self.auto.keep_only(self.config.by_id.keys())
            self.nodes.record_leave(change.left, len(self.config.groups), is_forced=True)
        for record in loss.lost:
            self._join_records.mark_lost(record.gid, record.joined)
        return self._reply()

    def _plan_accounts(self, request: pb.AdminRequest) -> Accounts | None:
        """The accounts after this request, or None if it does not concern them."""
        match request.WhichOneof("op"):
            case "set_user":
                return self.accounts.with_user(request.set_user)
            case "import_state":
                self._check_level()
                return self.accounts.imported(request.import_state)
            case "restore_accounts":
                self._check_level(DISABLED_USERS_LEVEL)
                return self.accounts.with_restored(request.restore_accounts)
            case "enable_users":
                self._check_level(DISABLED_USERS_LEVEL)
                return self.accounts.with_enabled_users(request.enable_users.names)
            case "remove_user":
                return self.accounts.without_user(request.remove_user.name)
            case "access_control":
                return self.accounts.with_access_control(request.access_control.enabled)
            case "revoke":
                self._check_level(POLICY_LEVEL)
                return self.plan_revocation(request)
            case "set_quota":
                return self.accounts.with_quota(request.set_quota)
            case "remove_quota":
                return self.accounts.without_quota(request.remove_quota)
            case _:
                return None

    def plan_revocation(self, request: pb.AdminRequest) -> Accounts:
        """The accounts after a revocation. Raises AdminRejection."""
        self._check_not_in_doubt()
        try:
            revoke = pb.Revoke.FromString(request.revoke)
            return self.accounts.with_revocations(revoke, request.user, self.level < WITHDRAWALS_LEVEL)
        except DecodeError:
            raise AdminRejection(RejectionCode.BAD_REQUEST, "the revocation is malformed") from None

    def plan_relocation(self, request: pb.AdminRequest) -> Group | None:
        """A departed group with its new addresses, or None if nothing changes. Raises AdminRejection."""
        self._check_not_in_doubt()
        return planner.relocate(self.departed_group(request.relocate.gid), group_from_pb(request.relocate))

    def _check_rejoin(self, group: Group) -> None:
        """In a cluster of nodes, an admin may only join a departed group that still runs. That group may have
        the last copy of a shard whose target is lost. Raises AdminRejection.
        """
        addresses = self.nodes.as_group(group.gid).addresses
        if not addresses or group.gid not in self.known_groups or group.gid in self.lost_groups:
            reason = "in a cluster of nodes the planner creates the groups: see `shardkv admin node groups`"
            raise AdminRejection(RejectionCode.BAD_REQUEST, reason)
        if set(addresses) != set(group.addresses):
            reason = f"group {group.gid} runs at {','.join(addresses)}: give these addresses"
            raise AdminRejection(RejectionCode.BAD_REQUEST, reason)

    def plan_change(self, request: pb.AdminRequest) -> Change | None:
        """The change of the map that a request requires, or None if nothing changes. Raises AdminRejection."""
        config = self.config
        self._check_not_in_doubt()
        match request.WhichOneof("op"):
            case "join":
                groups = [group_from_pb(group) for group in request.join.groups]
                if self.nodes.founding:
                    for group in groups:
                        self._check_rejoin(group)
                return planner.join(config, groups, self._placement(request))
            case "nodes":
                return self._plan_node_joins(request)
            case "leave":
                return planner.leave(config, request.leave.gids, request.leave.force, self._placement(request))
            case "move":
                return planner.move(config, request.move.shard, request.move.gid)
            case "split":
                return planner.split(config, request.split.shard, request.split.key, self._next_shard)
            case "merge":
                return planner.merge(config, request.merge.shard)
            case "rebalance":
                change = planner.rebalance(config, self._placement(request))
                return change if change.moves else None
            case "retain":
                self._check_level(POLICY_LEVEL)
                return planner.retain(
                    config, request.retain.prefixes, request.retain.minutes, request.retain.max_bytes
                )
            case "readdress":
                return planner.readdress(config, group_from_pb(request.readdress))
            case "initialize":
                if self.config.num == 0:
                    self._found_cluster(request.initialize)
                return planner.initialize(config, request.initialize.shards)
            case _:
                raise AdminRejection(
                    RejectionCode.BAD_REQUEST, "the controllers do not know this request: upgrade them first"
                )

    def _found_cluster(self, initialize: pb.Initialize) -> None:
        """Set all that a new cluster begins with, except for the map. Raises AdminRejection."""
        self._upgrade_level(initialize.level)
        self.founder_level = initialize.founder_level
        if initialize.auto:
            self.auto.set_mode(initialize.auto)
        if initialize.founding:
            founding = nodes_pb2.Founding.FromString(initialize.founding)
            self.accounts = founding_accounts(founding)
            self.nodes.found(founding, self.clock_ms)

    def _check_level(self, needed: int = REBUILD_LEVEL) -> None:
        """Raises AdminRejection if an older controller may not support the request."""
        if self.level < needed:
            raise AdminRejection(
                RejectionCode.BAD_REQUEST, "some controllers run an older version: upgrade them first"
            )

    def export(self) -> Steps[pb.ExportedState]:
        """All that a backup needs of the controllers, as of before the first `yield`."""
        config = config_to_pb(self.config, without_shards=True)
        # They identify the cluster even after all groups were replaced.
        config.claims.extend(self.join_records())
        state = pb.ExportedState(
            format=EXPORT_FORMAT,
            accounts=self.accounts.encode(),
            auto=self.auto.mode,
            config=config,
        )
        shards = yield from self.encode_shards()
        yield from map_batches(lambda parts: state.config.MergeFromString(parts[0]), shards, batch_size=1)
        return state

    def _check_not_in_doubt(self) -> None:
        """Raises AdminRejection if the groups may have newer changes than this history."""
        if self.in_doubt:
            raise AdminRejection(
                RejectionCode.IN_DOUBT,
                "since `shardkv recover`, the map and the users may lack their last changes: run `shardkv "
                "admin rebuild-map`, which compares them with what the groups know",
            )

    def _with_addresses(self, change: Change) -> Change:
        """Add the last addresses of sources that have left the map, but must still migrate their shards out."""
        moves: list[Move] = []
        for move in change.moves:
            if move.source is not None and not move.source.addresses:
                move = replace(move, source=self._last_addresses.get(move.source.gid))
            moves.append(move)
        return replace(change, moves=tuple(moves))

    def _append_change(self, change: Change, user: str = "") -> None:
        """Apply a change, and append it to the history. Raises AdminRejection if it is too large to be sent."""
        prepared = self._prepared
        assert prepared is None or prepared.change == change, "the entry makes another change than was prepared"
        message = prepared.message if prepared else change_to_pb(as_stored(self.config, change))
        if self.level >= HISTORY_LEVEL:
            message.at_ms, message.wall_ms, message.user = self.clock_ms, self._wall_ms, user
        encoded = message.SerializeToString(deterministic=True)
        if len(encoded) > MAX_CHANGE_BYTES:
            raise AdminRejection(
                RejectionCode.TOO_LARGE,
                f"the change would have {len(encoded):,} bytes, but the limit is {MAX_CHANGE_BYTES:,}: "
                "give the groups fewer addresses, or move shards one by one first",
            )
        if prepared:
            self.config.take_over(prepared.config)
        else:
            self.config.apply(change)
        self.history.append(encoded)
        for group in change.joined + change.readdressed:
            self._last_addresses[group.gid] = group
        for group in change.joined:
            self._join_records.add_join(group.gid, change.num)
        for shard in change.initial:
            self._next_shard = max(self._next_shard, shard.id + 1)
        if change.split is not None:
            self._next_shard = change.split.new_shard + 1

    # ---- Snapshots

    def dump(self, texts: bool = True) -> bytes:
        """See `InMemoryMachine.dump`. Without `texts`, it omits rejection messages, which vary by release."""
        return b"".join(run_at_once(self.dump_in_steps(texts)))

    def dump_in_steps(self, texts: bool = True) -> Steps[list[bytes]]:
        # Entries may be applied at any `yield`, so all parts are captured before the first one.
        state = self._small_fields(texts)
        dumping_history = self.history.dump()
        operations = self.auto.operations.copy()
        shards = yield from self.encode_shards()
        done = yield from map_batches(_encode_operations, operations)
        changes = yield from dumping_history
        config = encode_with(state.config, {pb.Config.SHARDS_FIELD_NUMBER: shards})
        auto = encode_with(state.auto, {pb.AutoState.DONE_FIELD_NUMBER: done})
        large_fields = {
            pb.State.CHANGES_FIELD_NUMBER: changes,
            pb.State.CONFIG_FIELD_NUMBER: as_field(pb.State.CONFIG_FIELD_NUMBER, config),
            pb.State.AUTO_FIELD_NUMBER: as_field(pb.State.AUTO_FIELD_NUMBER, auto),
        }
        return encode_with(state, large_fields)

    def _small_fields(self, texts: bool) -> pb.State:
        """The state without the history, the shards and the balancer's operations."""
        known = [group_to_pb(self._last_addresses[gid]) for gid in sorted(self._last_addresses)]
        state = pb.State(
            clock=self.clock.encode(),
            next_shard=self._next_shard,
            membership=self.membership,
            config=config_to_pb(self.config, without_shards=True),
            known=known,
            claims=self.join_records(),
            accounts=self.accounts.encode(),
            auto=balancer_state_to_pb(replace(self.auto, operations=[])),
            level=self.level,
            in_doubt=self.in_doubt,
            nodes=self.nodes.encode(),
        )
        for session in sorted(self._sessions):
            record = self._sessions[session]
            if not texts:
                record = replace(
                    record, replies={seq: _without_message(reply) for seq, reply in record.replies.items()}
                )
            state.sessions.add(session=session, record=record.encode())
        return state

    def load(self, data: bytes) -> None:
        run_at_once(self.load_in_steps(memoryview(data)))

    def load_in_steps(self, data: memoryview) -> Steps[None]:
        self._reset()
        other_fields = yield from self.history.load(data)
        state = pb.State.FromString(bytes(other_fields))
        self.config = yield from decode_config(state.config)
        self._last_addresses = {group.gid: group_from_pb(group) for group in state.known}
        for record in state.claims:
            self._join_records.joins.setdefault(record.gid, []).append(
                Join(record.joined, record.incarnation, record.lost)
            )
        self._join_records.lost_groups = {record.gid for record in state.claims if record.lost}
        assert self.config.num == len(self.history), "the map does not match its history"
        self.clock.restore(state.clock)
        self._next_shard = state.next_shard
        self.membership = state.membership
        self.accounts = Accounts.decode(state.accounts)
        self.auto = yield from _decode_balancer_state(state.auto)
        self._upgrade_level(state.level)
        self.in_doubt = state.in_doubt
        self.nodes = NodeTable.decode(state.nodes)
        self._sessions = {item.session: SessionEntry.decode(item.record) for item in state.sessions}

    def adopt(self, received: Self, data: memoryview) -> None:
        """Take over everything that `_reset` sets."""
        self.clock = received.clock
        self.membership = received.membership
        self.config = received.config
        self.accounts = received.accounts
        self.auto = received.auto
        self.nodes = received.nodes
        self.level = received.level
        self.in_doubt = received.in_doubt
        self.history = received.history
        self._shard_encoder = received._shard_encoder
        self._next_shard = received._next_shard
        self._sessions = received._sessions
        self._last_addresses = received._last_addresses
        self._join_records = received._join_records
        self._prepared = None


def joining_groups(request: pb.AdminRequest) -> list[Gid]:
    """The groups that an operator or the automatic placement of replicas adds with this request."""
    planned = nodes_pb2.NodeChange.FromString(request.nodes).joins
    return [*planned, *(group.gid for group in request.join.groups)]


def is_redistribution(request: pb.AdminRequest) -> bool:
    """Whether a request spreads the shards over the groups anew."""
    return request.WhichOneof("op") in ("leave", "rebalance") or bool(joining_groups(request))


def recovered_command(machine: ControllerMachine) -> bytes:
    """The timestamped command that `shardkv recover` logs. It records that the newest changes may be lost."""
    return STAMP.pack(machine.clock_ms, 0) + pb.AdminRequest(recovered=True).SerializeToString()


def _without_message(reply: bytes) -> bytes:
    message = pb.AdminReply.FromString(reply)
    message.message = ""
    return message.SerializeToString()


# ---- Operations of the balancer
#
# An operation makes one or two changes of the map, or is rejected and changes nothing.
#
# An operation is based on one configuration. It is rejected if the map has changed since, or if an operator has
# pinned the shard or turned balancing off, because manual changes take precedence.


@dataclass(frozen=True, slots=True)
class OperationPlan:
    """The changes of one operation, in order. Each is planned on the result of the previous one."""

    steps: tuple[Callable[[Config], Change], ...]
    record: OperationRecord


def plan_operation(
    config: Config, operation: pb.Act, auto: BalancerState, next_shard: ShardId, now_ms: int
) -> OperationPlan:
    """Plan an operation of the balancer. Raises AdminRejection unless all of its steps are possible."""
    if auto.mode != ON:
        raise AdminRejection(
            RejectionCode.AUTO_OFF, f"automatic balancing may not change the map: its mode is {auto.mode}"
        )
    if operation.num != config.num:
        raise AdminRejection(
            RejectionCode.OUTDATED,
            f"the map has changed: the operation was planned for configuration {operation.num}, but the "
            f"latest is {config.num}",
        )
    if operation.to and operation.to not in config.groups:
        raise unknown_group(operation.to, config.num)
    match operation.WhichOneof("what"):
        case "split":
            plan = _plan_split(config, operation, auto, next_shard)
        case "move":
            plan = _plan_move(config, operation, auto)
        case "merge":
            plan = _plan_merge(config, operation, auto)
        case _:
            raise AdminRejection(
                RejectionCode.BAD_REQUEST,
                "this version of the controllers does not support this kind of balancer operation",
            )
    record = replace(plan.record, at_ms=now_ms, reason=operation.reason, size=operation.size)
    if operation.tail:
        record = replace(record, kind="tail", source=NO_GROUP)
    elif operation.slow:
        record = replace(record, kind="shed")
    return OperationPlan(plan.steps, record)


def _plan_split(config: Config, operation: pb.Act, auto: BalancerState, new_shard: ShardId) -> OperationPlan:
    """Split a shard, and move the new one if `operation.to` names another group."""
    shard = _unpinned_shard(config, auto, operation.split.shard)
    split = partial(planner.split, shard_id=shard.id, key=operation.split.key, new_shard=new_shard)
    split(config)  # This only checks that the step is possible.
    if operation.to in (NO_GROUP, shard.gid):
        return OperationPlan((split,), _record("split", shard.id, other=new_shard))
    move = partial(planner.move, shard_id=new_shard, gid=operation.to)
    return OperationPlan((split, move), _record("split", shard.id, other=new_shard, source=shard.gid))


def _plan_move(config: Config, operation: pb.Act, auto: BalancerState) -> OperationPlan:
    shard = _unpinned_shard(config, auto, operation.move.shard)
    move = partial(planner.move, shard_id=shard.id, gid=operation.move.gid)
    move(config)  # This only checks that the step is possible.
    return OperationPlan((move,), _record("move", shard.id, source=shard.gid))


def _plan_merge(config: Config, operation: pb.Act, auto: BalancerState) -> OperationPlan:
    """Merge a shard with its right neighbour. If they are on different groups, one of them moves first."""
    left = _unpinned_shard(config, auto, operation.merge.shard)
    right = config.right_neighbour(left)
    if right is None:
        raise AdminRejection(
            RejectionCode.NO_NEIGHBOUR, f"shard {left.id} is the last one and has no right neighbour"
        )
    _unpinned_shard(config, auto, right.id)
    target = operation.to or left.gid
    if target not in (left.gid, right.gid):
        raise AdminRejection(
            RejectionCode.DIFFERENT_GROUPS,
            f"neither shard {left.id} nor shard {right.id} is on group {operation.to}",
        )
    merge = partial(planner.merge, shard_id=left.id)
    if left.gid == right.gid == target:
        merge(config)  # This only checks that the step is possible.
        return OperationPlan((merge,), _record("merge", left.id, other=right.id))
    moving = right if left.gid == target else left
    move = partial(planner.move, shard_id=moving.id, gid=target)
    return OperationPlan((move, merge), _record("merge", left.id, other=right.id, source=moving.gid))


def _record(kind: str, shard: ShardId, other: ShardId = 0, source: Gid = NO_GROUP) -> OperationRecord:
    """The fields of a record that depend on the kind of operation. The others are filled in later."""
    return OperationRecord(at_ms=0, num=0, kind=kind, shard=shard, other=other, source=source)


def _unpinned_shard(config: Config, auto: BalancerState, id: ShardId) -> Shard:
    """Look up a shard that the balancer may change. Raises AdminRejection if it is unknown or pinned."""
    shard = planner.require_shard(config, id)
    if id in auto.pinned:
        raise AdminRejection(
            RejectionCode.PINNED, f"shard {id} is pinned; `shardkv admin unpin {id}` allows automatic changes"
        )
    return shard


# ---- The records of joins
#
# The map identifies a group by its number, but a number can come back without its data: all disks of the group
# were lost and its replicas start on new ones, or the group left and other replicas joined with its number. So
# the replicated state of each group begins with a random number, its incarnation. A group registers a join by
# sending that number to the controllers, and the first to do so gets it. The outcome never changes, so a group
# may log it and rely on it.
#
# A join is identified by the configuration that added the group to the map. The joins of one incarnation are
# consecutive: once another incarnation has registered a later join of the number, the earlier incarnation
# cannot register any more joins.


# The placeholder incarnation of a group that did not reply when the map was rebuilt (`recovery/rebuild.py`).
# Its join belongs to the first incarnation that registers it.
ANY_INCARNATION: Incarnation = (1 << 64) - 1


@dataclass(slots=True)
class Join:
    """One join of a group, and the incarnation that has registered it."""

    num: int  # The configuration in which the group joined.
    incarnation: Incarnation = 0  # It is 0 until the join is registered.
    # An admin has declared the group's data lost, so this join can no longer be registered.
    is_lost: bool = False


@dataclass
class JoinRecords:
    """All joins of all groups, in the order of their configurations."""

    joins: dict[Gid, list[Join]] = field(default_factory=dict)
    lost_groups: set[Gid] = field(default_factory=set)  # An index of the groups that have a lost join.

    def add_join(self, gid: Gid, num: int) -> None:
        """Record that the group joined in configuration `num`."""
        self.joins.setdefault(gid, []).append(Join(num))

    def register(self, gid: Gid, incarnation: Incarnation, num: int) -> int:
        """Register the join in configuration `num` for an incarnation. Returns that number.

        `num` 0 requests the first join that the incarnation may register: a group may have joined, left and
        joined again before its replicas first started, and must still migrate out the shards of its first join.
        A repeated registration gets the same result. Raises AdminRejection.
        """
        if not incarnation:
            raise AdminRejection(RejectionCode.BAD_REQUEST, "an incarnation must not be zero")
        joins = self.joins.get(gid, [])
        if not joins:
            raise AdminRejection(RejectionCode.UNKNOWN_GROUP, f"group {gid} has not joined")
        if num and num not in (join.num for join in joins):
            raise AdminRejection(
                RejectionCode.UNKNOWN_GROUP, f"group {gid} did not join in configuration {num}"
            )
        ours = [join.num for join in joins if join.incarnation == incarnation and not join.is_lost]
        if num in ours:
            return num
        if ours and not num:
            return ours[0]
        # The joins of one incarnation are consecutive. So it may register only those after another's last join,
        # and none at all if its own joins lie before that one.
        foreign = [
            join for join in joins if join.is_lost or join.incarnation not in (0, ANY_INCARNATION, incarnation)
        ]
        first_free = foreign[-1].num + 1 if foreign else 0
        is_superseded = bool(ours) and ours[-1] < first_free
        if not is_superseded:
            for join in joins:
                if join.num >= first_free and num in (0, join.num):
                    join.incarnation = incarnation
                    return join.num
        last = foreign[-1]
        what = "lost" if last.is_lost else f"incarnation {last.incarnation:016x}"
        raise AdminRejection(
            RejectionCode.OTHER_INCARNATION,
            f"incarnation {incarnation:016x} cannot be group {gid}, which has been {what} since configuration "
            f"{last.num}",
        )

    def mark_lost(self, gid: Gid, num: int) -> None:
        """Record that the data of a join is lost, so that group will never serve or migrate anything again."""
        join = self.join_of(gid, num)
        if join is not None:
            join.is_lost = True
            self.lost_groups.add(gid)

    def join_of(self, gid: Gid, num: int) -> Join | None:
        """The join of the group in configuration `num`."""
        return next((join for join in self.joins.get(gid, []) if join.num == num), None)

    def holder(self, gid: Gid) -> Incarnation:
        """The incarnation that has registered the group's last join; 0 if none has."""
        joins = self.joins.get(gid)
        if not joins or joins[-1].incarnation == ANY_INCARNATION:
            return 0
        return joins[-1].incarnation

    def __iter__(self) -> Iterator[tuple[Gid, Join]]:
        return ((gid, join) for gid in sorted(self.joins) for join in self.joins[gid])


# ---- Encoding the balancer's state. This is not in `codec.py`, because clerks do not need it.


def balancer_state_to_pb(auto: BalancerState) -> pb.AutoState:
    state = pb.AutoState(
        mode=auto.mode,
        pinned=sorted(auto.pinned),
        kept=sorted(auto.manual_boundaries),
        levelled=auto.redistributed_num,
        max_move_rate=auto.max_move_rate,
    )
    state.MergeFromString(_encode_operations(auto.operations))
    return state


def _encode_operations(operations: Sequence[OperationRecord]) -> bytes:
    """The field `done` of a `pb.AutoState`."""
    state = pb.AutoState()
    for done in operations:
        state.done.add(
            at_ms=done.at_ms,
            num=done.num,
            kind=done.kind,
            shard=done.shard,
            other=done.other,
            source=done.source,
            reason=done.reason,
            size=done.size,
            wall_ms=done.wall_ms,
        )
    return state.SerializeToString(deterministic=True)


def _operation_from_pb(done: pb.Done) -> OperationRecord:
    return OperationRecord(
        at_ms=done.at_ms,
        num=done.num,
        kind=done.kind,
        shard=done.shard,
        other=done.other,
        source=done.source,
        reason=done.reason,
        size=done.size,
        wall_ms=done.wall_ms,
    )


def _decode_balancer_state(state: pb.AutoState) -> Steps[BalancerState]:
    done: list[OperationRecord] = []
    yield from map_batches(lambda batch: done.extend(map(_operation_from_pb, batch)), state.done)
    return BalancerState(
        state.mode or DRY_RUN, set(state.pinned), set(state.kept), done, state.levelled, state.max_move_rate
    )
