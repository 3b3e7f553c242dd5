"""A minimal driver and invariant checker for bare Raft cores, used by the random walks.

`Cores` processes each core's `Ready` as `raft/node.py` does, but with a bag of messages in place of a network
and lists in place of disks. It makes no choices: `tests/sim/raft_walk.py` decides what happens next.

Every step checks Election Safety, Leader Completeness and State Machine Safety (Figure 3), that votes and terms
survive, and that a read index covers everything that was committed when the read began.
"""

from collections import deque
from dataclasses import dataclass, field
from random import Random

from shardkv.raft import replica as recovery
from shardkv.raft.protocol.core import Raft
from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.messages import (
    Entry,
    EntryKind,
    Envelope,
    HardState,
    Index,
    InstallSnapshot,
    NodeId,
    SnapshotMeta,
    Term,
)
from shardkv.raft.protocol.ready import EMPTY_READY, Options, Write, merge_writes
from shardkv.raft.wal import RecoveredLog

TICK = 0.05
MAX_IN_FLIGHT = 60  # At most this many messages are in flight. Further ones are lost.


@dataclass
class Replica:
    """A core, and the content of its disk."""

    core: Raft
    rate: float
    paused: bool = False
    clock: float = 0.0
    next_tick: float = TICK
    writes: deque[Write] = field(default_factory=deque)
    # The disk holds the hard state, the log, and the state machine, which may be ahead of the log's base.
    saved: HardState = field(default_factory=HardState)
    base: tuple[Index, Term] = (0, 0)
    state: SnapshotMeta = field(default_factory=lambda: SnapshotMeta(0, 0))
    state_membership: Membership = field(default_factory=lambda: Membership(frozenset()))
    entries: list[Entry] = field(default_factory=list)
    machine_membership: Membership = field(default_factory=lambda: Membership(frozenset()))
    applied: Index = 0


