"""Disk identity: binds each replica ID to one data directory, and rejects messages from any other.

Raft assumes that a replica never loses its persistent state (thesis §3.8). A replica that lost its disk has
lost votes and acknowledged entries, and cannot detect that, because an empty directory looks like a new
replica's. So each data directory has an *incarnation* of 64 random bits. Every message carries the sender's
incarnation, and the membership in the log records each member's. A voter is thus an ID *and* a disk. The rules
are:

- A message from a disk other than the recorded one is dropped, so its votes and acknowledgements never count.
  Until the log has a record, the first disk that this process has seen counts.
- The one exception is a message from a leader whose log has *our* disk. That log is the group's, and the
  leader's disk was replaced by entries that we have not received yet.
- If a message is addressed to another disk under our ID, our disk has replaced that one by accident. This
  replica is then *excluded*: it does not participate until a leader addresses our disk. A leader whose log has
  no disk under our ID is also trusted, if it was elected after our exclusion (`min_trusted_term`). In that case
  the record is gone because all of the group's disks were replaced.
- A replica that an operator abandoned (`recover.py`) is rejected on any disk, until it is added again.

A leader that has recorded our disk can be trusted for this reason: a wiped group never learns the disk of an
intact replica, because it learns nothing from messages that are addressed to another disk. So a log that
contains our disk is the group's own log.

One window remains. Until the record is in a replica's log, that replica accepts the first disk that it sees
after starting. So a replica that restarts without the record may mistake a wiped disk for the old one. That is
possible within the first second of a group's life, or if a replica has not run since then. If all disks of a
quorum are lost at once, those replicas form a new group, which steps down when it receives a message from an
intact replica.

An incarnation of 0 disables these checks, as in tests of the core.
"""

import logging
from collections.abc import Callable, Mapping
from dataclasses import replace

from shardkv.raft.errors import PeerFault, RaftError, WrongMembers
from shardkv.raft.protocol.core import Raft
from shardkv.raft.protocol.membership import Membership, format_incarnation
from shardkv.raft.protocol.messages import (
    AppendEntries,
    EntryKind,
    Envelope,
    Index,
    InstallSnapshot,
    Message,
    NodeId,
    RequestVoteReply,
    Term,
)
from shardkv.wire.status import DiskIdentities

log = logging.getLogger(__name__)

# Two reserved incarnations notify an abandoned replica. We address our reply to ABANDONED, and a replica that
# receives such a reply is excluded. A message from a disk other than the abandoned one comes either from a
# machine that started afresh, or from a replica that was added again by entries that our log lacks. So we
# address that reply to ABANDONED_OR_READDED, and a replica whose log has both its own disk and ours concludes
# that we are merely lagging. A leader that was added again has our disk in its log, and is accepted.
ABANDONED, ABANDONED_OR_READDED = 1, 2
# A leader waits this long for unreachable members before it records the incarnations that it has seen.
RECORD_DELAY_TICKS = 20
# The status names a rejected sender for this long after its last message.
REPORT_REJECTED_SECONDS = 60.0


