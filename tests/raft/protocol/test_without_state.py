"""Tests the Raft core of a replica that has lost its state machine: it keeps voting and storing, and never
leads.
"""

import pytest

from shardkv.raft.errors import NotLeader
from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.messages import (
    AppendEntries,
    AppendReply,
    Entry,
    EntryKind,
    Envelope,
    Message,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from shardkv.raft.protocol.progress import STALE_REPLY_HEARTBEATS, Mode
from shardkv.raft.protocol.state import Leader
from tests.raft.protocol.bare import Core

THREE = Membership.of({1: "n1", 2: "n2", 3: "n3"})


def entries(first: int, last: int, term: int = 1) -> tuple[Entry, ...]:
    return tuple(Entry(index, term, EntryKind.COMMAND, b"%d" % index) for index in range(first, last + 1))


def without_state() -> Core:
    """A follower whose log has the entries 11 to 20, and whose state machine is empty."""
    return Core(2, voters=(), entries=entries(11, 20), term=1, state_lost=True)


def messages_of(core: Core, kind: type[Message]) -> list[Message]:
    """The messages of this kind that the replica sends now, and those that it sends after its next write."""
    ready = core.ready(0.0)
    promises: tuple[Envelope, ...] = ()
    if ready.write is not None:
        core.on_write_durable(ready.write)
        promises = ready.write.deferred_messages
    core.check()
    return [e.message for e in (*ready.messages, *promises) if isinstance(e.message, kind)]


def test_a_replica_without_a_state_keeps_voting_and_acknowledging() -> None:
    core = without_state()
    core.deliver(1, AppendEntries(20, 1, entries(21, 22), 20, 0), 1)
    [reply] = messages_of(core, AppendReply)
    assert isinstance(reply, AppendReply)
    assert reply.success and reply.match_index == 22 and reply.state_lost
    core.deliver(3, RequestVote(False, 21, 1, transfer=True), 2)
    assert messages_of(core, RequestVoteReply) == [RequestVoteReply(False, False)], (
        "it rejects the candidate, because its own log is longer"
    )
    core.deliver(3, RequestVote(False, 22, 1, transfer=True), 3)
    assert messages_of(core, RequestVoteReply) == [RequestVoteReply(False, True)]


def test_a_replica_without_a_state_never_leads_and_serves_no_reads() -> None:
    core = without_state()
    core.memberships.restore(10, THREE)  # This holds even if its membership lists it as a voter.
    for _ in range(200):
        core.tick(0.0)
    core.deliver(1, AppendEntries(20, 1, (), 20, 0), 1)
    core.deliver(1, TimeoutNow(), 1)
    for _ in range(200):
        core.tick(0.0)
    assert not messages_of(core, RequestVote) and core.term == 1
    core.deliver(1, AppendEntries(20, 1, (), 20, 0), 1)
    with pytest.raises(NotLeader):
        core.read(1, 0.0)


def test_nothing_is_applied_or_compacted_before_the_snapshot_is_installed() -> None:
    core = without_state()
    core.deliver(1, AppendEntries(20, 1, (), 20, 0), 1)
    assert core.ready(0.0).committed == () and not core.has_more_to_apply() and core.commit_index == 20
    with pytest.raises(AssertionError):
        core.compact(10)
    assert core.needs_snapshot(10) and not core.needs_snapshot(9), "its log continues from index 10, not from 9"
    assert not core.restore(15, 1, THREE), "the log has the entry: its suffix is kept"
    assert core.log.base_index == 10 and core.log.last_index == 20 and core.commit_index == 20
    assert [entry.index for entry in core.ready(0.0).committed] == [16, 17, 18, 19, 20]
    assert core.membership == THREE and not core.needs_snapshot(20)
    core.read(1, 0.0)
    core.deliver(1, AppendEntries(20, 1, (), 20, 0), 1)
    [reply] = messages_of(core, AppendReply)
    assert isinstance(reply, AppendReply) and not reply.state_lost
    core.check()


def test_a_snapshot_beyond_the_log_replaces_the_log() -> None:
    core = without_state()
    assert core.restore(30, 1, THREE)
    assert (core.log.base_index, core.log.last_index, core.delivered_index) == (30, 30, 30)
    core.check()


def leader() -> Core:
    """Replica 1 of three leads term 1. Both others have its no-op."""
    core = Core(voters=THREE)
    core.win()
    for node in (2, 3):
        core.acknowledge(node)
    assert core.is_leader and core.commit_index == 1
    return core


def test_a_leader_sends_its_state_to_a_follower_whose_log_matches() -> None:
    core = leader()
    core.deliver(2, AppendReply(True, 1, 0, state_lost=True), 1)
    assert core.ready(0.0).snapshots_needed == (2,)
    core.deliver(2, AppendReply(True, 1, 0, state_lost=True), 1)
    assert core.ready(0.0).snapshots_needed == (), "a snapshot is already being sent"
    core.propose(b"beside the snapshot")
    assert isinstance(core.role, Leader) and core.role.progress[2].mode is Mode.REPLICATE
    sent = core.ready(0.0)
    assert 2 in [e.to for e in sent.messages if isinstance(e.message, AppendEntries) and e.message.entries]
    assert sent.write is not None
    core.on_write_durable(sent.write)
    core.deliver(2, AppendReply(True, 2, 0, state_lost=True), 1)
    assert core.commit_index == 2, "its acknowledgements count for the quorum"
    core.report_snapshot(2, 0)
    core.deliver(2, AppendReply(True, 2, 0, state_lost=True), 1)
    assert core.ready(0.0).snapshots_needed == (), "a failed stream is not retried at once"
    for _ in range(3 * core.options.heartbeat_ticks):
        core.tick(0.0)
    core.deliver(2, AppendReply(True, 2, 0, state_lost=True), 1)
    assert core.ready(0.0).snapshots_needed == (2,), "a failed stream is retried after a backoff"
    core.report_snapshot(2, 2)
    core.deliver(2, AppendReply(True, 2, 0), 1)
    assert core.ready(0.0).snapshots_needed == ()


def test_a_reply_from_before_the_repair_causes_no_second_snapshot() -> None:
    """A reply waits for the disk, so it may report a lost state although the snapshot has arrived in the
    meantime.
    """
    core = leader()
    late = Envelope(2, 1, 1, AppendReply(True, 1, 0, state_lost=True))
    core.step(late)
    assert core.ready(0.0).snapshots_needed == (2,)
    core.report_snapshot(2, 1)
    for _ in range(3 * core.options.heartbeat_ticks):
        core.step(late)
        assert core.ready(0.0).snapshots_needed == ()
        core.tick(0.0)
    for _ in range(STALE_REPLY_HEARTBEATS * core.options.heartbeat_ticks):
        core.tick(0.0)
        core.deliver(3, AppendReply(True, 1, 0), 1)
    core.step(late)
    assert core.ready(0.0).snapshots_needed == (2,), "the state was lost again"


def test_a_repaired_replica_may_lead_again() -> None:
    core = leader()
    for lost, transferees in ((True, [3]), (False, [2, 3])):
        core.deliver(2, AppendReply(True, 1, 0, state_lost=lost), 1)
        assert (
            isinstance(core.role, Leader)
            and sorted(core.role.eligible_transferees(core.membership)) == transferees
        )


def test_leadership_is_never_transferred_to_a_replica_without_a_state() -> None:
    core = leader()
    core.transfer_leadership(2)
    core.deliver(2, AppendReply(True, 1, 0, state_lost=True), 1)
    core.ready(0.0)
    assert isinstance(core.role, Leader) and core.role.eligible_transferees(core.membership) == [3]
    core.deliver(2, AppendReply(True, 1, 0, state_lost=True), 1)
    assert not messages_of(core, TimeoutNow)
    core = leader()
    core.deliver(2, AppendReply(True, 1, 0, state_lost=True), 1)
    with pytest.raises(ValueError, match="replica 2 cannot lead"):
        core.transfer_leadership(2)
