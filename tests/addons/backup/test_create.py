"""Making a backup: its format, its chunks, and changes of the map or the level while it runs."""

import asyncio
from random import Random
from unittest import mock

from shardkv.state import commands
from shardkv.wire.kv.packed_pairs import PackedPairs
from shardkv_addons.backup.creation import copy_set
from shardkv_addons.backup.creation.create import Backup
from shardkv_addons.backup.manifest import FORMAT, FORMAT_WITH_TTLS, FORMAT_WITH_VERSIONS, FORMAT_WITH_ZSTD
from shardkv_addons.backup.source import GroupView
from tests.addons.backup.in_memory import InMemory
from tests.doubles import inline
from tests.server.feature_levels import supporting
from tests.sim.world import in_world

with_one_group = in_world(groups=(1,), replicas=1, controllers=1, shards=1)


async def back_up(world, *after_views, on_note=lambda note: None):
    """Make a backup, and run one of `after_views` each time that it has opened a view."""
    open_view, actions = copy_set.open_view, list(after_views)

    async def open_and_act(*arguments):
        view = await open_view(*arguments)
        if actions:
            await actions.pop(0)()
        return view

    with (
        mock.patch.object(asyncio, "to_thread", inline),
        mock.patch.object(copy_set, "open_view", open_and_act),
    ):
        return await Backup(world.controller, world._dialer, InMemory(), Random(1), on_note=on_note).create()


@supporting(5)
@with_one_group
async def test_a_backup_has_the_oldest_format_that_can_hold_its_view_and_its_log(world):
    clerk, leader = world.clerk(), await world.leader(1)
    assert (await back_up(world)).format == FORMAT
    await clerk.put("k", "1", ttl=600)
    assert (await back_up(world)).format == FORMAT_WITH_TTLS
    manifest = await back_up(world, lambda: leader.raft.propose(commands.raise_level(6)))
    assert manifest.format == FORMAT_WITH_VERSIONS


@with_one_group
async def test_a_backup_keeps_its_view_if_its_log_has_a_change_of_the_map(world):
    async def split():
        await world.split(1, b"m")
        await world.settle()

    notes = []
    manifest = await back_up(world, split, on_note=notes.append)
    assert len(manifest.groups[1].ranges) == 1 and manifest.groups[1].log
    assert not any("starting again" in note for note in notes)


@with_one_group
async def test_the_format_does_not_depend_on_where_the_pages_end(world):
    async def smallest_pages(view, pages=GroupView.pages):
        yield PackedPairs.of([])
        async for page in pages(view):
            for pair in page:
                yield PackedPairs.of([pair])

    await world.wait_for_levels()
    with mock.patch.object(GroupView, "pages", smallest_pages):
        assert (await back_up(world)).format == FORMAT_WITH_ZSTD


@with_one_group
async def test_existing_chunks_are_reused_unless_the_backup_must_rewrite_them(world):
    await world.wait_for_levels()
    store = InMemory()
    with mock.patch.object(asyncio, "to_thread", inline):
        for rewrite, is_any_reused in (False, False), (False, True), (True, False):
            work = Backup(world.controller, world._dialer, store, Random(1))
            await work.create(rewrite)
            assert bool(work.progress.reused) == is_any_reused
