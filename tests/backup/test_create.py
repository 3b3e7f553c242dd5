"""The format of a backup, and the entries that a group logs between the opening of its view and the end."""

from __future__ import annotations

import asyncio
from random import Random
from unittest import mock

from shardkv.backup import create
from shardkv.backup.create import Backup
from shardkv.backup.manifest import FORMAT, FORMAT_WITH_TTLS, FORMAT_WITH_VERSIONS
from shardkv.backup.source import GroupView
from shardkv.server.migration import tasks
from shardkv.state import commands
from tests.backup.in_memory import InMemory
from tests.server.test_versions import inline
from tests.sim.world import in_world

with_one_group = in_world(groups=(1,), replicas=1, controllers=1, shards=1)


async def back_up(world, *after_views, on_note=lambda note: None):
    """Make a backup, and run one of `after_views` each time that it has opened a view."""
    open_view, actions = create.open_view, list(after_views)

    async def open_and_act(*arguments):
        view = await open_view(*arguments)
        if actions:
            await actions.pop(0)()
        return view

    with mock.patch.object(asyncio, "to_thread", inline), mock.patch.object(create, "open_view", open_and_act):
        return await Backup(world.controller, world._dialer, InMemory(), Random(1), on_note=on_note).create()


@mock.patch.object(tasks, "new_incarnation", mock.Mock(return_value=1 << 63))  # As in an earlier release.
@with_one_group
async def test_a_backup_has_the_oldest_format_that_can_hold_its_view_and_its_log(world):
    clerk, leader = world.clerk(), await world.leader(1)
    await leader.raft.propose(commands.raise_level(5))
    assert (await back_up(world)).format == FORMAT
    await clerk.put("k", "1", ttl=600)
    assert (await back_up(world)).format == FORMAT_WITH_TTLS
    manifest = await back_up(world, lambda: leader.raft.propose(commands.raise_level(6)))
    assert manifest.format == FORMAT_WITH_VERSIONS


@with_one_group
async def test_a_backup_starts_again_if_its_log_has_a_change_of_the_map(world):
    async def split():
        await world.split(1, b"m")
        await world.settle()

    notes = []
    manifest = await back_up(world, split, on_note=notes.append)
    assert manifest.config_num == (await world.config()).num and len(manifest.groups[1].ranges) == 2
    assert any("the configuration changed during the backup" in note for note in notes)


@with_one_group
async def test_a_page_without_pairs_changes_nothing_in_a_backup(world):
    async def pages_after_an_empty_one(view, pages=GroupView.pages):
        yield []
        async for page in pages(view):
            yield page

    await world.wait_for_levels()
    with mock.patch.object(GroupView, "pages", pages_after_an_empty_one):
        assert (await back_up(world)).format == FORMAT_WITH_VERSIONS
