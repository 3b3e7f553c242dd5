"""Detection of a replica that has started on an older copy of its data directory, such as a volume snapshot.

The copy has the right incarnation, valid checksums and its own record of its extent, so only the other replicas
can know better. Its vote could elect a leader that lacks entries which it has acknowledged. Therefore:

1. The leader reports to each follower the last committed entry that each other member has stored.
2. Every replica keeps these positions in the record of its log's extent (`integrity/extent.py`). So they are
   independent of the log's entries, and survive compactions, snapshots and restarts.
3. A candidate sends each voter that voter's position, ahead of its request for a vote. A voter rejects a
   candidate whose log ends before the candidate's position, and sends it that position.
4. A replica whose log ends before its own position records that, and stops as corrupt.

No intact replica stops, because a committed entry is never truncated. Positions are compared by term first, as
in an election (§5.4.1). So the uncommitted entries of a former leader do not hide what its copy lacks, and the
survivor of `recover.py`, which skips many terms, is ahead of all earlier positions.

A replica that is in contact with a leader ignores its own position. It grants no vote then, and the leader
sends it the missing entries (`protocol/progress.py`). A copy goes undetected if it has all that the running
replicas know of.
"""

from collections.abc import Callable, Sequence

from shardkv.raft.protocol.core import Raft
from shardkv.raft.protocol.messages import Envelope, HeldEntry, Index, NodeId, Position, RequestVote, Term
from shardkv.raft.protocol.state import Leader
from shardkv.raft.wal import Wal, older_copy_error

REPORT_SECONDS = 1.0  # A leader reports new positions at most once in this interval.


class OlderCopyDetector:
    """One replica's part in the protocol above. Its driver passes it messages and ticks."""

    def __init__(
        self,
        core: Raft,
        wal: Wal,
        own_disk: int,
        send: Callable[[Sequence[Envelope]], None],
        on_detected: Callable[[], None],
    ) -> None:
        """`on_detected` is called once this replica is found to be a copy, and must run `stop_as_corrupt`."""
        self._core = core
        self._wal = wal
        self._own_disk = own_disk
        self._send = send
        self._on_detected = on_detected
        self._missing: Position | None = None  # This replica has had that entry, but its log ends before it.
        self._next_report_at = 0.0
        # The term and the contents of the last report to each follower.
        self._reported: dict[NodeId, tuple[Term, list[HeldEntry]]] = {}

    def admits(self, envelope: Envelope) -> bool:  # Hot path: runs per message.
        """Return whether to pass this message to the core. Raises OSError."""
        if self._missing is not None:
            return False  # Without messages, this replica neither grants votes nor wins any.
        message = envelope.message
        if type(message) is HeldEntry:
            self._on_held_entry(message)
            return False
        if type(message) is RequestVote:
            held = self._wal.held.get(envelope.incarnation)
            if held is not None and Position(message.last_log_term, message.last_log_index) < held:
                self._send(self._notice_for(envelope.sender))
                return False
        return True

    def with_notices(self, envelopes: Sequence[Envelope]) -> list[Envelope]:
        """Return a candidate's messages, with the receiver's position ahead of each request for a vote."""
        extended = []
        for envelope in envelopes:
            if type(envelope.message) is RequestVote:
                extended += self._notice_for(envelope.to)
            extended.append(envelope)
        return extended

    def on_tick(self, now: float) -> None:
        """As the leader, send the positions to each follower that lacks some of them. Raises OSError."""
        core = self._core
        if not isinstance(core.role, Leader):
            self._reported.clear()
            return
        if now < self._next_report_at:
            return
        self._next_report_at = now + REPORT_SECONDS
        disks = core.membership.incarnations
        self._note_progress(core.id, core.log.durable_index)
        for node, peer in core.role.progress.items():
            self._note_progress(node, peer.match_index)
        earlier, self._reported = self._reported, {}
        for node, peer in core.role.progress.items():
            if not peer.health.is_reachable:
                continue
            report = [
                HeldEntry(disk, *position)
                for disk, position in self._wal.held.items()
                if disk != disks.get(node)
            ]
            self._reported[node] = (core.term, report)
            if report and self._reported[node] != earlier.get(node):
                self._send([Envelope(core.id, node, core.term, held) for held in report])

    def on_unreachable(self, peer: NodeId) -> None:
        """Record that the connection to `peer` broke, so that it may have missed or forgotten a report."""
        self._reported.pop(peer, None)

    async def stop_as_corrupt(self) -> None:
        """Make sure that no later start uses this log. Raises CorruptLog, or OSError."""
        assert self._missing is not None
        await self._wal.record_missing(self._missing)
        raise older_copy_error(self._missing)

    def _on_held_entry(self, message: HeldEntry) -> None:
        core = self._core
        position = Position(message.term, message.index)
        if message.disk != self._own_disk:
            self._remember(message.disk, position)
        elif Position(core.log.last_term, core.log.last_index) < position and not core.has_leader_contact:
            self._missing = position
            self._on_detected()

    def _note_progress(self, node: NodeId, match_index: Index) -> None:
        index = min(match_index, self._core.commit_index)
        term = self._core.log.term_at(index)
        if term:
            self._remember(self._core.membership.incarnations.get(node, 0), Position(term, index))

    def _remember(self, disk: int, position: Position) -> None:
        """Advance the position of a member's disk, and forget those of former members."""
        disks = self._core.membership.incarnations.values()
        known = self._wal.held.get(disk)
        if disk in disks and (known is None or known < position):
            held = {other: each for other, each in self._wal.held.items() if other in disks}
            self._wal.set_held(held | {disk: position})

    def _notice_for(self, node: NodeId) -> list[Envelope]:
        """Return the message that gives a member its own position, if that is known."""
        core = self._core
        disk = core.membership.incarnations.get(node, 0)
        position = self._wal.held.get(disk)
        if position is None:
            return []
        return [Envelope(core.id, node, core.term, HeldEntry(disk, *position))]
