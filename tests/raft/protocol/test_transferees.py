"""Leadership transfers on a bare core: which followers may take over, and when they are told to campaign."""

import pytest

from shardkv.raft.errors import Transferring
from shardkv.raft.protocol.fitness import fitter_followers
from shardkv.raft.protocol.messages import AppendReply, TimeoutNow
from shardkv.raft.protocol.ready import DriverHealth
from tests.raft.protocol.roles import acknowledge_all, group, leader, receivers

LOW = {"low_on_space": True}
CLOSED = {"closed_to_clients": True}


def report(core, peer, **condition):
    core.deliver(peer, AppendReply(True, core.log.last_index, 0, **condition))


def test_a_repeated_transfer_or_one_to_the_leader_itself_has_no_effect():
    core = leader()
    for to in (1, 2, 2):
        core.transfer_leadership(to)
    assert receivers(core, TimeoutNow) == [2]


@pytest.mark.parametrize("state_lost", [False, True])
def test_a_transferee_campaigns_once_it_has_the_whole_log_unless_it_has_lost_its_state(state_lost):
    core = leader()
    core.propose(b"x")
    core.transfer_leadership(2)
    report(core, 3)
    assert receivers(core, TimeoutNow) == []
    report(core, 2, state_lost=state_lost)
    assert receivers(core, TimeoutNow) == ([] if state_lost else [2])


def test_a_transfer_suspends_writes_for_one_election_timeout():
    core = leader()
    core.pass_time(2)
    core.transfer_leadership(2)
    core.pass_time(core.options.election_ticks - 1)
    with pytest.raises(Transferring):
        core.propose(b"x")
    core.pass_time()
    core.propose(b"x")


@pytest.mark.parametrize(
    ("fault", "eligible"), [("is_silent", [2, 3]), ("is_disconnected", [2, 3]), ("state_lost", [2])]
)
def test_a_voter_that_is_closed_to_clients_is_the_last_resort(fault, eligible):
    core = leader(voters=group(learners=[4]))
    report(core, 2, **CLOSED)
    assert core.role.eligible_transferees(core.membership) == [3]
    setattr(core.role.progress[3].health, fault, True)
    assert core.role.eligible_transferees(core.membership) == eligible


@pytest.mark.parametrize(
    ("own", "second", "third", "fitter"),
    [
        ({}, {}, {}, []),
        (LOW, LOW, CLOSED, []),
        (LOW, {}, {}, [2, 3]),
        (CLOSED, LOW, CLOSED, [2]),
        (CLOSED, LOW, {}, [3]),
    ],
)
def test_only_the_fittest_followers_replace_a_less_fit_leader(own, second, third, fitter):
    core = leader()
    core.report_health(DriverHealth(**own))
    report(core, 2, **second)
    report(core, 3, **third)
    assert fitter_followers(core, core.role, hung=()) == fitter


def test_a_hung_or_inactive_follower_is_not_fitter():
    core = leader()
    core.report_health(DriverHealth(low_on_space=True))
    assert fitter_followers(core, core.role, hung={2}) == [3]
    core.pass_time(core.options.election_ticks)
    report(core, 2)
    assert fitter_followers(core, core.role, hung=()) == [2]


def test_a_transfer_is_not_repeated_for_followers_that_still_lack_the_same_entries():
    core = leader()
    core.report_health(DriverHealth(low_on_space=True))
    core.propose(b"x")
    core.transfer_leadership(2)
    assert fitter_followers(core, core.role, hung=()) == []
    acknowledge_all(core)
    assert fitter_followers(core, core.role, hung=()) == [2, 3]
