"""The driver's Ready loop: which events cause work, how writes and entries are batched, and what it reports."""

import asyncio
import logging
from dataclasses import replace
from unittest import mock

import pytest

from shardkv.raft.applier import Applier
from shardkv.raft.leadership.certificate_monitor import RELOAD_SECONDS, monitor_certificate
from shardkv.raft.membership.incarnations import ABANDONED, RECORD_DELAY_TICKS, IncarnationTracker
from shardkv.raft.monitoring.status import pace_status
from shardkv.raft.node import (
    MAX_COUNTED_SENDERS,
    REJECTION_LOG_SECONDS,
    STALL_LOG_BURST,
    NodeMonitor,
    NodeOptions,
)
from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.messages import (
    NO_NODE,
    AppendEntries,
    AppendReply,
    Envelope,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from shardkv.raft.protocol.ready import Options
from shardkv.raft.protocol.space import Space
from shardkv.raft.replica import Hooks
from shardkv.wire.util.time_slice import SLICE_MS
from tests.raft.envelopes import ASK, HEARTBEAT
from tests.raft.protocol.bare import TICK
from tests.raft.scripted_replica import (
    ADDRESSES,
    ENTRY_BYTES,
    MEMBERS,
    SYNC_SECONDS,
    Script,
    as_follower,
    as_leader,
    settle,
    started,
    without_leader,
)
from tests.sim.environment.disk import HANG_STEP
from tests.sim.environment.virtual_time import in_virtual_time

DEFAULTS = NodeOptions()

# ---- Which events cause a Ready


@in_virtual_time
async def test_the_events_of_one_loop_iteration_share_one_ready():
    async with as_leader() as script:
        before = script.node.ready_count
        script.node.propose(b"first")
        script.node.propose(b"second")
        script.node.request_ready()
        await settle()
        assert script.node.ready_count == before + 1
        assert [len(append.entries) for append in script.take(AppendEntries)] == [2]


@in_virtual_time
async def test_an_event_without_work_causes_a_ready_only_while_a_caller_waits_for_one():
    async with as_leader() as script:
        before = script.node.ready_count
        waiters = [await started(script.replica.wait_for_ready()) for _ in range(2)]
        assert not any(waiter.done() for waiter in waiters)
        await script.acknowledge(2)
        assert all(waiter.done() for waiter in waiters)
        await script.acknowledge(2)
        script.node.block_apply(False)
        await settle()
        assert script.node.ready_count == before + 1


@in_virtual_time
async def test_services_are_notified_at_once_when_the_leader_loses_its_quorum():
    async with as_leader(tick_seconds=TICK) as script:
        roles = []
        script.replica.on_ready.append(lambda: roles.append(script.replica.is_leader))
        while script.replica.is_leader:
            await asyncio.sleep(TICK)
        assert roles[-1] is False


@in_virtual_time
async def test_entries_beyond_the_limit_of_one_ready_need_no_further_event():
    async with as_follower(core=Options(max_apply_entries=1)) as script:
        await script.append(3, commit=3)
        assert script.applied_indexes == [1, 2, 3]


@in_virtual_time
async def test_services_are_notified_of_a_transfer_that_has_nothing_to_send_yet():
    async with as_leader() as script:
        await script.commit(peers=[2])
        before = script.node.ready_count
        script.node.transfer_leadership(3)
        await settle()
        assert script.node.ready_count == before + 1


@in_virtual_time
async def test_entries_stay_in_order_if_sending_causes_another_ready():
    async with as_follower(core=Options(max_apply_entries=1)) as script:
        await script.append(2)
        script.send = lambda envelopes: script.node.report_unreachable(3)
        script.receive(HEARTBEAT)
        await script.append(1, commit=2)
        assert script.applied_indexes == [1, 2]


@in_virtual_time
async def test_other_tasks_run_between_all_slices_of_slow_entries():
    async with as_follower() as script:
        applied = []
        applier = Applier(script.node, applied.extend, lambda: None, lambda: len(applied) * SLICE_MS)
        applier.prepare = lambda entries: (1, None)
        applier.add(script.next_append(4).entries)
        counts = set()
        for _ in range(10):
            counts.add(len(applied))
            await asyncio.sleep(0)
        assert counts == {1, 2, 3, 4}


# ---- Ticks


@in_virtual_time
async def test_the_ticks_before_a_heartbeat_do_not_count_against_the_next_timeout():
    async with as_follower(tick_seconds=TICK) as script:
        for _ in range(3):
            await asyncio.sleep((DEFAULTS.core.election_ticks - 2) * TICK)
            await script.deliver(ASK, sender=3, term=2)
            assert script.core.has_leader_contact
            await script.deliver(HEARTBEAT)


@in_virtual_time
async def test_a_follower_that_need_not_reply_wakes_up_only_for_heartbeats():
    heartbeat = replace(HEARTBEAT, quiescent=True, skip_reply=True)
    async with as_follower(tick_seconds=TICK, hooks=Hooks(after_tick=mock.Mock())) as script:
        await asyncio.sleep(2 * TICK)
        script.replica.hooks.after_tick.reset_mock()
        for _ in range(5):
            await script.deliver(heartbeat)
            await asyncio.sleep(DEFAULTS.core.quiescent_heartbeat_ticks * TICK)
        assert script.replica.hooks.after_tick.call_count == 5


@in_virtual_time
async def test_a_leader_sends_one_heartbeat_per_interval():
    async with as_leader(tick_seconds=TICK) as script:
        await asyncio.sleep(4 * DEFAULTS.core.heartbeat_ticks * TICK)
        assert len(script.take(AppendEntries)) == 4


@in_virtual_time
async def test_a_message_that_delays_a_heartbeat_gets_a_receipt():
    async with as_follower(tick_seconds=TICK) as script:
        await asyncio.sleep(DEFAULTS.core.heartbeat_ticks * TICK)
        script.node.report_arriving(2, 1)
        await settle()
        assert [reply.is_receipt for reply in script.take(AppendReply)] == [True]


# ---- Incarnations


async def deliver_from_disk(script: Script, sender: int, message) -> None:
    """Deliver a message from a replica whose incarnation is 11 times its ID."""
    script.node.receive([Envelope(sender, 1, script.core.term, message, 11 * sender)])
    await settle()


@in_virtual_time
async def test_a_leader_records_the_incarnations_as_soon_as_it_has_seen_all():
    async with as_leader(disks=IncarnationTracker(1, 11)) as script:
        for peer in (2, 3):
            await deliver_from_disk(script, peer, AppendReply(True, 1, 0))
        assert script.replica.membership.incarnations == {1: 11, 2: 22, 3: 33}


@in_virtual_time
async def test_the_wait_for_an_unseen_incarnation_includes_skipped_ticks():
    async with as_leader(disks=IncarnationTracker(1, 11), tick_seconds=TICK) as script:
        for _ in range(RECORD_DELAY_TICKS + DEFAULTS.core.heartbeat_ticks):
            await deliver_from_disk(script, 2, AppendReply(True, 1, 0))
            await asyncio.sleep(TICK)
        assert script.replica.membership.incarnations == {1: 11, 2: 22}


@in_virtual_time
async def test_a_new_incarnation_causes_no_work_at_a_follower():
    async with as_follower(disks=IncarnationTracker(1, 11)) as script:
        before = script.node.ready_count
        await deliver_from_disk(script, 2, replace(HEARTBEAT, skip_reply=True))
        assert script.node.ready_count == before


@in_virtual_time
async def test_an_abandoned_replica_is_notified():
    members = replace(MEMBERS, abandoned={4: 44})
    async with as_follower(members=members, disks=IncarnationTracker(1, 11)) as script:
        await deliver_from_disk(script, 4, ASK)
        assert [(each.to, each.to_incarnation) for each in script.sent] == [(4, ABANDONED)]


# ---- Group commit


@pytest.mark.parametrize(
    ("max_bytes", "syncs"), [(ENTRY_BYTES, 6), (2 * ENTRY_BYTES, 3), (2 * ENTRY_BYTES + 1, 2)]
)
@in_virtual_time
async def test_the_writes_that_queue_up_during_a_sync_share_batches_of_a_limited_size(max_bytes, syncs):
    async with as_follower(max_append_batch_bytes=max_bytes) as script:
        before = script.disk.version
        script.disk.faults.hang = True
        for _ in range(7):
            await script.append(1)
        assert len(script.node.writer.jobs) == 6
        assert not script.sent
        script.disk.faults.hang = False
        await asyncio.sleep(HANG_STEP)
        assert script.disk.version - before == 1 + syncs
        assert [reply.match_index for reply in script.take(AppendReply)] == [1, 2, 3, 4, 5, 6, 7]


@in_virtual_time
async def test_a_vote_is_synced_once_however_often_it_is_requested():
    async with without_leader() as script:
        await script.deliver(RequestVote(False, 0, 0), term=1)
        before = script.disk.version
        await script.deliver(RequestVote(False, 0, 0), term=1)
        assert script.take(RequestVoteReply) == 2 * [RequestVoteReply(pre=False, granted=True)]
        assert script.disk.version == before


@in_virtual_time
async def test_a_candidate_sends_nothing_to_itself():
    async with as_follower() as script:
        await script.win()
        assert {envelope.to for envelope in script.sent} == {2, 3}


@in_virtual_time
async def test_a_compaction_that_waits_behind_writes_reaches_the_disk():
    async with as_follower() as script:
        await script.append(2, commit=2)
        await script.machine.flush()
        script.disk.faults.hang = True
        await script.append(1)
        await script.append(1)
        script.node.compact(2)
        await script.append(1)
        script.disk.faults.hang = False
        await asyncio.sleep(HANG_STEP)
    async with without_leader(script.disk) as restarted:
        assert [entry.index for entry in restarted.replica.stored_entries()] == [3, 4, 5]


@in_virtual_time
async def test_earlier_entries_are_applied_while_the_next_write_is_in_flight():
    async with as_follower() as script:
        await script.append(1)
        applied_before_write = []
        script.node.writer.before_append = lambda entries: applied_before_write.append(
            script.machine.applied.index
        )
        script.disk.faults.hang = True
        await script.append(1, commit=1)
        assert applied_before_write == [0]
        assert script.applied_indexes == [1]


@in_virtual_time
async def test_the_status_shows_how_long_syncs_take():
    async with as_leader() as script:
        assert pace_status(script.replica).sync_seconds == SYNC_SECONDS


# ---- Pauses of applying


@pytest.mark.parametrize(
    ("max_bytes", "is_awaited", "pauses"),
    [(ENTRY_BYTES, False, True), (ENTRY_BYTES - 1, False, False), (ENTRY_BYTES, True, False)],
)
@in_virtual_time
async def test_a_follower_pauses_after_small_entries_that_nobody_awaits(max_bytes, is_awaited, pauses):
    async with as_follower(max_paused_apply_bytes=max_bytes) as script:
        script.node.is_apply_awaited = lambda: is_awaited
        await script.append(1, commit=1)
        await script.append(1, commit=2)
        assert script.applied_indexes == ([1] if pauses else [1, 2])
        await asyncio.sleep(DEFAULTS.apply_interval_seconds)
        assert script.applied_indexes == [1, 2]


@pytest.mark.parametrize("cause", ["a service waits", "a Ready is awaited", "it leads"])
@in_virtual_time
async def test_a_pause_ends_early_when_the_entries_are_needed(cause):
    async with as_follower(apply_interval_seconds=1.0) as script:
        script.node.is_apply_awaited = lambda: False
        await script.append(1, commit=1)
        await script.append(1, commit=2)
        if cause == "a service waits":
            script.node.is_apply_awaited = lambda: True
        elif cause == "a Ready is awaited":
            await started(script.replica.wait_for_ready())
        else:
            await script.win()
        script.node.request_ready()
        await settle()
        assert script.applied_indexes == [1, 2]
        before = script.node.ready_count
        await asyncio.sleep(2.0)
        assert script.node.ready_count == before


# ---- Hedged read rounds


@in_virtual_time
async def test_each_thrifty_round_gets_a_whole_interval_before_it_is_hedged():
    async with as_leader(read_hedge_seconds=1.0) as script:
        for _ in range(2):  # The first round finds the fastest follower, and the second starts the timer.
            await started(script.replica.read_barrier())
            await script.acknowledge(2)
        script.sent.clear()
        await asyncio.sleep(0.5)
        for wait_seconds in (1.25, 0.75):  # The first of these rounds shares that timer.
            await started(script.replica.read_barrier())
            await asyncio.sleep(wait_seconds)
            assert not script.take(AppendEntries, 3)
            await asyncio.sleep(0.5)
            assert script.take(AppendEntries, 3)
            await script.acknowledge(2)


# ---- Leadership


@pytest.mark.parametrize(("delay", "is_pending"), [(0.0, False), (0.5, True)])
@in_virtual_time
async def test_a_transfer_allows_for_the_slow_syncs_of_the_transferee(delay, is_pending):
    async with as_leader(tick_seconds=TICK) as script:
        await script.acknowledge(2, delay=delay)
        script.node.transfer_leadership(2)
        await asyncio.sleep((DEFAULTS.core.election_ticks + 1) * TICK)
        assert (script.core.role.transferee == 2) == is_pending


@in_virtual_time
async def test_an_unfit_leader_does_not_interrupt_a_transfer():
    async with as_leader() as script:
        script.node.transfer_leadership(3)
        script.node.disk_space.update(Space.LOW, 1)
        script.node.give_way_if_unfit()
        await settle()
        assert not script.take(TimeoutNow, 2)


@in_virtual_time
async def test_a_leader_that_returns_is_not_counted_as_a_change():
    async with as_follower() as script:
        script.node.report_unreachable(2)
        await settle()
        assert script.replica.leader == NO_NODE
        await script.deliver(HEARTBEAT, sender=2)
        assert script.node.monitor.leader_changes == 1
        await script.deliver(HEARTBEAT, sender=3, term=2)
        assert script.node.monitor.leader_changes == 2


@pytest.mark.parametrize(("term", "is_useful"), [(0, False), (1, True), (2, True)])
@in_virtual_time
async def test_an_arriving_message_is_useful_unless_its_term_is_older(term, is_useful):
    async with as_follower() as script:
        assert script.node.report_arriving(2, term) == is_useful


@pytest.mark.parametrize(
    ("seconds_left", "is_closed", "gives_way"),
    [(RELOAD_SECONDS + 1, False, False), (RELOAD_SECONDS, True, False), (0, True, True)],
)
@in_virtual_time
async def test_a_leader_reports_an_expiring_certificate_before_it_gives_way(seconds_left, is_closed, gives_way):
    async with as_leader() as script:
        await started(monitor_certificate(script.replica, lambda: seconds_left))
        assert script.core.health.closed_to_clients == is_closed
        assert bool(script.take(TimeoutNow)) == gives_way


# ---- Members


@in_virtual_time
async def test_the_transport_gets_each_membership_once_and_only_new_members_are_logged(caplog):
    caplog.set_level(logging.INFO)
    async with as_leader() as script:
        script.peer_updates.clear()
        addresses = ADDRESSES | {4: "n4:1"}
        script.node.change_membership(replace(MEMBERS, learners=frozenset({4}), addresses=addresses))
        await script.commit()
        assert script.peer_updates == [addresses]
        assert caplog.text.count("the members are") == 1
        assert "4 learns" in caplog.text


@in_virtual_time
async def test_a_joining_replica_keeps_the_peers_that_it_was_started_with():
    async with as_follower(members=Membership(frozenset())) as script:
        assert not script.peer_updates


# ---- Logs and metrics


@in_virtual_time
async def test_the_first_stalls_of_the_disk_are_logged_with_their_ends(caplog):
    async with as_follower(tick_seconds=TICK) as script:
        for stall in range(STALL_LOG_BURST + 1):
            caplog.clear()
            script.disk.faults.hang = True
            await script.append(1)
            await asyncio.sleep(1.0)
            assert "has not replied" in script.node.monitor.disk_status
            script.disk.faults.hang = False
            await asyncio.sleep(0.2)
            assert script.node.monitor.disk_status == "ok"
            levels = [record.levelname for record in caplog.records if "the disk" in record.message]
            assert levels == (["ERROR", "WARNING"] if stall < STALL_LOG_BURST else [])


@in_virtual_time
async def test_services_are_called_after_ticks():
    async with as_leader(tick_seconds=TICK, hooks=Hooks(after_tick=mock.Mock())) as script:
        script.replica.hooks.after_tick.reset_mock()
        await asyncio.sleep(DEFAULTS.core.heartbeat_ticks * TICK)
        script.replica.hooks.after_tick.assert_called()


@in_virtual_time
async def test_a_rejected_message_is_counted_and_the_rest_of_its_batch_is_handled():
    async with as_follower() as script:
        script.node.receive([Envelope(3, 1, 1, HEARTBEAT), Envelope(2, 1, 1, HEARTBEAT)])
        await settle()
        assert script.node.monitor.rejections == {3: 1}
        assert script.take(AppendReply)


def test_rejections_are_counted_separately_for_a_bounded_number_of_senders():
    monitor = NodeMonitor(mock.Mock(), TICK, lambda: 0.0)
    senders = range(1, MAX_COUNTED_SENDERS + 1)
    for sender in (*senders, 1000, 1001, 1):
        monitor.on_message_rejected(sender, "bad")
    assert monitor.rejections == dict.fromkeys(senders, 1) | {1: 2, NO_NODE: 2}


def test_a_logged_rejection_counts_those_that_were_not_logged(caplog):
    clock = mock.Mock()
    monitor = NodeMonitor(mock.Mock(), TICK, clock)
    for now in (0.0, 0.0, 0.0, REJECTION_LOG_SECONDS):
        clock.return_value = now
        monitor.on_message_rejected(2, "bad")
    first, second = caplog.messages
    assert first.endswith("bad")
    assert "2 more" in second