class Cores:
    """The replicas of one group, the messages on their way, and the entries that are known to be committed."""

    def __init__(self, rng: Random, first: Membership, options: Options) -> None:
        self.rng = rng
        self.first = first
        self.options = options
        self.replicas: dict[NodeId, Replica] = {}
        self.bag: list[Envelope] = []
        self.leaders: dict[Term, NodeId] = {}
        self.committed: dict[Index, Entry] = {}
        # This maps an index to the entry's term and the term of the leader that committed it.
        self.commits: dict[Index, tuple[Term, Term]] = {}
        self.max_commit_index = 0  # The highest commit index that any replica has had.
        # This maps a leader's term to the index up to which its log was verified to be complete.
        self.complete: dict[Term, Index] = {}
        self.reads: dict[tuple[NodeId, int], Index] = {}
        self.may_crash = False  # Replicas may crash even between installing a snapshot and resetting the log.

    # ---- Disks

    def _boot(self, node: NodeId, replica: Replica) -> None:
        """Start a replica like `open_replica`, with the recovery of production."""
        begun = node in self.replicas
        if not begun and node in self.first.voters:
            replica.state_membership = self.first
        replica.writes.clear()
        recovered = RecoveredLog(replica.saved, *replica.base, list(replica.entries))
        if recovery.align_log_with_state(recovered, replica.state):
            replica.base = replica.state.index, replica.state.term
            replica.entries.clear()
        if replica.state.term > replica.saved.term:
            recovered.hard_state = replica.saved = HardState(replica.state.term)
        replica.applied, replica.machine_membership = replica.state.index, replica.state_membership
        replica.core = recovery.recovered_core(
            node, recovered, replica.state, replica.state_membership, Random(self.rng.random()), self.options
        )
        replica.core.now = replica.clock
        replica.paused = False
        self.replicas[node] = replica
        self.reads = {key: index for key, index in self.reads.items() if key[0] != node}

    def _finish_write(self, replica: Replica) -> None:
        """Complete one append, of all waiting writes or of the first ones, grouped as the driver does."""
        count = self.rng.choice([1, 1, len(replica.writes)])
        writes = [replica.writes.popleft() for _ in range(count)]
        self._reaches_disk(replica, *writes)
        for write in writes:
            replica.core.on_write_durable(write)
            self._send([promise for promise in write.deferred_messages if promise.to != replica.core.id])

    def _reaches_disk(self, replica: Replica, *writes: Write) -> None:
        hard_state, entries = merge_writes(writes)
        if hard_state is not None:
            saved = replica.saved
            assert hard_state.term >= saved.term, "the durable term has decreased"
            if hard_state.term == saved.term and saved.voted_for:
                assert hard_state.voted_for == saved.voted_for, "a durable vote has changed"
            replica.saved = hard_state
        for entry in entries:  # As in recovery, each entry replaces the one at its index and all later ones.
            keep = entry.index - replica.base[0] - 1
            assert keep <= len(replica.entries), "the log on disk has a gap"
            if keep >= 0:
                replica.entries[keep:] = [entry]

    def _maybe_crash(self, replica: Replica) -> bool:
        """Possibly crash the replica at the point where the state machine is durable, but the log's base is
        not.
        """
        dies = self.may_crash and self.rng.random() < 0.2
        if dies:
            self._boot(replica.core.id, replica)
        return dies

    # ---- Messages

    def _send(self, envelopes: list[Envelope] | tuple[Envelope, ...]) -> None:
        self.bag.extend(envelopes)
        while len(self.bag) > MAX_IN_FLIGHT:
            at = self.rng.randrange(len(self.bag))
            # A lost snapshot would be resent at once.
            if not isinstance(self.bag[at].message, InstallSnapshot):
                del self.bag[at]

    def _receive(self, envelope: Envelope) -> None:
        replica = self.replicas[envelope.to]
        replica.core.step(envelope)
        self._process_ready(replica)

    def _lose(self, envelope: Envelope) -> None:
        if isinstance(envelope.message, InstallSnapshot):
            self._report_snapshot(envelope, 0)

    def _install(self, replica: Replica, envelope: Envelope) -> None:
        """The whole snapshot is one message here. As in the driver, the state machine comes first, and then the
        log.
        """
        snapshot = envelope.message
        assert isinstance(snapshot, InstallSnapshot)
        if replica.core.needs_snapshot(snapshot.last_index):
            while replica.writes:
                self._finish_write(replica)
            membership = Membership.decode(snapshot.data)
            replica.applied, replica.machine_membership = snapshot.last_index, membership
            replica.state = SnapshotMeta(snapshot.last_index, snapshot.last_term)
            replica.state_membership = membership
            if self._maybe_crash(replica):
                self._report_snapshot(envelope, 0)
                return
            if replica.core.restore(snapshot.last_index, snapshot.last_term, membership):
                replica.base = snapshot.last_index, snapshot.last_term
                replica.entries.clear()
            self._check_membership(replica)
        self._report_snapshot(envelope, snapshot.last_index)

    def _report_snapshot(self, envelope: Envelope, index: Index) -> None:
        """Report to the leadership that sent the snapshot: in the driver, a stream ends with its leadership."""
        sender = self.replicas[envelope.sender]
        if sender.core.term == envelope.term:
            sender.core.report_snapshot(envelope.to, index)
            self._process_ready(sender)

    def _send_snapshot(self, replica: Replica, peer: NodeId) -> None:
        """The leader may send a state that is not durable, because all applied entries are committed."""
        core = replica.core
        term = core.log.term_at(replica.applied)
        assert term is not None
        state = replica.machine_membership.encode()
        message = InstallSnapshot(replica.applied, term, len(state), 0, state, 0)
        # Each peer gets one stream at a time.
        self.bag = [envelope for envelope in self.bag if not _is_snapshot(envelope, core.id, peer)]
        self.bag.append(Envelope(core.id, peer, core.term, message))

    # ---- Processing `Ready`

    def _process_ready(self, replica: Replica) -> None:
        core = replica.core
        has_work = core.has_work()
        ready = core.ready(replica.clock)
        assert has_work or ready == EMPTY_READY, (
            "a driver that checks for work first would have missed this Ready"
        )
        self._send(ready.messages)
        if ready.write is not None:
            replica.writes.append(ready.write)
        for entry in ready.committed:
            first = self.committed.setdefault(entry.index, entry)
            assert first == entry, f"two entries were committed at index {entry.index}"
            assert entry.index == replica.applied + 1, "an entry was skipped or applied twice"
            replica.applied = entry.index
            if entry.kind is EntryKind.MEMBERSHIP:
                replica.machine_membership = Membership.decode(entry.data)
        for number, index in ready.reads:
            self._on_read_released(core.id, number, index)
        for number in ready.failed_reads:
            self._on_read_failed(core.id, number)
        for peer in ready.snapshots_needed:
            self._send_snapshot(replica, peer)
        for envelope in ready.snapshot_messages:
            if isinstance(envelope.message, InstallSnapshot):  # Receipts only affect a sender's timeout.
                self._install(replica, envelope)
        self._check_invariants(replica)
        if core.has_more_to_apply():
            self._process_ready(replica)

    def _on_read_released(self, node: NodeId, number: int, index: Index) -> None:
        asked = self.reads.pop((node, number))
        assert index >= asked, f"a read at {index} after {asked} was committed"

    def _on_read_failed(self, node: NodeId, number: int) -> None:
        self.reads.pop((node, number), None)

    def _check_invariants(self, replica: Replica) -> None:
        core = replica.core
        recheck = self.rng.random() < 0.1  # Occasionally recheck what was verified before.
        if recheck:
            core.check()
        durable = core.log.durable_index
        if durable > replica.base[0]:
            there = durable - replica.base[0] <= len(replica.entries)
            assert there, f"entry {durable} counts as durable, and is not on the disk"
            on_disk = replica.entries[durable - replica.base[0] - 1].term
            assert on_disk == core.log.term_at(durable), f"another entry {durable} is on the disk"
        if core.is_leader:
            leader = self.leaders.setdefault(core.term, core.id)
            assert leader == core.id, f"{leader} and {core.id} both led term {core.term}"
            seen = 0 if recheck else self.complete.get(core.term, 0)
            for index in range(max(core.log.base_index, seen) + 1, self.max_commit_index + 1):
                term, committed_in = self.commits[index]
                if committed_in < core.term:
                    assert core.log.term_at(index) == term, f"the leader lacks committed entry {index}"
            self.complete[core.term] = self.max_commit_index
        # The leader that commits an entry is the first replica whose commit index covers it.
        while self.max_commit_index < core.commit_index:
            self.max_commit_index += 1
            term_there = core.log.term_at(self.max_commit_index)
            assert term_there is not None
            self.commits[self.max_commit_index] = (term_there, core.term)

    def _check_membership(self, replica: Replica) -> None:
        """The newest membership in the log is in force. If the log has none, the state's membership is (thesis
        §4.1).
        """
        core, newest = replica.core, replica.machine_membership
        if replica.applied < core.log.last_index:
            for entry in core.log.slice(replica.applied + 1, core.log.last_index + 1, 1 << 62):
                if entry.kind is EntryKind.MEMBERSHIP:
                    newest = Membership.decode(entry.data)
        assert core.membership == newest, f"{core.membership} is in force, the log says {newest}"


def _is_snapshot(envelope: Envelope, sender: NodeId, to: NodeId) -> bool:
    return isinstance(envelope.message, InstallSnapshot) and (envelope.sender, envelope.to) == (sender, to)
