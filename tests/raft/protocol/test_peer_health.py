"""What a leader concludes about a follower's health from its replies and its silences."""

import pytest

from shardkv.raft.protocol.messages import AppendReply
from shardkv.raft.protocol.peer_health import PeerHealth

SUCCESS_ONLY = {"closed_to_clients": True, "is_only_low": True, "delay": 2.0, "delay_is_remembered": True}


@pytest.mark.parametrize(
    "hear", [PeerHealth.on_contact, lambda health: health.on_reply(AppendReply(False, 0, 0), newest_seq=0)]
)
def test_any_reply_makes_a_follower_reachable_again(hear):
    health = PeerHealth(recently_active=False, is_silent=True, is_disconnected=True)
    hear(health)
    assert health == PeerHealth()


def test_a_follower_is_silent_only_after_a_whole_interval_without_a_reply():
    health = PeerHealth()
    for is_reachable in (True, False):
        health.on_quorum_check()
        health.check()
        assert (health.is_reachable, health.is_responding) == (is_reachable, False)


def test_a_silent_follower_that_is_active_breaks_an_invariant():
    with pytest.raises(AssertionError):
        PeerHealth(is_silent=True, recently_active=True).check()


def test_a_remembered_delay_is_not_a_measured_one():
    assert PeerHealth(delay=2.0).measured_delay == 2.0
    assert PeerHealth(delay=2.0, delay_is_remembered=True).measured_delay == 0


def test_a_rejection_keeps_what_only_a_success_reports():
    health = PeerHealth(**SUCCESS_ONLY)
    health.on_reply(AppendReply(False, 0, 0, low_on_space=True, state_lost=True), newest_seq=0)
    assert health == PeerHealth(low_on_space=True, state_lost=True, **SUCCESS_ONLY)


@pytest.mark.parametrize(("read_seq", "delay"), [(4, 0.0), (5, 2.0)])
def test_the_delay_of_an_overtaken_reply_is_ignored(read_seq, delay):
    health = PeerHealth()
    health.on_reply(AppendReply(True, 1, read_seq, **SUCCESS_ONLY), newest_seq=5)
    assert (health.delay, health.closed_to_clients) == (delay, True)
