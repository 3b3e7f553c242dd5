"""When a migration's target asks for tables, how large they may be, and which ones it accepts."""

import asyncio
from dataclasses import replace
from unittest import mock

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.server.migration.options import DEFAULT_OPTIONS as OPTIONS
from shardkv.server.migration.pacing import Pacer
from shardkv.server.migration.shard_copy import Chunk, ShardCopy
from shardkv.server.migration.tables import TableReceiver
from shardkv.state import commands
from shardkv.state.codec import cursor_to_pb, table_to_pb
from shardkv.state.ownership import DATA, JOURNAL, SESSIONS, Cursor, ShardDescriptor, State
from shardkv.wire.kv.features import Feature
from tests.doubles import replica_double
from tests.server.migration.scripted_migration import LARGE, chunk, target_machine
from tests.sim.cluster.engine import pack_table
from tests.sim.environment.virtual_time import in_virtual_time
from tests.state.one_machine import ONE

SHARD = ShardDescriptor(1, State.PULLING, start=b"b", end=b"m")
FROM_C, FROM_K = Cursor(DATA, b"dc"), Cursor(DATA, b"dk")


def new_receiver(machine=None, max_rate=0):
    replica = replica_double()
    return TableReceiver(replica, machine or target_machine(), Pacer(OPTIONS, lambda: max_rate), OPTIONS)


def new_copy():
    return ShardCopy(lambda: 0.0)


def received(body, start=FROM_C, table_pages=1):
    request = pb.PullRequest(table_pages=table_pages, **{"from": cursor_to_pb(start)})
    return Chunk.parse(ONE, request, body, 0.0)


def table_of(keys, end=FROM_K, **fields):
    table = pack_table(dict.fromkeys(keys, b"value"))
    return commands.with_table(table.data, chunk(end, table=table_to_pb(table), **fields))


def announces(level=Feature.TABLES.level, engine_has_tables=True, end=FROM_K, **fields):
    machine, copy, page = target_machine(level), new_copy(), received(chunk(end, **LARGE | fields))
    machine.engine.has_tables = engine_has_tables
    copy.progress.record_estimate(page.reply.left_bytes)
    return new_receiver(machine).should_announce(SHARD, copy, page)


@pytest.mark.parametrize(
    "obstacle",
    [
        {"left_bytes": OPTIONS.min_bytes_for_tables_if_empty - 1},
        {"engine_has_tables": False},
        {"has_tables": False},
        {"frozen": True},
        {"end": Cursor(SESSIONS, b"s")},
        {"end": Cursor(JOURNAL)},
    ],
    ids=str,
)
@in_virtual_time
async def test_tables_are_for_the_data_of_a_large_open_shard_if_both_groups_support_them(obstacle):
    assert announces() and not announces(**obstacle)


@pytest.mark.parametrize(
    ("engine_mib", "pair_bytes", "start", "min_mib"),
    [
        pytest.param(0, 1024, FROM_C, 16, id="an empty target"),
        pytest.param(40, 1024, FROM_C, 40, id="a small target"),
        pytest.param(9000, 1024, FROM_C, 64, id="a large target"),
        pytest.param(9000, 128, FROM_C, 16, id="small values"),
        pytest.param(0, 128, FROM_C, 4, id="small values and an empty target"),
        pytest.param(9000, 128, Cursor(SESSIONS), 64, id="session entries are no sample"),
    ],
)
@in_virtual_time
async def test_tables_begin_sooner_for_small_values_and_small_targets(engine_mib, pair_bytes, start, min_mib):
    machine = target_machine()
    page = replace(received(chunk(FROM_K, [b"dc", b"dd"], **LARGE), start), size=2 * pair_bytes)

    def is_announced(shard_bytes):
        copy = new_copy()
        copy.progress.record_estimate(shard_bytes)
        return new_receiver(machine).should_announce(SHARD, copy, page)

    with mock.patch.object(machine.engine, "size_bytes", engine_mib << 20):
        assert is_announced(min_mib << 20) and not is_announced((min_mib << 20) - 1)


