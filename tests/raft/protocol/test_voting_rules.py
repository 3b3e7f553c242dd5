"""Elections on a bare core: who campaigns, who gets a vote, and which replies count."""

import pytest

from shardkv.raft.protocol import elections
from shardkv.raft.protocol.messages import NO_NODE, ReadIndex, RequestVote, RequestVoteReply, TimeoutNow
from shardkv.raft.protocol.ready import DriverHealth
from shardkv.raft.protocol.state import Candidate, Follower
from tests.raft.protocol.bare import Core
from tests.raft.protocol.roles import candidate, commands, follower, group, leader, receivers, sent, stall_disk


def grants(core, sender, request, term):
    core.deliver(sender, request, term)
    [(to, reply)] = sent(core, RequestVoteReply)
    assert (to, reply.pre) == (sender, request.pre)
    return reply.granted


@pytest.mark.parametrize("pre", [True, False])
@pytest.mark.parametrize(
    ("last_index", "last_term", "granted"), [(2, 2, True), (1, 3, True), (1, 2, False), (9, 1, False)]
)
def test_a_vote_needs_a_log_that_is_up_to_date(pre, last_index, last_term, granted):
    core = Core(entries=commands(1, 2), term=3)
    assert grants(core, 2, RequestVote(pre, last_index, last_term), term=4) == granted
    assert core.term == (3 if pre else 4)


@pytest.mark.parametrize(("term", "granted"), [(2, False), (3, False), (4, True)])
def test_a_pre_vote_must_propose_a_newer_term(term, granted):
    assert grants(Core(term=3), 2, RequestVote(True, 0, 0), term) == granted


def test_one_candidate_per_term_gets_the_vote_which_restarts_the_election_timer():
    core = Core(term=1)
    for sender, term, granted in [(2, 1, True), (3, 1, False), (2, 1, True), (3, 2, True)]:
        core.pass_time()
        assert grants(core, sender, RequestVote(False, 0, 0), term) == granted
        assert core.timer.elapsed_ticks == (0 if granted else 1)


def test_no_vote_is_granted_in_a_term_that_has_a_leader():
    assert not grants(follower(), 3, RequestVote(False, 0, 0, transfer=True), term=1)


@pytest.mark.parametrize("transfer", [True, False])
def test_stickiness_outlasts_the_leaders_term_except_in_a_transfer(transfer):
    core = follower()
    core.deliver(3, ReadIndex(1), term=2)
    assert grants(core, 3, RequestVote(False, 0, 0, transfer), term=2) == transfer


@pytest.mark.parametrize("role", [follower, leader])
def test_a_replica_in_contact_with_a_leader_ignores_candidates_except_in_a_transfer(role):
    core = role()
    core.pass_time()
    core.deliver(3, RequestVote(False, 1, 1), term=2)
    assert (core.term, core.timer.elapsed_ticks, sent(core)) == (1, 1, [])
    assert grants(core, 3, RequestVote(False, 1, 1, transfer=True), term=2)


@pytest.mark.parametrize(
    ("pre", "rival", "last_index", "last_term", "yields"),
    [
        (True, 3, 1, 1, True),
        (True, 1, 1, 1, False),
        (True, 1, 2, 1, True),
        (True, 1, 1, 2, True),
        (True, 9, 2, 2, False),
        (False, 3, 2, 2, False),
    ],
)
def test_a_pre_candidate_yields_to_a_voter_with_a_better_log_or_id(pre, rival, last_index, last_term, yields):
    core = candidate(pre, id=2, entries=commands(1), term=2)
    assert grants(core, rival, RequestVote(True, last_index, last_term), core.term + 1)
    assert isinstance(core.role, Follower) == yields


