"""The control loop of automatic balancing. It runs at the controllers' leader, collects the groups' load
reports, and proposes the operations that `rules.py` chooses.

An operation is an ordinary request in the Raft log, made by the user `auto`. So it is applied exactly once, is
rejected if the shard map has changed meanwhile, and appears in the history with its reason. The operations of
one decision form a chain: each names the configuration that the previous one has produced, so any other change
of the map ends the chain. Their migrations run concurrently. In the mode `dry-run`, the first operation is
reported, and none is proposed.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import islice

from shardkv.raft import RaftError, Replica
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.balance import rules
from shardkv.shardctrler.balance.decision import BalanceOperation, ClusterStatistics, Decision
from shardkv.shardctrler.balance.disks import Disk
from shardkv.shardctrler.balance.heat import HeatMap, shard_rows
from shardkv.shardctrler.balance.loads import LoadStatistics, PackedLoads, Window
from shardkv.shardctrler.balance.modes import DRY_RUN, OFF
from shardkv.shardctrler.balance.options import OPTIONS
from shardkv.shardctrler.balance.state import BALANCER_SESSION
from shardkv.shardctrler.machine import ControllerMachine
from shardkv.shardctrler.queries.visibility import ALL_KEYS, KeyVisibility
from shardkv.shardctrler.service import CallHandler, Service
from shardkv.shardctrler.shard_map import NO_GROUP, Config, Gid, ShardId, quote_key
from shardkv.wire.calls import ok_reply
from shardkv.wire.status import BalancerChange, BalancerStatus
from shardkv.wire.util.log_throttle import LogThrottle
from shardkv.wire.util.tasks import cancel_and_wait

log = logging.getLogger(__name__)

MAX_OPERATIONS_IN_STATUS = 20  # The status shows this many of the latest operations.
# Reports are truncated to this many shards, sampled keys per shard, and bytes per key. A correct group never
# sends more.
MAX_REPORTED_SHARDS, MAX_SAMPLED_KEYS, MAX_KEY_BYTES = 256, 128, 4096
MAX_PARTNERS = 4096  # The maximum number of groups that a report may name as migration partners.
MAX_DISKS = 64  # A group has at most this many replicas.
MAX_FOLLOWED_CHANGES = 512  # After more changes between two decisions, all groups count as changed.
MAX_GROUPS_IN_ONE_STEP = 4  # With more groups, a decision lets other tasks run between its steps.

Propose = Callable[[pb.AdminRequest], Awaitable[bytes]]


class Balancer(Service):
    """Balances the cluster while its controller replica leads."""

    def __init__(self, replica: Replica, machine: ControllerMachine, propose: Propose) -> None:
        """`propose` must be `SplitMergeGate.propose`, so that no manual split or merge overtakes ours."""
        self._replica, self._machine, self._propose = replica, machine, propose
        self._loads: LoadStatistics | None = None  # It is None until the first report of this term.
        self._heat = HeatMap()
        self._term = 0  # The Raft term in which `_loads` and `_heat` were collected.
        self._decided_at = 0.0
        self._merge_cursor = b""
        self._config_num = -1  # The configuration of the last decision.
        self._changed_in: dict[Gid, int] = {}  # The last configuration that changed each group's shards.
        self._decisions = 0  # The number of decisions so far.
        self._seq = 0  # The sequence number of the last request.
        self._decision = Decision()
        # The last operation that a dry run has logged.
        self._dry_run_logged: tuple[str, int, int] | None = None
        self._dry_run_throttle = LogThrottle(OPTIONS.dry_run_log_seconds)
        self._last_report_at = -OPTIONS.no_reports_seconds  # When the last report of any group arrived.
        self._exclusion_lines: list[str] = []  # The last log lines about excluded groups.
        self._decision_task: asyncio.Task[None] | None = None
        self._operation_task: asyncio.Task[None] | None = None
        self._heat_task: asyncio.Task[None] | None = None

    @property
    def window_ms(self) -> int:
        """The interval at which groups should report. It grows with the size of the cluster."""
        if self._machine.auto.mode == OFF:
            return OPTIONS.window_while_off_ms
        groups, shards = len(self._machine.config.groups), len(self._machine.config.by_id)
        return min(
            OPTIONS.max_window_ms,
            max(OPTIONS.min_window_ms, OPTIONS.window_per_group_ms * groups + shards // max(1, groups)),
        )

    def handlers(self) -> dict[str, CallHandler]:
        return {"ctl.report": self._on_report, "ctl.heat": self._on_heat}

    async def _on_report(self, payload: bytes) -> bytes:
        return ok_reply(self.report(pb.LoadReport.FromString(payload)).SerializeToString())

    async def _on_heat(self, payload: bytes) -> bytes:
        return ok_reply(self.heat(KeyVisibility.unpack(payload)).SerializeToString())

    def report(self, report: pb.LoadReport) -> pb.LoadReply:
        """Record a group's report, and make a decision if one is due. Raises NotLeader."""
        self._check_leadership()
        now_ms, config = self._replica.now_ms(), self._machine.config
        if not now_ms:  # New controllers have no time before their first entry, and it then jumps by decades.
            return pb.LoadReply(next_ms=self.window_ms)
        if self._loads is None:
            # The replicated clock stands still for a controller that restarts in an idle cluster. By that clock
            # alone, all groups would look new.
            latest_ms = max(now_ms, self._replica.wall_ms())
            self._loads = LoadStatistics(
                now_ms, self._machine.joined_since(latest_ms - OPTIONS.unreachable_after_ms)
            )
        self._last_report_at = asyncio.get_running_loop().time()
        window = window_from_report(report, config, now_ms, self.window_ms)
        if report.gid in config.groups:
            self._loads.add_report(report.gid, window, now_ms)
        elif report.gid in self._machine.known_groups:
            self._loads.liveness.record_report(report.gid, now_ms, waiting=_waiting_partners(report))
            self._loads.record_latest(report.gid, window)
        is_due = self._heat.is_due(now_ms, self.window_ms, len(config.by_id))
        if is_due and (self._heat_task is None or self._heat_task.done()):
            self._loads.prune(config.groups, config.by_id, now_ms)  # This also runs while balancing is off.
            self._heat_task = asyncio.get_running_loop().create_task(self._record_heat(self._loads, now_ms))
        self._decide_if_due(self._loads, now_ms)
        return pb.LoadReply(next_ms=self.window_ms)

    def _check_leadership(self) -> None:
        """Raise NotLeader unless this replica leads.

        A new term discards all reports, because those that went to other leaders meanwhile are missing.
        """
        self._replica.check_leader()
        if self._term != self._replica.term:
            self._term = self._replica.term
            self._loads, self._heat, self._decision = None, HeatMap(), Decision()
            self._config_num, self._exclusion_lines = -1, []

    async def _record_heat(self, loads: LoadStatistics, now_ms: int) -> None:
        shards = self._machine.config.in_order
        wall_ms = self._replica.wall_ms()
        load_of = partial(loads.last_load, now_ms=now_ms)
        is_unknown = partial(loads.is_unknown, now_ms=now_ms)
        for _ in self._heat.record(now_ms, shards, load_of, loads.total_work(now_ms), wall_ms, is_unknown):
            await asyncio.sleep(0)

    def _decide_if_due(self, loads: LoadStatistics, now_ms: int) -> None:
        """Make a decision for the whole cluster, at most once per window."""
        machine, now = self._machine, asyncio.get_running_loop().time()
        if (
            machine.auto.mode == OFF
            or self._decision_task is not None
            or self._operation_task is not None
            or now - self._decided_at < self.window_ms / 1000
        ):
            return
        self._decided_at = now
        if machine.config.num != self._config_num:
            self._follow_changes()
            loads.prune(machine.config.groups, machine.config.by_id, now_ms)
        partners = [gid for gid in loads.migration_partners() if gid in machine.known_groups]
        excluded = loads.liveness.excluded([*machine.config.groups, *partners], now_ms)
        self._log_exclusions(excluded.describe(machine.config.groups))
        statistics = ClusterStatistics(
            now_ms=now_ms,
            config=machine.config,
            auto=machine.auto,
            windows={gid: tuple(windows) for gid, windows in loads.windows.items()},
            peaks=loads.peaks,
            since_ms=loads.since_ms,
            merge_cursor=self._merge_cursor,
            excluded=excluded,
            changed_in=self._changed_in,
            decisions=self._decisions,
        )
        if len(machine.config.groups) <= MAX_GROUPS_IN_ONE_STEP:
            self._carry_out(rules.decide(statistics))
        else:
            self._decision_task = asyncio.get_running_loop().create_task(self._decide_in_steps(statistics))

    async def _decide_in_steps(self, statistics: ClusterStatistics) -> None:
        """Make a decision and carry it out, unless the map or the term changes meanwhile."""
        steps = rules.decide_in_steps(statistics)
        try:
            # The map is changed in place. A new term resets `_config_num`.
            while self._machine.config.num == self._config_num and self._replica.term == self._term:
                next(steps)
                await asyncio.sleep(0)
        except StopIteration as end:
            self._carry_out(end.value)
        finally:
            self._decision_task = None

    def _carry_out(self, decision: Decision) -> None:
        """Begin to propose the operations of a decision, or log the first one in a dry run."""
        self._decisions += 1
        self._merge_cursor = self._next_merge_cursor()
        self._decision = decision
        if decision.operation is None:
            return
        if self._machine.auto.mode == DRY_RUN:
            self._log_dry_run(decision.operation, asyncio.get_running_loop().time())
            return
        self._operation_task = asyncio.get_running_loop().create_task(
            self._propose_chain(decision.operations, self._config_num)
        )

    def _follow_changes(self) -> None:
        """Record which groups' shards have changed since the last decision. In doubt, all of them have."""
        config = self._machine.config
        count = config.num - self._config_num
        can_follow = self._config_num >= 0 and 0 < count <= MAX_FOLLOWED_CHANGES
        changes = self._machine.changes_since(self._config_num, count) if can_follow else []
        for change in changes:
            self._changed_in |= dict.fromkeys(changed_groups(change, config), change.num)
        if len(changes) != count:
            self._changed_in = dict.fromkeys(config.groups, config.num)
        self._changed_in = {gid: num for gid, num in self._changed_in.items() if gid in config.groups}
        self._config_num = config.num

    def _log_exclusions(self, lines: list[str]) -> None:
        """Log which groups are excluded, whenever that changes."""
        if lines != self._exclusion_lines:
            self._exclusion_lines = lines
            for line in lines:
                log.warning("auto: %s", line)
            if not lines:
                log.info("auto: all groups report their load again")

    def _log_dry_run(self, operation: BalanceOperation, now: float) -> None:
        """Log the operation of a dry run once, although the numbers in its reason change with each window."""
        what = (operation.kind, operation.shard, operation.to)
        if what != self._dry_run_logged and self._dry_run_throttle.allows(now):
            self._dry_run_logged = what
            log.info("auto: dry run: would %s", describe_operation(operation))

    def _next_merge_cursor(self) -> bytes:
        """Where the next search for cold neighbours begins. It is paged, since there may be 100,000 shards."""
        config = self._machine.config
        if len(config.by_id) <= OPTIONS.max_merge_candidates:
            return b""
        last = b""
        for count, shard in enumerate(config.shards(self._merge_cursor)):
            if count >= OPTIONS.max_merge_candidates - 1:
                return last
            last = shard.start
        return b""

    async def _propose_chain(self, operations: Sequence[BalanceOperation], num: int) -> None:
        """Propose the operations that were decided on configuration `num`, until one of them fails."""
        try:
            for operation in operations:
                produced = await self._propose_operation(operation, num)
                if produced is None:
                    return
                num = produced
        finally:
            self._operation_task = None
            # A manual split or merge needs a moment in which the map stands still, even if commits are slow.
            half_a_window_ago = asyncio.get_running_loop().time() - self.window_ms / 2000
            self._decided_at = max(self._decided_at, half_a_window_ago)

    async def _propose_operation(self, operation: BalanceOperation, num: int) -> int | None:
        """Propose an operation, and log the outcome. Returns the configuration that it has produced."""
        now_ms = self._replica.now_ms()
        # All leaders share one session, so the numbers follow the replicated clock.
        self._seq = max(self._seq + 1, now_ms)
        request = pb.AdminRequest(
            session=BALANCER_SESSION,
            seq=self._seq,
            acked_below=self._seq,
            issued_ms=now_ms,
            act=operation_to_pb(operation, num),
        )
        try:
            reply = pb.AdminReply.FromString(await self._propose(request))
        except RaftError as error:
            log.info("auto: the outcome is unknown (%s): %s", error, describe_operation(operation))
            return None
        if reply.refusal:
            log.info("auto: did not %s. Rejected: %s", describe_operation(operation), reply.message)
            self._decided_at += OPTIONS.rejection_backoff_seconds
            return None
        log.info("auto: configuration %d: %s", reply.num, describe_operation(operation))
        return reply.num

    def shard_loads(self) -> dict[ShardId, float]:
        """The load of every shard, or nothing if too little load was reported in this term."""
        if self._loads is None or self._term != self._replica.term:
            return {}
        return self._loads.shard_loads(self._machine.config.by_id)

    def heat(self, visibility: KeyVisibility = ALL_KEYS) -> pb.HeatReply:
        """The heat map of the load since this replica became the leader. Raises NotLeader."""
        self._check_leadership()
        shards = self._machine.config.in_order
        public = shard_rows(shards)
        rows, works = visibility.redact_heat(*self._heat.grid(shards), public)
        reply = pb.HeatReply(rows=rows, public_rows=public)
        for column, work in zip(self._heat.columns, works, strict=True):
            reply.columns.add(at_ms=column.date_ms, work=work, unknown_rows=column.unknown_rows(rows))
        return reply

    async def stop(self) -> None:
        await cancel_and_wait(self._decision_task, self._operation_task, self._heat_task)

    def status(self) -> BalancerStatus:
        """The balancer's part of `admin status`. It is the same at every replica, except that the leader adds
        its last decision.
        """
        auto, current = self._machine.auto, Decision()
        if auto.mode != OFF and self._replica.is_leader and self._term == self._replica.term:
            current = self._decision
            if asyncio.get_running_loop().time() - self._last_report_at > OPTIONS.no_reports_seconds:
                current = Decision(wait_reason="no group reports its load")
        explained = (record for record in reversed(auto.operations) if record.reason)
        latest = list(islice(explained, MAX_OPERATIONS_IN_STATUS))
        return BalancerStatus(
            mode=auto.mode,
            pinned=sorted(auto.pinned),
            done=[
                BalancerChange(
                    at_ms=record.date_ms,
                    num=record.num,
                    kind={"tail": "split", "shed": "move"}.get(record.kind, record.kind),
                    shard=record.shard,
                    reason=record.reason,
                )
                for record in reversed(latest)
            ],
            would=describe_operation(current.operation)
            if current.operation is not None and auto.mode == DRY_RUN
            else "",
            notes=list(current.notes),
            waits=current.wait_reason,
        )


