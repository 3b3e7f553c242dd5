"""How much a migration's source puts into a table or a page under load, and which remainders make it freeze."""

import asyncio
from unittest import mock

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.server.migration import source
from shardkv.server.migration.baseline import Baseline
from shardkv.server.migration.options import MigrationOptions
from shardkv.server.migration.shard_copy import Chunk
from shardkv.state import commands, journal
from shardkv.state.codec import cursor_from_pb, items_of, table_from_pb
from shardkv.state.ownership import DATA, JOURNAL, START, Cursor, ShardDescriptor, State
from shardkv.state.values import HEADER_BYTES
from shardkv.wire.kv.features import LEVEL
from shardkv.wire.kv.frames import DELETE, HOLD, PUT
from shardkv.wire.kv.ttl import pack_hold
from tests.server.migration.migration_sources import ITEMS, request_from, with_changes
from tests.sim import loop
from tests.sim.cluster.engine import SimTableWriter, unpack_table
from tests.sim.environment.virtual_time import in_virtual_time
from tests.state.bare_expiry import remaining_ms_of
from tests.state.expiring_group import Group
from tests.state.one_machine import LOST, learn, write
from tests.state.source_group import Source

# ---- Pages


@pytest.mark.parametrize(
    ("cursor", "fields", "is_frozen", "items"),
    [
        pytest.param(Cursor(DATA), {}, False, 9, id="idle"),
        pytest.param(Cursor(DATA), {"is_busy": True}, False, 3, id="busy"),
        pytest.param(START, {"is_busy": True}, False, 1, id="busy, the first page"),
        pytest.param(Cursor(DATA), {"is_busy": True}, True, 9, id="busy, but frozen"),
        pytest.param(Cursor(DATA), {"can_finish": False}, False, 0, id="no space"),
    ],
)
def test_the_size_of_a_page_depends_on_the_load_and_the_targets_space(cursor, fields, is_frozen, items):
    group, options = Source(12), MigrationOptions(chunk_items=9, busy_chunk_divisor=3)
    if is_frozen:
        group.apply([commands.freeze(1, LOST.num)])
    assert len(items_of(source.pull(group.machine, request_from(cursor, **fields), options))) == items


def test_the_estimate_of_the_remainder_counts_only_data_after_the_cursor():
    group = Source(6)
    cursors = [START, Cursor(DATA), Cursor(DATA, ITEMS[3]), Cursor(JOURNAL)]
    sessions, data, half, journal = (group.pull(cursor).left_bytes for cursor in cursors)
    assert sessions == data > half > journal == 0


@pytest.mark.parametrize("limit", [{"chunk_items": 2}, {"freeze_bytes": len(b"danew")}], ids=str)
def test_a_full_page_of_the_journal_is_not_final_and_reports_what_remains(limit):
    group = Source()
    group.apply([write(seq, PUT, key, b"new") for seq, key in enumerate([b"a", b"b", b"c"], 1)])
    group.apply([commands.freeze(1, LOST.num)])
    reply = source.pull(group.machine, request_from(Cursor(JOURNAL)), MigrationOptions(**limit))
    assert list(items_of(reply)) == ITEMS[:2]
    assert reply.frozen and not reply.final
    assert reply.next.position + reply.left_changes == group.machine.ownership.descriptors[1].journal_length


@pytest.mark.parametrize(("value_bytes", "max_sent"), [(100, 300), (20_000, 15)])
def test_a_large_value_is_not_sent_for_each_of_its_journal_entries(value_bytes, max_sent, monkeypatch):
    monkeypatch.setattr(journal, "MAX_GROUPED_CHANGES", 1 << 20)
    group, options = Source(level=LEVEL), MigrationOptions(chunk_bytes=value_bytes)
    keys = [b"%d" % n for n in range(10)]
    group.apply([write(seq, PUT, keys[seq % 10], b"%*d" % (value_bytes, seq)) for seq in range(1, 101)])
    cursor, sent, copied = Cursor(JOURNAL), 0, {}
    while cursor.position < group.machine.ownership.descriptors[1].journal_length:
        reply = source.pull(group.machine, request_from(cursor, level=LEVEL), options)
        cursor, sent = cursor_from_pb(reply.next), sent + sum(item[:1] == b"d" for item in items_of(reply))
        copied |= items_of(reply)
    assert sent <= max_sent
    assert copied == {item: group.machine.engine.get(item) for _, item in group.journal()}


def test_a_page_that_the_session_entries_fill_has_no_data():
    reply = source.pull(with_changes(), request_from(START), MigrationOptions(chunk_bytes=1))
    assert len(items_of(reply)) == 1
    assert cursor_from_pb(reply.next) == Cursor(DATA)


def test_a_changed_item_is_skipped_and_takes_no_room_in_a_page():
    reply = source.pull(with_changes(b"b"), request_from(Cursor(DATA)), MigrationOptions(chunk_items=2))
    assert list(items_of(reply)) == [b"da", b"dc"]


