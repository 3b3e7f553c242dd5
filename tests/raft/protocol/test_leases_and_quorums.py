"""Tests, on bare Raft cores, the guarantees that leader leases, read rounds and writes in flight depend on."""

import pytest

from shardkv.raft.protocol.log import Log
from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.messages import (
    AppendEntries,
    AppendReply,
    Entry,
    EntryKind,
    ReadIndex,
    ReadIndexReply,
    RequestVote,
    RequestVoteReply,
)
from tests.raft.protocol.bare import Core


def trio(**options: object) -> list[Core]:
    return [Core(node, **options) for node in (1, 2, 3)]


def elect(candidate: Core, voter: Core) -> None:
    while not candidate.is_leader:
        candidate.pass_time()
        voter.pass_time()
        for _ in range(3):
            voter.receive(candidate.take(voter.id))
            candidate.receive(voter.take(candidate.id))


@pytest.mark.parametrize("nudge", ["reply", "vote"])
def test_a_newer_term_does_not_end_a_lease_promise(nudge: str) -> None:
    """A voter that learns a candidate's term from a reply must still not vote, or the leader could serve a
    stale read.
    """
    a, b, c = trio(lease_seconds=0.5)
    elect(a, b)
    for _ in range(3):
        b.receive(a.take(2))
        c.receive(a.take(3))
        a.receive(b.take(1) + c.take(1))
    # Replica 3 receives nothing, and a delayed pre-vote lets it campaign.
    while c.term <= a.term:
        c.pass_time()
        c.deliver(2, RequestVoteReply(True, True), c.term + 1)
        c.work()
    requests = [
        envelope
        for envelope in c.take(2)
        if isinstance(envelope.message, RequestVote) and not envelope.message.pre
    ]
    assert requests
    a.pass_time(a.options.heartbeat_ticks)
    b.receive(a.take(2))
    a.receive(b.take(1))
    a.read(2, a.now)
    a.work()
    assert 2 in a.confirmed_reads, "the lease holds"
    # The delayed reply of replica 3 to a pre-vote of replica 2 brings the new term.
    answer = RequestVoteReply(True, False) if nudge == "vote" else AppendReply(False, 0, 0)
    b.deliver(3, answer, c.term)
    b.work()
    assert b.term == c.term
    b.receive(requests)
    c.receive(b.take(3))
    a.read(3, a.now)
    a.work()
    assert 3 in a.confirmed_reads, "the old leader has received nothing, so its lease still holds"
    assert not c.is_leader, "no other replica may lead, or that read could be stale"
    for _ in range(3):  # Once the lease promise has expired, replica 3 is elected.
        b.pass_time(b.options.election_ticks)
        c.pass_time(3 * c.options.election_ticks)
        b.receive(c.take(2))
        c.receive(b.take(3))
        b.receive(c.take(2))
        c.receive(b.take(3))
    assert c.is_leader or b.is_leader


def test_a_restart_keeps_the_lease_promise_even_within_the_same_term() -> None:
    raft = Core(2, term=4, lease_seconds=0.5)
    raft.deliver(3, RequestVote(False, 0, 0), 4)
    assert raft.voted_for == 0
    raft.pass_time(raft.options.election_ticks)
    raft.deliver(3, RequestVote(False, 0, 0), 4)
    assert raft.voted_for == 3


def test_a_burst_of_delayed_ticks_does_not_end_a_lease_promise() -> None:
    """A paused process first receives the leader's message, and then the ticks that it has missed."""
    raft = Core(2, lease_seconds=0.5)
    raft.pass_time(20)
    raft.deliver(1, AppendEntries(0, 0, (), 0, 7), raft.term + 1)
    (answer,) = [envelope.message for envelope in raft.work()]
    assert answer == AppendReply(True, 0, 7, lease_promised=True)
    for _ in range(3 * raft.options.election_ticks):
        raft.tick(raft.now)
    raft.deliver(3, RequestVote(False, 9, raft.term), raft.term + 1)
    assert raft.work() == [] and raft.voted_for == 0, "it neither votes nor asks for votes"
    raft.tick(raft.now + 0.7)
    raft.deliver(3, RequestVote(False, 9, raft.term), raft.term + 1)
    assert raft.voted_for == 3


@pytest.mark.parametrize("lease_seconds", [0.0, 0.5])
def test_a_broken_connection_does_not_end_a_lease_promise(lease_seconds: float) -> None:
    """The leader may be alive and serving reads under its lease."""
    a, b, _ = trio(lease_seconds=lease_seconds)
    elect(a, b)
    b.deliver(1, AppendEntries(0, 0, (), 0, 0), a.term)
    b.work()
    b.report_unreachable(1)
    b.deliver(3, RequestVote(False, 9, a.term), a.term + 1)
    b.work()
    assert b.voted_for == (1 if lease_seconds else 3), "its vote for replica 1 is from the previous term"