def changed_groups(change: pb.Change, config: Config) -> set[Gid]:
    """The groups whose shards a change may concern. A redistribution is too large to be read move by move."""
    if change.initial or change.joined or len(change.moves) > 1:
        return set(config.groups)
    migrating = {group.gid for move in change.moves for group in (move.source, move.target)}
    return {change.split.holder, change.merge.holder, *migrating} - {NO_GROUP}


def window_from_report(report: pb.LoadReport, config: Config, now_ms: int, next_ms: int = 0) -> Window:
    """Convert a report to a window, without anything beyond a report's limits."""
    seconds = max(report.window_ms, 1) / 1000
    known = [load for load in report.shards[:MAX_REPORTED_SHARDS] if load.shard in config.by_id]
    own = [load for load in known if config.by_id[load.shard].gid == report.gid]
    rows = {
        load.shard: (
            load.work / seconds,
            load.size,
            tuple(key[:MAX_KEY_BYTES] for key in load.keys[:MAX_SAMPLED_KEYS]) if load.keys else (),
            load.middle[:MAX_KEY_BYTES],
            load.waits,
            load.loses_keys,
        )
        for load in own
    }
    return Window(
        num=report.num,
        seconds=seconds,
        work=report.work / seconds,
        size=report.size,
        shards=PackedLoads(rows),
        settled=report.settled,
        low_on_space=report.low_on_space,
        at_ms=now_ms,
        write_seconds=report.write_us / 1e6,
        quorum_rtt_seconds=report.quorum_rtt_us / 1e6,
        late_seconds=report.late_us / 1e6,
        term=report.term,
        number=report.number,
        partners=frozenset(report.partners if len(report.partners) <= MAX_PARTNERS else ()),
        waiting=_waiting_partners(report),
        steady_ms=report.steady_ms,
        machine=report.machine,
        busy=report.busy_percent / 100,
        processors=report.processors,
        disks=tuple(
            Disk(disk.id, disk.total_bytes, disk.free_bytes, disk.reserve_bytes)
            for disk in report.disks[:MAX_DISKS]
        ),
        restore_generation=report.restore_generation,
        may_have_large_shard=any(load.size >= OPTIONS.split_bytes for load in own),
        next_ms=next_ms,
        outgoing={load.shard: load.work / seconds for load in known if load.shard not in rows},
    )


