"""Where a migration's source ends a page, what it sends to an older target, and when it freezes."""

import asyncio
from dataclasses import replace
from itertools import count
from types import SimpleNamespace

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.raft.catch_up.retention import RetentionLeases
from shardkv.server.migration import source
from shardkv.server.migration.options import DEFAULT_OPTIONS, MigrationOptions
from shardkv.server.migration.service import MigrationService
from shardkv.state import journal
from shardkv.state.codec import cursor_from_pb, items_of
from shardkv.state.ownership import DATA, JOURNAL, Cursor
from shardkv.wire.calls import parse_reply
from shardkv.wire.kv import frames
from shardkv.wire.kv.features import Feature
from shardkv.wire.kv.ttl import pack_with_ttl
from shardkv.wire.util.time_slice import LONG_SLICE_MS
from tests.doubles import replica_double
from tests.server.migration.migration_sources import ITEMS, request_from, with_changes
from tests.server.slow_cache import SLOW, attach_cache
from tests.sim import loop
from tests.sim.environment.virtual_time import in_virtual_time
from tests.state.one_machine import write
from tests.state.source_group import Source

ITEM_BYTES = len(b"da") + len(b"old")


def data_page(machine, **options):
    reply = source.pull(machine, request_from(Cursor(DATA)), MigrationOptions(**options))
    return list(items_of(reply)), cursor_from_pb(reply.next)


with_and_without_journal = pytest.mark.parametrize("changed", [(), (b"z",)], ids=["unchanged", "changed"])


@with_and_without_journal
@pytest.mark.parametrize(
    ("options", "items"),
    [({"chunk_bytes": 2 * ITEM_BYTES}, 2), ({"chunk_bytes": 2 * ITEM_BYTES + 1}, 3), ({"chunk_items": 2}, 2)],
    ids=str,
)
def test_a_page_ends_with_the_item_that_fills_it(changed, options, items):
    assert data_page(with_changes(*changed), **options) == (ITEMS[:items], Cursor(DATA, ITEMS[items]))


@with_and_without_journal
def test_a_page_ends_early_on_a_slow_disk_but_is_never_empty(changed):
    machine = with_changes(*changed)
    machine.now_ms = count(0, LONG_SLICE_MS).__next__
    items, end = data_page(machine)
    assert 1 <= len(items) <= 2 and end == Cursor(DATA, ITEMS[len(items)])


@pytest.mark.parametrize(
    ("options", "skipped"),
    [
        ({"chunk_bytes": 2 * len(b"new")}, 2),
        ({"chunk_bytes": 2 * len(b"new") + 1}, 3),
        # Each key is read twice: in the data, and in the journal's index.
        ({"chunk_items": 4}, 2),
        ({"chunk_items": 5}, 3),
    ],
    ids=str,
)
def test_a_page_that_skips_changed_items_ends_with_its_scan_budget(options, skipped):
    machine = with_changes(*(item[1:] for item in ITEMS))
    assert data_page(machine, scan_factor=1, **options) == ([], Cursor(DATA, ITEMS[skipped]))


def test_a_page_of_the_journal_that_repeats_its_items_ends_with_its_scan_budget():
    machine = with_changes(*[b"hot"] * 10, level=Feature.PACKED_PAGES.level)
    reply = source.pull(machine, request_from(Cursor(JOURNAL)), MigrationOptions(chunk_items=3, scan_factor=2))
    assert reply.next.position == 3 * 2


@pytest.mark.parametrize(("spare_items", "freezes"), [(0, True), (-1, False)])
def test_the_source_freezes_once_few_enough_changes_remain(spare_items, freezes):
    machine = with_changes(b"a", b"b")
    descriptor = machine.ownership.descriptors[1]
    policy = source.FreezePolicy(replace(DEFAULT_OPTIONS, freeze_items=descriptor.journal_length + spare_items))
    assert policy.should_freeze(descriptor, request_from(Cursor(JOURNAL)), machine.engine) == freezes


