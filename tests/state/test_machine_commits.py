"""When the state machine writes its batch, what a restart finds, and what it keeps in memory in between."""

from itertools import count

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.raft.protocol.messages import Entry, EntryKind
from shardkv.shardctrler.shard_map import Change
from shardkv.state import change_buffer, commands, writes
from shardkv.state.change_buffer import ChangesGone
from shardkv.state.machine import ShardMachine
from shardkv.wire.kv import frames
from shardkv.wire.kv.features import Feature
from shardkv.wire.kv.frames import APPEND, DELETE_RANGE
from tests.state.driven_machine import DrivenMachine, RecordingEngine, put, put_with_ttl
from tests.state.one_machine import ONE, entry, learn

CHECK = commands.check(bytes(16))


@pytest.fixture
def group() -> DrivenMachine:
    return DrivenMachine()


def frame_with(group: DrivenMachine, *operations) -> bytes:
    return group.frame(group.section(*operations))


def batch_ends(group: DrivenMachine, *batch: bytes) -> list[int]:
    """Apply commands together. Returns the positions, from 1, of those with which an engine batch ends."""
    before = group.index
    group.engine.clear_records()
    group.log_together(*batch)
    return [index - before for index in group.engine.commits]


# ---- Engine batches


def test_frames_share_a_batch_but_a_step_has_its_own(group) -> None:
    first, second, third = (frame_with(group, put(key)) for key in (b"a", b"b", b"c"))
    assert batch_ends(group, first, second, CHECK, third) == [2, 3, 4]


def test_a_frame_that_scans_begins_a_new_batch(group) -> None:
    scanning = frame_with(group, (DELETE_RANGE, b"a", frames.pack_range(b"c", 0)))
    assert batch_ends(group, frame_with(group, put(b"a")), scanning, frame_with(group, put(b"b"))) == [1, 3]


def test_a_batch_ends_once_its_appends_exceed_the_limit(group, monkeypatch) -> None:
    monkeypatch.setattr(writes, "MAX_BATCH_BYTES", 200)
    appends = [frame_with(group, (APPEND, b"%d" % number, bytes(100))) for number in range(7)]
    assert batch_ends(group, *appends) == [3, 6, 7]


def test_the_chunks_of_a_restore_count_towards_the_limit_of_a_batch(group, monkeypatch) -> None:
    monkeypatch.setattr(writes, "MAX_BATCH_BYTES", 200)
    group.restore_step(pb.RestoreStep.BEGIN)
    chunks = []
    for number in range(3):
        page = frames.pack_page(True, b"", [(b"d%d" % number, bytes(100))])
        chunk = pb.RestoreChunk(shard=1, run="first", number=number, page=page)
        chunks.append(commands.restore_chunk(chunk.SerializeToString()))
    assert batch_ends(group, *chunks) == [2, 3]


def test_a_tick_with_a_backlog_reports_it_and_commits_at_once(group) -> None:
    group.write(*(put_with_ttl(key, 1000) for key in (b"a", b"b", b"c")))
    group.log(commands.tick(1000, 1))
    assert batch_ends(group, commands.tick(1000, 1), frame_with(group, put(b"d"))) == [1, 2]
    assert group.log(commands.tick(0, 1)) == b"1"
    assert group.log(commands.tick(0, 2)) == b""


def test_a_consistency_check_sees_exactly_the_entries_up_to_its_own(group) -> None:
    seen = []
    group.machine.on_check = lambda id: seen.append((group.index, group.keys()))
    before = group.index
    group.log_together(frame_with(group, put(b"a")), CHECK, frame_with(group, put(b"b")), learn())
    assert seen == [(before + 2, [b"a"])]


# ---- Restarts


def test_a_membership_entry_is_stored_and_a_no_op_only_advances_the_index(group) -> None:
    assert group.machine.membership == b""
    before = group.index
    group.machine.apply([Entry(before + 1, 1, EntryKind.MEMBERSHIP, b"members")])
    group.machine.apply([Entry(before + 2, 2, EntryKind.NOOP, b"")])
    assert group.machine.membership == b"members"
    group.restart()
    assert (group.index, group.machine.membership) == (before + 2, b"members")


