"""The interface between the Raft core and its driver: `Options` go in, and `Ready` batches of work come out.

This follows etcd's `Ready` with asynchronous storage writes. The types enforce the order that safety needs:
messages that must wait for the disk (etcd's `msgsAfterAppend`) are inside the `Write`, so a driver cannot send
them too early by accident. The `Outbox` decides for each message whether it must wait.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from shardkv.raft.protocol.messages import (
    AppendEntries,
    AppendReply,
    Entry,
    Envelope,
    HardState,
    Index,
    InstallSnapshotReply,
    NodeId,
    ReadIndex,
    ReadIndexReply,
    RequestVote,
    RequestVoteReply,
    Term,
    TimeoutNow,
)
from shardkv.wire.util.immutable import immutable


@dataclass(frozen=True, slots=True)
class Options:
    """The tuning values of the Raft core. All replicas of a group should use the same."""

    election_ticks: int = 14  # An election timeout is drawn from [election_ticks, 2 * election_ticks).
    # The heartbeat interval while the group is not quiescent.
    heartbeat_ticks: int = 3
    quiescent_heartbeat_ticks: int = 10  # The heartbeat interval while the group is quiescent.
    # This limits the payload of one AppendEntries. A larger entry is sent alone.
    max_append_bytes: int = 1 << 20
    window_messages: int = 64  # These two limit the appends in flight to one follower (flow control).
    window_bytes: int = 8 << 20
    max_uncommitted_bytes: int = 64 << 20  # Above this, `propose` raises Busy (backpressure).
    # A follower with more committed entries than this to apply drops further ones (backpressure).
    max_unapplied_bytes: int = 64 << 20
    max_waiting_reads: int = 100_000  # Above this, `read` raises Busy.
    # This limits the committed entries in one `Ready`, so that no event loop iteration takes long.
    max_apply_bytes: int = 1 << 20
    # This limits the number of committed entries in one `Ready`, since even a small one takes 30 µs to apply.
    max_apply_entries: int = 256
    # If positive, a leader serves reads under a leader lease of this length, and a follower promises not to
    # vote during its leader's lease.
    lease_seconds: float = 0.0
    # An election or a leadership transfer allows for slow syncs of other replicas up to this length.
    max_awaited_sync_ticks: int = 100
    # Consecutive terms without a leader double the election timeout at most this often.
    max_timeout_doublings: int = 3
    # The `lease_seconds` that this replica may have had before its restart (`Raft.keep_earlier_promise`).
    earlier_lease_seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class DriverHealth:
    """What the driver can do at present, which the core cannot observe (`Raft.report_health`)."""

    low_on_space: bool = False  # Our disk is at `Space.LOW` or `Space.FULL`.
    drops_entries: bool = False  # Our disk is at `Space.FULL`.
    closed_to_clients: bool = False  # Clients cannot connect (`fitness.py`).
    awaits_commits: bool = False  # Clients wait for entries to be applied here, so the leader should not delay.
    # The driver calls `Raft.hedge_read_round`, so a ReadIndex round may go to a quorum only.
    thrifty_reads: bool = False
    # A spare follower gets at most one append in this time. Unless it is 0, the driver heeds `Raft.held_until`.
    spare_append_seconds: float = 0.0
    apply_is_paused: bool = False  # While this is set, no `Ready` has committed entries.
    # This has the same effect. It is set while entries that were delivered still wait to be applied.
    apply_is_blocked: bool = False


@immutable
class Write:
    """State that must be persisted, and the messages that may be sent only afterwards.

    Votes, vote requests and acknowledgements of entries must remain true after a crash. They are part of the
    write, so a driver cannot send them too early (thesis §3.8). The section "Outbox" of `ready.py` gives the
    reason for each kind of message.
    """

    hard_state: HardState | None
    entries: tuple[Entry, ...]
    deferred_messages: tuple[Envelope, ...]


@immutable
class Ready:
    """The work for the driver that has accumulated since the last `Ready`."""

    messages: tuple[Envelope, ...]
    write: Write | None
    committed: tuple[Entry, ...]
    # Each pair is a read's number and the index that must be applied before the read is served.
    reads: tuple[tuple[int, Index], ...] = ()
    failed_reads: tuple[int, ...] = ()  # These reads failed because leadership was lost, or no leader is known.
    snapshots_needed: tuple[NodeId, ...] = ()  # The driver should stream a snapshot to these followers.
    # The received snapshot chunks, their replies and progress reports, unless their term was outdated.
    snapshot_messages: tuple[Envelope, ...] = ()


def merge_writes(writes: Sequence[Write]) -> tuple[HardState | None, Sequence[Entry]]:
    """Merge several writes into one: the newest hard state, and all entries in order."""
    if len(writes) == 1:
        return writes[0].hard_state, writes[0].entries
    hard_states = [write.hard_state for write in writes if write.hard_state is not None]
    return hard_states[-1] if hard_states else None, [entry for write in writes for entry in write.entries]


# ---- Outbox
#
# A replica sends messages in a term only once that term is durable. Otherwise it could crash, fall back to an
# older term, and contradict what it sent in the newer one. So there are three ways to send a message, and the
# parameter types name the kinds that may use each:
#
# - `send_after_write` is for a vote, an acknowledgement or a real vote request. The message is always part of
#   the `Write`, so it leaves once all earlier state changes are durable.
# - `send` is for a message that depends on no new state. It leaves at once if its term is durable, and
#   otherwise with the write.
# - `send_pre_vote` is for a pre-vote request and its grant. They name a term that has not started, so they
#   leave at once.
#
# These messages need `send_after_write`:
#
# - RequestVote. A candidate that requests votes before its own term, vote and log are durable could crash and
#   campaign in the same term again. The votes of both elections would then count together, and it would lead
#   one term twice, with two different logs. (In Figure 2, "updated on stable storage before responding to RPCs"
#   covers the candidate's vote for itself; thesis §3.8.)
# - A RequestVoteReply that grants, and an AppendReply for entries on their way to the disk (thesis §3.8).
#
# A deferred envelope keeps the term in which the core created it. With a newer term, an acknowledgement would
# report a matching log to a new leader that never compared it.
#
# These messages may use `send`. The list also says what could go wrong in a term that is not durable:
#
# - AppendEntries, TimeoutNow and ReadIndexReply. Only a leader sends them, and its term has been durable since
#   it requested votes. Entries may leave before the leader's own disk has them, because the leader counts its
#   own copy only once it is durable (thesis §10.2.1).
# - ReadIndex. It is only a request, and is repeated if it is lost.
# - A RequestVoteReply that rejects. It does not bind the sender, but other replicas adopt its term.
# - An AppendReply that rejects, or that acknowledges entries already on disk. If the follower fell back to the
#   older term, an older leader could still truncate what the reply acknowledged. The newer leader would then
#   ignore the follower's rejections as stale, and never repair its log.
# - InstallSnapshotReply. What it acknowledges is already durable. Its term matters for the same reason as an
#   AppendReply's: the leader counts the snapshot's index as matched.


DeferredMessage = RequestVote | RequestVoteReply | AppendReply
ImmediateMessage = (
    AppendEntries
    | AppendReply
    | InstallSnapshotReply
    | RequestVoteReply
    | ReadIndex
    | ReadIndexReply
    | TimeoutNow
)
PreVoteMessage = RequestVote | RequestVoteReply


EMPTY_READY = Ready((), None, ())


class Outbox:
    """Accumulates one replica's work for its driver. `durable_term` is the term on the replica's disk."""

    def __init__(self, id: NodeId, durable_term: Term) -> None:
        self._id = id
        self.durable_term = durable_term
        self._messages: list[Envelope] = []
        self.deferred: list[Envelope] = []
        self._reads: list[tuple[int, Index]] = []
        self._failed_reads: list[int] = []
        self._snapshots_needed: list[NodeId] = []
        self._snapshot_messages: list[Envelope] = []

    # ---- Messages

    def send_after_write(self, to: NodeId, term: Term, message: DeferredMessage) -> None:
        """Send the message once all state changes made so far are durable."""
        self.deferred.append(Envelope(self._id, to, term, message))

    def send(self, to: NodeId, term: Term, message: ImmediateMessage) -> None:
        """Send the message at once if `term` is durable, and otherwise after the write that makes it so."""
        assert not (isinstance(message, RequestVoteReply) and message.granted), (
            "a granted vote must be durable before it is sent"
        )
        envelope = Envelope(self._id, to, term, message)
        (self._messages if term <= self.durable_term else self.deferred).append(envelope)

    def send_pre_vote(self, to: NodeId, term: Term, message: PreVoteMessage) -> None:
        """Send a pre-vote request or its grant at once. `term` is the proposed term."""
        assert message.pre, "a real campaign must wait for the disk"
        self._messages.append(Envelope(self._id, to, term, message))

    def on_term_durable(self, term: Term) -> None:
        """Record that a write with `term` is durable."""
        self.durable_term = max(self.durable_term, term)

    # ---- Reads and snapshots

    def release_read(self, number: int, index: Index) -> None:
        self._reads.append((number, index))

    def fail_reads(self, numbers: Iterable[int]) -> None:
        self._failed_reads.extend(numbers)

    def request_snapshot(self, peer: NodeId) -> None:
        self._snapshots_needed.append(peer)

    def forward_to_driver(self, envelope: Envelope) -> None:
        """Hand a received snapshot message to the driver, which transfers snapshots."""
        self._snapshot_messages.append(envelope)

    # ---- Building a `Ready`

    @property
    def is_empty(self) -> bool:
        reads = self._reads or self._failed_reads
        return not (
            self._messages or self.deferred or reads or self._snapshots_needed or self._snapshot_messages
        )

    def take_deferred(self) -> tuple[Envelope, ...]:
        deferred = tuple(self.deferred)
        self.deferred.clear()
        return deferred

    def drain(self, write: Write | None, committed: tuple[Entry, ...]) -> Ready:
        """Return all work since the last call. `write` already contains the deferred messages."""
        messages, self._messages = self._messages, []
        if not (self._reads or self._failed_reads or self._snapshots_needed or self._snapshot_messages):
            if not messages and write is None and not committed:
                return EMPTY_READY
            return Ready(tuple(messages), write, committed)  # A busy group usually takes this path.
        ready = Ready(
            tuple(messages),
            write,
            committed,
            tuple(self._reads),
            tuple(self._failed_reads),
            tuple(self._snapshots_needed),
            tuple(self._snapshot_messages),
        )
        self._reads.clear()
        self._failed_reads.clear()
        self._snapshots_needed.clear()
        self._snapshot_messages.clear()
        return ready
