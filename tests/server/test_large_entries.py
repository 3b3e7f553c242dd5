"""Watches, mirrors, `history` and `undo` pass an entry whose changes do not fit into one message."""

from dataclasses import replace
from unittest import mock

import pytest

from shardkv import Change
from shardkv.server import large_entries, watching
from shardkv.server.large_entries import ENCODING_BYTES, MAX_PIECE_BYTES, count_that_fits
from shardkv.wire.kv.frames import PUT
from shardkv.wire.kv.history import HistoryPage, LoggedChange
from shardkv.wire.kv.watches import (
    WATCHER_BYTES,
    Poll,
    WatchSegment,
    WatchUpdate,
    pack_poll,
    pack_updates,
    unpack_updates,
)
from tests.client.one_group import NOW_MS, OneGroup
from tests.helpers.waiting import eventually
from tests.server.retained_changes import listed, passed_time, restart_without_buffers, retain, synced_token
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.world import in_world
from tests.state.history_reads import history, restarted_after
from tests.state.logged_writes import BEGINNING, writes
from tests.state.one_machine import write

VALUE = bytes(1000)
KEYS = [b"a/%02d" % number for number in range(20)]
# A piece has three changes with their previous values, or six without.
with_small_pieces = mock.patch.object(large_entries, "MAX_PIECE_BYTES", 6500)
in_one_group = in_world(groups=(1,), controllers=1, shards=1, replicas=1)


def test_a_piece_is_filled_exactly_and_holds_the_largest_change():
    filler = bytes(MAX_PIECE_BYTES - 2 * ENCODING_BYTES - 4)
    assert count_that_fits([(b"k", None, b"p"), (b"k", filler, b"p")]) == 2
    assert count_that_fits([(b"k", None, b"p"), (b"k", filler, b"pp"), (b"", None, b"")]) == 1
    assert count_that_fits([(bytes(65_535), bytes(16 << 20), bytes((16 << 20) + 1))]) == 1


def test_the_bound_for_the_encoding_of_a_change_holds():
    def history_bytes(count):
        return len(HistoryPage([LoggedChange(1, 1, b"", b"", b"")] * count, 1, 1, 1).pack())

    def watch_bytes(count):
        update = WatchUpdate([(1, b"", b"")] * count, versions=[1] * count, previous=[b""] * count)
        return len(pack_updates([update]))

    assert history_bytes(2) - history_bytes(1) <= ENCODING_BYTES >= watch_bytes(2) - watch_bytes(1)


async def fill(world, keys=KEYS, value=VALUE):
    await world.wait_for_levels()
    clerk = world.clerk()
    for key in keys:
        await clerk.put(key, value)
    await retain(world, b"a/")
    return clerk


async def append_to_all(clerk, keys=KEYS):
    atomic = clerk.atomic().put("unwatched", "")
    for key in keys:
        atomic.append(key, "x")
    assert await atomic.commit()


@pytest.mark.parametrize("previous", [False, pytest.param(True, marks=pytest.mark.more_cases)])
@pytest.mark.parametrize("is_from_disk", [False, pytest.param(True, marks=pytest.mark.more_cases)])
@with_small_pieces
@in_one_group
async def test_a_watch_gets_each_change_of_a_divided_entry_once_from_any_token(
    world, *, previous, is_from_disk
):
    clerk = await fill(world)
    token = await synced_token(clerk, "a/")
    await clerk.put("a/first", "")
    await append_to_all(clerk)
    await append_to_all(clerk)
    await clerk.put("a/last", "")
    if is_from_disk:
        await restart_without_buffers(world)
        clerk = world.clerk()

    async def changes_after(token):
        async with clerk.watch("a/", after=token, previous=previous, reset=False) as watch:
            changes = [await watch.next(10)]
            while changes[-1].key != b"a/last":
                changes.append(await watch.next(10))
            return changes

    changes = await changes_after(token)
    expected = [(key, VALUE + b"x" * count) for count in (1, 2) for key in KEYS]
    assert [(each.key, each.value) for each in changes[1:-1]] == expected
    assert [each.version for each in changes] == sorted({each.version for each in changes})
    assert all(each.previous == (each.value[:-1] if previous else None) for each in changes[1:-1])
    assert max(len(each._told.entries) for each in changes) <= 7
    for position, change in enumerate(changes[:-1], 1):
        assert await changes_after(change.token) == changes[position:]