def test_a_long_run_of_deleted_keys_is_read_only_up_to_the_scan_budget():
    group, rows = Source(1), []
    group.apply([write(seq, DELETE, b"%d" % seq, b"") for seq in range(10, 30)])
    scan = group.machine.engine.scan

    def recording_scan(start, end):
        for row in scan(start, end):
            rows.append(row)
            yield row

    options = MigrationOptions(chunk_items=2, scan_factor=2)
    with mock.patch.multiple(group.machine.engine, scan=recording_scan, estimate_bytes=lambda *_: 0):
        reply = source.pull(group.machine, request_from(Cursor(DATA)), options)
    assert cursor_from_pb(reply.next) == Cursor(DATA, ITEMS[0])
    assert len(rows) <= 2 * 2 + 2, "the first rows of the data and of the journal's index are free"


# ---- Tables

VALUE = bytes(100)
STORED_BYTES = HEADER_BYTES + len(VALUE)


def table_source(ttls=0):
    """A source of `ITEMS` that can build tables. This many of its first items have a TTL."""
    group = Group()
    group.machine.engine.has_tables = True
    group.machine.engine.table_writer = SimTableWriter
    for item in ITEMS[:ttls]:
        group.put(item[1:], 5000, VALUE)
    for item in ITEMS[ttls:]:
        group.write(PUT, item[1:], VALUE)
    group.do(learn(LOST))
    return group


def pull_table(group, pages, start=b"", between_pages=lambda: None, **options):
    """Return the items of a table whose pages have at most two each, and the reply."""
    request = request_from(Cursor(DATA, start), table_pages=pages, level=LEVEL)
    limits = MigrationOptions(chunk_items=2, **options)
    data, packed = commands.split_table(
        loop.run(source.pull_table(group.machine, request, limits, between_pages))
    )
    reply = pb.PullReply.FromString(packed)
    items = unpack_table(table_from_pb(reply.table, data)) if data else {}
    return items, reply


def sends_table(phase=DATA, has_tables=True, **fields):
    machine = table_source(6).machine
    machine.engine.has_tables = has_tables
    request = request_from(Cursor(phase), **{"table_pages": 1} | fields)
    return source.sends_table(machine, request, MigrationOptions())


@pytest.mark.parametrize(
    "obstacle", [{"phase": JOURNAL}, {"has_tables": False}, {"table_pages": 0}, {"can_finish": False}], ids=str
)
def test_only_data_is_sent_as_a_table_and_only_if_both_groups_can_handle_it(obstacle):
    assert sends_table()
    assert not sends_table(**obstacle)


@pytest.mark.parametrize(
    ("pages", "options", "count"),
    [
        pytest.param(2, {}, 4, id="the target's pages"),
        pytest.param(2, {"table_pages": 1}, 2, id="the source's pages"),
        pytest.param(8, {"table_pages": 8, "chunk_bytes": 20}, 2, id="bytes"),
    ],
)
def test_a_table_ends_at_the_first_limit_that_it_reaches(pages, options, count):
    items, reply = pull_table(table_source(), pages, **options)
    assert list(items) == ITEMS[:count]
    assert cursor_from_pb(reply.next) == Cursor(DATA, ITEMS[count])
    assert reply.table_bytes == sum(len(item) + len(value) for item, value in items.items())


@pytest.mark.parametrize(("start", "expected"), [(ITEMS[3], ITEMS[3:]), (b"dz", [])])
def test_the_last_table_ends_with_the_data(start, expected):
    items, reply = pull_table(table_source(), 8, start)
    assert list(items) == expected
    assert reply.HasField("table") == bool(expected)
    assert cursor_from_pb(reply.next) == Cursor(JOURNAL)


@pytest.mark.parametrize(("ttls", "count"), [(3, 6), (4, 4)])
def test_a_table_lists_its_ttls_and_ends_once_they_reach_their_limit(ttls, count):
    items, reply = pull_table(table_source(ttls), 8, table_ttl_pages=2)
    assert list(items) == ITEMS[:count]
    assert reply.table.timed == ITEMS[:ttls]
    assert len(reply.left_ms) == ttls


@pytest.mark.parametrize(("spare_bytes", "count"), [(0, 1), (1, 2)])
def test_a_table_ends_with_the_page_that_fills_it(spare_bytes, count):
    chunk_bytes = (len(ITEMS[0]) + STORED_BYTES) // 2 + spare_bytes
    items, _ = pull_table(table_source(), 2, table_pages=2, chunk_bytes=chunk_bytes)
    assert list(items) == ITEMS[:count]


def test_the_keys_with_a_ttl_count_twice_toward_the_size_and_the_rate_of_a_table():
    chunk_bytes = (len(ITEMS[0]) + STORED_BYTES) // 2 + 1
    items, reply = pull_table(table_source(6), 2, table_pages=2, chunk_bytes=chunk_bytes)
    assert list(items) == ITEMS[:1]
    chunk = Chunk.parse(None, pb.PullRequest(), commands.with_table(b"table", reply.SerializeToString()), 0.0)
    assert chunk.paced_bytes == chunk.size + len(ITEMS[0])


