"""How much a migration's source puts into a table or a page under load, and which remainders make it freeze."""

from __future__ import annotations

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.server.migration import source
from shardkv.server.migration.options import MigrationOptions
from shardkv.state import commands
from shardkv.state.codec import cursor_from_pb, items_of, table_from_pb
from shardkv.state.ownership import DATA, JOURNAL, START, Cursor, ShardDescriptor, State
from shardkv.wire.kv.features import LEVEL
from shardkv.wire.kv.frames import PUT
from tests.server.test_migration_source import ITEMS, request_from, with_changes
from tests.sim import loop
from tests.sim.engine import SimTableWriter, unpack_table
from tests.state.expiring_group import Group
from tests.state.one_machine import LOST, learn
from tests.state.test_journal import Source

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


# ---- Tables


def table_source(ttls=0):
    """A source of `ITEMS` that can build tables. This many of its first items have a TTL."""
    group = Group()
    group.machine.engine.has_tables = True
    group.machine.engine.table_writer = SimTableWriter
    for item in ITEMS[:ttls]:
        group.put(item[1:], 5000, bytes(100))
    for item in ITEMS[ttls:]:
        group.write(PUT, item[1:], bytes(100))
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
    machine = table_source().machine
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


@pytest.mark.parametrize(("ttls", "count"), [(1, 6), (2, 2)])
def test_a_table_lists_its_ttls_and_ends_once_they_exceed_half_a_page(ttls, count):
    items, reply = pull_table(table_source(ttls), 8)
    assert list(items) == ITEMS[:count]
    assert reply.table.timed == ITEMS[:ttls]
    assert len(reply.left_ms) == ttls


def test_a_table_is_dropped_if_the_migration_ends_between_its_pages():
    group = table_source()

    def end_migration():
        group.do(commands.freeze(1, LOST.num))
        group.do(commands.release(1, LOST.num))

    items, reply = pull_table(group, 8, between_pages=end_migration)
    assert not items and not reply.ready


# ---- Freezing


@pytest.mark.parametrize(
    "remainders",
    [
        pytest.param([10, 10, 10, 10, 10], id="no progress"),
        pytest.param([10, 10, 9, 9, 9, 9, 9], id="a new minimum is progress"),
        pytest.param([10, 20, 21], id="more than twice the minimum"),
        pytest.param([10, 21, 21, 21, 21, 21], id="an interruption"),
        pytest.param([10, 21, 10, 42], id="a second interruption"),
        pytest.param([10, 21, 10, 43, 43, 43, 43, 43], id="a much longer second interruption"),
    ],
)
def test_a_source_freezes_once_the_target_has_stopped_catching_up(remainders):
    policy = source.FreezePolicy(MigrationOptions(freeze_items=0, max_pulls_without_progress=4))
    engine, decisions = Source().machine.engine, []
    for remaining in remainders:
        descriptor = ShardDescriptor(1, State.LENDING, LOST.num, journal_length=remaining)
        decisions.append(policy.should_freeze(descriptor, request_from(Cursor(JOURNAL)), engine))
    assert decisions == [False] * (len(remainders) - 1) + [True]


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
