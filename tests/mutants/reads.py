"""Bugs in linearizable reads, leases and changes of the membership."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from unittest import mock

import pytest

from shardkv.raft.membership.incarnations import IncarnationTracker
from shardkv.raft.protocol import reads, receipts, replication
from shardkv.raft.protocol.core import Raft
from shardkv.raft.protocol.membership import Membership, MembershipHistory
from shardkv.raft.protocol.messages import Envelope
from shardkv.raft.protocol.pace import Pace
from shardkv.raft.protocol.state import Leader, LeasePromise, RaftState
from shardkv.raft.replica import Replica
from tests.sim.processes import Process
from tests.sim.world import World

# ---- Reads and leases


def a_new_leader_serves_reads_at_once(patch: pytest.MonkeyPatch) -> None:
    """Until its own first entry is committed, a leader's commit index may be out of date (Raft paper §8)."""
    original = replication.become_leader

    def become(raft: RaftState) -> None:
        original(raft)
        assert isinstance(raft.role, Leader)
        raft.role.term_start = 0

    patch.setattr(replication, "become_leader", become)


def _after_a_receipt(patch: pytest.MonkeyPatch, bug: Callable[[RaftState, Leader, int], None]) -> None:
    original = receipts.on_receipt

    def on_receipt(raft: RaftState, envelope: Envelope) -> None:
        original(raft, envelope)
        if isinstance(raft.role, Leader) and envelope.sender in raft.role.progress:
            bug(raft, raft.role, envelope.sender)

    patch.setattr(receipts, "on_receipt", on_receipt)


def a_receipt_confirms_a_read(patch: pytest.MonkeyPatch) -> None:
    def confirm(raft: RaftState, leader: Leader, sender: int) -> None:
        leader.progress[sender].read_seq = leader.reads.seq
        reads.confirm(raft, leader)

    _after_a_receipt(patch, confirm)


def a_receipt_extends_a_lease(patch: pytest.MonkeyPatch) -> None:
    def extend(raft: RaftState, leader: Leader, sender: int) -> None:
        leader.progress[sender].confirmed_at = raft.now

    _after_a_receipt(patch, extend)


