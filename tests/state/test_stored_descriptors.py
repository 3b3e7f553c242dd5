"""The stored form of a shard descriptor. No two fields have the same value, so a mix-up cannot go unnoticed."""

from dataclasses import fields

import pytest

from shardkv.shardctrler.shard_map import Group
from shardkv.state.codec import decode_descriptor, encode_descriptor
from shardkv.state.ownership import Cursor, Event, QueuedEvent, RestoreLock, ShardDescriptor, State
from shardkv.wire.kv.key_ranges import KeyRanges

QUEUED_EVENT = QueuedEvent(
    event=Event.SPLIT,
    epoch=31,
    start=b"event start",
    end=b"event end",
    peer=Group(gid=32, addresses=("target:1",), joined=33),
    other=34,
    key=b"split key",
    foreign_change=35,
)
RESTORE_LOCK = RestoreLock(
    run="run",
    name="backup",
    generation=41,
    heartbeat=42,
    next=43,
    later=(44, 45),
    sealed=True,
    cursor=b"restore cursor",
)
DESCRIPTOR = ShardDescriptor(
    shard=11,
    state=State.LENDING,
    epoch=12,
    start=b"start",
    end=b"end",
    peer=Group(gid=13, addresses=("source:1", "source:2"), joined=14),
    served_epoch=15,
    journal_length=16,
    cursor=Cursor(phase=2, key=b"copy cursor", position=17),
    queue=[QUEUED_EVENT],
    attempt=18,
    given_up=(19, 20),
    restore_lock=RESTORE_LOCK,
    restore_generation=21,
    session_source=22,
    merges_sessions=True,
    session_cursor=b"session cursor",
    foreign_change=23,
    grace_until_ms=24,
    base_versions=((b"floor", 25),),
    halted_for=26,
    skipped_keys=KeyRanges.of([(b"a", b"b")]),
)
# Version 0.10 stores these bytes for that descriptor, except for the last two lines, which 0.12 and 0.18 add.
STORED = bytes.fromhex(
    "080b1003180c220573746172742a03656e643218080d1208736f757263653a311208736f757263653a32180e380f4010"
    "4a110802120b636f707920637572736f721811523b0806101f1a0b6576656e7420737461727422096576656e7420656e"
    "642a0e082012087461726765743a31182130223a0973706c6974206b657940235812620213146a290a0372756e120662"
    "61636b75701829202a282b32022c2d3801420e726573746f726520637572736f72701578168001018a010e7365737369"
    "6f6e20637572736f72900117980118a201090a05666c6f6f721019"
    "a8011a"
    "b2010e0100000001000000010000006162"
)


def test_a_descriptor_is_encoded_as_the_released_bytes():
    assert encode_descriptor(DESCRIPTOR) == STORED


def test_each_stored_value_is_decoded_into_its_own_field():
    assert decode_descriptor(STORED) == DESCRIPTOR


@pytest.mark.parametrize("sample", [DESCRIPTOR, QUEUED_EVENT, RESTORE_LOCK], ids=["shard", "event", "lock"])
def test_the_samples_give_every_field_a_distinct_value(sample):
    """This fails if a new field is missing from a sample, because every default is false."""
    values = [getattr(sample, field.name) for field in fields(sample)]
    assert all(values)
    assert all(values.count(value) == 1 for value in values)
