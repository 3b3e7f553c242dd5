"""A shard's items in the engine: which keys belong to it, and how they are sent and divided into digests."""

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.state import commands, layout
from shardkv.state.codec import items_of, put_items
from shardkv.state.digests import ShardRange, shard_ranges_of
from shardkv.state.ownership import ShardDescriptor, State


@pytest.mark.parametrize(
    "bounds", [layout.data_range(b"c", b"m"), layout.session_range(1), layout.participant_range(1)]
)
def test_the_ranges_that_migrate_with_a_shard_include_their_start_but_not_their_end(bounds) -> None:
    start, end = bounds
    session_entry = layout.session_key(1, b"session")
    assert layout.all_belong([start, session_entry], 1, b"c", b"m")
    assert not layout.all_belong([end, session_entry], 1, b"c", b"m")


def test_the_timers_of_held_keys_sort_before_all_others() -> None:
    assert layout.timer_key(9000, b"z", is_held=True) < layout.timer_key(1000, b"a", is_held=False)


def test_items_keep_their_order_in_a_chunk() -> None:
    items = {b"da": None, b"db": b"", b"dc": b"1"}
    reply = pb.PullReply()
    order = put_items(reply, items)
    assert items_of(reply) == items
    assert list(items_of(reply)) == order


@pytest.mark.parametrize("body", [b"", bytes([commands.WITH_TABLE])])
def test_a_message_that_is_too_short_for_a_table_has_none(body) -> None:
    assert commands.split_table(body) == (b"", body)


def test_only_shards_with_data_have_digests_and_no_key_is_in_two() -> None:
    descriptors = [
        ShardDescriptor(1, State.ABSENT),
        ShardDescriptor(2, State.FROZEN, start=b"c"),
        ShardDescriptor(3, State.PULLING, start=b"m"),
    ]
    assert shard_ranges_of(descriptors) == [ShardRange(2, b"c", b"")]
