"""The contract between the Raft core and its driver: skipped ticks, pending work, requests and snapshots."""

import pytest

from shardkv.raft.errors import Busy, NotLeader
from shardkv.raft.protocol.log import Log
from shardkv.raft.protocol.messages import (
    NO_NODE,
    AppendEntries,
    AppendReply,
    Envelope,
    HardState,
    InstallSnapshot,
    InstallSnapshotReply,
    ReadIndex,
    RequestVote,
)
from shardkv.raft.protocol.ready import EMPTY_READY, Outbox, Write, merge_writes
from tests.raft.protocol.bare import Core
from tests.raft.protocol.roles import (
    HEARTBEAT,
    acknowledge_all,
    candidate,
    commands,
    follower,
    group,
    leader,
    new_leader,
    quiescent_leader,
    receivers,
    sent,
)

CHUNK = InstallSnapshot(last_index=9, last_term=1, total=1, offset=0, data=b"x", crc=0)
CHUNK_REPLY = InstallSnapshotReply(last_index=0, chunk_offset=0, offset=0, done=False)

# ---- Time


def test_skipped_ticks_count_towards_the_next_heartbeat():
    core = leader(heartbeat_ticks=3)
    assert core.skippable_ticks() == 2
    core.skip_ticks(0.1, 2)
    assert (core.now, core.skippable_ticks()) == (0.1, 0)
    core.pass_time()
    assert receivers(core) == [2, 3]


def test_the_time_never_goes_back():
    core = Core()
    core.update_time(2.0)
    core.update_time(1.0)
    assert core.now == 2.0


def test_no_tick_is_skipped_while_a_write_is_in_flight():
    core = leader()
    core.propose(b"x")
    core.ready(0.0)
    assert core.skippable_ticks() == 0


def test_a_stall_is_counted_from_the_last_completed_write_while_another_is_in_flight():
    core, writes = leader(), []
    for _ in range(2):
        core.propose(b"x")
        writes.append(core.ready(0.0).write)
    core.tick(0.0)
    for write, stalled_ticks in zip(writes, (2, 0), strict=True):
        core.on_write_durable(write)
        core.tick(0.0, 2)
        assert core.disk_stalled_ticks == stalled_ticks


def test_a_quiescent_leader_wakes_only_for_its_heartbeats():
    core = quiescent_leader(quiescent_heartbeat_ticks=10)
    for _ in range(3):  # This spans a whole CheckQuorum interval.
        assert core.skippable_ticks() == 9
        core.tick(core.now, count=10)
        acknowledge_all(core)


def test_only_a_single_voter_that_has_just_started_campaigns_at_once():
    assert Core(voters=[1]).skippable_ticks() == 0
    assert Core(voters=group([1], outgoing=[1, 2])).skippable_ticks() > 0
    assert Core(voters=[1], lease_seconds=1.0).skippable_ticks() > 0


def test_a_single_voter_does_not_campaign_again_while_its_vote_is_being_written():
    core = Core(voters=[1])
    core.tick(0.0)
    core.tick(0.0)
    assert core.term == 1


def test_a_leader_does_not_campaign_when_its_quiescence_ends():
    core = quiescent_leader(election_ticks=4, quiescent_heartbeat_ticks=20)
    core.pass_time(19)
    core.propose(b"x")
    core.tick(core.now)  # The heartbeat of this tick shortens the timeout to less than what has elapsed.
    assert core.is_leader


def test_a_follower_campaigns_soon_after_the_connection_to_its_leader_breaks():
    core = follower(election_ticks=12)
    core.report_unreachable(3)
    assert core.leader == 2
    core.report_unreachable(2)
    assert core.leader == NO_NODE
    core.pass_time(4)
    assert receivers(core, RequestVote) == [2, 3]


# ---- Pending work


@pytest.mark.parametrize("role", [follower, candidate, leader])
def test_an_idle_replica_has_no_work(role):
    core = role()
    assert not core.has_work()
    assert core.ready(0.0) is EMPTY_READY


def test_a_new_term_is_persisted_even_if_no_message_depends_on_it():
    core = Core(term=1)
    core.deliver(2, ReadIndex(1), term=2)
    assert core.has_work()
    assert core.ready(0.0).write == Write(HardState(2, NO_NODE), (), ())


@pytest.mark.parametrize(
    ("field", "add_work"),
    [
        ("messages", lambda outbox: outbox.send(2, 1, HEARTBEAT)),
        ("reads", lambda outbox: outbox.release_read(7, 1)),
        ("failed_reads", lambda outbox: outbox.fail_reads([7])),
        ("snapshots_needed", lambda outbox: outbox.request_snapshot(2)),
        ("snapshot_messages", lambda outbox: outbox.forward_to_driver(Envelope(2, 1, 1, CHUNK))),
    ],
)
def test_each_kind_of_work_is_announced_and_delivered_once(field, add_work):
    outbox = Outbox(id=1, durable_term=1)
    add_work(outbox)
    assert not outbox.is_empty
    assert len(getattr(outbox.drain(None, ()), field)) == 1
    assert outbox.is_empty


