"""`undo` reverts changes of TTLs, which `history` and watches do not show."""

import asyncio
from math import inf
from unittest import mock

import pytest

from shardkv import UndoConflict
from shardkv.server import large_entries
from tests.client.undo.undoing import begin_with_equal_clocks, now, one_group, outcomes, retaining, stored
from tests.server.feature_levels import request_level, supporting
from tests.server.retained_transactions import move, three_groups
from tests.sim.world import in_world


@one_group
async def test_a_mistaken_expire_is_reverted_whatever_has_happened_to_the_key(world):
    keys = ["alive", "expired", "expired later", "overwritten", "twice"]
    clerk = await retaining(world, **dict.fromkeys(keys, "good"))
    since = await now(world)
    for key, ttl in zip(keys, (100, 1, 6, 100, 100), strict=True):
        await clerk.expire(key, ttl)
    await clerk.put("overwritten", "bad", ttl=50)
    await clerk.expire("twice", 50)
    await asyncio.sleep(4)
    until = await now(world)
    await asyncio.sleep(6)
    result = await clerk.undo("", since=since, until=until)
    assert result.counts["restored"] == 5 and not result.warnings
    assert await stored(clerk) == dict.fromkeys(keys, "good")
    assert [await clerk.ttl(key) for key in keys] == [inf] * 5
    assert (await clerk.undo("", since=since, until=until)).counts["unchanged"] == 5


@one_group
async def test_a_removed_or_extended_ttl_returns(world):
    clerk = await retaining(world)
    for key, ttl in {"extended": 100, "overdue": 5, "removed": 100}.items():
        await clerk.put(key, "1", ttl=ttl)
    since = await now(world)
    for key, ttl in {"extended": 999, "overdue": None, "removed": None}.items():
        await clerk.expire(key, ttl)
    await asyncio.sleep(10)
    assert outcomes(await clerk.undo("", since=since)) == {"restored": "extended removed", "deleted": "overdue"}
    assert [await clerk.ttl("extended"), await clerk.ttl("removed")] == pytest.approx([90, 90], abs=1.5)


@one_group
async def test_a_later_expire_is_in_the_way(world):
    clerk = await retaining(world, a="good", b="good")
    since = await now(world)
    await clerk.put("a", "bad")
    await clerk.expire("b", 100)
    until = await now(world)
    for key in "ab":
        await clerk.expire(key, 500)
    with pytest.raises(UndoConflict, match=r"2 keys \('a', 'b'\) changed after the period"):
        await clerk.undo("", since=since, until=until)
    assert outcomes(await clerk.undo("", since=since, until=until, partial=True)) == {"written_later": "a b"}


@three_groups
async def test_the_ttls_of_transactions_are_reverted_across_moves(world):
    clerk, _ = await begin_with_equal_clocks(world)
    for key in "abz":
        await clerk.put(key, "good")
    since = await now(world)
    assert await clerk.atomic().expire("a", 100).expire("z", 100).commit()
    assert await clerk.atomic().expire("b", 100).put("c", "bad").expire("absent", 100).commit()
    await move(world, b"a", 3)
    await clerk.expire("a", 200)
    for prefix in "abz":
        with pytest.raises(UndoConflict, match="outside the range"):
            await clerk.undo(prefix, since=since)
    assert outcomes(await clerk.undo("", since=since)) == {"restored": "a z b", "deleted": "c"}
    assert [await clerk.ttl(key) for key in "abz"] == [inf] * 3


@one_group
async def test_a_sliding_ttl_reaches_neither_the_history_nor_a_watch(world):
    clerk = await retaining(world)
    since = await now(world)
    async with clerk.watch("session", synced=True) as events:
        await events.next(5)
        token = (await events.next(5)).token
    await clerk.put("session", "1", ttl=60)
    log = (await world.leader(1)).server.machine.change_log
    size = log.size_bytes
    for _ in range(100):
        await clerk.expire("session", 60)
    assert 0 < (log.size_bytes - size) / 100 <= 45 + len("session")
    await clerk.put("session", "2")
    assert [each.value async for each in clerk.history("", since=since)] == [b"1", b"2"]
    (await world.leader(1)).server.machine.drop_caches()  # The watch must now read the change log.
    async with clerk.watch("session", after=token, reset=False) as events:
        assert [(await events.next(5)).value for _ in range(2)] == [b"1", b"2"]


@one_group
async def test_renewals_of_locks_and_expires_without_effect_have_no_row(world):
    clerk = await retaining(world, permanent="1")
    log = (await world.leader(1)).server.machine.change_log
    async with clerk.lock("lock", ttl=5):
        size = log.size_bytes
        await asyncio.sleep(20)
        await clerk.expire("lock", 5)
        await clerk.expire("absent", 5)
        await clerk.expire("permanent", None)
        assert log.size_bytes == size


@mock.patch.object(large_entries, "MAX_PIECE_BYTES", 110)
@one_group
async def test_pages_that_divide_an_entry_lose_no_change_of_a_ttl(world):
    clerk = await retaining(world, **dict.fromkeys("abcdef", "1"))
    since = await now(world)
    await asyncio.gather(*[clerk.expire(key, 99) if key in "abd" else clerk.put(key, "2") for key in "acbdef"])
    assert outcomes(await clerk.undo("", since=since)) == {"restored": "a b c d e f"}


@in_world(groups=(), controllers=1, replicas=1, shards=1)
async def test_before_level_14_no_key_is_deleted_on_a_guess(world):
    with supporting(13):
        await world.join(1)
        clerk = await retaining(world)
    for key in "ac":
        await clerk.put(key, "1", ttl=5)
    since = await now(world)
    await clerk.incr("a")
    await clerk.put("c", "1", ttl=100)
    until = await now(world)
    await clerk.expire("a", None)
    await request_level(await world.leader(1), 14)
    with pytest.raises(UndoConflict, match=r"1 key \('a'\) lost a TTL"):
        await clerk.undo("", since=since)
    await asyncio.sleep(10)
    result = await clerk.undo("", since=since, until=until, partial=True)
    assert outcomes(result) == {"made_permanent": "a", "deleted": "c"}
    assert "before feature level 14" in result.warnings[0]

    since = await now(world)
    await clerk.expire("a", 100)
    result = await clerk.undo("", since=since)
    assert outcomes(result) == {"restored": "a"} and not result.warnings


@one_group
async def test_a_key_that_has_only_expired_in_the_period_is_not_in_the_way(world):
    clerk = await retaining(world, setting="good")
    for key in ("gone", "refilled"):
        await clerk.put(key, "old", ttl=2)
    since = await now(world)
    await clerk.put("setting", "bad")
    await asyncio.sleep(5)
    until = await now(world)
    await clerk.put("refilled", "new", ttl=100)
    assert outcomes(await clerk.undo("", since=since, until=until)) == {
        "restored": "setting",
        "expired": "gone",
    }
    assert await stored(clerk) == {"refilled": "new", "setting": "good"}
