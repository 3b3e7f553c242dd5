"""The Prometheus exporter of one process, on a separate port (`--metrics`).

A scrape reads the values from the replica's state, which takes about a millisecond. The hot path only updates
two histograms: the durations of calls (each with a frame of many operations) and of log appends.

Two ratios show how well small calls are batched, and higher ones mean less CPU per operation. Dividing
`group_commit_frames` by `group_commit_entries` gives the writes per log entry. Dividing `batched_get_frames` by
`batched_get_barriers` gives the gets per read round.

The HTTP server runs on the event loop, with the same admission control as other listeners. The loop owns the
state, so it gathers the values, and a thread renders them.

docs/operations/metrics-reference.md is generated from this file, so each name, help text and label must be a
literal.
"""

import asyncio
import logging
import re
import time
from bisect import bisect_left
from collections import Counter as Tally
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cache
from itertools import accumulate
from typing import Any

from prometheus_client import CollectorRegistry
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.exposition import choose_encoder
from prometheus_client.gc_collector import GCCollector
from prometheus_client.process_collector import ProcessCollector
from prometheus_client.registry import Collector

from shardkv.raft import Replica, pace_status, raft_stats
from shardkv.server.reads.batched_gets import BatchedGets
from shardkv.server.snapshots.service import SnapshotService
from shardkv.server.throttle import WriteThrottle
from shardkv.server.watching import WatchService
from shardkv.server.writes.group_commit import GroupCommit
from shardkv.shardctrler.machine import ControllerMachine
from shardkv.shardctrler.nodes.state import RUNNING
from shardkv.shardctrler.nodes_pb2 import NodeList
from shardkv.shardctrler.shard_map import NO_GROUP
from shardkv.state.machine import ShardMachine
from shardkv.state.ownership import State
from shardkv.state.txn.participant import ParticipantState
from shardkv.storage.engine import Engine
from shardkv.storage.rocks import RocksEngine
from shardkv.wire.calls import BUCKETS
from shardkv.wire.kv.frames import Status
from shardkv.wire.kv.transactions import ParticipantStatus
from shardkv.wire.status import Connections, PaceStatus
from shardkv.wire.util.shield import shielded
from shardkv_ops.observe.collecting.backup_times import BackupTimes
from shardkv_ops.observe.diagnosing.node_summary import STATES, node_problems, node_rows, placement_problems
from shardkv_ops.observe.exporting.http import http_response
from shardkv_ops.observe.symptoms.replica_problems import ProblemKind

# A scrape fails if the event loop does not gather the values within this time.
GATHER_TIMEOUT_SECONDS = 5.0
# The status reports the latency of these methods, as reads or writes.
LATENCY_KINDS = {"kv.write": "writes", "kv.read": "reads", "kv.any": "reads"}
BOUNDS = [*map(str, BUCKETS), "+Inf"]  # The labels of a histogram's buckets.


class Durations:
    """One series of a histogram, which only one thread updates.

    The library's `Histogram` takes two locks and searches its buckets in Python, and a put updates three.
    """

    def __init__(self) -> None:
        self.counts = [0] * (len(BUCKETS) + 1)  # The last one is for the overflow.
        self._seconds = 0.0
        self._created_at = time.time()

    def observe(self, seconds: float) -> None:  # Hot path: runs per call and per append.
        self.counts[bisect_left(BUCKETS, seconds)] += 1
        self._seconds += seconds

    def add_to(self, family: HistogramMetricFamily, labels: dict[str, str]) -> None:
        buckets = list(zip(BOUNDS, accumulate(self.counts), strict=True))
        family.add_metric(list(labels.values()), buckets, self._seconds)
        family.add_sample(f"{family.name}_created", labels, self._created_at)