@with_small_pieces
@in_one_group
async def test_previous_values_count_towards_a_piece_only_for_a_watch_that_gets_them(world):
    keys = KEYS[:7]
    clerk = await fill(world, keys)
    token = await synced_token(clerk, "a/")
    await append_to_all(clerk, keys)
    for previous, piece_sizes in (False, [6] * 6 + [1]), (True, [3] * 6 + [1]):
        async with world.clerk().watch("a/", after=token, previous=previous, reset=False) as watch:
            changes = [await watch.next(10) for _ in keys]
        assert [len(each._told.entries) for each in changes] == piece_sizes


@with_small_pieces
@in_one_group
async def test_history_and_undo_pass_divided_entries(world):
    clerk = await fill(world)
    since = await passed_time(world)
    await clerk.put("a/first", "")
    await append_to_all(clerk)
    await append_to_all(clerk)
    expected = [(key, VALUE + b"x" * count, VALUE + b"x" * (count + 1)) for count in (0, 1) for key in KEYS]
    assert await listed(clerk, "a/", since) == [(b"a/first", None, b""), *expected]
    result = await clerk.undo("a/", since=since, partial=True)
    assert (result.counts["restored"], result.counts["deleted"]) == (len(KEYS), 1)
    assert [pair async for pair in clerk.scan(prefix="a/")] == [(key, VALUE) for key in KEYS]


@with_small_pieces
def test_a_page_ends_inside_a_large_entry_and_the_next_one_continues_it():
    machine = restarted_after(*BEGINNING, writes(*[(PUT, key, VALUE) for key in KEYS[:7]]))
    first = history(machine)
    assert ([each.key for each in first.changes], first.upto, first.ends_inside_entry) == (KEYS[:6], 2, True)
    last = history(machine, after=2, through=3, after_version=first.changes[-1].version)
    assert ([each.key for each in last.changes], last.upto, last.ends_inside_entry) == (KEYS[6:7], 3, False)


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, shards=1, replicas=1, compact_bytes=1 << 30, segment_bytes=32 << 20)
async def test_an_entry_above_the_real_size_of_a_message(world):
    keys, value = [b"a/%02d" % number for number in range(64)], bytes((1 << 20) - 1)
    clerk = await fill(world, keys, value)
    since = await passed_time(world)
    mirror = await clerk.mirror("a/", max_age=3)
    async with clerk.watch("a/", after=await synced_token(clerk, "a/"), reset=False) as watch:
        await append_to_all(clerk, keys)
        for key in keys:
            change = await watch.next(10)
            assert isinstance(change, Change) and (change.key, len(change.value)) == (key, len(value) + 1)
    await eventually(lambda: mirror[keys[-1]].endswith(b"x"))
    assert [change.key async for change in clerk.history("a/", since=since)] == keys


@in_virtual_time
async def test_watchers_at_one_position_share_a_reply_that_exceeds_the_cache():
    group = OneGroup()

    def poll(segment, watcher=0):
        return group.watches.poll(pack_poll(Poll(bytes([watcher]) * WATCHER_BYTES, 0, [segment])))

    (listing,) = unpack_updates((await poll(WatchSegment(((b"a", b"b"),))))[1:])
    group._log(write(1, PUT, b"a/1", bytes(1 << 20), NOW_MS))
    first, second = [await poll(*listing.segments, watcher) for watcher in range(2)]
    assert first is second and len(first) > watching.REPLY_BYTES
    await poll(replace(*listing.segments, ranges=((b"a", b"a."),)))
    assert group.watches._replies_bytes < 1000