def a_lease_without_end(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(reads, "has_valid_lease", lambda raft, leader: raft.options.lease_seconds > 0)


def a_lease_without_its_margin(patch: pytest.MonkeyPatch) -> None:
    """The lease lasts as long as the followers' lease promise, which is too long if their clocks run faster."""
    original = reads.has_valid_lease

    def holds(raft: RaftState, leader) -> bool:  # type: ignore[no-untyped-def]
        options = raft.options
        raft.options = replace(options, lease_seconds=LeasePromise.MARGIN * options.lease_seconds)
        try:
            return original(raft, leader)
        finally:
            raft.options = options

    patch.setattr(reads, "has_valid_lease", holds)


def a_lease_counts_replicas_without_a_promise(patch: pytest.MonkeyPatch) -> None:
    """Some replicas run without the option, or an older version."""
    original = replication.on_append_reply

    def on_append_reply(raft: RaftState, sender, message) -> None:  # type: ignore[no-untyped-def]
        original(raft, sender, replace(message, lease_promised=True))

    patch.setattr(replication, "on_append_reply", on_append_reply)


def a_promise_is_counted_in_ticks(patch: pytest.MonkeyPatch) -> None:
    """A process that was paused catches up with its ticks, so the last heartbeat appears to be long ago."""

    def look(self: LeasePromise, now: float) -> None:
        self.holds = False

    patch.setattr(LeasePromise, "update", look)


def a_learner_confirms_its_own_read(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(reads, "has_quorum", lambda membership, active: len(membership.voters) <= 3)


def a_lease_outlives_a_transfer(patch: pytest.MonkeyPatch) -> None:
    original = reads.has_valid_lease

    def holds(raft: RaftState, leader) -> bool:  # type: ignore[no-untyped-def]
        leader.lease_forfeited = False
        return original(raft, leader)

    patch.setattr(reads, "has_valid_lease", holds)


def a_lease_outlives_a_handover(patch: pytest.MonkeyPatch) -> None:
    """A slow leader tells its successor to campaign, but keeps leading until it sees the new term."""
    original = Pace._give_way

    def give_way(self: Pace, *arguments, **keywords):  # type: ignore[no-untyped-def]
        with mock.patch.object(RaftState, "become_follower"):
            return original(self, *arguments, **keywords)

    patch.setattr(Pace, "_give_way", give_way)


def a_follower_reads_before_it_has_applied(patch: pytest.MonkeyPatch) -> None:
    original = Replica.on_reads_released

    def released(self: Replica, reads):  # type: ignore[no-untyped-def]
        original(self, [(ticket, 0) for ticket, _ in reads])

    patch.setattr(Replica, "on_reads_released", released)


def reads_without_a_quorum(patch: pytest.MonkeyPatch) -> None:
    async def barrier(self: Replica) -> None:
        return None

    patch.setattr(Replica, "read_barrier", barrier)


def a_joint_membership_is_skipped(patch: pytest.MonkeyPatch) -> None:
    """Any number of voters change at once, so two majorities may have no common member."""

    def encode(self: Membership) -> bytes:
        return encoded(self.leave_joint() if self.is_joint else self)

    encoded = Membership.encode
    patch.setattr(Membership, "encode", encode)


def a_membership_holds_only_once_it_is_committed(patch: pytest.MonkeyPatch) -> None:
    """A restart forgets the committed membership, so an old majority may come back."""
    original, extend = Raft._take_committed, MembershipHistory.extend

    def take(self: Raft):  # type: ignore[no-untyped-def]
        entries = original(self)
        if extend(self.memberships, entries):
            replication.sync_progress_with_membership(self)
            if isinstance(self.role, Leader):
                replication.advance_membership_change(self, self.role)
        return entries

    patch.setattr(MembershipHistory, "extend", lambda self, entries: False)
    patch.setattr(Raft, "_take_committed", take)


def a_lost_disk_comes_back_as_if_nothing_was_lost(patch: pytest.MonkeyPatch) -> None:
    async def replace_disk(self: World, process: Process, timeout: float, same_number: bool = False) -> None:
        self.kill(process)
        process.disk.wipe()
        await self.start(process)

    patch.setattr(World, "replace_disk", replace_disk)
    # The production code rejects such a disk. With that check disabled, the simulation has to find the bug.
    patch.setattr(IncarnationTracker, "admits", lambda self, envelope, *known: True)
    patch.setattr(IncarnationTracker, "conflicting_incarnation", lambda self, membership: 0)


# ---- Memberships and read quorums


def joint_reads_need_only_one_majority(patch: pytest.MonkeyPatch) -> None:
    original = reads.confirm

    def confirm(raft: RaftState, leader: Leader) -> None:
        with _memberships(raft, lambda membership: membership.leave_joint()):
            original(raft, leader)

    patch.setattr(reads, "confirm", confirm)


@contextmanager
def _memberships(raft: RaftState, changed: Callable[[Membership], Membership]) -> Iterator[None]:
    """Within the block, `raft` uses another membership than the one in force."""
    kept = raft.memberships
    raft.memberships = MembershipHistory(kept.index, changed(kept.current))
    try:
        yield
    finally:
        raft.memberships = kept


def learners_count_in_the_read_quorum(patch: pytest.MonkeyPatch) -> None:
    original = reads.confirm

    def confirm(raft: RaftState, leader: Leader) -> None:
        with _memberships(raft, lambda m: Membership(m.voters | m.learners, m.outgoing, addresses=m.addresses)):
            original(raft, leader)

    patch.setattr(reads, "confirm", confirm)


def a_joint_lease_needs_only_one_majority(patch: pytest.MonkeyPatch) -> None:
    original = reads.lease_start
    patch.setattr(reads, "lease_start", lambda membership, at: original(membership.leave_joint(), at))


def a_lease_is_counted_from_the_receipt(patch: pytest.MonkeyPatch) -> None:
    original = replication.on_append_reply

    def on_append_reply(raft: RaftState, sender, message) -> None:  # type: ignore[no-untyped-def]
        if isinstance(raft.role, Leader) and sender in raft.role.progress:
            peer = raft.role.progress[sender]
            if message.read_seq > peer.read_seq:
                peer.confirmed_at = raft.now
        original(raft, sender, message)

    patch.setattr(replication, "on_append_reply", on_append_reply)


def a_snapshots_membership_is_lost(patch: pytest.MonkeyPatch) -> None:
    original = Raft.restore

    def restore(self: Raft, index: int, term: int, membership: Membership) -> bool:
        return original(self, index, term, self.membership)

    patch.setattr(Raft, "restore", restore)


def a_restore_forgets_the_memberships_of_the_kept_suffix(patch: pytest.MonkeyPatch) -> None:
    def restore(self: MembershipHistory, index: int, membership: Membership) -> None:
        self._history = [(index, membership)]
        self.current = membership

    patch.setattr(MembershipHistory, "restore", restore)
