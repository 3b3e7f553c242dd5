"""ReadIndex on a bare core: a follower's requests, the leader's rounds, and the limits of its lease."""

import pytest

from shardkv.raft.errors import Busy, NotLeader
from shardkv.raft.protocol.messages import AppendEntries, AppendReply, ReadIndex, ReadIndexReply
from shardkv.raft.protocol.ready import DriverHealth
from shardkv.raft.protocol.state import MAX_TIMED_BROADCASTS, LeaderReads
from tests.raft.protocol.bare import Core
from tests.raft.protocol.roles import (
    FIVE,
    acknowledge_all,
    candidate,
    follower,
    group,
    idle_for,
    leader,
    new_leader,
    receivers,
    sent,
)


def test_a_read_needs_a_leader_and_an_intact_state_machine():
    for core in (Core(), candidate(), follower(state_lost=True)):
        with pytest.raises(NotLeader):
            core.read(1, 0.0)


@pytest.mark.parametrize("role", [leader, follower])
def test_waiting_reads_are_limited_and_all_reads_fail_when_the_term_ends(role):
    core = role(max_waiting_reads=2)
    for number in (1, 2, 3):  # The first one is in flight, and the others wait.
        core.read(number, 0.0)
        core.work()
    with pytest.raises(Busy):
        core.read(4, 0.0)
    core.become_follower(core.term + 1)
    assert core.ready(0.0).failed_reads == (1, 2, 3)


# ---- A follower's requests


def test_only_the_leaders_reply_to_the_request_in_flight_releases_its_reads():
    core = follower()
    for number in (1, 2, 3):
        core.read(number, 0.0)
    [(_, first)] = sent(core)
    core.deliver(3, ReadIndexReply(first.seq, 4))
    core.deliver(2, ReadIndexReply(first.seq + 1, 4))
    assert (sent(core), core.confirmed_reads) == ([], {})
    core.deliver(2, ReadIndexReply(first.seq, 5))
    [(_, second)] = sent(core)
    core.deliver(2, ReadIndexReply(second.seq, 6))
    assert (sent(core), core.confirmed_reads) == ([], {1: 5, 2: 6, 3: 6})


@pytest.mark.parametrize("role", [candidate, leader])
def test_a_reply_that_arrives_after_a_change_of_role_is_ignored(role):
    core = role()
    core.deliver(2, ReadIndexReply(0, 5))
    assert not core.has_work()


def test_an_unanswered_request_is_repeated_once_per_heartbeat_interval():
    core = follower(heartbeat_ticks=3)
    core.pass_time(4)
    assert sent(core) == []
    core.read(1, core.now)
    [request] = sent(core)
    for expected in [[], [], [request]] * 2:
        core.pass_time()
        assert sent(core) == expected


def test_a_leader_of_three_replies_at_once_and_reports_its_commit_index():
    core = leader()
    core.deliver(2, ReadIndex(7))
    assert sent(core) == [(2, ReadIndexReply(7, 1)), (2, AppendEntries(1, 1, (), leader_commit=1, read_seq=0))]


def test_a_new_leader_releases_no_read_before_it_has_committed_an_entry():
    core = new_leader()
    core.deliver(2, ReadIndex(7))
    assert sent(core) == []
    acknowledge_all(core)
    core.acknowledge(3, read_seq=1)
    assert sent(core, ReadIndexReply) == [(2, ReadIndexReply(7, 1))]


def test_a_leader_of_five_drops_duplicate_and_excess_requests():
    core = leader(voters=FIVE, max_waiting_reads=2)
    for seq in (1, 1, 2, 2, 3, 4):
        core.deliver(2, ReadIndex(seq))
        assert sent(core, ReadIndexReply) == []
    for round_seq, released in [(1, [1]), (2, [2, 3])]:
        core.acknowledge(3, read_seq=round_seq)
        core.acknowledge(4, read_seq=round_seq)
        assert [reply.seq for _, reply in sent(core, ReadIndexReply)] == released