def test_a_pre_vote_for_a_term_that_has_begun_is_rejected() -> None:
    """If the replica granted it, the other could campaign in a term in which this replica may have voted."""
    raft = Core(2, term=4)
    for term, granted in ((4, False), (5, True)):
        raft.deliver(3, RequestVote(True, 0, 0), term)
        assert [e.message for e in raft.ready(0.0).messages] == [RequestVoteReply(True, granted)]


def test_a_leadership_transfer_overrides_the_lease_promise() -> None:
    a, b, _ = trio(lease_seconds=0.5)
    elect(a, b)
    b.deliver(3, RequestVote(False, 9, a.term, transfer=True), a.term + 1)
    b.work()
    assert b.voted_for == 3


# ---- Quorums for reads and leases


def joint(**options: object) -> Core:
    """Replica 1 leads an uncommitted change of the voters from {1, 2, 3} to {1, 4, 5}. Replica 6 is a
    learner.
    """
    replica = Core(1, Membership(frozenset({1, 2, 3}), learners=frozenset({4, 5, 6})), **options)
    replica.win()
    replica.deliver(2, AppendReply(True, 1, 0))
    replica.work()
    replica.change_membership(Membership(frozenset({1, 4, 5}), learners=frozenset({6})))
    replica.work()
    assert replica.membership.is_joint
    return replica


def confirm(replica: Core, *nodes: int) -> None:
    seq = replica.role.reads.seq  # type: ignore[union-attr]
    for node in nodes:
        replica.acknowledge(node, 1, seq)
        replica.work()


@pytest.mark.parametrize("half", [(2, 3), (4, 5)])
def test_a_read_under_joint_consensus_needs_both_majorities(half: tuple[int, int]) -> None:
    replica = joint()
    replica.read(1, replica.now)
    replica.work()
    confirm(replica, *half)
    assert not replica.confirmed_reads, "one of the two configurations may have another leader by now"
    confirm(replica, 2, 4)
    assert replica.confirmed_reads == {1: 1}


@pytest.mark.parametrize("half", [(2, 3), (4, 5)])
def test_a_lease_under_joint_consensus_needs_both_majorities(half: tuple[int, int]) -> None:
    replica = joint(lease_seconds=0.5)
    replica.pass_time(3)  # Send a heartbeat whose replies count.
    confirm(replica, *half)
    replica.read(1, replica.now)
    replica.work()
    assert not replica.confirmed_reads, "one of the two configurations may have another leader by now"
    confirm(replica, 2, 4)
    replica.read(2, replica.now)
    replica.work()
    assert 2 in replica.confirmed_reads


def test_learners_confirm_neither_reads_nor_leases() -> None:
    replica = Core(1, Membership(frozenset({1, 2, 3}), learners=frozenset({4, 5, 6})), lease_seconds=0.5)
    replica.win()
    replica.deliver(2, AppendReply(True, 1, 0))
    replica.work()
    replica.pass_time(3)
    replica.read(1, replica.now)
    replica.work()
    confirm(replica, 4, 5, 6)
    replica.read(2, replica.now)
    replica.work()
    assert not replica.confirmed_reads, "three learners are not a quorum"
    confirm(replica, 3)
    replica.read(3, replica.now)
    replica.work()
    assert set(replica.confirmed_reads) == {1, 2, 3}


def test_a_lease_starts_when_its_round_was_sent_not_when_the_reply_arrived() -> None:
    replica = trio(lease_seconds=0.5)[0]
    replica.win()
    replica.deliver(2, AppendReply(True, 1, 0))
    replica.work()
    replica.pass_time(3)
    seq = replica.role.reads.seq  # type: ignore[union-attr]
    sent = replica.now
    replica.role.progress[3].match_index = 0  # type: ignore[union-attr]
    replica.now = sent + 0.45  # The reply was delayed.
    replica.ready(replica.now)
    replica.acknowledge(2, 1, seq)
    replica.work()
    replica.now = sent + 0.55
    replica.read(1, replica.now)
    replica.work()
    assert not replica.confirmed_reads, "the follower's promise may have begun as early as the round was sent"


def test_a_lease_expires_before_the_lease_promises_despite_clock_drift() -> None:
    a, b, _ = trio(lease_seconds=0.5)
    elect(a, b)
    a.pass_time(a.options.heartbeat_ticks)
    b.receive(a.take(2))
    a.receive(b.take(1))
    sent, received_at, passed = a.now, b.now, 0.0
    a.read(1, sent + 0.4)
    a.work()
    assert 1 in a.confirmed_reads, "the lease holds"
    b.report_unreachable(1)
    while b.sticks_to_leader:
        passed += 0.01
        b.tick(received_at + 1.2 * passed)  # Its clock is faster than the leader's by the maximum allowed.
    a.read(2, sent + passed)
    a.work()
    assert 2 not in a.confirmed_reads, "another replica may lead now"