def test_merged_writes_have_the_newest_hard_state_and_all_entries():
    entries = commands(1, 2, 2)
    states = [HardState(1), HardState(2), None]
    writes = [Write(state, (entry,), ()) for state, entry in zip(states, entries, strict=True)]
    assert merge_writes(writes) == (HardState(2), list(entries))


@pytest.mark.parametrize(("sender", "to"), [(2, 3), (1, 1)])
def test_a_misaddressed_message_is_ignored(sender, to):
    core = Core()
    core.step(Envelope(sender, to, 1, HEARTBEAT))
    assert (core.term, sent(core)) == (0, [])


# ---- Requests


def test_proposals_are_rejected_while_the_leaders_own_uncommitted_commands_are_at_the_limit():
    core = new_leader(entries=commands(1), term=1, max_uncommitted_bytes=10)
    for _ in range(2):
        core.propose(bytes(9))
        core.propose(bytes(1))
        with pytest.raises(Busy):
            core.propose(b"")
        acknowledge_all(core)


def test_a_membership_change_waits_for_the_leaders_first_commit_and_for_the_previous_change():
    core = new_leader(entries=commands(1, first=2), term=1)
    with pytest.raises(Busy, match="entry of its own"):
        core.change_membership(group(learners=[4]))
    acknowledge_all(core)
    core.change_membership(group(learners=[4]))
    with pytest.raises(Busy, match="under way"):
        core.change_membership(group())


def test_an_inherited_joint_membership_counts_as_a_change_under_way():
    core = new_leader(voters=group([1, 2], outgoing=[1, 2, 3]), entries=commands(1, first=2), term=1)
    with pytest.raises(Busy, match="under way"):
        core.change_membership(group([1]))


def test_a_follower_cannot_transfer_the_leadership():
    with pytest.raises(NotLeader):
        follower().transfer_leadership(3)


# ---- Compaction and snapshots


def test_compaction_forgets_the_memberships_of_the_compacted_entries():
    core = leader()
    index, _ = core.change_membership(group(learners=[4]))
    acknowledge_all(core)
    core.compact(index)
    assert not core.memberships.truncate(index)  # There is no older membership to return to.


def test_a_lagging_follower_gets_the_entries_that_the_driver_has_loaded():
    core = new_leader(entries=commands(1, first=3), term=1)
    core.log.retained_index = 0
    core.role.progress[2].become_probe()
    assert sent(core) == []
    core.supply_retained(2, Log(entries=commands(1, 1)))
    assert sent(core) == [(2, AppendEntries(0, 0, commands(1, 1), core.commit_index, 0))]


def test_a_snapshot_is_requested_once_and_pipelining_resumes_only_after_its_last_entry():
    core = new_leader(entries=commands(1, first=3), term=1)
    core.role.progress[2].become_probe()
    assert core.ready(0.0).snapshots_needed == (2,)
    assert core.ready(0.0).snapshots_needed == ()
    core.snapshot_opened(2, index=3)
    core.acknowledge(2, index=2)
    assert receivers(core) == []
    core.acknowledge(2, index=3)
    assert receivers(core) == [2]


def test_a_chunk_makes_its_sender_the_leader_and_goes_to_the_driver():
    core = Core(term=1)
    core.deliver(2, CHUNK)
    assert core.leader == 2
    assert core.ready(0.0).snapshot_messages == (Envelope(2, 1, 1, CHUNK),)


def test_a_chunk_reply_counts_as_activity_and_goes_to_the_driver():
    core = leader()
    core.report_unreachable(2)
    core.deliver(2, CHUNK_REPLY)
    assert not core.role.progress[2].health.is_disconnected
    assert core.ready(0.0).snapshot_messages == (Envelope(2, 1, 1, CHUNK_REPLY),)


@pytest.mark.parametrize(("role", "peer"), [(follower, 3), (leader, 9)])
def test_late_events_about_a_replica_that_is_no_longer_a_follower_of_ours_are_ignored(role, peer):
    core = role()
    core.supply_retained(peer, Log())
    core.snapshot_opened(peer, 1)
    core.report_snapshot(peer, 1)
    core.deliver(peer, CHUNK_REPLY)
    core.deliver(peer, AppendReply(True, 0, 0, is_receipt=True))
    core.acknowledge(peer)
    assert not core.has_work()


def test_the_invariant_check_covers_the_log_and_each_follower():
    with_bad_log = leader()
    with_bad_log.log.durable_index += 1
    with_bad_progress = leader()
    with_bad_progress.role.progress[3].next_index = 0
    for core in (with_bad_log, with_bad_progress):
        with pytest.raises(AssertionError):
            core.check()