def test_a_table_has_the_ttls_and_tokens_of_exactly_its_own_keys_without_a_get_for_each():
    group = table_source(6)
    machine = group.machine
    group.write(HOLD, b"\xff", pack_hold(7000, 0, b""))
    group.put(b"\xff\0", 8000)
    group.write(PUT, ITEMS[2][1:], b"without a TTL")
    baseline = Baseline.take(machine, machine.ownership.descriptors[1])
    group.put(ITEMS[4][1:], 5000)  # The table leaves this key to the journal.
    request = request_from(Cursor(DATA, ITEMS[1]), table_pages=8, level=LEVEL)
    with mock.patch.object(machine.engine, "multi_get", side_effect=AssertionError):
        body = loop.run(
            source.pull_table(machine, request, MigrationOptions(chunk_items=2), lambda: None, baseline)
        )
    reply = pb.PullReply.FromString(commands.split_table(body)[1])
    assert reply.table.timed == [ITEMS[1], ITEMS[3], ITEMS[5], b"d\xff", b"d\xff\0"]
    keys = [item[1:] for item in reply.table.timed]
    assert reply.left_ms == remaining_ms_of(machine.expiry, keys)
    assert reply.fences == machine.expiry.fencing_tokens(keys) and any(reply.fences)


def test_a_table_after_the_last_key_has_no_ttls():
    items, reply = pull_table(table_source(6), 8, b"dz")
    assert reply.ready and not items and not reply.left_ms


@in_virtual_time
async def test_a_write_is_applied_between_the_pages_of_a_table():
    group, request = table_source(), request_from(Cursor(DATA), table_pages=8, level=LEVEL)
    asyncio.get_running_loop().call_soon(group.write, DELETE, ITEMS[-1][1:])
    body = await source.pull_table(group.machine, request, MigrationOptions(chunk_items=2), lambda: None)
    _, packed = commands.split_table(body)
    assert pb.PullReply.FromString(packed).table.last == ITEMS[-2]


def test_a_table_is_dropped_if_the_migration_ends_between_its_pages():
    group = table_source()

    def end_migration():
        group.do(commands.freeze(1, LOST.num))
        group.do(commands.release(1, LOST.num))

    items, reply = pull_table(group, 8, between_pages=end_migration)
    assert not items and not reply.ready


# ---- Freezing


@pytest.mark.parametrize("growth", [0, 1, 1000])
def test_a_source_never_freezes_for_a_large_remainder(growth):
    policy, engine = source.FreezePolicy(MigrationOptions(freeze_items=9)), Source().machine.engine
    for pull in range(100):
        descriptor = ShardDescriptor(1, State.LENDING, LOST.num, journal_length=10 + growth * pull)
        assert not policy.should_freeze(descriptor, request_from(Cursor(JOURNAL)), engine)


def test_one_page_has_the_whole_remainder_of_a_frozen_shard():
    group, options = Source(), MigrationOptions(chunk_bytes=10, freeze_bytes=1000)
    group.apply([write(seq, PUT, b"%d" % (seq % 4), bytes(400)) for seq in range(1, 40)])
    group.apply([commands.freeze(1, LOST.num)])
    assert source.pull(group.machine, request_from(Cursor(JOURNAL), is_busy=True), options).final


@pytest.mark.parametrize(("position", "freezes"), [(4, True), (5, False)])
def test_a_source_keeps_serving_while_each_pull_more_than_halves_the_remainder(position, freezes):
    machine = with_changes(b"a", b"b", b"c", b"d")
    descriptor = machine.ownership.descriptors[1]
    assert descriptor.journal_length == 8
    policy = source.FreezePolicy(MigrationOptions(freeze_at_once_bytes=0))
    assert not policy.should_freeze(descriptor, request_from(Cursor(JOURNAL)), machine.engine)
    request = request_from(Cursor(JOURNAL, b"", position))
    assert policy.should_freeze(descriptor, request, machine.engine) == freezes


@pytest.mark.parametrize(("spare_bytes", "freezes"), [(0, True), (-1, False)])
def test_a_source_freezes_once_few_enough_bytes_remain(spare_bytes, freezes):
    machine, request = with_changes(b"a", b"a", b"b"), request_from(Cursor(JOURNAL))
    remainder = items_of(source.pull(machine, request, MigrationOptions()))
    size = sum(len(item) + len(value) for item, value in remainder.items())
    policy = source.FreezePolicy(MigrationOptions(freeze_bytes=size + spare_bytes))
    assert policy.should_freeze(machine.ownership.descriptors[1], request, machine.engine) == freezes


def test_a_source_freezes_only_once_and_only_for_a_target_with_space():
    group, policy = Source(), source.FreezePolicy(MigrationOptions())
    descriptor, engine = group.machine.ownership.descriptors[1], group.machine.engine
    assert not policy.should_freeze(descriptor, request_from(Cursor(JOURNAL), can_finish=False), engine)
    assert policy.should_freeze(descriptor, request_from(Cursor(JOURNAL)), engine)
    group.apply([commands.freeze(1, LOST.num)])
    assert not policy.should_freeze(descriptor, request_from(Cursor(JOURNAL)), engine)
