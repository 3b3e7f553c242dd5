"""What a write adds to the copy of a moving shard, and which data that copy skips."""

import pytest

from shardkv.server.migration import source
from shardkv.server.migration.baseline import Baseline
from shardkv.server.migration.copy_cost import ITEM_BYTES, cost_of, writes_of
from shardkv.server.migration.options import DEFAULT_OPTIONS
from shardkv.shardkv_pb2 import PullRequest
from shardkv.state.codec import cursor_from_pb, cursor_to_pb, items_of
from shardkv.state.ownership import DATA, JOURNAL, Cursor, ShardDescriptor
from shardkv.state.values import HEADER, MARKER
from shardkv.wire.kv import frames
from shardkv.wire.kv.features import LEVEL, Feature
from shardkv.wire.kv.frames import (
    APPEND,
    DELETE,
    DELETE_RANGE,
    EXPIRE,
    PUT,
    TRANSACT_FULL,
    WITH_TTL,
    pack_range,
)
from shardkv.wire.kv.transactions import Body, pack
from shardkv.wire.kv.ttl import pack_with_ttl
from tests.state.one_machine import write
from tests.state.source_group import Source

ITEM = ITEM_BYTES + len(b"a")
OLD = len(b"old")
CLAIM = (WITH_TTL, b"a", pack_with_ttl(2000, PUT, b""))
STAMP = ((b"b", b"stamp"),)


def transaction(*writes, expected=()):
    return TRANSACT_FULL, b"z", pack(Body(expected, (), writes))


@pytest.mark.parametrize(
    ("operations", "cost"),
    [
        pytest.param([(PUT, b"a", b"12345")], ITEM + 5, id="a put replaces the value"),
        pytest.param([(DELETE, b"a", b"")], ITEM, id="a delete"),
        pytest.param([(APPEND, b"a", b"1")], ITEM + OLD + 1, id="an append copies the whole value"),
        pytest.param([(APPEND, b"0", b"1")], ITEM + 1, id="an append to an absent key"),
        pytest.param([(EXPIRE, b"a", b"")], ITEM + OLD, id="a new TTL copies the whole value"),
        pytest.param([(APPEND, b"a", b"1")] * 3, ITEM + OLD + 3, id="a key is copied once"),
        pytest.param([(PUT, b"a", b""), (PUT, b"b", b"")], 2 * ITEM, id="two keys"),
        pytest.param([(DELETE_RANGE, b"a", pack_range(b"", 0))], 12 * ITEM, id="a range delete"),
        pytest.param([(DELETE_RANGE, b"a", pack_range(b"d", 0))], 3 * ITEM, id="a range with an end"),
        pytest.param([(DELETE_RANGE, b"a", pack_range(b"", 5))], 5 * ITEM, id="a range with a limit"),
        pytest.param([(DELETE_RANGE, b"c", pack_range(b"a", 0))], ITEM, id="an empty range"),
        pytest.param([(DELETE_RANGE, b"a", b"")], ITEM, id="a malformed range"),
        pytest.param([(PUT, b"z", b"1")], 0, id="another shard"),
        pytest.param([(frames.RENEW, b"a", b""), (frames.RELEASE, b"a", b"")], 0, id="locks"),
        pytest.param([(frames.SETTLE, b"a", b""), (frames.ABANDON, b"a", b"")], 0, id="decisions"),
        pytest.param([transaction((PUT, b"a", b"1"), (PUT, b"z", b"1"))], ITEM + 1, id="a transaction"),
        pytest.param([(TRANSACT_FULL, b"a", b"?")], 0, id="a malformed transaction"),
        pytest.param([transaction(CLAIM, expected=STAMP)], 0, id="the renewal of a claim"),
        pytest.param([transaction((WITH_TTL, b"0", CLAIM[2]), expected=STAMP)], ITEM, id="a new marker"),
        pytest.param([transaction(CLAIM)], ITEM + len(CLAIM[2]), id="an unconditional put with a TTL"),
        pytest.param([transaction((PUT, b"a", b""), expected=STAMP)], ITEM, id="a put without a TTL"),
        pytest.param(
            [transaction((WITH_TTL, b"a", CLAIM[2] + b"1"), expected=STAMP)],
            ITEM + len(CLAIM[2]) + 1,
            id="a value with a TTL",
        ),
    ],
)
def test_a_write_costs_what_the_copy_must_send_for_it(operations, cost):
    kinds, keys, arguments = zip(*operations, strict=True)
    section = frames.pack_section(1, b"s" * 16, 0, bytes(kinds), range(len(kinds)), keys, arguments)
    writes = writes_of(frames.pack_frame(frames.WRITE, 0, 0, [section]))
    session_cost = ITEM_BYTES if cost else 0
    assert cost_of(writes, ShardDescriptor(1, end=b"m"), Source(items=12).machine.engine) == cost + session_cost


def copied_keys(group, baseline, start=b""):
    """The keys that the copy of the data sends."""
    request = PullRequest(shard=1, epoch=2, gid=1, joined=1, can_finish=True, level=LEVEL)
    getattr(request, "from").CopyFrom(cursor_to_pb(Cursor(DATA, start)))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(source.journal, "since", lambda *_: iter(()))
        reply = source.pull(group.machine, request, DEFAULT_OPTIONS, baseline)
    assert cursor_from_pb(reply.next).phase == JOURNAL
    return [item[1:] for item in items_of(reply)]


def baseline_of(group):
    return Baseline.take(group.machine, group.machine.ownership.descriptors[1])


@pytest.mark.parametrize(
    ("level", "keys"),
    [
        pytest.param(Feature.VERSIONS.level, [b"a", b"ab", b"c"], id="with versions"),
        pytest.param(Feature.TABLES.level, [b"a", b"ab", b"b", b"bb", b"c"], id="without versions"),
    ],
)
def test_the_copy_of_the_data_skips_what_was_written_after_its_baseline(level, keys):
    group = Source(items=3, level=level)
    group.apply([write(4, PUT, b"ab", b"before the baseline")])
    baseline = baseline_of(group)
    group.apply([write(seq, PUT, key, b"new") for seq, key in enumerate([b"b", b"c\0", b"z", b"bb"], 5)])
    assert copied_keys(group, baseline) == keys
    assert copied_keys(group, baseline, start=b"dy") == [], "another replica may have gone further"


def test_the_copy_of_an_empty_shard_chases_no_keys():
    group = Source(level=Feature.TABLES.level)
    baseline = baseline_of(group)
    group.apply([write(1, PUT, b"a", b"new")])
    assert copied_keys(group, baseline) == []


def test_an_old_value_that_looks_like_a_new_one_is_copied():
    group = Source(items=2, level=Feature.VERSIONS.level)
    engine = group.machine.engine
    engine.write([], {b"da": HEADER.pack(MARKER, 1 << 62)}, engine.applied)
    baseline = baseline_of(group)
    group.apply([write(3, PUT, b"b", b"new")])
    assert copied_keys(group, baseline) == [b"a"]
