"""What a watch makes of a group's updates: versions, restores, lost changes, and more than it can buffer."""

import asyncio
from dataclasses import replace
from unittest import mock

import pytest

from shardkv import Change, ChangesLost, Reset, Synced
from shardkv.client.watches import manager as watches
from shardkv.shardctrler import shard_map
from shardkv.state import commands
from shardkv.wire.calls import ok_reply, parse_reply
from shardkv.wire.kv.watches import WatchUpdate, pack_updates, unpack_updates
from tests.client.one_clerk import against_one_group
from tests.server.retained_changes import synced_token
from tests.sim.world import in_world
from tests.state.logged_writes import RULE
from tests.state.one_machine import learn


@against_one_group
async def test_a_change_has_a_version_only_if_its_group_has_versions(group, clerk):
    async with clerk.watch("a/", after=await synced_token(clerk, "a/")) as watch:
        await clerk.put("a/1", "1")
        assert (await watch.next(5)).version is None
        group._log(commands.raise_level(6))
        version = await clerk.put_if("a/2", "1", 0)
        assert (await watch.next(5)).version == version


@against_one_group
async def test_a_recovery_resets_a_watch_or_ends_it_after_the_changes_before(group, clerk):
    group._log(commands.raise_level(6))
    token = await synced_token(clerk, "a/")
    await clerk.put("a/1", "1")
    group._log(commands.skip_tokens())
    async with clerk.watch("a/", after=token) as watch:
        assert [type(await watch.next(5)) for _ in range(3)] == [Change, Reset, Change]
    async with clerk.watch("a/", after=token, reset=False) as watch:
        assert (await watch.next(5)).key == b"a/1"
        with pytest.raises(ChangesLost, match="a restore or a recovery has replaced its keys"):
            await watch.next(5)


@against_one_group
async def test_a_watch_that_may_not_reset_still_begins_with_a_listing_of_several_pages(group, clerk):
    for number in range(3):
        await clerk.put(f"a/{number}", bytes(1_000_000))
    async with clerk.watch("a/", reset=False, synced=True) as watch:
        keys = []
        while not isinstance(event := await watch.next(5), Synced):
            keys += [event.key] if isinstance(event, Change) else []
    assert keys == [b"a/0", b"a/1", b"a/2"]


@mock.patch.object(watches, "OPTIONS", replace(watches.OPTIONS, max_buffered_bytes=10_000))
@against_one_group
async def test_a_watch_stops_polling_while_its_unconsumed_values_fill_its_buffer(group, clerk):
    async with clerk.watch("a/", after=await synced_token(clerk, "a/")) as watch:
        await clerk.put("a/0", "")
        await watch.next(5)
        await clerk.put("a/1", bytes(10_000))
        await asyncio.sleep(1)
        with mock.patch.object(group.watches, "poll", wraps=group.watches.poll) as poll:
            await clerk.put("a/2", "")
            await asyncio.sleep(30)
        assert not poll.called
        assert [(await watch.next(5)).key for _ in range(2)] == [b"a/1", b"a/2"]


@in_world(groups=(1,), controllers=1, shards=1)
async def test_a_watch_continues_at_the_last_replica_that_still_has_its_changes(world):
    clerk, call, forgetful = world.clerk(), world.network.call, set()
    token = await synced_token(clerk, "a/")
    await clerk.put("a/1", "1")

    async def call_with_lost_changes(source, address, method, payload, timeout):
        if method == "kv.watch" and len(forgetful) < 2:
            forgetful.add(address)
            return ok_reply(pack_updates([WatchUpdate(is_lost=True)]))
        return await call(source, address, method, payload, timeout)

    world.network.call = call_with_lost_changes
    async with clerk.watch("a/", after=token, reset=False) as watch:
        assert (await watch.next(5)).key == b"a/1" and len(forgetful) == 2


@against_one_group
async def test_only_the_watch_that_wants_previous_values_gets_them(group, clerk):
    group._log(commands.raise_level(6))
    group._log(learn(shard_map.Change(group.config.num + 1, retention=RULE)))
    await clerk.put("a/1", "old")
    token = await synced_token(clerk, "a/")
    async with (
        clerk.watch("a/", after=token, previous=True) as wanting,
        clerk.watch("a/", after=token) as plain,
    ):
        await clerk.put("a/1", "new")
        events = [await wanting.next(5), await plain.next(5)]
    assert [(each.previous, each.is_previous_known) for each in events] == [(b"old", True), (None, False)]


@against_one_group
async def test_the_changes_of_a_server_that_sends_no_versions_are_delivered(group, clerk):
    poll = group.watches.poll

    async def poll_old_server(payload):
        updates = unpack_updates(parse_reply(await poll(payload))[1])
        return ok_reply(pack_updates([replace(update, versions=()) for update in updates]))

    group.watches.poll = poll_old_server
    async with clerk.watch("a/", after=await synced_token(clerk, "a/")) as watch:
        await clerk.put("a/1", "1")
        event = await watch.next(5)
    assert (event.key, event.version) == (b"a/1", None)
