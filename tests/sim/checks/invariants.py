"""Invariants of a cluster that must hold under any fault, checked as entries are applied and roles change.

These checks inspect the replicas' internals. The histories that clients see are checked in `tests/check`.
"""

from collections import Counter
from collections.abc import Sequence
from weakref import WeakKeyDictionary, ref

from shardkv.raft.protocol.messages import Entry, Index, NodeId, Term
from shardkv.raft.replica import Replica
from shardkv.server.recovery.gate import RecoveryGate
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.codec import config_to_pb
from shardkv.shardctrler.machine import ControllerMachine
from shardkv.shardctrler.server import BENCHMARK_ENDED
from shardkv.shardctrler.shard_map import Config
from shardkv.state.machine import ShardMachine
from shardkv.state.ownership import State
from tests.sim.checks.entry_times import check_never_falls
from tests.sim.checks.hand_overs import HandOvers
from tests.sim.checks.twins import Twins

Gid = int
Served = tuple[tuple[bytes, bytes], ...]

QUEUED_WRITES = 20_000  # This bounds the jobs that wait for one disk.
# This bounds the snapshots that one replica sends. One that is no longer needed ends within a second.
STREAMS = 8
PENDING = 50_000  # This bounds the pending proposals and reads of one replica.


class Invariants:
    """Checks all replicas of all groups throughout a run."""

    def __init__(self, twins: Twins | None = None) -> None:
        self._twins = twins
        # The worlds of soaks have twins, and this check. Others may set it before their replicas start.
        self.hand_overs = HandOvers() if twins is not None else None
        self.elections = 0
        self.moves = 0  # This counts how often a group began to serve a shard.
        self._leaders: dict[tuple[Gid, Term], NodeId] = {}
        self._applied: dict[Gid, dict[Index, tuple[Term, bytes]]] = {}
        # This holds each entry's term, and the term of the leader that committed it.
        self._commits: dict[Gid, dict[Index, tuple[Term, Term]]] = {}
        self._newest: dict[Gid, Index] = {}  # The newest entry that any replica has applied.
        self._served: dict[Gid, Served] = {}  # What each group serves as of its newest applied entry.
        # The state of each group's shards as of that entry.
        self._states: dict[Gid, dict[int, State]] = {}
        self.balancing = Counter[str]()  # This counts the balancer's changes, and what ran beside them.
        # The highest applied index in the current run of each replica.
        self._highest: WeakKeyDictionary[Replica, Index] = WeakKeyDictionary()
        self._config_num: dict[Gid, int] = {}
        # A weak reference to each replica's recovery gate, behind which no client reaches its shards.
        self._gates: WeakKeyDictionary[ShardMachine, ref[RecoveryGate]] = WeakKeyDictionary()
        # This maps a configuration number to the map as it was first seen.
        self._configs: dict[int, bytes] = {}
        # These groups have joined at some time, even if they have not learned of it yet.
        self.have_joined: set[Gid] = set()

    @property
    def newest_config(self) -> int:
        """The highest configuration number that any controller has ever applied."""
        return max(self._configs, default=0)

    @property
    def is_map_empty(self) -> bool:
        """Whether that configuration has no group."""
        return not pb.Config.FromString(self._configs.get(self.newest_config, b"")).groups

    def forget(self, gid: Gid) -> None:
        """All disks of a group are lost. A group with the same number will be another one."""
        for facts in (self._applied, self._commits, self._newest, self._served, self._states, self._config_num):
            facts.pop(gid, None)
        self.have_joined.discard(gid)
        if self._twins is not None:
            self._twins.forget(gid)
        if self.hand_overs is not None:
            self.hand_overs.forget(gid)
        if gid == 0:  # The controllers are forgotten, so the map starts afresh.
            self._configs.clear()
        self._leaders = {(of, term): node for (of, term), node in self._leaders.items() if of != gid}

    def skip_replay(self, gid: Gid, index: Index) -> None:
        """A recovered group replays its log up to this entry. What it serves meanwhile is only its past."""
        self._newest[gid] = index - 1

    def watch(self, gid: Gid, machine: ControllerMachine | ShardMachine) -> None:
        """Check State Machine Safety (Figure 3), and the rules that depend on it."""
        apply = machine.apply
        history = self._applied.setdefault(gid, {})

        def is_current() -> bool:
            """If not, this process belongs to the previous group with this ID, and is shutting down."""
            return self._applied.get(gid) is history

        if self._twins is not None:
            apply = self._twins.comparing(gid, machine, is_current)
        if self.hand_overs is not None and isinstance(machine, ShardMachine):
            self.hand_overs.watch(machine, is_current)

        def watched(entries: Sequence[Entry]) -> list[bytes]:
            for entry in entries:
                applied = (entry.term, entry.data)
                first = history.setdefault(entry.index, applied)
                assert first == applied, f"group {gid} applied two entries at {entry.index}"
            assert entries[0].index == machine.applied.index + 1, "an entry was skipped or applied twice"
            if isinstance(machine, ShardMachine):
                check_never_falls(machine, entries)
            replies = apply(entries)
            assert machine.applied.index == entries[-1].index
            if not is_current():
                return replies
            if isinstance(machine, ShardMachine):
                machine.ownership.check()
                self._check_shards(gid, machine)
                if self.hand_overs is not None:
                    self.hand_overs.on_applied(machine)
            else:
                self._check_map(machine)
            return replies

        machine.apply = watched  # type: ignore[method-assign]

    def watch_gate(self, machine: ShardMachine, gate: RecoveryGate) -> None:
        self._gates[machine] = ref(gate)

    def on_ready(self, gid: Gid, replica: Replica) -> None:
        """Check Election Safety and Leader Completeness (Figure 3), and that applied entries stay applied."""
        core = replica.core
        assert not replica.node.monitor.rejections, f"group {gid}: a message from a correct peer was rejected"
        applied = replica.machine.applied.index
        assert applied >= self._highest.get(replica, 0), f"replica {core.id} of group {gid} was rolled back"
        self._highest[replica] = applied
        if not core.is_leader:
            return
        commits = self._commits.setdefault(gid, {})
        known = self._leaders.setdefault((gid, core.term), 0)
        if known == 0:
            self._leaders[gid, core.term] = core.id
            self.elections += 1
            for index, (term, committed_in) in commits.items():
                if committed_in < core.term and index > core.log.base_index:
                    found = core.log.term_at(index)
                    assert found == term, f"group {gid}: leader {core.id} lacks committed entry {index}"
        else:
            assert known == core.id, f"group {gid}: {known} and {core.id} both led term {core.term}"
        index = core.commit_index
        while index > core.log.base_index and index not in commits:
            of_entry = core.log.term_at(index)
            assert of_entry is not None
            commits[index] = (of_entry, core.term)
            index -= 1

    def _check_shards(self, gid: Gid, machine: ShardMachine) -> None:
        """Check that each key is served by at most one group, and that configuration numbers only grow.

        Only the newest state of each group counts. A lagging replica may still list the shard as served, but
        can neither commit nor serve reads.
        """
        if machine.applied.index <= self._newest.get(gid, 0):
            return
        self._newest[gid] = machine.applied.index
        ownership = machine.ownership
        assert ownership.config_num >= self._config_num.get(gid, 0), (
            "a group's configuration number has decreased"
        )
        self._config_num[gid] = ownership.config_num
        self._states[gid] = {shard: row.state for shard, row in ownership.descriptors.items()}
        self._check_single_owner(gid, machine)

    def _check_single_owner(self, gid: Gid, machine: ShardMachine) -> None:
        rows = machine.ownership.descriptors.values() if self._admits_clients(machine) else ()
        served = tuple((row.start, row.end) for row in rows if row.serves)
        if served == self._served.get(gid):
            return
        self._served[gid] = served
        self.moves += 1
        for other, ranges in self._served.items():
            if other != gid:
                for start, end in served:
                    for low, high in ranges:
                        apart = (end and end <= low) or (high and high <= start)
                        assert apart, f"groups {gid} and {other} both serve [{max(start, low)!r}, …)"

    def _admits_clients(self, machine: ShardMachine) -> bool:
        gate = self._gates.get(machine)
        return gate is None or not gate().is_closed

    def _check_map(self, machine: ControllerMachine) -> None:
        """All controllers have the same history of configurations, and each configuration covers all keys
        once.
        """
        for num in range(max(self._configs, default=-1) + 1, machine.config.num + 1):
            *_, config = [machine.config] if num == machine.config.num else [Config(), *machine.replay(num)]
            config.check()
            if self.hand_overs is not None:
                self.hand_overs.on_config(num)
            self.have_joined |= config.groups.keys()
            self._configs[num] = config_to_pb(config).SerializeToString(deterministic=True)
            for change in machine.changes_since(num - 1, 1) if num else ():
                if change.reason not in ("", BENCHMARK_ENDED):
                    self._check_balancing(change)

    def _check_balancing(self, change: pb.Change) -> None:
        """The balancer splits and merges only shards that have arrived at their group, and are not leaving."""
        migrating = {
            gid for gid, states in self._states.items() if {State.PULLING, State.LENDING} & set(states.values())
        }
        gid = change.split.holder or change.merge.holder
        kind = "splits" if change.split.holder else "merges" if gid else "moves"
        self.balancing[f"automatic {kind}"] += 1
        self.balancing[f"automatic {kind} beside a migration"] += bool(migrating)
        if gid not in self._states:
            return
        self.balancing[f"automatic {kind} at a migrating group"] += gid in migrating
        for shard in {change.split.shard, change.merge.shard, change.merge.right} - {0}:
            state = self._states[gid].get(shard, State.ABSENT)
            assert state is State.SERVING, (
                f"the balancer {kind} shard {shard}, which is {state.name} at group {gid}"
            )

    def check_bounds(self, replica: Replica) -> None:
        """Every queue is bounded."""
        node = replica.node
        assert len(node.writer.jobs) <= QUEUED_WRITES, "too many writes wait for the disk"
        assert len(replica._pending) <= PENDING
        assert replica.reads.waiting <= PENDING
        assert len(node.snapshots.senders) <= STREAMS, "too many snapshot streams are open"