def test_replies_without_a_lease_promise_give_no_lease() -> None:
    """Some replicas of the group may run without leases, or an older version."""
    replica = trio(lease_seconds=0.5)[0]
    replica.win()
    replica.acknowledge(2, 1)
    replica.pass_time(3)
    for promised in (False, True):
        replica.deliver(2, AppendReply(True, 1, replica.role.reads.seq, lease_promised=promised))  # type: ignore[union-attr]
        replica.read(promised, replica.now)
        replica.work()
        assert (promised in replica.confirmed_reads) is promised
        replica.pass_time(3)


def test_a_read_index_request_confirms_the_leader_only_if_the_two_are_a_quorum() -> None:
    def answered(replica: Core) -> list[int]:
        for node in (2, 4):
            replica.deliver(node, ReadIndex(10 + node))
        return [envelope.to for envelope in replica.work() if isinstance(envelope.message, ReadIndexReply)]

    replica = Core(1, Membership(frozenset({1, 2, 3}), learners=frozenset({4})))
    replica.win()
    assert answered(replica) == [], "it does not know yet what is committed"
    replica.acknowledge(2, 1)
    assert answered(replica) == [2]
    assert answered(joint()) == [], "each of them belongs to only one of the two configurations"


def test_a_read_index_reply_of_an_earlier_leadership_releases_no_later_read() -> None:
    """Request numbers are random. If each leadership counted from the start, an old reply could match a new
    request.
    """
    replica = trio()[0]
    replica.deliver(2, AppendEntries(0, 0, (Entry(1, 1, EntryKind.NOOP, b""),), 1, 0), 1)
    replica.work()
    replica.read(1, 0.0)
    replica.work()
    (first,) = [envelope.message for envelope in replica.take(2) if isinstance(envelope.message, ReadIndex)]
    replica.report_unreachable(2)  # The leader is back at once, in the same term.
    replica.deliver(2, AppendEntries(1, 1, (), 1, 0), 1)
    replica.work()
    replica.read(2, 0.0)
    replica.work()
    replica.deliver(2, ReadIndexReply(first.seq, 1), 1)
    replica.work()
    assert 2 not in replica.confirmed_reads, "that reply lacks what was committed since the first read"


# ---- Snapshots and memberships


def test_the_membership_of_a_snapshot_applies_when_the_log_is_reset() -> None:
    replica = trio()[0]
    voters = Membership(frozenset({1, 4, 5}))
    assert replica.restore(10, 3, voters)
    assert replica.membership == voters and replica.memberships.index == 10


def test_a_snapshot_keeps_the_memberships_of_the_suffix_that_the_log_keeps() -> None:
    replica = trio()[0]
    later = Membership(frozenset({1, 2, 3}), learners=frozenset({7}))
    entries = (
        Entry(1, 1, EntryKind.NOOP, b""),
        Entry(2, 1, EntryKind.COMMAND, b"x"),
        Entry(3, 1, EntryKind.MEMBERSHIP, later.encode()),
    )
    replica.deliver(2, AppendEntries(0, 0, entries, 0, 0), 1)
    replica.work()
    at_two = Membership(frozenset({1, 2, 3}), learners=frozenset({6}))
    assert not replica.restore(2, 1, at_two), "the log has the entry, and is kept"
    assert replica.membership == later, "a membership in the log after the snapshot still applies"
    replica.deliver(3, AppendEntries(2, 1, (Entry(3, 2, EntryKind.NOOP, b""),), 0, 0), 2)
    replica.work()
    assert replica.membership == at_two, "once that entry is truncated, the snapshot's membership applies"


def test_a_write_in_flight_does_not_count_for_what_replaced_it() -> None:
    log = Log()
    log.append([Entry(n, 1, EntryKind.COMMAND, b"x") for n in (1, 2, 3)])
    log.take_unwritten()
    log.truncate(2)
    log.append([Entry(2, 2, EntryKind.COMMAND, b"y")])
    assert [entry.term for entry in log.take_unwritten()] == [2], "the new entry 2 goes to the disk as well"
    log.on_write_durable()
    assert log.durable_index == 1, "the write that reached the disk had another entry 2"
    log.on_write_durable()
    assert log.durable_index == 2


def test_the_binary_search_by_term_agrees_with_a_linear_scan() -> None:
    """A leader and a follower go back by whole terms (§5.3), and a term may have a million entries."""
    for terms in ([], [2], [2, 2, 3], [3, 3, 3], [2, 3, 3, 5, 5, 5, 7]):
        log = Log(10, 2, [Entry(11 + n, term, EntryKind.NOOP, b"") for n, term in enumerate(terms)])
        found = {10: 2} | {11 + n: term for n, term in enumerate(terms)}
        for index, term in found.items():
            first = min(n for n in found if found[n] == term and (n > 10 or index == 10))
            assert log.conflict_hint(index) == (term, first)
        assert log.conflict_hint(log.last_index + 1) == (0, log.last_index + 1)
        for term in range(1, 9):
            for below in range(8, 20):
                last = max((n for n in found if 10 < n <= below and found[n] == term), default=None)
                assert log.last_index_of_term(term, below) == last