def test_a_configuration_that_changes_no_shard_survives_a_restart(group) -> None:
    assert group.machine.ownership.addresses == ()
    group.learn(readdressed=(ONE,))
    group.restart()
    assert group.machine.ownership.config_num == 2
    assert group.machine.ownership.addresses == ONE.addresses


def test_a_group_learns_configurations_only_after_a_registration_by_its_own_incarnation() -> None:
    engine = RecordingEngine()
    indexes = count(1)

    def restart_and_apply(command: bytes) -> bytes:
        return ShardMachine(1, engine).apply([entry(next(indexes), command)])[0]

    assert restart_and_apply(commands.begin(77))
    assert not restart_and_apply(commands.begin(88))
    assert not restart_and_apply(commands.registered(88, joined=1))
    assert not restart_and_apply(learn(Change(1)))
    assert restart_and_apply(commands.registered(77, joined=5))
    assert restart_and_apply(learn(Change(5, joined=(ONE,))))


@pytest.mark.parametrize("command", [learn(), commands.tick(0, 1), commands.restore_chunk(b"")])
@pytest.mark.parametrize(
    ("level", "counted_ms"), [(Feature.EXACT_DEADLINES.level - 1, 0), (Feature.EXACT_DEADLINES.level, 30)]
)
def test_every_command_advances_the_stored_clocks(command, level, counted_ms) -> None:
    group = DrivenMachine(level=level)
    group.now_ms = 7000
    group.log(b"".join(commands.with_elapsed(b"", command, 30)))
    group.restart()
    assert group.machine.clock_ms == 7000
    assert group.machine.expiry.counted_ms == counted_ms


def test_the_source_of_uncounted_time_outlives_an_installed_snapshot(group, monkeypatch) -> None:
    monkeypatch.setattr(group.engine, "install", lambda meta, sink: None)
    group.machine.set_uncounted_time_source(lambda: 25.0)
    group.machine.install(group.machine.applied, sink=None)
    assert group.machine.expiry.now_ms == 25


# ---- State in memory


def test_steps_and_raft_entries_count_as_steps_but_frames_do_not(group) -> None:
    before = group.machine.steps
    group.write(put(b"a"))
    group.learn()
    group.machine.apply([Entry(group.index + 1, 2, EntryKind.NOOP, b"")])
    assert group.machine.steps == before + 2


def test_watchers_get_the_version_of_each_write_of_a_frame(group) -> None:
    before = group.index
    group.write(put(b"a"), (APPEND, b"b", b"1"))
    page = group.machine.change_buffer.changes_after([(b"", b"")], before, 0, 1000)
    assert page.upto == group.index
    assert page.versions == [group.machine.version_of(b"a"), group.machine.version_of(b"b")]


def test_the_change_buffer_counts_the_whole_value_of_a_small_append_once(group, monkeypatch) -> None:
    monkeypatch.setattr(change_buffer, "MAX_BUFFER_BYTES", 100_000)
    group.write(put(b"a", bytes(30_000)), put_with_ttl(b"b", 1000))
    group.write((APPEND, b"a", b"1"))
    group.log_together(commands.tick(1000, 10), commands.tick(1000, 10))
    assert group.keys() == [b"a"]
    assert not group.machine.change_buffer.is_full
    group.write((APPEND, b"a", b"1"))
    assert group.machine.change_buffer.is_full


def test_the_change_buffer_does_not_count_work_that_changed_nothing(group, monkeypatch) -> None:
    monkeypatch.setattr(change_buffer, "MAX_BUFFER_BYTES", 10_000)
    group.write((DELETE_RANGE, b"a", frames.pack_range(b"c", 0)))
    group.write(put(b"a"))
    assert group.machine.change_buffer.base == 0


def test_dropping_the_caches_frees_the_recent_changes(group) -> None:
    before = group.index
    group.write(put(b"a"))
    group.machine.change_buffer.check(before, term=1)
    group.machine.drop_caches()
    with pytest.raises(ChangesGone):
        group.machine.change_buffer.check(before, term=1)


def test_the_invariant_check_notices_overlapping_shards(group) -> None:
    group.descriptor(1).end = b"x"
    with pytest.raises(AssertionError, match="overlaps"):
        group.machine.ownership.check()
