"""Receipts on a bare core: when arriving bytes cause one, and what the leader does with it."""

import pytest

from shardkv.raft.protocol.messages import AppendEntries, AppendReply
from tests.raft.protocol.roles import follower, leader, sent

RECEIPT = AppendReply(success=True, match_index=0, read_seq=0, is_receipt=True)


@pytest.mark.parametrize(
    ("ticks", "sends_receipt", "restarts_timer"),
    [(2, False, False), (3, True, True), (13, True, True), (14, True, False)],
)
def test_arriving_bytes_replace_an_overdue_heartbeat_for_one_timeout(ticks, sends_receipt, restarts_timer):
    core = follower(heartbeat_ticks=3, election_ticks=14)
    core.skip_ticks(0.0, ticks)
    core.report_arriving(2, core.term)
    assert sent(core) == ([(2, RECEIPT)] if sends_receipt else [])
    assert core.timer.elapsed_ticks == (0 if restarts_timer else ticks)


@pytest.mark.parametrize(
    ("role", "sender", "term"), [(follower, 3, 1), (follower, 2, 0), (follower, 2, 2), (leader, 1, 1)]
)
def test_only_a_follower_sends_receipts_and_only_to_the_leader_of_its_term(role, sender, term):
    core = role()
    core.skip_ticks(0.0, core.options.heartbeat_ticks)
    core.report_arriving(sender, term)
    assert sent(core) == []


@pytest.mark.parametrize("sends_snapshot", [False, True])
def test_a_receipt_counts_as_activity_and_gets_a_heartbeat_that_matches_every_log(sends_snapshot):
    core = leader()
    peer = core.role.progress[2]
    if sends_snapshot:
        peer.begin_snapshot()
    core.report_unreachable(2)
    core.deliver(2, RECEIPT)
    ready = core.ready(0.0)
    assert [each.message for each in ready.messages] == [AppendEntries(0, 0, (), core.commit_index, 0)]
    assert bool(ready.snapshot_messages) == sends_snapshot
    assert not peer.health.is_disconnected
    assert peer.health.rtt.saturated_seconds(0.5) == 0.5
