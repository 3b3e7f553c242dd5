"""Watches whose position is of no use: their group is gone, or their token is from elsewhere."""

import asyncio
from base64 import urlsafe_b64encode
from unittest import mock

import pytest

from shardkv import ChangesLost, Reset
from shardkv.client.watches.manager import OPTIONS, decode_token
from shardkv.wire.kv.watches import pack_token
from tests.client.one_clerk import against_one_group
from tests.server.retained_changes import synced_token
from tests.sim.loop import world_time
from tests.sim.processes import CONTROLLER
from tests.sim.world import in_world

SPAN = b"a/", b"a0"
with_two_groups = in_world(groups=(1, 2), replicas=1, controllers=1, shards=1)


@against_one_group
async def test_a_token_that_cannot_be_continued_ends_a_watch_that_may_not_reset_before_any_poll(group, clerk):
    await clerk.put("a/1", "1")
    async with clerk.watch("a/") as watch:
        unfinished = (await watch.next(5)).token
    _, segments = decode_token(await synced_token(clerk, "a/"), SPAN)
    foreign = urlsafe_b64encode(pack_token("another", SPAN, segments)).decode()
    await asyncio.sleep(1)
    for token, reason in (unfinished, "an unfinished listing"), (foreign, "another cluster"):
        with mock.patch.object(group.watches, "poll", wraps=group.watches.poll) as poll:
            watch = clerk.watch("a/", after=token, reset=False)
            with pytest.raises(ChangesLost, match=f"its token is from {reason}"):
                await watch.next(5)
            await asyncio.sleep(1)
        assert not poll.called
        async with clerk.watch("a/", after=token) as watch:
            assert isinstance(await watch.next(5), Reset)


async def lose_the_watched_group(world, clerk, leaves=True):
    """Move the keys under a/ away and kill their group. Return its process, and a token from before."""
    await clerk.put("a/1", "1")
    token, shard = await synced_token(clerk, "a/"), (await world.config()).lookup(b"a/")
    await (world.leave(shard.gid) if leaves else world.move(shard.id, 3 - shard.gid))
    await world.settle()
    (process,) = world.of(shard.gid)
    await world.crash(process)
    return process, token


async def seconds_until_reset(watch):
    began = world_time()
    async with watch:
        assert isinstance(await watch.next(60), Reset) and (await watch.next(1)).key == b"a/1"
    return world_time() - began


@with_two_groups
async def test_a_watch_lists_again_at_once_unless_its_group_may_still_continue_it(world):
    clerk = world.clerk()
    await clerk.put("a/1", "0")
    async with clerk.watch("a/") as watch:
        unfinished = (await watch.next(5)).token
    _, token = await lose_the_watched_group(world, clerk)
    assert await seconds_until_reset(clerk.watch("a/", after=unfinished)) < 2, "it has no position to lose"
    assert await seconds_until_reset(world.clerk().watch("a/", after=token)) < 2, "it has no address to try"
    assert 0 < await seconds_until_reset(clerk.watch("a/", after=token)) - OPTIONS.give_up_seconds < 2


@with_two_groups
async def test_a_watch_that_may_not_reset_gives_up_a_group_that_has_left(world):
    clerk = world.clerk()
    _, token = await lose_the_watched_group(world, clerk)
    began = world_time()
    with pytest.raises(ChangesLost, match="has left the cluster with its change log"):
        await clerk.watch("a/", after=token, reset=False).next(60)
    assert 0 < world_time() - began - OPTIONS.give_up_seconds < 2


@pytest.mark.costly
@pytest.mark.parametrize("leaves", [False, True])
@with_two_groups
async def test_a_watch_that_may_not_reset_waits_unless_the_controllers_confirm_that_its_group_has_left(
    world, *, leaves
):
    clerk = world.clerk()
    process, token = await lose_the_watched_group(world, clerk, leaves)
    await clerk.put("a/1", "2")
    if leaves:
        await world.crash(world.of(CONTROLLER)[0])
    async with clerk.watch("a/", after=token, reset=False) as watch:
        event = asyncio.create_task(watch.next(60))
        await asyncio.sleep(OPTIONS.give_up_seconds + 2)
        assert not event.done()
        await world.start(process)
        assert (await event).value == b"2"
