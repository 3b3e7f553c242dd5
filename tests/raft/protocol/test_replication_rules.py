"""Replication on a bare core: CheckQuorum, quiescence, commitment, and what a follower acknowledges."""

from dataclasses import replace

import pytest

from shardkv.raft.protocol.messages import NO_NODE, AppendEntries, AppendReply, EntryKind, RequestVoteReply
from shardkv.raft.protocol.progress import STALE_REPLY_HEARTBEATS
from shardkv.raft.protocol.replication import QUIESCE_AFTER_HEARTBEATS
from tests.raft.protocol.bare import TICK
from tests.raft.protocol.roles import (
    HEARTBEAT,
    acknowledge_all,
    candidate,
    commands,
    follower,
    group,
    idle_for,
    leader,
    membership_entry,
    new_leader,
    quiescent_leader,
    receivers,
    sent,
    stall_disk,
)

# ---- Heartbeats


def test_a_leader_steps_down_after_a_whole_interval_without_replies_from_a_quorum():
    core = leader(election_ticks=6)
    core.pass_time(6)
    core.acknowledge(2)
    core.pass_time(11)
    assert [peer.health.is_silent for peer in core.role.progress.values()] == [False, True]
    core.pass_time()
    assert core.leader == NO_NODE


def test_the_time_of_the_election_does_not_shorten_the_first_quorum_interval():
    core = candidate()
    core.pass_time(5)
    core.deliver(2, RequestVoteReply(pre=False, granted=True))
    assert core.timer.ticks_until_quorum_check == core.options.election_ticks


def test_the_rtt_ends_with_the_reply_to_the_timed_heartbeat():
    core = leader(heartbeat_ticks=3)
    core.pass_time(3)
    for read_seq in (0, 1):
        core.pass_time()
        core.acknowledge(2, read_seq=read_seq)
    assert core.role.progress[2].health.rtt.min_seconds == pytest.approx(2 * TICK)


@pytest.mark.parametrize("role", [leader, quiescent_leader])
@pytest.mark.parametrize("use", [lambda core: core.propose(b"x"), lambda core: core.read(1, core.now)])
def test_a_write_or_a_read_restarts_the_count_of_idle_heartbeats(role, use):
    core = role()
    idle_for(core, heartbeats=3)
    use(core)
    acknowledge_all(core)
    assert not core.role.quiescent
    idle_for(core, QUIESCE_AFTER_HEARTBEATS)  # The first of these follows the activity, and so is not idle.
    assert not core.role.quiescent
    idle_for(core, heartbeats=1)
    assert core.role.quiescent


def test_waking_up_starts_a_normal_quorum_interval_and_is_not_undone_by_the_next_heartbeat():
    core = quiescent_leader()
    core.transfer_leadership(2)
    assert core.timer.ticks_until_quorum_check == core.options.election_ticks
    idle_for(core, heartbeats=1)
    assert not core.role.quiescent


def test_a_group_stays_awake_without_longer_heartbeats_or_with_work_left():
    with_snapshot = leader()
    with_snapshot.role.progress[2].begin_snapshot()
    uncommitted = leader(voters=[1, 2])
    uncommitted.propose(b"x")
    uncommitted.ready(0.0)  # The leader's own write never completes.
    for core in (with_snapshot, uncommitted, leader(heartbeat_ticks=3, quiescent_heartbeat_ticks=3)):
        idle_for(core, QUIESCE_AFTER_HEARTBEATS)
        core.pass_time(core.options.heartbeat_ticks)
        assert {heartbeat.quiescent for _, heartbeat in sent(core)} == {False}


def test_a_quiescent_leader_requests_a_reply_after_a_broken_connection():
    core = quiescent_leader()
    core.report_unreachable(3)
    core.pass_time(core.options.quiescent_heartbeat_ticks)
    assert [(to, heartbeat.skip_reply) for to, heartbeat in sent(core)] == [(2, True), (3, False)]


# ---- Replies and commitment


def test_each_reply_replaces_the_known_condition_of_its_sender():
    core = leader()
    peer = core.role.progress[2]
    fields = ["low_on_space", "state_lost", "delay_is_remembered", "closed_to_clients"]
    for is_set in (True, False):
        core.deliver(2, AppendReply(True, 1, 0, **dict.fromkeys(fields, is_set)))
        assert peer.health.low_on_space == peer.health.state_lost == peer.health.delay_is_remembered == is_set
        assert peer.health.closed_to_clients == is_set


def test_a_repair_is_requested_once_and_again_after_the_backoff_of_a_failure():
    core = leader()

    def requests_snapshot():
        core.deliver(2, AppendReply(True, 1, 0, state_lost=True))
        return core.ready(core.now).snapshots_needed == (2,)

    assert requests_snapshot()
    assert not requests_snapshot()
    core.report_snapshot(2, 0)
    assert not requests_snapshot()
    idle_for(core, heartbeats=2)
    assert requests_snapshot()