def test_a_replica_outside_the_group_gets_a_read_index_but_no_heartbeat():
    core = leader(voters=[1])
    core.deliver(9, ReadIndex(7))
    assert sent(core) == [(9, ReadIndexReply(7, 1))]


# ---- Rounds


def test_a_round_confirms_only_the_reads_that_began_before_it():
    core = leader()
    core.read(1, 0.0)
    assert receivers(core) == [2, 3]
    core.read(2, 0.0)
    assert receivers(core) == []
    for peer, read_seq, confirmed in [(2, 1, {1: 1}), (3, 1, {1: 1}), (3, 2, {1: 1, 2: 1})]:
        core.acknowledge(peer, read_seq=read_seq)
        core.work()
        assert core.confirmed_reads == confirmed


def test_a_single_voter_confirms_its_own_round():
    core = leader(voters=[1])
    core.read(7, 0.0)
    assert core.ready(0.0).reads == ((7, 1),)


def test_a_round_is_piggybacked_on_entries():
    core = leader()
    core.propose(b"x")
    core.read(1, 0.0)
    assert [(to, append.read_seq) for to, append in sent(core)] == [(2, 1), (3, 1)]


def leader_in_a_thrifty_round():
    core = leader(voters=group(learners=[4]))
    core.report_health(DriverHealth(thrifty_reads=True))
    core.read(1, 0.0)
    assert (receivers(core), core.thrifty_round) == ([2, 3, 4], 0)
    core.acknowledge(3, read_seq=1)
    core.read(2, 0.0)
    assert (receivers(core), core.thrifty_round) == ([3], 2)
    return core


def test_a_thrifty_round_is_hedged_once_and_only_to_members():
    core = leader_in_a_thrifty_round()
    core.change_membership(group())
    sent(core)
    core.hedge_read_round()
    core.hedge_read_round()
    assert receivers(core) == [2]


@pytest.mark.parametrize("end_round", [acknowledge_all, Core.step_down])
def test_a_round_that_has_ended_is_not_hedged(end_round):
    core = leader_in_a_thrifty_round()
    end_round(core)
    assert core.thrifty_round == 0
    core.hedge_read_round()
    assert sent(core) == []


def test_the_first_round_after_a_heartbeat_goes_to_all_peers():
    core = leader_in_a_thrifty_round()
    idle_for(core, heartbeats=1)
    core.read(3, core.now)
    assert receivers(core) == [2, 3, 4]


# ---- Leases


def leader_with_a_round_sent_at(now, lease_promised=True):
    core = leader(lease_seconds=2.0)
    core.read(1, now)
    core.work()
    core.update_time(now + 0.5)
    core.deliver(2, AppendReply(True, 1, read_seq=1, lease_promised=lease_promised))
    sent(core)
    return core


@pytest.mark.parametrize(
    ("promised", "now", "is_valid"), [(True, 2.9, True), (True, 3, False), (False, 1.5, False)]
)
def test_a_lease_runs_from_the_sending_of_a_round_that_a_quorum_has_promised(promised, now, is_valid):
    core = leader_with_a_round_sent_at(1.0, promised)
    core.read(2, now)
    assert receivers(core) == ([] if is_valid else [2, 3])
    assert (2 in core.confirmed_reads) == is_valid


def test_a_lease_is_checked_against_the_time_at_which_the_read_is_released():
    core = leader_with_a_round_sent_at(1.0)
    core.read(2, 2.0)
    assert core.ready(3.0).reads == ()


def test_a_transfer_forfeits_the_lease():
    core = leader_with_a_round_sent_at(1.0)
    core.transfer_leadership(2)
    core.read(2, 2.0)
    assert core.ready(2.0).reads == ()


def test_a_leader_keeps_the_send_times_of_only_its_newest_broadcasts():
    reads = LeaderReads()
    for now in range(MAX_TIMED_BROADCASTS + 5):
        reads.number_broadcast(now)
    assert (len(reads.sent_at), min(reads.sent_at)) == (MAX_TIMED_BROADCASTS, 6)
