"""What a write stores, shows to watchers, and costs. Replicas of all releases must agree on each of these."""

from unittest import mock

import pytest

from shardkv.shardctrler.shard_map import Group
from shardkv.state import commands, layout, writes
from shardkv.state.codec import decode_descriptor, encode_descriptor
from shardkv.state.ownership import Event, QueuedEvent
from shardkv.state.txn.single_group import RANGE_COST_BYTES
from shardkv.state.values import HEADER, MARKER, has_header, value_in, values_in
from shardkv.wire.kv import frames
from shardkv.wire.kv.features import LEVEL
from shardkv.wire.kv.frames import DELETE, DELETE_RANGE, IF_VERSION, PREPARE, PUT, TRANSACT, WITH_TTL, Status
from shardkv.wire.kv.transactions import (
    Body,
    ParticipantList,
    Prepare,
    fingerprint_of_pairs,
    pack,
    pack_prepare,
)
from shardkv.wire.kv.ttl import pack_with_ttl
from shardkv.wire.kv.versions import ANY_VERSION, pack_if_version
from tests.state.versioned_groups import Groups


def apply_together(groups, *sections):
    """Apply one frame, with a session for each list of operations. Returns the statuses of each section."""
    packed = []
    for number, operations in enumerate(sections, 1):
        kinds, keys, values = zip(*operations, strict=True)
        seqs = range(1, len(keys) + 1)
        packed.append(frames.pack_section(1, bytes([number] * 16), 0, bytes(kinds), seqs, keys, values))
    frame = frames.pack_frame(frames.WRITE, 0, groups.now_ms, packed, version=frames.VERSION)
    _, replies = frames.unpack_reply(groups.log(1, commands.frame(frame, 1 << 20)))
    return [list(reply.statuses) for reply in replies]


def changed_keys(groups):
    return groups.machine(1).change_buffer.summary_after(0).keys


@pytest.mark.parametrize(("version", "is_header"), [(0, True), ((1 << 63) - 1, True), (1 << 63, False)])
def test_a_header_has_any_version_of_63_bits_even_if_its_value_is_empty(version, is_header):
    stored = HEADER.pack(MARKER, version)
    value = b"" if is_header else stored
    assert has_header(stored) == is_header
    assert (value_in(stored, True), values_in([stored, None], True)) == (value, [value, None])
    assert (value_in(stored, False), values_in([stored, None], False)) == (stored, [stored, None])


def test_the_counter_of_versions_is_stored_only_when_it_has_changed():
    groups = Groups(6)
    engine = groups.machine(1).engine
    with mock.patch.object(engine, "write", wraps=engine.write) as write:
        groups.write(PUT, b"k", b"1")
        groups.log(1, commands.learn([]))
    assert sum(layout.LAST_TOKEN in call.args[1] for call in write.call_args_list) == 1


def test_watchers_get_the_versions_of_all_writes_of_an_entry():
    groups = Groups(6)
    apply_together(groups, [(frames.APPEND, b"a", b"1")], [(frames.APPEND, b"b", b"1")])
    page = groups.machine(1).change_buffer.changes_after([(b"a", b"")], 0, 0, 1000)
    assert page.versions == [groups.version(b"a"), groups.version(b"b")]


@pytest.mark.parametrize(("level", "read"), [(5, ()), (6, (b"k",))])
def test_a_prepared_put_with_a_ttl_is_also_listed_as_read_from_level_6_on(level, read):
    groups = Groups(level)
    assert groups.prepare(Body(writes=((WITH_TTL, b"k", pack_with_ttl(9000, PUT, b"1")),)))
    (participant,) = groups.machine(1).participants.by_shard[1]
    assert participant.reads == read


def test_a_group_below_level_6_skips_the_equal_put_of_a_participant_that_has_migrated_to_it():
    groups = Groups(6, 5)
    groups.write(PUT, b"k", b"1")
    body = Body(writes=((WITH_TTL, b"k", pack_with_ttl(9000, PUT, b"1")),))
    number = groups.prepare(body)
    groups.move(b"k", 2)
    groups.commit(body, number)
    assert groups.machine(2).expiry.ttl_ms(b"k") and not groups.machine(2).change_buffer.summary_after(0).keys


