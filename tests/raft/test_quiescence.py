"""Quiescence: an idle group sends rare heartbeats, and still detects an unreachable leader or a lost quorum."""

import pytest

from shardkv.raft.protocol.messages import AppendEntries, AppendReply, Envelope
from shardkv.raft.protocol.ready import DriverHealth
from shardkv.raft.transport import QUIESCENT_FLAG, decode_batch, encode_batch
from tests.raft.protocol.bare import Core


class Group:
    """Three cores whose messages arrive at once. Replica 1 leads."""

    def __init__(self) -> None:
        self.cores = {id: Core(id) for id in (1, 2, 3)}
        self.leader = self.cores[1]
        while not self.leader.is_leader:
            self.leader.pass_time()
            self.deliver()

    def deliver(self) -> int:
        """Returns how many appends have left the leader."""
        appends = 0
        while any(core.sent for core in self.cores.values()):
            for sender in self.cores.values():
                for id, core in self.cores.items():
                    envelopes = sender.take(id)
                    appends += sum(isinstance(each.message, AppendEntries) for each in envelopes)
                    core.receive(envelopes)
        return appends

    def pass_time(self, ticks: int) -> int:
        appends = 0
        for _ in range(ticks):
            for core in self.cores.values():
                core.pass_time()
            appends += self.deliver()
        return appends

    def quiesce(self) -> None:
        """Let time pass until the group is quiescent, and a heartbeat has just arrived."""
        self.pass_time(100)
        while not self.pass_time(1):
            pass


def test_an_idle_group_has_rare_heartbeats_and_waits_longer_for_the_next_one() -> None:
    group = Group()
    options = group.leader.options
    group.pass_time(100)
    assert group.pass_time(20 * options.quiescent_heartbeat_ticks) == 2 * 20
    group.quiesce()
    follower = group.cores[2]
    longer = options.quiescent_heartbeat_ticks - options.heartbeat_ticks + 1
    follower.pass_time(longer + options.election_ticks - 1)  # Simulate a stall of the leader.
    assert follower.has_leader_contact and not follower.sent
    follower.pass_time(options.election_ticks)
    assert follower.sent, "heartbeats become rare, but do not stop"


def test_a_write_or_a_read_wakes_the_group() -> None:
    for something in (lambda core: core.propose(b"x"), lambda core: core.read(1, core.now)):
        group = Group()
        group.quiesce()
        something(group.leader)
        group.leader.work()
        group.deliver()
        options = group.leader.options
        assert group.pass_time(options.heartbeat_ticks) >= 2
        group.cores[2].pass_time(options.election_ticks)
        assert not group.cores[2].has_leader_contact, "the follower's timeout is the normal one again"


@pytest.mark.parametrize("lags", [False, True])
@pytest.mark.parametrize("lease_seconds", [0.0, 0.5])
def test_a_group_quiesces_only_if_its_logs_are_equal_and_no_lease_needs_heartbeats(
    lags: bool, lease_seconds: float
) -> None:
    leader = Core(1, lease_seconds=lease_seconds)
    leader.win()
    for _ in range(100):
        leader.acknowledge(2, read_seq=leader.role.reads.seq)
        leader.acknowledge(3, 0 if lags else None, leader.role.reads.seq)
        leader.pass_time()
    assert leader.role.quiescent is not (lags or lease_seconds > 0)


def test_a_quiescent_leader_that_loses_its_quorum_steps_down() -> None:
    group = Group()
    group.pass_time(100)
    group.leader.pass_time(
        2 * (group.leader.options.election_ticks + group.leader.options.quiescent_heartbeat_ticks) + 1
    )
    assert not group.leader.is_leader


def test_a_follower_that_requests_a_read_index_stays_quiescent() -> None:
    group = Group()
    group.pass_time(100)
    leader, follower = group.leader, group.cores[2]
    follower.read(1, follower.now)
    follower.work()
    group.deliver()
    assert 1 in follower.confirmed_reads and leader.role.quiescent
    follower.pass_time(leader.options.election_ticks)
    assert follower.has_leader_contact, "the next heartbeat may come late"


def test_quiescence_does_not_delay_the_retry_of_a_transfer() -> None:
    group = Group()
    group.pass_time(100)
    group.leader.transfer_leadership(2)
    group.leader.work()
    group.leader.take(2)  # The message is lost.
    group.pass_time(group.leader.options.heartbeat_ticks)
    assert group.cores[2].is_leader


def test_quiescence_does_not_delay_the_retry_of_a_candidate() -> None:
    group = Group()
    group.pass_time(100)
    follower = group.cores[2]
    while not follower.take(3):
        follower.pass_time()
    follower.pass_time(2 * follower.options.election_ticks)
    assert follower.take(3)


def test_a_version_without_quiescence_echoes_the_flag_and_confirms_the_right_round() -> None:
    """It treats the flag as part of the round's number."""
    beat = Envelope(1, 2, 5, AppendEntries(9, 4, (), 9, 7, True))
    answer = Envelope(2, 1, 5, AppendReply(True, 9, 7 | QUIESCENT_FLAG))
    assert decode_batch("c", 1, encode_batch("c", 1, "a:1", [beat]))[1] == [beat]
    (decoded,) = decode_batch("c", 1, encode_batch("c", 1, "a:1", [answer]))[1]
    assert decoded.message == AppendReply(True, 9, 7, quiescent=True)


def test_followers_reply_to_a_quiescent_leader_once_per_interval_and_their_loss_is_detected() -> None:
    group = Group()
    group.quiesce()
    replies = 0
    for _ in range(10 * group.leader.options.quiescent_heartbeat_ticks):
        for core in group.cores.values():
            core.pass_time()
        for follower in (group.cores[2], group.cores[3]):
            follower.receive(group.leader.take(follower.id))
            envelopes = follower.take(1)
            replies += len(envelopes)
            group.leader.receive(envelopes)
    assert group.leader.is_leader and group.leader.role.quiescent
    assert 2 * 3 <= replies <= 2 * 5, "the followers reply to only a few of the 20 heartbeats"


def test_an_empty_heartbeat_gets_a_reply_if_the_follower_has_an_update() -> None:
    group = Group()
    group.quiesce()
    follower, log = group.cores[2], group.leader.log

    def replies(prev_index: int) -> int:
        beat = AppendEntries(prev_index, log.last_term, (), log.last_index, 0, quiescent=True, skip_reply=True)
        follower.receive([Envelope(1, 2, group.leader.term, beat)])
        return len(follower.take(1))

    assert replies(log.last_index) == 0
    assert replies(log.last_index + 1) == 1, "it lacks an entry"
    follower.report_health(DriverHealth(low_on_space=True))
    assert replies(log.last_index) == 1
    follower.report_health(DriverHealth())
    follower.state_lost = True
    assert replies(log.last_index) == 1


def test_a_follower_without_heartbeats_wakes_a_quiescent_leader() -> None:
    """The leader then pings the follower on its stream, and dials again if there is no pong."""
    group = Group()
    group.quiesce()
    follower = group.cores[2]
    while not (envelopes := follower.take(1)):
        follower.pass_time()
    group.leader.receive(envelopes)
    assert group.leader.is_leader and not group.leader.role.quiescent