class Metrics(Collector):
    """The metrics registry of one process, and its histograms."""

    def __init__(self) -> None:
        self._calls = defaultdict[str, Durations](Durations)  # The keys are methods.
        self.call_observer = cache(lambda method: self._calls[method].observe)
        self.appends = Durations()
        self.registry = CollectorRegistry()
        ProcessCollector(registry=self.registry)
        GCCollector(registry=self.registry)
        self.registry.register(self)

    def collect(self) -> Iterator[Metric]:
        calls = HistogramMetricFamily(
            "shardkv_call_seconds",
            "Duration of the calls that this process handled; one call may hold many operations",
            labels=["method"],
        )
        for method, durations in self._calls.copy().items():  # The event loop may add a method meanwhile.
            durations.add_to(calls, {"method": method})
        appends = HistogramMetricFamily(
            "shardkv_wal_append_seconds", "Duration of Raft log appends, including the sync"
        )
        self.appends.add_to(appends, {})
        yield from (calls, appends)

    def latency(self) -> dict[str, list[int]]:
        """Read and write latencies since startup: a count for each of `BUCKETS`, and one for the overflow."""
        by_kind = defaultdict[str, list[list[int]]](list)
        for method, durations in self._calls.items():
            if method in LATENCY_KINDS:
                by_kind[LATENCY_KINDS[method]].append(durations.counts)
        return {kind: list(map(sum, zip(*counts, strict=True))) for kind, counts in by_kind.items()}

    def export(self, gather: Callable[[], Iterable[Metric]]) -> None:
        """Add the metrics of `gather` to each scrape. Call this on the event loop that owns their state."""
        self.registry.register(_LoopCollector(asyncio.get_running_loop(), gather))