class IncarnationTracker:
    """Tracks the incarnations of a replica and its peers, and filters messages by them. Not thread-safe."""

    def __init__(
        self,
        id: NodeId,
        own: int = 0,
        bootstrap: Membership | None = None,
        moved: Mapping[NodeId, str] | None = None,
    ) -> None:
        """`bootstrap` is the membership with which this replica was first started. `moved` has new addresses
        for some of its members.
        """
        self.id, self.own = id, own
        self.bootstrap = bootstrap or Membership(frozenset())
        self._moved = dict(moved or {})
        # These incarnations were seen since the start, from members for which the log has none.
        self._seen: dict[NodeId, int] = {}
        self.has_updates = False  # A new incarnation was seen since the last call of `pending_update`.
        # The newest membership that is known to need no update.
        self._complete: Membership | None = None
        self.waited_ticks = 0  # The driver counts the ticks since there has been something to record.
        # Peers report this other incarnation under our ID. It is 0 unless we are excluded.
        self.reported_incarnation = 0
        self._excluded_in_term: Term = 0  # The newest term that we had seen when we were last excluded.
        # This maps each sender whose last message was dropped to that message's incarnation.
        self.rejected: dict[NodeId, int] = {}
        self.rejected_at: dict[NodeId, float] = {}  # When each of those messages arrived.
        self.rejected_messages = 0

    # ---- Filtering messages

    def admits(  # Hot path: runs per message.
        self,
        envelope: Envelope,
        membership: Membership,
        term: Term,
        commit_index: Index = 0,
        membership_index: Index = 0,
    ) -> bool:
        """Return whether to accept this message, which must be between the disks that the log records.

        Remembers the sender's incarnation. `membership_index` is the index of `membership` in the log.

        Raises WrongMembers if our first leader's log begins with different members than we were bootstrapped
        with, and PeerFault if a peer's log does so after we have committed entries.
        """
        if not self.own or envelope.to != self.id:
            # Checks are off, or the message is for a previous replica at our address, and the core drops it.
            return True
        sender, disk, addressed = envelope.sender, envelope.incarnation, envelope.to_incarnation
        recorded = membership.incarnations.get(sender, 0)
        is_between_known = disk == recorded != 0 and addressed == self.own
        if is_between_known and commit_index and not (self.reported_incarnation or self.rejected):
            return True  # Nearly all messages take this path, since they carry nothing new.
        if addressed == ABANDONED:
            self._exclude_self(ABANDONED, max(term, envelope.term))
            return False
        is_from_leader = isinstance(envelope.message, AppendEntries | InstallSnapshot)
        if sender in membership.abandoned and (
            disk == membership.abandoned[sender] or not (is_from_leader and addressed == self.own)
        ):
            self._reject(sender, disk, ABANDONED)
            return False
        known = recorded or self._seen.get(sender, 0)
        if known and disk != known and not (is_from_leader and addressed == self.own):
            self._reject(sender, disk, known)
            return False
        if addressed and addressed != self.own:
            # If our log has both disks, the sender's log may just be lagging. The log of our term's leader
            # cannot lag, unless the leader sent this message before it recorded our disk.
            lags = recorded and membership.incarnations.get(self.id, 0) == self.own
            if not lags or (
                is_from_leader
                and envelope.term >= term
                and _committed_index(envelope.message) >= membership_index
            ):
                self._exclude_self(
                    ABANDONED if addressed == ABANDONED_OR_READDED else addressed, max(term, envelope.term)
                )
                return False
        elif is_from_leader and self.reported_incarnation:
            if envelope.term < term:
                return True  # Let the core reply with our term, or the stale leader would never learn it.
            log.info("replica %d: the group has accepted its disk %s", self.id, format_incarnation(self.own))
            self.reported_incarnation = 0
        if self.reported_incarnation:
            return False
        self._check_bootstrap_members(envelope, term, commit_index)
        self.rejected.pop(sender, None)
        if disk and not known and membership.is_member(sender):
            self._seen[sender] = disk
            self.has_updates = True
        return True

    def _reject(self, sender: NodeId, disk: int, known: int) -> None:
        if self.rejected.get(sender) != disk and known == ABANDONED:
            log.warning(
                "replica %d drops messages from replica %d: `shardkv recover` has given that replica up. "
                "Stop it, empty its directory, start it with --join, and add it again: shardkv admin member "
                "add",
                self.id,
                sender,
            )
        elif self.rejected.get(sender) != disk:
            log.warning(
                "replica %d drops messages from replica %d: they come from disk %s, but the group knows disk "
                "%s",
                self.id,
                sender,
                format_incarnation(disk),
                format_incarnation(known),
            )
        self.rejected[sender] = disk
        self.rejected_messages += 1

    def min_trusted_term(self, envelope: Envelope) -> Term:
        """Return the minimum term of a leader that can be trusted although its log has no disk under our ID.

        This applies only while we are excluded, and to such a leader's messages. Otherwise the result is 0.

        That leader's log may predate the record of the disk that ours replaced. Our vote or acknowledgement
        could then undo what that disk had voted for or acknowledged. A leader that is elected in the returned
        term or later has a majority without us, and therefore also has the record, if the group still has it.
        """
        if not self.reported_incarnation or envelope.to != self.id or envelope.to_incarnation:
            return 0
        return (
            self._excluded_in_term + 1 if isinstance(envelope.message, AppendEntries | InstallSnapshot) else 0
        )

    def _exclude_self(self, known: int, term: Term) -> None:
        self._excluded_in_term = term
        if self.reported_incarnation != known and known == ABANDONED:
            log.error(
                "replica %d is excluded: its group has continued without it since `shardkv recover`. Stop it "
                "and move its directory away, start it on an empty one with --join, and add it: shardkv "
                "admin member add GID %d=HOST:PORT",
                self.id,
                self.id,
            )
        elif self.reported_incarnation != known:
            log.error(
                "replica %d is excluded: its disk is %s, but its group has registered replica %d with disk "
                "%s. Was the directory lost, or is another one mounted? Start the replica on its old "
                "directory, or let the group accept the new one: shardkv admin member replace GID %d "
                "%d=HOST:PORT. If you have emptied the directories of the whole group on purpose, start this "
                "replica again",
                self.id,
                format_incarnation(self.own),
                self.id,
                format_incarnation(known),
                self.id,
                self.id,
            )
        self.reported_incarnation = known

    def _check_bootstrap_members(self, envelope: Envelope, term: Term, commit_index: Index) -> None:
        """Compare our bootstrap membership with the leader's, when the leader sends its first log entry."""
        append = envelope.message
        if not isinstance(append, AppendEntries) or append.prev_log_index > 0 or not append.entries:
            return
        entry = append.entries[0]
        if entry.kind is not EntryKind.MEMBERSHIP or not self.bootstrap.voters:
            return
        theirs = Membership.decode(entry.data)
        if theirs.voters != self.bootstrap.voters:
            if commit_index > 0 or envelope.term < term:
                # Our group already has a log. A message from an outsider or a stale leader must not stop this
                # replica.
                raise PeerFault(envelope.sender, f"its log begins with the members {_format_members(theirs)}")
            raise WrongMembers(
                f"replica {self.id} was first started with the members {_format_members(self.bootstrap)}, and "
                f"its leader {envelope.sender} with {_format_members(theirs)}: start all first replicas with "
                "the same --peers, and later ones with --join"
            )

    # ---- Exclusion, and recording incarnations

    def abandonment_notice(self, envelope: Envelope, membership: Membership) -> int:
        """Return the reserved incarnation that notifies a dropped message's sender of its abandonment, or 0."""
        disk = membership.abandoned.get(envelope.sender)
        if disk is None or envelope.sender not in self.rejected:
            return 0
        return ABANDONED if disk in (0, envelope.incarnation) else ABANDONED_OR_READDED

    def conflicting_incarnation(self, membership: Membership) -> int:
        """Return the incarnation that the group has under our ID if it is not ours, and otherwise 0.

        While it is not 0, this replica is excluded: it does not campaign, lead or serve.
        """
        recorded = membership.incarnations.get(self.id, self.own)
        return self.reported_incarnation or (recorded if recorded != self.own else 0)

    def addresses(self, membership: Membership) -> Mapping[NodeId, str]:
        """Return the members' addresses. `moved` overrides those that are unchanged since the bootstrap."""
        bootstrap = self.bootstrap.addresses
        return {
            node: self._moved.get(node, address) if address == bootstrap.get(node) else address
            for node, address in membership.addresses.items()
        }

    def pending_update(self, membership: Membership) -> Membership | None:
        """Return a membership with the incarnations and addresses that the log still lacks, or None.

        The leader calls this on each tick, and whenever `has_updates` is set. It waits a little for members
        that it has not seen yet, so that one entry is enough.
        """
        if membership is self._complete and not self.has_updates:
            self.waited_ticks = 0
            return None
        self.has_updates = False
        for node in [node for node in self._seen if not membership.is_member(node)]:
            del self._seen[node]  # The next replica with this ID may have another disk.
        disks = {**self._seen, self.id: self.own} if membership.is_member(self.id) else self._seen
        disks = {node: disk for node, disk in disks.items() if disk and node not in membership.incarnations}
        addresses = self.addresses(membership)
        if not disks and addresses == membership.addresses:
            self.waited_ticks, self._complete = 0, membership
            return None
        self._complete = None  # Otherwise later calls would return early, and the wait below would never end.
        unknown = [n for n in membership.members() if n not in disks and n not in membership.incarnations]
        if unknown and self.waited_ticks < RECORD_DELAY_TICKS:
            return None
        return replace(membership, addresses=addresses, incarnations={**membership.incarnations, **disks})

    def status(self, membership: Membership, now: float = 0.0) -> DiskIdentities:
        """Return the incarnations as they appear in `admin status`."""
        gone = {node for node, at in self.rejected_at.items() if now - at > REPORT_REJECTED_SECONDS}
        rejected = {node: disk for node, disk in self.rejected.items() if node not in gone}
        conflicting = self.conflicting_incarnation(membership)
        return DiskIdentities(
            incarnation=format_incarnation(self.own),
            known_as=format_incarnation(conflicting) if conflicting else "",
            is_given_up=conflicting == ABANDONED,
            refuses={str(node): format_incarnation(disk) for node, disk in sorted(rejected.items())},
            refused_mail=self.rejected_messages,
            given_up=sorted(membership.abandoned.keys() & rejected.keys()),
            members={
                str(node): format_incarnation(disk) for node, disk in sorted(membership.incarnations.items())
            },
        )


