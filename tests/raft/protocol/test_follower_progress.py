"""What a leader sends to one follower: probes, the window of appends, backing up, and snapshot backoff."""

from copy import deepcopy

import pytest

from shardkv.raft.protocol.log import Log
from shardkv.raft.protocol.messages import AppendReply, Entry, EntryKind
from shardkv.raft.protocol.progress import (
    STALE_REPLY_HEARTBEATS,
    Mode,
    Progress,
    SnapshotTransfer,
    back_up,
    entries_for,
    heartbeat_for,
    resend_if_compacted,
)
from shardkv.raft.protocol.ready import Options

ENTRY_BYTES = 10


def log_of(base=0, last=9, retained_index=None):
    entries = [Entry(index, 1, EntryKind.COMMAND, bytes(ENTRY_BYTES)) for index in range(base + 1, last + 1)]
    log = Log(base, 1 if base else 0, entries)
    log.retained_index = retained_index
    return log


def replicating(match_index):
    return Progress(match_index + 1, match_index, Mode.REPLICATE)


def send(peer, log, **options):
    """Return the indexes that the leader sends now, each in an append of its own."""
    appends = list(entries_for(peer, log, Options(max_append_bytes=ENTRY_BYTES, **options), 0, 0))
    peer.check()
    return [entry.index for append in appends for entry in append.entries]


def reject(peer, index, first_missing):
    back_up(peer, log_of(), AppendReply(False, 0, 0, rejected_index=index, conflict_index=first_missing))


def heartbeat_index(peer, log):
    return heartbeat_for(peer, log, commit_index=0, read_seq=0, quiescent=False).prev_log_index


@pytest.mark.parametrize("window", [{"window_messages": 3}, {"window_bytes": 3 * ENTRY_BYTES}])
def test_each_acknowledged_append_makes_room_for_one_more(window):
    peer = replicating(0)
    assert send(peer, log_of(), **window) == [1, 2, 3]
    assert send(peer, log_of(), **window) == []
    peer.update_match(2)
    assert send(peer, log_of(), **window) == [4, 5]


def test_only_a_higher_acknowledgement_advances_the_match():
    peer = Progress(next_index=4)
    assert [peer.update_match(index) for index in (4, 4, 3)] == [True, False, False]
    assert (peer.match_index, peer.next_index) == (4, 5)


def test_pipelining_begins_after_the_last_acknowledged_entry():
    peer = Progress(next_index=9, match_index=6)
    peer.become_replicate()
    assert send(peer, log_of()) == [7, 8, 9]


def test_a_broken_connection_restarts_with_one_probe_after_the_match():
    peer = replicating(3)
    send(peer, log_of())
    peer.on_disconnect()
    assert heartbeat_index(peer, log_of()) == 3
    assert send(peer, log_of()) == [4]
    assert heartbeat_index(peer, log_of()) == 4


# ---- Rejections


@pytest.mark.parametrize(("rejected", "is_stale"), [(2, True), (3, True), (4, False), (6, False), (7, True)])
def test_only_the_rejection_of_an_entry_in_flight_ends_pipelining(rejected, is_stale):
    peer = replicating(3)
    assert send(peer, log_of(last=6)) == [4, 5, 6]
    reject(peer, rejected, first_missing=2)
    assert send(peer, log_of()) == ([7, 8, 9] if is_stale else [4])


def reject_at_each_heartbeat(peer, index, heartbeats):
    for _ in range(heartbeats):
        peer.on_heartbeat()
        reject(peer, index, first_missing=3)
        reject(peer, index, first_missing=3)  # A duplicate must not count twice.


def test_a_follower_that_keeps_rejecting_its_last_acknowledged_entry_gets_the_lost_ones_again():
    peer = replicating(5)
    reject_at_each_heartbeat(peer, 5, STALE_REPLY_HEARTBEATS)
    assert peer.match_index == 5
    reject_at_each_heartbeat(peer, 5, 1)
    assert (peer.match_index, peer.health.lost_index) == (0, 5)
    assert send(peer, log_of()) == [3]


def test_a_follower_that_has_lost_entries_starts_over_with_a_probe():
    peer = replicating(5)
    reject_at_each_heartbeat(peer, 5, STALE_REPLY_HEARTBEATS)
    peer.reset_match()
    peer.on_heartbeat()
    assert not peer.confirm_lost_entries()
    assert send(peer, log_of()) == [1]


