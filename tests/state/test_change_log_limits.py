"""The limits of the change log: the memory of a batch, and the changes that the log must not claim to have."""

import asyncio
from dataclasses import replace
from unittest import mock

import pytest

from shardkv.raft.machine import STAMP
from shardkv.raft.protocol.messages import Entry, EntryKind
from shardkv.server.history import change_log_status
from shardkv.server.watching import WatchService
from shardkv.shardctrler.shard_map import Change, Group, Move, Shard
from shardkv.state import commands
from shardkv.state import writes as write_limits
from shardkv.state.change_log_reader import PAGE_BYTES
from shardkv.wire.calls import parse_reply
from shardkv.wire.kv.frames import APPEND, DELETE, PUT
from shardkv.wire.kv.watches import WATCHER_BYTES, Poll, WatchCursor, WatchSegment, pack_poll, unpack_updates
from tests.state.history_reads import REPLICA, history, restarted_after
from tests.state.logged_writes import BEGINNING, PUT_ONE, RETAINED, RULE, entries, new_machine, rows, writes
from tests.state.one_machine import CREATED, LOST, ONE, TWO, learn


def resume(machine, index, term=1):
    segment = WatchSegment((RETAINED,), WatchCursor(machine.incarnation, index, term))
    poll = pack_poll(Poll(bytes(WATCHER_BYTES), 0, [segment]))
    return unpack_updates(parse_reply(asyncio.run(WatchService(REPLICA, machine).poll(poll)))[1])[0]


def test_previous_values_count_towards_the_size_of_a_batch(monkeypatch):
    monkeypatch.setattr(write_limits, "MAX_BATCH_BYTES", 15_000)
    machine, keys = new_machine(), [b"a/%d" % n for n in range(8)]
    puts = writes(*[(PUT, key, bytes(10_000)) for key in keys])
    log = entries((1000, step) for step in [*BEGINNING, puts, *[writes((DELETE, key, b"")) for key in keys]])
    machine.apply(log[:3])
    with mock.patch.object(machine.engine, "write", wraps=machine.engine.write) as write:
        machine.apply(log[3:])
    assert max(sum(map(len, filter(None, call.args[1].values()))) for call in write.call_args_list) < 25_000


def test_the_row_of_a_step_is_written_atomically_with_it():
    machine = new_machine()
    steps = [*BEGINNING, learn(LOST), commands.freeze(1, 2), commands.release(1, 2)]
    with mock.patch.object(machine.engine, "write", wraps=machine.engine.write) as write:
        machine.apply(entries((1000, step) for step in steps))
    assert [call.args[2].index for call in write.call_args_list].count(len(steps)) == 1
    assert [row.target.gid for row in rows(machine)] == [2]


def test_a_watch_cannot_resume_from_before_its_prefix_was_retained():
    other = replace(CREATED, retention=replace(RULE, prefixes=(b"b/",)))
    machine = restarted_after(BEGINNING[0], learn(other), PUT_ONE, learn(Change(2, retention=RULE)), PUT_ONE)
    assert resume(machine, 2).is_lost and resume(machine, 4).changes == [(5, b"a/1", b"1")]


def test_neither_a_watch_nor_a_listing_skips_trimmed_changes_silently():
    machine = restarted_after(*BEGINNING, PUT_ONE, commands.trim_changes(0), PUT_ONE)
    assert resume(machine, 2).is_lost and resume(machine, 4).changes == [(5, b"a/1", b"1")]
    assert [history(machine, after=after, through=5).is_trimmed for after in (2, 4)] == [True, False]


def test_a_watch_cannot_resume_from_an_entry_of_another_term():
    machine = restarted_after(*BEGINNING, PUT_ONE, PUT_ONE)
    assert resume(machine, 3, term=2).is_lost and resume(machine, 3).changes == [(4, b"a/1", b"1")]


def test_a_recovery_resets_a_watch_that_resumes_from_the_log():
    update = resume(restarted_after(*BEGINNING, PUT_ONE, commands.skip_tokens(), PUT_ONE), 2)
    assert update.changes == [(3, b"a/1", b"1")] and [each.cursor for each in update.segments] == [None]


def test_the_history_of_a_lost_shard_begins_when_it_is_served_empty():
    gained = Change(1, moves=(Move(1, b"", b"", TWO, ONE),), retention=RULE)
    assert history(restarted_after(BEGINNING[0], learn(gained), commands.empty(1, 1))).covered_from_ms == 3000


