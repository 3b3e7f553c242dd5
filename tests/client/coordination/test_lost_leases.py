"""The event `lost` of locks, semaphore slots and registrations whose key another client writes."""

import asyncio

import pytest

from shardkv.client import ANY_VERSION, AsyncShardClerk, LockLost
from shardkv.wire.kv.frames import has_kind
from tests.client.one_clerk import against_one_group
from tests.client.one_group import DONE, HOLDS, MUTE, OneGroup
from tests.sim.world import World, in_world

TTL = 3
FAR_KEY = b"\xff far"  # This key is in the other group.

WRITES = {
    "put": lambda clerk, key, value: clerk.put(key, "other"),
    "put with a TTL": lambda clerk, key, value: clerk.put(key, "other", ttl=100),
    "put of the same value": lambda clerk, key, value: clerk.put(key, value),
    "put of the same value with a TTL": lambda clerk, key, value: clerk.put(key, value, ttl=100),
    "put_if": lambda clerk, key, value: clerk.put_if(key, value, ANY_VERSION),
    "cas": lambda clerk, key, value: clerk.cas(key, value, value),
    "append": lambda clerk, key, value: clerk.append(key, "!"),
    "expire": lambda clerk, key, value: clerk.expire(key, None),
    "register": lambda clerk, key, value: clerk.register(key, value).acquire(),
    "delete": lambda clerk, key, value: clerk.delete(key),
    "delete_prefix": lambda clerk, key, value: clerk.delete_prefix(key),
    "transaction": lambda clerk, key, value: clerk.atomic().put(key, value).commit(),
    "transaction with a TTL": lambda clerk, key, value: clerk.atomic().put(key, value, ttl=100).commit(),
    "two groups": lambda clerk, key, value: clerk.atomic().put(key, value).put(FAR_KEY, "").commit(),
    "two groups with a TTL": (
        lambda clerk, key, value: clerk.atomic().put(key, value, ttl=100).put(FAR_KEY, "").commit()
    ),
}


@in_world(groups=(1, 2), replicas=1, controllers=1, shards=2)
async def test_each_write_of_another_client_sets_lost(world: World) -> None:
    clerk, other = world.clerk(), world.clerk()
    await asyncio.sleep(10)  # The groups reach the level that has versions.
    holders = {}
    for name, write in WRITES.items():
        for key, holder in {
            f"lock {name}.": clerk.lock(f"lock {name}.", ttl=TTL),
            f"slot {name}/0": clerk.semaphore(f"slot {name}", 1, ttl=TTL),
            f"registration {name}.": clerk.register(f"registration {name}.", "1", ttl=TTL),
        }.items():
            await holder.acquire()
            assert not holder.lost.is_set()
            await write(other, key, await other.get(key))
            holders[key] = holder
    await asyncio.sleep(TTL / 2)
    assert [key for key, holder in holders.items() if not holder.lost.is_set()] == []
    restored = [key for key, holder in holders.items() if holder.held]
    assert restored == ["registration delete.", "registration delete_prefix."]
    for key, holder in holders.items():
        if key.startswith("registration"):
            await holder.release()
        else:
            with pytest.raises(LockLost):
                await holder.release()


@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_the_block_of_a_lost_registration_continues(world: World) -> None:
    clerk: AsyncShardClerk = world.clerk()
    async with clerk.register("api", "mine", ttl=TTL) as registration:
        await clerk.put("api", "other", ttl=10)
        await registration.lost.wait()
        assert not registration.held and await clerk.get("api") == b"other"
        await asyncio.sleep(10 + TTL)
        assert registration.held and registration.lost.is_set()
        assert await clerk.get("api") == b"mine"
    async with registration:
        assert not registration.lost.is_set()


@against_one_group
async def test_an_own_update_that_overtakes_a_renewal_is_no_loss(
    group: OneGroup, clerk: AsyncShardClerk
) -> None:
    async with clerk.register("api", "old", ttl=TTL) as registration:
        # The update replaces the token, but its replies are lost until a renewal with the old one has failed.
        def fate(frame: bytes) -> str:
            return MUTE if has_kind(frame, HOLDS) and not group.machine.locks.failed_renewals else DONE

        group.fate = fate
        await registration.update("new")
        assert group.machine.locks.failed_renewals
        assert registration.held and not registration.lost.is_set()