@in_virtual_time
async def test_one_attempt_of_one_copy_is_admitted_until_that_copy_is_released():
    receiver, first, second = new_receiver(), new_copy(), new_copy()
    assert receiver.try_admit(SHARD, first)
    receiver.release(second)
    assert not receiver.try_admit(SHARD, second)
    assert receiver.next_pages(SHARD, first) and not receiver.next_pages(SHARD, second)
    again = replace(SHARD, attempt=1)
    assert not receiver.next_pages(again, first), "a new attempt must announce its tables again"
    assert receiver.try_admit(again, first)
    receiver.release(first)
    assert receiver.try_admit(SHARD, second)


PAGE_RATE = OPTIONS.chunk_bytes / OPTIONS.table_seconds  # This limit allows one page for each table.


@pytest.mark.parametrize(
    ("seconds_per_page", "max_rate", "by_commits", "pages"),
    [
        pytest.param(0, 0, 100, OPTIONS.table_pages, id="nothing is slow"),
        pytest.param(0, 0, 1, 1, id="slow commits"),
        pytest.param(OPTIONS.table_seconds / 2, 0, 100, 2, id="a slow source"),
        pytest.param(OPTIONS.table_seconds, 0, 100, 0, id="a source too slow for tables"),
        pytest.param(0, 2 * PAGE_RATE, 100, 2, id="a limit"),
        pytest.param(0, PAGE_RATE, 100, 0, id="a limit too low for tables"),
    ],
)
@in_virtual_time
async def test_the_slowest_step_sizes_a_table(seconds_per_page, max_rate, by_commits, pages):
    receiver, copy = new_receiver(max_rate=max_rate), new_copy()
    copy.pulled_pages, copy.pull_seconds, copy.table_sizer.pages = 4, 4 * seconds_per_page, by_commits
    receiver.try_admit(SHARD, copy)
    assert receiver.next_pages(SHARD, copy) == pages


@pytest.mark.parametrize(
    ("table", "is_accepted"),
    [
        pytest.param(received(table_of([b"dc", b"dj\xff"])), True, id="from one cursor to the other"),
        pytest.param(received(table_of([b"dd"])), True, id="one key"),
        pytest.param(received(table_of([b"db\xff", b"dd"])), False, id="before its start"),
        pytest.param(received(table_of([b"dd", b"dk"])), False, id="at its end"),
        pytest.param(received(table_of([b"db"]), Cursor(DATA)), True, id="the shard's first key"),
        pytest.param(received(table_of([b"da"]), Cursor(DATA)), False, id="before the shard"),
        pytest.param(received(table_of([b"dl"], Cursor(JOURNAL))), True, id="the last table"),
        pytest.param(received(table_of([b"dm"], Cursor(JOURNAL))), False, id="after the shard"),
        pytest.param(received(table_of([b"dd"]), table_pages=0), False, id="not requested"),
        pytest.param(received(table_of([b"dd"]), Cursor(SESSIONS)), False, id="among the sessions"),
        pytest.param(received(table_of([b"dd"]), Cursor(JOURNAL)), False, id="in the journal"),
        pytest.param(received(table_of([b"dd"]).replace(b"value", b"vAlue")), False, id="corrupt"),
    ],
)
@in_virtual_time
async def test_a_table_is_accepted_only_if_it_was_requested_is_intact_and_lies_in_its_range(table, is_accepted):
    assert await new_receiver().accept(SHARD, table) == is_accepted


@pytest.mark.parametrize("is_frozen", [False, True])
@in_virtual_time
async def test_a_table_waits_for_the_engine_unless_clients_wait_for_the_shard(is_frozen):
    machine, now = target_machine(), asyncio.get_running_loop().time
    machine.engine.wait_for_ingest, began = asyncio.sleep, now()
    assert await new_receiver(machine).accept(SHARD, received(table_of([b"dd"], frozen=is_frozen)))
    assert (now() - began < OPTIONS.stuck_seconds) == is_frozen