def test_a_follower_catches_up_for_as_long_as_it_lacks_a_committed_entry():
    core = leader()
    core.propose(b"x")
    core.role.progress[2].snapshot.catching_up = True
    core.commit_index = 2
    for match_index, is_catching_up in [(1, True), (2, False)]:
        core.deliver(2, AppendReply(True, match_index, 0))
        assert core.role.progress[2].snapshot.catching_up == is_catching_up


@pytest.mark.parametrize(("field", "value"), [("catching_up", True), ("lag_reason", "the disk is full")])
def test_a_follower_stops_lagging_when_it_acknowledges_all_committed_entries(field, value):
    core = leader()
    setattr(core.role.progress[2].snapshot, field, value)
    core.acknowledge(2)
    assert not getattr(core.role.progress[2].snapshot, field)


def test_only_the_acknowledgement_of_the_probe_starts_pipelining():
    core = new_leader(entries=commands(1), term=1)
    core.propose(b"x")
    core.acknowledge(2, index=1)
    core.acknowledge(3, index=2)
    assert receivers(core) == [3]


def test_a_lost_probe_is_repeated_when_a_later_heartbeat_is_rejected():
    core = new_leader()
    core.pass_time(core.options.heartbeat_ticks)
    sent(core)
    core.deliver(2, AppendReply(False, 0, read_seq=0, rejected_index=1, conflict_index=1))
    core.deliver(3, AppendReply(False, 0, read_seq=1, rejected_index=1, conflict_index=1))
    assert receivers(core) == [3]


def test_the_rejection_of_an_append_from_an_older_term_does_not_repeat_the_probe():
    core = new_leader(term=1)
    for _ in range(STALE_REPLY_HEARTBEATS + 1):
        core.pass_time(core.options.heartbeat_ticks)
        sent(core)
        core.deliver(2, AppendReply(success=False, match_index=0, read_seq=0))
        assert sent(core) == []


def test_a_follower_under_repair_gets_no_second_snapshot_for_its_compacted_entries():
    core = new_leader(entries=commands(1, first=3), term=1)
    core.deliver(2, AppendReply(False, 0, 0, rejected_index=3, conflict_index=1, state_lost=True))
    assert core.ready(0.0).snapshots_needed == (2,)


def test_an_entry_of_an_older_term_is_committed_only_with_the_leaders_empty_first_entry():
    core = new_leader(entries=[membership_entry(1, group())], term=1)
    core.acknowledge(2, index=1)
    assert core.commit_index == 0
    core.acknowledge(2, index=2)
    assert [entry.kind for entry in core.ready(0.0).committed] == [EntryKind.MEMBERSHIP, EntryKind.NOOP]


def test_a_leader_that_removes_itself_takes_each_step_once_the_previous_one_is_committed():
    core = leader()
    earlier_index, _ = core.propose(b"x")
    core.change_membership(group([2, 3]))
    core.work()
    core.acknowledge(2, earlier_index)
    core.acknowledge(3, earlier_index)
    assert core.membership.is_joint
    acknowledge_all(core)
    assert (core.membership, core.is_leader) == (group([2, 3]), True)
    acknowledge_all(core)
    assert not core.is_leader


# ---- The follower's side


def test_a_follower_commits_only_as_far_as_its_log_is_known_to_match():
    core = follower(entries=commands(1, 1, 1))
    core.deliver(2, AppendEntries(2, 1, (), leader_commit=9, read_seq=0))
    assert (core.commit_index, core.leader_commit) == (2, 9)


def test_a_replaced_membership_entry_is_undone():
    core = follower(term=2, entries=[membership_entry(1, group(learners=[4]))])
    core.deliver(2, replace(HEARTBEAT, entries=commands(2)))
    assert core.membership == group()


@pytest.mark.parametrize(
    ("append", "is_stalled", "at_once"),
    [
        (AppendEntries(0, 0, commands(1), 0, 0), False, True),
        (AppendEntries(2, 1, (), 0, 0), False, True),
        (AppendEntries(0, 0, commands(1, 1), 0, 0), False, False),
        (AppendEntries(0, 0, commands(1, 1), 0, 0), True, True),
    ],
)
def test_a_reply_waits_only_for_its_own_entries_and_a_working_disk(append, is_stalled, at_once):
    core = follower(entries=commands(1))
    core.deliver(2, replace(HEARTBEAT, entries=commands(1, 1)))
    core.ready(0.0)  # Entry 2 is now on its way to the disk.
    if is_stalled:
        core.disk_stalled_ticks = core.options.election_ticks
    core.deliver(2, append)
    assert core.has_work()
    assert [each.message.match_index for each in core.ready(0.0).messages] == ([1] if at_once else [])


def test_replies_in_a_term_that_is_not_durable_do_not_pile_up_behind_a_stalled_disk():
    core = follower()
    stall_disk(core, core.options.election_ticks)
    core.deliver(3, HEARTBEAT, term=2)
    assert sent(core) == []


def test_each_message_from_the_leader_renews_the_lease_promise():
    core = follower(lease_seconds=1.0)
    core.update_time(10.0)
    assert not core.lease_promise.holds
    core.deliver(2, HEARTBEAT)
    assert sent(core) == [(2, AppendReply(True, 0, 0, lease_promised=True))]