def test_a_conditional_write_has_no_effect_below_level_6():
    groups = Groups(5)
    write = IF_VERSION, b"k", pack_if_version(ANY_VERSION, PUT, b"1")
    assert apply_together(groups, [write]) == [[Status.BAD_OPERATION]]
    assert changed_keys(groups) == []


def test_a_key_that_a_transaction_creates_and_deletes_has_not_changed():
    groups = Groups(6)
    assert groups.transact(Body(writes=((WITH_TTL, b"k", pack_with_ttl(9000, PUT, b"1")), (DELETE, b"k", b""))))
    assert changed_keys(groups) == []


@pytest.mark.parametrize(("level", "changes"), [(5, 2), (6, 1)])
def test_from_level_6_on_batched_transactions_change_a_key_once_although_they_put_it_twice(level, changes):
    groups, keys = Groups(level), [b"a", b"b", b"c", b"d"]
    bodies = [Body(writes=((PUT, key, b"1"), (PUT, key, b"2"))) for key in keys]
    apply_together(groups, [(TRANSACT, body.primary_key, pack(body)) for body in bodies])
    assert changed_keys(groups) == sorted(keys * changes)


@pytest.mark.parametrize(("missing_keys", "range_tombstones"), [(0, 1), (1, 0)])
def test_many_deleted_keys_get_one_range_tombstone(monkeypatch, missing_keys, range_tombstones):
    monkeypatch.setattr(writes, "MIN_RANGE_TOMBSTONE_KEYS", 3)
    groups = Groups(6)
    apply_together(groups, [(PUT, b"k%d" % number, b"") for number in range(3 - missing_keys)])
    engine = groups.machine(1).engine
    with mock.patch.object(engine, "write", wraps=engine.write) as write:
        groups.write(DELETE_RANGE, b"k", frames.pack_range(b"l", 0))
    assert len(write.call_args.args[0]) == range_tombstones and not list(engine.scan(b"d", b"e"))


@pytest.mark.parametrize("level", [5, 6, LEVEL])
def test_a_range_tombstone_has_the_same_effects_as_single_ones(monkeypatch, level):
    def effects(min_keys):
        monkeypatch.setattr(writes, "MIN_RANGE_TOMBSTONE_KEYS", min_keys)
        groups = Groups(level)
        apply_together(groups, [(PUT, b"k%d" % number, b"") for number in range(5)])
        groups.write(DELETE_RANGE, b"k", frames.pack_range(b"l", 0))
        machine = groups.machine(1)
        return changed_keys(groups), list(machine.engine.scan(b"", b"\xff"))

    assert effects(min_keys=3) == effects(min_keys=100)


@pytest.mark.parametrize("kind", [frames.TRANSACT_OVER_RANGES, PREPARE])
@pytest.mark.parametrize("value_bytes", [0, 20_000])
def test_the_values_in_a_validated_range_count_towards_the_work_of_a_frame(monkeypatch, kind, value_bytes):
    groups = Groups(6)
    groups.write(PUT, b"k", bytes(value_bytes))
    monkeypatch.setattr(writes, "FRAME_BYTES", RANGE_COST_BYTES + 10_000)
    read_range = b"k", b"l", fingerprint_of_pairs([(b"k", bytes(value_bytes))])
    body = Body((), (read_range,), ((PUT, b"a", b""),))
    argument = pack(body)
    if kind == PREPARE:
        argument = pack_prepare(Prepare(groups.now_ms, ParticipantList(1, ((b"", b""),)), argument))
    statuses = apply_together(groups, [(kind, body.primary_key, argument)], [(DELETE, b"z", b"")])
    assert statuses[0] == [Status.OK] and (statuses[1] == [Status.NOT_ANSWERED]) == bool(value_bytes)


@pytest.mark.parametrize("peer", [None, Group(2, ("b:1",), 1)])
def test_a_queued_event_is_stored_with_its_peer_if_it_has_one(peer):
    _, descriptor = Groups(6).owner(b"k")
    descriptor.queue.append(QueuedEvent(Event.GAINED if peer else Event.CREATED, 2, peer=peer))
    assert decode_descriptor(encode_descriptor(descriptor)).queue == descriptor.queue