def _waiting_partners(report: pb.LoadReport) -> frozenset[Gid]:
    """The groups with which this group has a migration that cannot begin yet."""
    return frozenset(report.waiting[:MAX_PARTNERS]) - frozenset(report.partners)


def operation_to_pb(operation: BalanceOperation, num: int) -> pb.Act:
    message = pb.Act(num=num, reason=operation.reason, to=operation.to, size=operation.size)
    if operation.kind in ("split", "tail"):
        message.tail = operation.kind == "tail"
        message.split.CopyFrom(pb.SplitShard(shard=operation.shard, key=operation.key))
    elif operation.kind == "merge":
        message.merge.CopyFrom(pb.MergeShard(shard=operation.shard))
    else:
        message.slow = operation.kind == "shed"
        message.move.CopyFrom(pb.MoveShard(shard=operation.shard, gid=operation.to))
    return message


def describe_operation(operation: BalanceOperation) -> str:
    """Describe an operation for logs and the status. Keys are quoted for `KeyVisibility.redact`."""
    match operation.kind:
        case "split" | "tail":
            then = f" and move the upper part to group {operation.to}" if operation.to else ""
            what = f"split shard {operation.shard} at {quote_key(operation.key)}{then}"
        case "merge":
            what = f"merge shard {operation.shard} with its right neighbour on group {operation.to}"
        case _:
            what = f"move shard {operation.shard} to group {operation.to}"
    return f"{what}: {operation.reason}"
