"""The change log lacks changes of only a TTL, so `undo` warns if a mistaken `expire` may have doomed a key."""

import asyncio
from unittest import mock

from shardkv import DeadlineExceeded
from shardkv.client.undo import api
from tests.server.retained_changes import retain
from tests.sim.world import in_world

with_two_groups = in_world(groups=(1, 2), controllers=1, replicas=1, shards=2)


async def now(world):
    await asyncio.sleep(0.1)
    seconds = (await world.leader(1)).group.replica.wall_ms() / 1000
    await asyncio.sleep(0.1)
    return seconds


async def before_the_mistake(world, *keys):
    await retain(world, b"")
    clerk = world.clerk()
    for key in keys:
        await clerk.put(key, "good")
    await asyncio.sleep(1)
    return clerk, await now(world)


@with_two_groups
async def test_a_mistaken_expire_causes_a_warning_whatever_has_happened_to_the_key(world):
    keys = ["alive", "expired", "expired later", "overwritten"]
    clerk, since = await before_the_mistake(world, *(f"{key}/k" for key in keys))
    for key, ttl in zip(keys, (100, 1, 6, 100), strict=True):
        await clerk.expire(f"{key}/k", ttl)
    await clerk.put("overwritten/k", "bad")
    await asyncio.sleep(4)
    until = await now(world)
    await asyncio.sleep(6)
    for key in keys:
        for dry_run in (True, False):
            (warning,) = (
                await clerk.namespace(f"{key}/").undo(since=since, until=until, dry_run=dry_run)
            ).warnings
            assert f"Keys such as '{key}/k' have a TTL" in warning and "`expire` in the period" in warning


@with_two_groups
async def test_a_later_write_does_not_hide_a_mistaken_expire(world):
    keys = ["alive", "expired", "restored"]
    clerk, since = await before_the_mistake(world, *keys)
    await clerk.expire("restored", 100)
    for key in keys:
        await clerk.append(key, "bad")
    await clerk.expire("alive", 100)
    await clerk.expire("expired", 9)
    await asyncio.sleep(3)
    until = await now(world)
    await asyncio.sleep(3)
    await clerk.append("alive", "later")
    await clerk.append("expired", "later")
    await clerk.undo("restored", since=since, until=until)  # For a repetition, this is a later write.
    await asyncio.sleep(6)
    for key in keys:
        (warning,) = (await clerk.undo(key, since=since, until=until)).warnings
        assert f"Keys such as '{key}' have a TTL" in warning


@with_two_groups
async def test_locks_and_ttls_that_the_undo_removes_cause_no_warning(world):
    clerk, since = await before_the_mistake(world, "1/rewritten", "1/expired")
    await clerk.put("outside", "", ttl=100)
    async with clerk.lock("1/of the period"), clerk.register("1/member", "address"):
        await clerk.put("1/rewritten", "bad", ttl=100)
        await clerk.put("1/expired", "bad", ttl=2)
        await clerk.put("1/new", "bad", ttl=100)
        until = await now(world)
        async with clerk.lock("1/later"):
            await asyncio.sleep(5)
            for dry_run in (True, False):
                result = await clerk.undo("1/", since=since, until=until, dry_run=dry_run)
                assert result.counts["restored"] == 2 and not result.warnings


@mock.patch.multiple(api, _MAX_SKIPPED_LOCKS=4, _ENTRIES_PER_READ=2)
@with_two_groups
async def test_the_search_passes_locks_and_shards_up_to_a_limit(world):
    clerk, since = await before_the_mistake(world, "z")
    until = await now(world)

    async def warning():
        return " ".join((await clerk.undo("", since=since, until=until)).warnings)

    locks = [clerk.lock(f"1/{number}") for number in range(4)]
    for lock in locks:
        await lock.acquire()
    assert not await warning()
    await clerk.expire("z", 100)
    assert "ended after 4 locks" in await warning()
    await locks[0].release()
    assert "such as 'z'" in await warning()


@with_two_groups
async def test_a_failed_search_is_only_a_warning(world):
    clerk, since = await before_the_mistake(world, "a")
    await clerk.put("a", "bad")
    with mock.patch.object(api.TtlPager, "on_page", side_effect=DeadlineExceeded("no reply")):
        result = await clerk.undo("", since=since)
    assert result.counts["restored"] == 1 and await clerk.get("a") == b"good"
    assert "TTLs could not be read (no reply)" in result.warnings[0]


@with_two_groups
async def test_a_lock_that_is_released_during_the_search_causes_no_warning(world):
    clerk, since = await before_the_mistake(world)
    requests = [api.TtlPager(b"", b"").next_request(), None]
    with (
        mock.patch.object(api.TtlPager, "next_request", side_effect=requests),
        mock.patch.object(api.TtlPager, "on_page", return_value=[(b"released", 5.0)]),
    ):
        assert not (await clerk.undo("", since=since)).warnings