@pytest.mark.parametrize("has_versions", [False, True])
def test_versions_are_sent_if_the_source_has_them(has_versions):
    machine = with_changes(level=Feature.VERSIONS.level - 1 + has_versions)
    reply = source.pull(machine, request_from(Cursor(DATA)), DEFAULT_OPTIONS)
    assert items_of(reply)[b"da"] == (machine.engine.get(b"da") if has_versions else b"old")
    assert bool(reply.floors) == has_versions


def test_a_value_that_looks_like_a_header_is_sent_unchanged_by_a_source_without_versions():
    group, value = Source(), with_changes(level=Feature.VERSIONS.level).engine.get(b"da")
    group.apply([write(1, frames.PUT, b"a", value)])
    assert items_of(source.pull(group.machine, request_from(Cursor(JOURNAL)), DEFAULT_OPTIONS))[b"da"] == value


def prefetched_for(machine, request, **options):
    cache = attach_cache(machine, SLOW, is_known_slow=True)
    cache.load = lambda keys, max_bytes, is_urgent: cache.loaded.extend(keys)
    loop.run(source.prefetch_journal(machine, request, MigrationOptions(**options)))
    return cache.loaded


def test_only_a_pull_that_will_read_the_journal_prefetches_its_next_items():
    machine = with_changes(b"a", b"b", b"c")
    assert prefetched_for(machine, request_from(Cursor(JOURNAL)), chunk_items=2, freeze_items=0) == [
        b"da",
        b"db",
    ]
    assert prefetched_for(machine, request_from(Cursor(DATA))) == []
    assert prefetched_for(machine, request_from(Cursor(JOURNAL), epoch=1)) == []


@pytest.mark.parametrize(("freeze_items", "items"), [(5, 2), (6, 6)])
def test_a_pull_prefetches_only_its_page_unless_the_shard_may_freeze(freeze_items, items):
    machine, request = with_changes(b"a", b"b", b"c"), request_from(Cursor(JOURNAL), is_busy=True)
    assert machine.ownership.descriptors[1].journal_length == 6
    listed = [item for _, item in journal.since(machine.engine, 1, 0)]
    prefetched = prefetched_for(machine, request, chunk_items=6, freeze_items=freeze_items)
    assert prefetched == list(dict.fromkeys(listed[:items]))


def test_the_deadlines_of_the_journals_items_are_prefetched_too():
    group = Source(level=Feature.TTLS.level)
    group.apply([write(1, frames.WITH_TTL, b"a", pack_with_ttl(5000, frames.PUT, b"new"))])
    request = request_from(Cursor(JOURNAL))
    assert prefetched_for(group.machine, request, chunk_items=1, freeze_items=0) == [b"da", b"xa"]


async def serve_pull(machine, request, leases):
    """The reply of a replica that has these leases on its log."""
    replica = replica_double(wall_ms=lambda: 0, backlog=SimpleNamespace(leases=leases))
    service = MigrationService(replica, machine, None, replace(DEFAULT_OPTIONS, freeze_items=0))
    return pb.PullReply.FromString(parse_reply(await service.pull(request.SerializeToString()))[1])


@in_virtual_time
async def test_a_pull_of_the_journal_is_answered_once_its_cold_items_are_loaded():
    machine, loaded = with_changes(b"a"), asyncio.get_running_loop().create_future()
    attach_cache(machine, SLOW, is_known_slow=True).load = lambda *_: loaded
    pull = asyncio.create_task(serve_pull(machine, request_from(Cursor(JOURNAL)), RetentionLeases()))
    await asyncio.sleep(1.0)
    assert not pull.done()
    loaded.set_result(None)
    assert items_of(await pull)[b"da"] == b"new"


@pytest.mark.parametrize("has_archiver", [False, True])
@in_virtual_time
async def test_a_reply_tells_the_target_whether_the_sources_log_is_being_read(has_archiver):
    leases = RetentionLeases()
    if has_archiver:
        leases.renew("an archiver", 0)
    reply = await serve_pull(with_changes(), request_from(Cursor(DATA)), leases)
    assert reply.has_log_readers == has_archiver and list(items_of(reply)) == ITEMS