def test_a_repeated_acknowledgement_shows_that_earlier_rejections_were_stale():
    peer = replicating(5)
    reject_at_each_heartbeat(peer, 5, STALE_REPLY_HEARTBEATS)
    peer.update_match(5)
    reject_at_each_heartbeat(peer, 5, STALE_REPLY_HEARTBEATS)
    assert peer.match_index == 5


def test_rejections_of_an_older_entry_never_lower_the_match():
    peer = replicating(5)
    reject_at_each_heartbeat(peer, 4, 2 * STALE_REPLY_HEARTBEATS)
    assert peer.match_index == 5


# ---- Compaction and snapshots


def test_retained_entries_are_followed_by_those_in_memory():
    peer = replicating(3)
    peer.retained = log_of(base=2, last=5)
    assert send(peer, log_of(base=5, retained_index=2)) == [4, 5, 6, 7, 8, 9]


@pytest.mark.parametrize(("oldest", "needed_after"), [(4, 5), (5, 5), (6, None)])
def test_entries_are_worth_retaining_only_without_a_gap_before_them(oldest, needed_after):
    assert replicating(5).needed_after(oldest) == needed_after
    installing = Progress(1)
    installing.become_snapshot(5)
    assert installing.needed_after(oldest) == needed_after


@pytest.mark.parametrize(("retained_index", "next_index"), [(3, 4), (4, 1)])
def test_a_compacted_probe_is_repeated_in_place_if_its_entries_are_retained(retained_index, next_index):
    peer = Progress(next_index=4)
    assert send(peer, log_of()) == [4]
    resend_if_compacted(peer, log_of(base=7, retained_index=retained_index))
    assert send(peer, log_of()) == [next_index]


def test_compacted_appends_in_flight_are_followed_by_a_probe_after_the_match():
    peer = replicating(2)
    assert send(peer, log_of(last=4)) == [3, 4]
    resend_if_compacted(peer, log_of(base=7, retained_index=1))
    assert (peer.mode, peer.next_index) == (Mode.PROBE, 3)


def test_a_snapshot_replaces_the_appends_in_flight_and_no_rejection_or_compaction_interrupts_it():
    peer = replicating(2)
    send(peer, log_of(last=4))
    assert send(peer, log_of(base=7)) == []
    assert (peer.mode, peer.in_flight_bytes) == (Mode.SNAPSHOT, 0)
    before = deepcopy(peer)
    reject(peer, 4, first_missing=3)
    resend_if_compacted(peer, log_of(base=8))
    assert peer == before


def test_a_heartbeat_during_a_snapshot_matches_every_log():
    peer = replicating(3)
    peer.become_snapshot(7)
    assert heartbeat_index(peer, log_of()) == 0


def test_a_follower_catches_up_until_its_snapshot_has_ended_and_it_has_all_committed_entries():
    peer = replicating(5)
    peer.begin_snapshot()
    peer.snapshot.lag_reason = "the disk is full"
    peer.snapshot.on_caught_up()
    assert peer.snapshot.catching_up
    peer.snapshot_ended(5)
    assert peer.snapshot.catching_up
    peer.snapshot.on_caught_up()
    assert (peer.snapshot.catching_up, peer.snapshot.lag_reason) == (False, "")


def test_the_snapshot_backoff_doubles_with_each_failure_and_ends_with_a_success():
    transfer = SnapshotTransfer()
    for succeeded, heartbeats in [(False, 2), (False, 4), (False, 8), (True, 0), (False, 2)]:
        transfer.on_ended(succeeded)
        transfer.check()
        assert (transfer.cooldown if transfer.is_in_backoff else 0) == heartbeats
        assert transfer.catching_up == succeeded


@pytest.mark.parametrize("fields", [{}, {"catching_up": True, "failures": 1, "cooldown": 1}])
def test_a_stream_without_catching_up_or_during_the_backoff_breaks_an_invariant(fields):
    with pytest.raises(AssertionError):
        Progress(1, snapshot=SnapshotTransfer(in_flight=True, **fields)).check()


def test_the_snapshot_of_a_repair_does_not_prolong_a_probe():
    peer = Progress(next_index=4)
    assert send(peer, log_of()) == [4]
    assert peer.begin_repair()
    peer.snapshot_opened(8)
    assert peer.awaited_index == 4


def test_a_repair_after_a_failed_snapshot_waits_only_for_the_backoff():
    peer = Progress(1)
    peer.snapshot_ended(5)
    assert not peer.begin_repair()
    assert peer.begin_snapshot()
    peer.snapshot_ended(0)
    peer.on_heartbeat()
    assert not peer.begin_repair()
    peer.on_heartbeat()
    assert peer.begin_repair()
