"""The change buffer that a replica fills for watches while it applies its log."""

from random import Random

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.raft.protocol.messages import Entry, EntryKind, SnapshotMeta
from shardkv.state import change_buffer, commands
from shardkv.state.change_buffer import ChangeBuffer, ChangesGone, RangeRestored
from shardkv.wire.kv.frames import (
    APPEND,
    CAS_OP,
    DELETE,
    DELETE_RANGE,
    HOLD,
    INCR,
    PREPARE,
    PUT,
    RELEASE,
    SETTLE,
    TRANSACT,
    TRANSACT_FULL,
    WITH_TTL,
    Status,
    pack_cas,
    pack_delta,
    pack_range,
)
from shardkv.wire.kv.transactions import (
    Body,
    ParticipantList,
    ParticipantStatus,
    Prepare,
    ResolveAction,
    pack,
    pack_prepare,
    pack_resolve,
)
from shardkv.wire.kv.ttl import NUMBERED, pack_hold, pack_release, pack_with_ttl
from shardkv.wire.kv.watches import UNKNOWN_PREVIOUS
from tests.state.expiring_group import Group
from tests.state.one_machine import value_at

ALL = [(b"\0", b"")]
MANY = 1 << 30


def entry(index: int, term: int) -> Entry:
    return Entry(index, term, EntryKind.COMMAND, b"")


def test_the_buffer_has_every_change_of_every_kind_of_write() -> None:
    """A watcher that starts empty and follows the buffer ends with the same data."""
    group, rng = Group(), Random(1)
    keys = [b"k%d" % n for n in range(12)]
    for number in range(400):
        key, other = rng.sample(keys, 2)
        body = pack(Body((), (), ((PUT, key, b"t%d" % number), (DELETE, other, b""), (APPEND, key, b"+"))))
        kind, value = rng.choice(
            [
                (PUT, b"%d" % number),
                (APPEND, b"1"),
                (DELETE, b""),
                (CAS_OP, pack_cas(value_at(group.machine, key), b"%d" % number)),
                (INCR, pack_delta(3)),
                (WITH_TTL, pack_with_ttl(1000, PUT, b"%d" % number)),
                (DELETE_RANGE, pack_range(key + b"0", 0)),
                (HOLD, pack_hold(5000, NUMBERED, b"me")),
                (TRANSACT, body),
                (TRANSACT_FULL, body),
                (PREPARE, pack_prepare(Prepare(1000, ParticipantList(group.seq + 1, ((b"", b""),)), body))),
            ]
        )
        is_held = group.write(kind, key, value) is Status.OK and kind == HOLD
        if is_held and number % 2:
            group.write(RELEASE, key, pack_release(group.machine.locks.last_token))
        if kind == PREPARE:
            group.seq -= 1
            group.write(
                SETTLE, key, pack_resolve(rng.choice([ResolveAction.COMMIT, ResolveAction.ABORT]), 1000)
            )
        group.pass_time(500)
    mirrored: dict[bytes, bytes] = {}
    for _, key, value in group.machine.change_buffer.changes_after(ALL, 0, 0, MANY).changes:
        if value is None:
            mirrored.pop(key, None)  # A transaction may delete a key that does not exist.
        else:
            mirrored[key] = value
    stored = [item[1:] for item in group.machine.engine.keys(b"d", b"e")]
    assert mirrored == {key: value_at(group.machine, key) for key in stored}
    assert mirrored and group.machine.participants.votes[ParticipantStatus.YES], (
        "some transactions were prepared"
    )


def test_a_restore_invalidates_the_watched_ranges_of_its_shard() -> None:
    group = Group()
    for kind in (pb.RestoreStep.BEGIN, pb.RestoreStep.SEAL, pb.RestoreStep.END):
        step = pb.RestoreStep(kind=kind, shard=1, run="r", name="b", generation=1)
        reply = pb.RestoreReply.FromString(group.do(commands.restore(step.SerializeToString())))
        assert reply.outcome == pb.RestoreReply.DONE
    found = group.machine.change_buffer.changes_after(ALL, 0, 0, MANY)
    assert found.ended == [(ALL[0], RangeRestored(b"", b""))] and not found.ranges