class _LoopCollector(Collector):
    """A collector that is called on the rendering thread, and gathers its metrics on the event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop, gather: Callable[[], Iterable[Metric]]) -> None:
        self._loop, self._gather = loop, gather

    def describe(self) -> Iterable[Metric]:
        return []  # Registration calls this on the event loop, where `collect` would deadlock.

    def collect(self) -> Iterable[Metric]:
        async def gather() -> list[Metric]:
            return list(self._gather())

        # If the event loop is blocked, the scrape fails, which makes the problem visible to monitoring.
        return asyncio.run_coroutine_threadsafe(gather(), self._loop).result(GATHER_TIMEOUT_SECONDS)


def _gauge(name: str, help_text: str, value: float) -> Metric:
    return GaugeMetricFamily(f"shardkv_{name}", help_text, value=value)


def _counter(name: str, help_text: str, value: float) -> Metric:
    return CounterMetricFamily(f"shardkv_{name}", help_text, value=value)


def _labeled_counter(name: str, help_text: str, label: str, values: dict[str, float]) -> Metric:
    family = CounterMetricFamily(f"shardkv_{name}", help_text, labels=[label])
    for key, value in values.items():
        family.add_metric([key], value)
    return family


def _labeled_gauge(name: str, help_text: str, label: str, values: dict[str, float]) -> Metric:
    family = GaugeMetricFamily(f"shardkv_{name}", help_text, labels=[label])
    for key, value in values.items():
        family.add_metric([key], value)
    return family


def replica_metrics(replica: Replica) -> Iterator[Metric]:
    yield from _raft_metrics(replica)
    yield from _pace_metrics(pace_status(replica))
    if isinstance(replica.machine, ShardMachine):
        yield from _group_metrics(replica.machine, replica.now_ms())
        yield from _storage_metrics(replica.machine.engine)
    elif isinstance(replica.machine, ControllerMachine):
        yield from _controller_metrics(replica.machine)


def acceptor_metrics(status: Connections) -> Iterator[Metric]:
    held: dict[str, float] = {"strangers": status.strangers, "known": status.known, "peers": status.peers}
    yield _labeled_gauge(
        "connections",
        "Open connections of callers that have not logged in (`strangers`), of clients (`known`) "
        "and of the cluster's processes (`peers`)",
        "standing",
        held,
    )
    slots = dict(zip(held, map(float, status.places), strict=True))
    yield _labeled_gauge("connection_places", "Limit of each count in `shardkv_connections`", "standing", slots)
    yield _counter("connections_accepted", "Connections accepted", status.accepted)
    yield _labeled_gauge(
        "connections_turned_away",
        "Connections that this process has closed since it started, by reason",
        "why",
        {reason: float(count) for reason, count in status.turned_away.items()},
    )
    yield _counter(
        "tls_handshakes",
        "TLS handshakes started; without TLS, connections from sources with a failed login",
        status.handshakes_begun,
    )
    yield _gauge("tls_handshakes_waiting", "Connections waiting for a handshake", status.handshakes_waiting)
    yield _gauge("connection_held_bytes", "Bytes buffered for connections", status.held_bytes)
    yield _counter(
        "accept_failures", "Accepts that failed for lack of a file descriptor", status.accept_failures
    )


def quota_metrics(rejected: Mapping[str, int]) -> Iterator[Metric]:
    """The number of operations that quotas rejected, by the kind of quota."""
    yield _labeled_counter(
        "quota_refusals",
        "Operations and gRPC calls rejected by the quota of a `user` or a `prefix`",
        "whose",
        {owner: float(rejected.get(owner, 0)) for owner in ("user", "prefix")},
    )


def resolver_metrics(resolved: Mapping[str, int]) -> Iterator[Metric]:
    """The number of abandoned transactions that this replica resolved as the leader."""
    outcomes = {"done": "COMMIT", "undone": "ABORT"}
    yield _labeled_counter(
        "transactions_resolved",
        "Transaction participants that this replica committed (`done`) or aborted (`undone`) "
        "because their clerks did not",
        "outcome",
        {outcome: float(resolved.get(action, 0)) for outcome, action in outcomes.items()},
    )


def watch_metrics(watches: WatchService) -> Iterator[Metric]:
    """The state of watches."""
    yield _gauge("watchers", "Clerks waiting here for watch events", watches.waiting)
    yield _gauge(
        "watch_window_seconds",
        "Age of the oldest change in this replica's change buffer",
        watches.window_seconds,
    )
    yield _counter(
        "watch_resets",
        "Pages of current pairs that watchers read because the earlier changes were unavailable to them",
        watches.resets,
    )


def batching_metrics(commits: GroupCommit, gets: BatchedGets) -> Iterator[Metric]:
    """How many frames share a log entry or a read barrier."""
    yield _counter("group_commit_frames", "Small write frames that were committed in batches", commits.frames)
    yield _counter(
        "group_commit_entries",
        "Log entries that hold batches of small write frames",
        commits.entries,
    )
    yield _counter("batched_get_frames", "Frames with a single get that were served in batches", gets.frames)
    yield _counter("batched_get_barriers", "Read rounds that served batches of single gets", gets.barriers)


def throttle_metrics(throttle: WriteThrottle) -> Iterator[Metric]:
    """How much writers were slowed, and why."""
    yield _labeled_counter(
        "write_throttle_seconds",
        "Time for which replies to write frames were held, because `migration`, `expiry` or "
        "`compaction` could not keep up",
        "reason",
        {reason.value: seconds for reason, seconds in throttle.held_seconds.items()},
    )
    yield _labeled_counter(
        "write_throttle_rejections",
        "Write frames rejected as busy, because `migration`, `expiry` or `compaction` could not keep up",
        "reason",
        {reason.value: float(count) for reason, count in throttle.rejections.items()},
    )


def read_snapshot_metrics(snapshots: SnapshotService) -> Iterator[Metric]:
    """The open read snapshots, and the write barriers that took them."""
    store = snapshots.store
    yield _gauge("read_snapshots", "Read snapshots that are open at this replica", len(store.open))
    yield _gauge(
        "read_snapshot_held_bytes",
        "Overwritten data that open read snapshots keep alive",
        store.held_bytes,
    )
    yield _counter(
        "read_snapshots_evicted",
        "Read snapshots that this replica closed because of their idle time, size or number",
        store.evicted,
    )
    yield HistogramMetricFamily(
        "shardkv_write_barrier_seconds",
        "Time for which this leader rejected writes to take a read snapshot",
        buckets=list(zip(BOUNDS, accumulate(snapshots.barrier_counts), strict=True)),
        sum_value=snapshots.barrier_seconds,
    )


def backup_metrics(backup_times: BackupTimes) -> Iterator[Metric]:
    """The times of the latest backup and of the archive."""
    yield _gauge(
        "backup_time_seconds",
        "Time of the latest complete backup, or 0 if none is known",
        backup_times.until_ms["backup"] / 1000,
    )
    yield _gauge(
        "archive_time_seconds",
        "Time up to which the archive is complete, or 0 if none is known",
        backup_times.until_ms["archive"] / 1000,
    )
    statuses = backup_times.status()
    ages = {kind: status.age_ms / 1000 for kind, status in statuses.items() if status.has_succeeded}
    if "backup" in ages:
        yield _gauge(
            "backup_age_seconds",
            "Age of the latest complete backup; absent if none is known",
            ages["backup"],
        )
    if "archive" in ages:
        yield _gauge(
            "archive_age_seconds",
            "Time since the archive was last complete; absent if it never was",
            ages["archive"],
        )


def _raft_metrics(replica: Replica) -> Iterator[Metric]:
    raft = raft_stats(replica)
    applied = replica.machine.applied.index
    yield _gauge("raft_up", "1 unless a fault has stopped the replica", not replica.is_stopped)
    yield _gauge("raft_term", "Current Raft term", raft.term)
    yield _gauge("raft_is_leader", "1 if this replica is the leader", raft.is_leader)
    yield _gauge("raft_has_leader", "1 if this replica knows a leader", raft.has_leader)
    yield _counter("raft_leader_changes", "Leader changes seen by this replica", raft.leader_changes)
    yield _gauge("raft_commit_index", "Index of the last entry known to be committed", raft.commit_index)
    yield _gauge("raft_applied_index", "Index of the last applied entry", applied)
    yield _gauge(
        "raft_apply_lag_entries", "Entries that are committed and not yet applied", raft.commit_index - applied
    )
    yield _gauge("raft_log_entries", "Entries in the Raft log", raft.log_entries)
    yield _gauge("raft_log_bytes", "Bytes of the entries in the Raft log", raft.log_bytes)
    yield _gauge(
        "raft_unsynced_entries",
        "Entries that are not on this disk yet",
        raft.unsynced_entries,
    )
    yield _gauge(
        "wall_clock_ahead_seconds",
        "Offset of this machine's wall clock from its group's time; a replica that differs has a wrong clock",
        replica.wall_ahead_ms / 1000,
    )
    yield _gauge(
        "disk_free_bytes", "Free bytes on the data directory's file system", replica.disk_space.free_bytes
    )
    yield _gauge("disk_space_state", "Disk space: 0 enough, 1 low, 2 full", replica.disk_space.level)
    yield _gauge("disk_room", "Older name of `shardkv_disk_space_state`", replica.disk_space.level)
    yield _gauge(
        "raft_disk_silent_seconds",
        "How long the pending log write has waited for the disk",
        raft.disk_stalled_seconds,
    )
    corruption = replica.corruption_history
    yield _counter(
        "damage_found",
        "Times that the state was found corrupt; the count survives restarts",
        corruption.found if corruption else 0,
    )
    yield _counter(
        "damage_repairs",
        "Times that the state was repaired; the count survives restarts",
        corruption.repaired if corruption else 0,
    )
    yield _gauge(
        "damage_found_time_seconds",
        "When corruption was last found in the state, repaired or not; 0 if never",
        corruption.history[-1].found_ms / 1000 if corruption and corruption.history else 0,
    )
    yield _gauge("raft_state_lost", "1 while the state is corrupt and being repaired", raft.state_lost)
    yield _gauge("raft_queued_writes", "Writes of the Raft log that wait for the disk", raft.queued_writes)
    yield _gauge(
        "raft_waiting_proposals", "Proposals of this replica that wait to be applied", replica.waiting_proposals
    )
    yield _gauge(
        "raft_waiting_reads", "Read rounds that wait for an index, or to be applied", replica.reads.waiting
    )
    yield _gauge(
        "raft_snapshots_sending", "Raft snapshots that this replica is sending", raft.snapshots_sending
    )
    rejected = {str(sender): float(count) for sender, count in sorted(raft.rejections.items())}
    yield _labeled_gauge(
        "raft_mail_refused",
        "Raft messages rejected since startup, by sender (0 if unknown)",
        "replica",
        rejected,
    )
    members = {kind: float(len(nodes)) for kind, nodes in vars(replica.members).items()}
    yield _labeled_gauge(
        "raft_members",
        "Members of the group: `voters`, `learners`, and the `outgoing` voters of a joint configuration",
        "kind",
        members,
    )
    if raft.uncommitted_bytes is not None:
        yield _gauge(
            "raft_uncommitted_bytes",
            "Bytes proposed and not yet committed; only at the leader",
            raft.uncommitted_bytes,
        )
        lag = {str(peer): float(entries) for peer, (entries, _) in raft.followers.items()}
        yield _labeled_gauge(
            "raft_follower_lag_entries",
            "Entries that a follower has yet to store; only at the leader",
            "replica",
            lag,
        )
        unreachable = {str(peer): float(not is_active) for peer, (_, is_active) in raft.followers.items()}
        yield _labeled_gauge(
            "raft_follower_silent",
            "1 if a follower has not replied since the last quorum check; only at the leader",
            "replica",
            unreachable,
        )


def _pace_metrics(pace: PaceStatus) -> Iterator[Metric]:
    yield _labeled_counter(
        "raft_handovers",
        "Times that this replica gave up the leadership because of a slow `sync`, `apply`, `cpu` or `link`",
        "reason",
        {reason: float(count) for reason, count in pace.handovers.items()},
    )
    yield _gauge(
        "raft_standing_sync_seconds",
        "Shortest sync of the log in the last few seconds; 0 if there were too few",
        pace.standing_sync_seconds,
    )
    yield _gauge("raft_apply_wait_seconds", "How long committed entries wait to be applied", pace.apply_seconds)
    yield _labeled_gauge(
        "raft_follower_rtt_seconds",
        "Shortest RTT of this leader's heartbeats in the last few seconds",
        "replica",
        {number: link.rtt_seconds for number, link in pace.links.items()},
    )


def _group_metrics(machine: ShardMachine, now_ms: int) -> Iterator[Metric]:
    descriptors = machine.ownership.descriptors.values()
    states = Tally(descriptor.state.name for descriptor in descriptors)
    states[State.ABSENT.name] += machine.ownership.former.count
    yield _gauge(
        "config_num",
        "Number of the shard configuration that the group has applied",
        machine.ownership.config_num,
    )
    yield _labeled_gauge(
        "shards",
        "Shards by state: `SERVING`, `PULLING` (migrating in), `LENDING` (migrating out), "
        "`FROZEN` (no longer served) or `ABSENT`",
        "state",
        {state.name: float(states[state.name]) for state in State},
    )
    yield _gauge(
        "shard_changes_waiting",
        "Configuration changes of shards that wait for an earlier one",
        sum(len(descriptor.queue) for descriptor in descriptors),
    )
    yield _counter("operations", "Write operations applied", machine.operations)
    yield _counter("expired_keys", "Keys that have expired", machine.expiry.expired)
    yield _counter("lock_renewals", "Renewals of locks and registrations", machine.locks.renewals)
    yield _gauge(
        "locks", "Locks, registrations and slots of semaphores that are held", machine.locks.count_held()
    )
    yield _counter(
        "lock_losses",
        "Lock renewals that failed because the key had expired or was taken away",
        machine.locks.failed_renewals,
    )
    yield _gauge(
        "expiry_late_seconds", "How late keys expire, because many are due", machine.expiry.late_ms / 1000
    )
    done, conflicts = machine.transactions[Status.OK], machine.transactions[Status.CAS_FAILED]
    rejected = machine.transactions.total() - done - conflicts
    yield _labeled_counter(
        "transactions",
        "Transactions within this group that committed (`done`), failed a condition (`conflict`) "
        "or were rejected (`refused`)",
        "outcome",
        {"done": done, "conflict": conflicts, "refused": rejected},
    )
    by_shard = machine.participants.by_shard.values()
    participants = Tally(state.name for of_shard in by_shard for _, _, state in of_shard.states())
    yield _labeled_gauge(
        "transaction_parts",
        "Participants of cross-group transactions that are `PREPARED`, and so lock keys, or `COMMITTED`",
        "state",
        {state.name: float(participants[state.name]) for state in ParticipantState},
    )
    yield _labeled_counter(
        "transaction_votes",
        "Votes of shards on cross-group transactions: `YES` or `NO`",
        "vote",
        {
            vote.name: float(machine.participants.votes[vote])
            for vote in (ParticipantStatus.YES, ParticipantStatus.NO)
        },
    )
    begun_ms = [issued_ms for of_shard in by_shard for issued_ms in of_shard.prepared_issue_times_ms()]
    yield _gauge(
        "transaction_oldest_seconds",
        "Age of the oldest undecided cross-group transaction that locks keys here",
        max(0, now_ms - min(begun_ms, default=now_ms)) / 1000,
    )


def _storage_metrics(engine: Engine) -> Iterator[Metric]:
    scrub = engine.scrub_progress()
    if scrub:
        yield _gauge("scrub_bytes_checked", "Bytes that the scrub has read in this round", scrub.bytes_checked)
        yield _gauge("scrub_bytes_total", "Bytes that a scrub round reads", scrub.bytes_total)
        yield _counter("scrub_rounds", "Scrub rounds that found no corruption", scrub.rounds)
        yield _gauge(
            "scrub_last_round_time_seconds",
            "End of the last scrub round that found no corruption, or 0",
            scrub.last_round_at,
        )
        yield _gauge("scrub_damaged_files", "Corrupt files found by the scrub", len(scrub.damaged))
    if isinstance(engine, RocksEngine):
        yield _gauge(
            "rocksdb_estimate_num_keys",
            "RocksDB's estimate of its keys, including internal ones",
            engine.property("estimate-num-keys"),
        )
        yield _gauge(
            "rocksdb_total_sst_files_size",
            "Bytes of RocksDB's table files, including obsolete ones",
            engine.property("total-sst-files-size"),
        )
        yield _gauge(
            "rocksdb_live_sst_files_size",
            "Bytes of RocksDB's table files in use",
            engine.property("live-sst-files-size"),
        )
        yield _gauge(
            "rocksdb_cur_size_all_mem_tables",
            "Bytes in RocksDB's memtables",
            engine.property("cur-size-all-mem-tables"),
        )
        yield _gauge(
            "rocksdb_block_cache_usage", "Bytes in RocksDB's block cache", engine.property("block-cache-usage")
        )
        yield _gauge(
            "rocksdb_estimate_pending_compaction_bytes",
            "Bytes that RocksDB's compactions have yet to rewrite",
            engine.property("estimate-pending-compaction-bytes"),
        )
        yield _gauge(
            "rocksdb_num_running_compactions",
            "Running compactions of RocksDB",
            engine.property("num-running-compactions"),
        )
        yield _gauge(
            "rocksdb_num_running_flushes",
            "Running flushes of RocksDB's memtables",
            engine.property("num-running-flushes"),
        )


def _controller_metrics(machine: ControllerMachine) -> Iterator[Metric]:
    config = machine.config
    yield _gauge("config_num", "Number of the latest shard configuration", config.num)
    yield _gauge("groups", "Groups in the latest configuration", len(config.groups))
    counts = {str(gid): float(count) for gid, count in config.counts().items()}
    counts["none"] = float(sum(shard.gid == NO_GROUP for shard in config.by_id.values()))
    yield _labeled_gauge(
        "group_shards", "Shards by owning group, which is `none` for unassigned ones", "gid", counts
    )


def placement_metrics(replica: Replica, nodes: NodeList) -> Iterator[Metric]:
    assert isinstance(replica.machine, ControllerMachine)
    placement = {gid: group.addresses for gid, group in replica.machine.config.groups.items()}
    unsafe = placement_problems(placement | {0: replica.voters()}, nodes)
    yield _gauge("unsafe_placements", "Hosts and zones without which some group has no majority", len(unsafe))
    if nodes.nodes:
        yield from node_metrics(nodes)


def node_metrics(nodes: NodeList) -> Iterator[Metric]:
    rows = node_rows(nodes)
    assigned = (each for status in nodes.nodes for each in status.replicas if each.state in RUNNING)
    yield _labeled_gauge(
        "replica_assigned",
        "1 for each replica and controller that a node should run",
        "address",
        {each.address: 1 for each in assigned},
    )
    states = Tally(row["state"] for row in rows)
    yield _labeled_gauge(
        "nodes",
        "Nodes that are `active`, `unreachable`, `dead` or `decommissioning`",
        "state",
        {state: states[state] for state in STATES},
    )
    rows.sort(key=lambda row: row["is_reachable"])  # Of several disks at one address, the running one counts.

    def by_node(key: str) -> dict[str, float]:
        return {row["address"]: float(row[key]) for row in rows}

    yield _labeled_gauge("node_up", "1 while the node sends heartbeats", "node", by_node("is_reachable"))
    yield _labeled_gauge("node_slots", "Replicas of groups that the node may run", "node", by_node("slots"))
    yield _labeled_gauge("node_used_slots", "Replicas of groups on the node", "node", by_node("used_slots"))
    yield _labeled_gauge("node_leaders", "Leaders of groups on the node", "node", by_node("leaders"))
    yield _gauge("node_problems", "Problems of nodes that `shardkv status` lists", len(node_problems(nodes)))
    yield _labeled_gauge(
        "planner_doing",
        "1 for each change that the nodes' planner is making",
        "what",
        dict.fromkeys(nodes.doing, 1),
    )
    # A countdown in a label would begin a new time series at each scrape.
    reasons = {re.sub(r"\b\d+ s\b", "N s", reason): 1.0 for reason in nodes.waits}
    yield _labeled_gauge(
        "planner_waiting", "1 for each reason for which the nodes' planner waits", "reason", reasons
    )


def problem_metrics(health: Mapping[str, Any]) -> Iterator[Metric]:
    """The problems and the verdict in the web page's `health` document."""
    kinds = Tally(problem["kind"] for problem in health["problems"])
    counts = {str(kind): float(kinds[kind]) for kind in ProblemKind}
    yield _labeled_gauge("problems", "Problems that `shardkv status` lists, by kind", "kind", counts)
    is_critical = health["verdict"] == "critical"
    yield _gauge("unavailable", "1 while some keys cannot be read or written", is_critical)


# ---- The HTTP server


log = logging.getLogger("shardkv.observe.exporting.metrics")


class MetricsServer:
    """Renders a registry with request coalescing: one rendering runs, and waiting requests share the next."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self._registry = registry
        # The renderings that have not started yet, by content type.
        self._pending: dict[str, asyncio.Task[bytes]] = {}
        self._render_lock = asyncio.Lock()

    async def respond(self, accept: str = "") -> bytes:
        """Return the HTTP response to a scrape. `accept` is the request's Accept header."""
        encode, kind = choose_encoder(accept)
        if kind not in self._pending:
            self._pending[kind] = asyncio.get_running_loop().create_task(self._render(encode, kind))
        return await shielded(self._pending[kind])

    async def _render(self, encode: Callable[[Any], bytes], kind: str) -> bytes:
        async with self._render_lock:
            del self._pending[kind]  # Later requests need newer values.
            try:
                body = await asyncio.to_thread(encode, self._registry)
            except TimeoutError as error:  # The event loop was blocked, which monitoring should see.
                log.warning("cannot gather the metrics: %s", error)
                return http_response("503 Service Unavailable", b"", "text/plain")
        return http_response("200 OK", body, kind)