def _committed_index(message: Message) -> Index:
    """Return an index that was committed when the leader sent this message."""
    match message:
        case AppendEntries(leader_commit=index) | InstallSnapshot(last_index=index):
            return index
        case _:
            return 0


def _format_members(membership: Membership) -> str:
    return ", ".join(f"{node} at {at}" for node, at in sorted(membership.addresses.items()))


# ---- The filter between a replica's driver and its core
#
# While this replica is excluded, the core gets neither messages nor ticks, so it does not vote, campaign or
# lead.


def step(  # Hot path: runs per message.
    core: Raft,
    disks: IncarnationTracker,
    envelope: Envelope,
    is_for_core: Callable[[Envelope], bool] = lambda envelope: True,
) -> Envelope | None:
    """Pass a message to the core, unless it is from or for the wrong disk. Raises PeerFault or WrongMembers.

    `is_for_core` is a further filter, which sees only the messages between the right disks.

    Returns the notification for an abandoned sender, if any. Its content is irrelevant: the reserved
    incarnation to which it is addressed carries the information.
    """
    if disks.reported_incarnation:
        trusted_term = disks.min_trusted_term(envelope)
        if trusted_term > core.term:
            core.become_follower(trusted_term)  # The core then rejects that leader with this term.
    memberships = core.memberships
    is_admitted = disks.admits(envelope, memberships.current, core.term, core.commit_index, memberships.index)
    if is_admitted and is_for_core(envelope):
        core.step(envelope)
    elif envelope.sender in disks.rejected:
        disks.rejected_at[envelope.sender] = core.now
    if disks.conflicting_incarnation(memberships.current):  # The message may have changed it.
        core.step_down()
    elif disks.rejected:
        addressed = disks.abandonment_notice(envelope, core.membership)
        if addressed:
            rejection = RequestVoteReply(pre=True, granted=False)
            return Envelope(core.id, envelope.sender, core.term, rejection, to_incarnation=addressed)
    return None


def tick(core: Raft, disks: IncarnationTracker, now: float, count: int = 1) -> None:
    """Advance the core by `count` ticks. A leader also records new incarnations once that is due."""
    if disks.conflicting_incarnation(core.membership):
        core.step_down()
        return
    core.tick(now, count)
    disks.waited_ticks = disks.waited_ticks + count if core.is_leader else 0
    record_incarnations(core, disks)


def record_incarnations(core: Raft, disks: IncarnationTracker) -> None:
    """On the leader, append newly seen incarnations to the log.

    This happens at once, not with the next heartbeat. If the leader died first, lagging members could keep a
    new member from voting.
    """
    if not core.is_leader:
        return
    target = disks.pending_update(core.membership)
    if target is not None:
        try:
            core.change_membership(target)
        except RaftError:  # Another change is in progress, or nothing is committed yet.
            disks.has_updates = True  # Retry in the next loop iteration.