def test_old_changes_are_evicted_and_reading_them_raises(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(change_buffer, "MAX_BUFFER_BYTES", 10_000)
    kept = ChangeBuffer(SnapshotMeta(0, 0))
    for index in range(1, 500):
        kept.append_writes(index, 1000 * index, [([b"key"], [b"value"])], 100)
        kept.advance([entry(index, 1)])
    assert 0 < kept.base < kept.last
    assert len(kept.changes_after(ALL, kept.base, 0, MANY).changes) == kept.last - kept.base > 30
    assert kept.window_ms(500_000) == 1000 * (500 - kept.base - 1)
    with pytest.raises(ChangesGone):
        kept.changes_after(ALL, kept.base - 1, 0, MANY)


def test_a_position_in_a_lost_log_suffix_is_rejected() -> None:
    """A group that is recovered without its last entries reuses their indexes."""
    kept = ChangeBuffer(SnapshotMeta(7, 2))
    kept.advance([entry(8, 2), entry(9, 5)])
    kept.check(8, 2)
    kept.check(9, 5)
    for place in ((9, 2), (9, 3), (10, 5), (6, 2)):
        with pytest.raises(ChangesGone):
            kept.check(*place)


def test_a_page_ends_with_the_term_of_its_changes() -> None:
    """The resume tokens of a page all carry one term."""
    kept = ChangeBuffer(SnapshotMeta(0, 0))
    kept.append_writes(1, 0, [([b"a"], [b"x"])], 0)
    kept.advance([entry(1, 1), entry(2, 2)])
    assert kept.changes_after(ALL, 0, 0, MANY).upto == 1 and kept.changes_after(ALL, 1, 0, MANY).upto == 2


def test_a_long_page_ends_between_two_entries() -> None:
    kept = ChangeBuffer(SnapshotMeta(0, 0))
    for index in range(1, 4):
        kept.append_writes(index, 0, [([b"a", b"b"], [b"x" * 50, None])], 0)
        kept.advance([entry(index, index // 3)])
    found = kept.changes_after(ALL, 0, 0, 60)
    assert [index for index, _, _ in found.changes] == [1, 1, 2, 2]
    assert found.upto == 2
    assert kept.changes_after(ALL, 1, 1, 0).changes == [(1, b"b", None)], "one change of the entry was known"


def test_shard_events_do_not_grow_the_buffer_without_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(change_buffer, "MAX_BUFFER_BYTES", 100 * change_buffer.EVENT_BYTES)
    kept = ChangeBuffer(SnapshotMeta(0, 0))
    for index in range(1, 1001):
        kept.append_event(index, 0, change_buffer.ShardArrived(b"", b"", 1, index))
        kept.advance([entry(index, 1)])
    assert kept.arrival_index(1, 1000) == 1000
    with pytest.raises(ChangesGone):
        kept.arrival_index(1, 800)


@pytest.mark.parametrize(
    ("ranges", "keys"),
    [
        ([(b"b", b"d")], b"bc"),
        ([(b"e", b"")], b"efg"),
        ([(b"b", b"c"), (b"e", b"g")], b"bef"),
        ([(b"b", b"c"), (b"f", b"")], b"bfg"),
    ],
)
def test_a_page_has_only_the_keys_from_the_start_of_a_range_to_before_its_end(ranges, keys: bytes) -> None:
    kept = ChangeBuffer(SnapshotMeta(0, 0))
    kept.append_writes(1, 0, [([bytes([letter]) for letter in b"abcdefg"], [b""] * 7)], 0)
    kept.advance([entry(1, 1)])
    assert b"".join(key for _, key, _ in kept.changes_after(ranges, 0, 0, MANY).changes) == keys


def test_a_page_has_the_previous_values_that_are_known_if_they_are_requested() -> None:
    kept = ChangeBuffer(SnapshotMeta(0, 0))
    kept.append_writes(1, 0, [([b"a", b"b"], [b"", b""])], 0, [7, 8], {8: b"\1old"})
    kept.append_writes(2, 0, [([b"a"], [b""])], 0, [9])
    kept.advance([entry(1, 1), entry(2, 1)])
    page = kept.changes_after(ALL, 0, 0, MANY, with_previous=True)
    assert (page.versions, page.previous) == ([7, 8, 9], [UNKNOWN_PREVIOUS, b"\1old", UNKNOWN_PREVIOUS])
    assert kept.changes_after(ALL, 0, 0, MANY).previous == []


@pytest.mark.parametrize(("excess_bytes", "base"), [(0, 0), (1, 1)])
def test_previous_values_count_towards_the_limit_of_the_buffer(monkeypatch, excess_bytes, base) -> None:
    monkeypatch.setattr(change_buffer, "MAX_BUFFER_BYTES", 1000)
    previous = bytes(1000 - 2 * change_buffer.CHANGE_OVERHEAD_BYTES + excess_bytes)
    kept = ChangeBuffer(SnapshotMeta(0, 0))
    kept.append_writes(1, 0, [([b"a"], [None])], 0, [7], {7: previous})
    assert kept.base == base


@pytest.mark.parametrize(("with_previous", "size"), [(False, 11), (True, 111)])
def test_keys_values_and_requested_previous_values_fill_a_page(with_previous: bool, size: int) -> None:
    kept = ChangeBuffer(SnapshotMeta(0, 0))
    for index in 1, 2:
        kept.append_writes(index, 0, [([b"a"], [bytes(10)])], 0, [index], {index: bytes(100)})
        kept.advance([entry(index, 1)])
    assert [kept.changes_after(ALL, 0, 0, limit, with_previous).upto for limit in (size - 1, size)] == [1, 2]