@pytest.mark.parametrize("pre", [True, False])
def test_only_voters_are_asked_and_a_majority_of_rejections_ends_the_campaign(pre):
    core = Core(voters=group(learners=[4]))
    elections.campaign(core, pre)
    assert receivers(core, RequestVote) == [2, 3]
    for sender in (2, 4, 3):
        assert isinstance(core.role, Candidate)
        core.deliver(sender, RequestVoteReply(pre, granted=False))
    assert isinstance(core.role, Follower)


@pytest.mark.parametrize("pre", [True, False])
def test_votes_and_pre_votes_are_not_counted_together(pre):
    core = candidate(pre)
    core.deliver(2, RequestVoteReply(not pre, granted=True))
    assert core.role == Candidate(pre, votes={1: True})


@pytest.mark.parametrize(("pre", "granted", "term"), [(True, True, 1), (True, False, 2), (False, True, 2)])
def test_the_term_of_any_reply_but_a_granted_pre_vote_is_adopted(pre, granted, term):
    core = Core(term=1)
    core.deliver(2, RequestVoteReply(pre, granted), term=2)
    assert core.term == term


def test_a_transferee_leaves_its_leaders_term_with_a_fresh_timer_and_fails_its_reads():
    core = follower()
    core.pass_time(2)
    core.read(7, core.now)
    core.deliver(2, TimeoutNow())
    assert (core.term, core.term_leader, core.timer.elapsed_ticks) == (2, NO_NODE, 0)
    assert core.ready(core.now).failed_reads == (7,)


@pytest.mark.parametrize("role", [follower, candidate, leader])
def test_only_the_leader_of_a_follower_can_make_it_campaign(role):
    core = role()
    core.deliver(3, TimeoutNow())
    assert (core.term, sent(core)) == (1, [])


@pytest.mark.parametrize(
    ("arguments", "stalled_ticks", "campaigns"),
    [
        ({"election_ticks": 14}, 13, True),
        ({"election_ticks": 14}, 14, False),
        ({"state_lost": True}, 0, False),
        ({"voters": group([2, 3], learners=[1])}, 0, False),
    ],
)
def test_a_replica_that_is_unfit_to_lead_only_forgets_its_leader(arguments, stalled_ticks, campaigns):
    core = follower(**arguments)
    stall_disk(core, stalled_ticks)
    elections.campaign(core, pre=True)
    assert isinstance(core.role, Candidate) == campaigns
    assert core.leader == NO_NODE


@pytest.mark.parametrize(
    ("role", "stalled_ticks", "extension"),
    [(follower, 4, 0), (Core, 4, 1), (candidate, 4, 3), (candidate, 5, 1)],
)
def test_a_slow_sync_extends_the_timeout_only_during_an_election(role, stalled_ticks, extension):
    core = role(max_awaited_sync_ticks=5)
    stall_disk(core, stalled_ticks - 1)
    core.tick(0.0)
    assert core.timer.elapsed_ticks == 1 - extension


def test_a_pre_vote_that_timed_out_doubles_the_timeout_of_the_election():
    core = candidate(pre=True)
    elections.campaign(core, pre=True)
    core.pass_time(2)
    core.deliver(2, RequestVoteReply(pre=True, granted=True), term=1)
    core.pass_time(2 * core.options.election_ticks - 1)
    assert core.role == Candidate(pre=False, votes={1: True})


def test_a_lease_promise_delays_the_replicas_own_campaign():
    core = follower(lease_seconds=4.0)
    core.tick(4.9, count=2 * core.options.election_ticks)
    assert receivers(core, RequestVote) == []
    core.tick(5.0)
    assert receivers(core, RequestVote) == [2, 3]


def test_a_replica_that_is_closed_to_clients_campaigns_after_all_others():
    core = Core(election_ticks=10)
    core.report_health(DriverHealth(closed_to_clients=True))
    core.pass_time(29)
    assert receivers(core, RequestVote) == []
    core.pass_time(10)
    assert receivers(core, RequestVote) == [2, 3]


def test_each_role_names_the_leader_that_it_knows():
    assert [role().leader for role in (leader, follower, candidate)] == [1, 2, NO_NODE]