def test_the_history_of_a_shard_that_a_rebuilt_map_has_lost_begins_at_the_rebuild():
    first = Change(1, moves=(Move(1, b"", b"a/m", None, ONE),), retention=RULE)
    shards = Shard(1, b"", b"a/m", 1, 1, 1), Shard(2, b"a/m", b"")
    rebuilt = Change(2, moves=(Move(2, b"a/m", b"", None, ONE),), initial=shards, retention=RULE)
    machine = restarted_after(BEGINNING[0], learn(first), learn(rebuilt))
    assert [history(machine, span).covered_from_ms for span in [(b"a/", b"a/m"), (b"a/m", b"a0")]] == [0, 3000]


def test_a_deletion_after_other_writes_of_its_entry_is_logged_for_its_own_key():
    machine = restarted_after(*BEGINNING, writes((APPEND, b"a/1", b"1"), (DELETE, b"a/1", b"")))
    assert resume(machine, 2).changes == [(3, b"a/1", b"1"), (3, b"a/1", None)]


def test_a_page_of_the_log_comes_as_a_new_segment_even_if_it_is_empty():
    update = resume(restarted_after(*BEGINNING, writes((PUT, b"b", b""))), 2)
    assert not update.changes and [each.cursor.entry for each in update.segments] == [3]


def test_a_prefix_stays_covered_when_the_rule_is_widened():
    wider = Change(2, retention=replace(RULE, prefixes=(b"a",)))
    machine = restarted_after(*BEGINNING, PUT_ONE, learn(wider))
    assert resume(machine, 2).changes == [(3, b"a/1", b"1")]
    assert [history(machine, span).covered_from_ms for span in [RETAINED, (b"a", b"b")]] == [0, 4000]


def test_the_millisecond_in_which_a_slice_ends_is_listed_or_reported_as_a_gap():
    steps = [*BEGINNING, writes((PUT, b"a/1", bytes(RULE.max_bytes // 2)))]  # This row ends its slice.
    assert [each.wall_ms for each in history(restarted_after(*steps), since_ms=3000).changes] == [3000]
    assert history(restarted_after(*steps, commands.trim_changes(0))).covered_from_ms == 3001


def test_the_history_has_a_gap_while_a_shard_migrates_from_a_group_that_has_left():
    for source, covered_from_ms in (TWO, 0), (Group(3, ("c:1",), 1), REPLICA.wall_ms()):
        gained = Change(1, moves=(Move(1, b"", b"", source, ONE),), retention=RULE)
        assert history(restarted_after(BEGINNING[0], learn(gained))).covered_from_ms == covered_from_ms


def test_the_status_ignores_the_loss_of_a_shard_without_retained_keys():
    for start, since_ms in (b"a/m", 3000), (b"b", 0):
        gained = Change(1, moves=(Move(1, start, b"", TWO, ONE),), retention=RULE)
        machine = restarted_after(BEGINNING[0], learn(gained), commands.empty(1, 1))
        assert change_log_status(machine, REPLICA.wall_ms()).since_ms == since_ms


def with_wall_times(*steps):
    """A machine after these steps: (seconds on the group's clock, seconds on the wall clock, command)."""
    machine = new_machine()
    for index, (now, wall, command) in enumerate([(1, 1, each) for each in BEGINNING] + list(steps), 1):
        machine.apply([Entry(index, 1, EntryKind.COMMAND, STAMP.pack(now * 1000, wall * 1000) + command)])
    return machine


@pytest.mark.parametrize("step_back", [5, 50, 100, 120])
def test_the_history_finds_a_change_from_just_before_the_wall_clock_stepped_back(step_back):
    later = [(now, now - step_back, commands.learn([])) for now in (121, 181, 241)]
    machine = with_wall_times((61, 61, PUT_ONE), (118, 118, PUT_ONE), *later)
    assert [each.wall_ms for each in history(machine, since_ms=117_000).changes] == [118_000]


def test_the_history_does_not_read_old_slices():
    large = writes((PUT, b"a/1", bytes(PAGE_BYTES)))
    minutes = [(now, now, commands.learn([])) for now in (61, 121)]
    machine = with_wall_times((2, 2, large), *minutes, (130, 130, writes((PUT, b"a/2", b""))))
    assert [each.key for each in history(machine, since_ms=125_000).changes] == [b"a/2"]


def test_a_wall_time_in_the_future_leaves_no_lasting_gap():
    other_rule = learn(Change(2, retention=replace(RULE, prefixes=(b"a/", b"b/"))))
    machine = with_wall_times((61, 10**8, other_rule), *((now, now, PUT_ONE) for now in range(121, 700, 60)))
    oldest_ms = rows(machine)[0].wall_ms
    assert oldest_ms < history(machine).covered_from_ms <= oldest_ms + 60_001
    assert history(machine, (b"b/", b"b0")).covered_from_ms == history(machine).covered_from_ms
    assert change_log_status(machine, REPLICA.wall_ms()).since_ms == history(machine).covered_from_ms
