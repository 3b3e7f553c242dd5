"""Versions in transactions, snapshots and batches, and locks in one-shot transactions."""

import asyncio

import pytest

from shardkv import JSON, Entry, LockLost, SnapshotExpired, TransactionConflict
from shardkv.wire.kv.frames import Limits
from tests.server.feature_levels import request_level, supporting
from tests.sim.world import World, in_world

LOW, HIGH = b"\x01 low", b"\xfe high"  # These keys are in different groups.
two_groups = in_world(groups=(1, 2), replicas=1, controllers=1, shards=2)


async def version_of(reader, key) -> int | None:
    return (await reader.get_entry(key)).version


@two_groups
async def test_keys_that_were_read_at_one_instant_guard_a_later_write(world: World) -> None:
    clerk = world.clerk()
    versions = {LOW: await clerk.put_if(LOW, "1", 0), HIGH: await clerk.put_if(HIGH, "2", 0, ttl=100)}

    async def read(reader) -> dict[bytes, int | None]:
        assert await reader.get_entry("absent") is None
        return {key: await version_of(reader, key) for key in versions}

    def guarded():
        return clerk.atomic().expect_version(LOW, versions[LOW]).expect_version(HIGH, versions[HIGH])

    assert await clerk.transact(read) == versions
    async with clerk.snapshot() as snapshot:
        assert await guarded().put("result", "1").commit()
        await clerk.put(HIGH, "2")
        await clerk.put("absent", "now present")
        await world.move((await world.config()).lookup(LOW).id, (await world.config()).lookup(HIGH).gid)
        await world.settle()
        assert await read(snapshot) == versions
        assert 99 < (await snapshot.get_entry(HIGH)).ttl < 103
    assert not await guarded().put("result", "2").commit()
    with pytest.raises(SnapshotExpired):
        await snapshot.get_entry(LOW)


@two_groups
async def test_a_transaction_gives_a_version_only_with_its_own_value(world: World) -> None:
    clerk = world.clerk()
    keys = ("got", "scanned", "expired", "put", "put first", "appended", "added", "deleted")
    versions = {key: await clerk.put_if(key, "1", 0) for key in keys}
    async with clerk.transaction() as tx:
        await tx.get("got")
        await tx.scan(prefix="scanned")
        await tx.get_entries(["put", "deleted"])
        tx.expire("expired", 100)
        tx.put("put", "1")
        tx.put("put first", "1")
        tx.append("appended", "")
        tx.add("added", 0)
        tx.delete("deleted")
        entries = await tx.get_entries(keys)
    assert entries.pop("deleted") is None
    known = {key: entry.version for key, entry in entries.items() if entry.version is not None}
    assert known == {key: versions[key] for key in ("got", "scanned", "expired")}
    assert await version_of(clerk, "expired") == versions["expired"]

    for read_first in (lambda tx: tx.get("got"), lambda tx: tx.scan(prefix="got")):
        await clerk.put("got", "old")
        with pytest.raises(TransactionConflict):
            async with clerk.transaction() as tx:
                await read_first(tx)
                await clerk.put("got", "new")
                entry = await tx.get_entry("got")
        assert (entry.value, entry.version) == (b"old", None)


@two_groups
async def test_a_transaction_validates_deadlines_but_not_versions(world: World) -> None:
    clerk = world.clerk()
    await clerk.put_if("k", "1", 0)
    async with clerk.transaction() as tx:
        before = await version_of(tx, "k")
        await clerk.put("k", "1")
        assert await version_of(tx, "k") == before
        tx.put("other", "1")
    with pytest.raises(TransactionConflict):
        async with clerk.transaction() as tx:
            await tx.get_entry("k")
            await clerk.expire("k", 100)
            tx.put("other", "2")


@in_world(groups=(), replicas=1, controllers=1, shards=4)
async def test_a_snapshot_has_the_base_versions_of_its_instant(world: World) -> None:
    """Values from below level 6 have no header, so their versions are the base versions of their shards."""
    clerk, keys = world.clerk(), [bytes([first]) for first in range(1, 255, 16)]
    with supporting(5):
        await world.join(1, 2)
        await world.settle()
        for key in keys:
            await clerk.put(key, "old")
        assert await clerk.transact(version_of, keys[0]) is None
        await asyncio.sleep(5)
    async with clerk.snapshot() as before:
        for gid in (1, 2):
            await asyncio.sleep(1)
            await request_level(await world.leader(gid))
        assert await version_of(before, keys[0]) is None
    for shard in list((await world.config()).shards()):
        if shard.gid == 2:
            await world.move(shard.id, 1)
    await world.settle()
    await world.merge(list((await world.config()).shards())[1].id, force=True)
    await world.settle()
    current = [await version_of(clerk, key) for key in keys]
    assert None not in current and len(set(current)) == 2
    for first in (0, 5, 9):
        async with clerk.snapshot(keys[first]) as snapshot:
            assert [await version_of(snapshot, key) for key in keys[first:]] == current[first:]


@two_groups
async def test_the_entries_of_a_snapshot_have_exact_keys(world: World) -> None:
    clerk, longest = world.clerk(), b"a" * Limits().key_bytes
    for key in (b"a\0", longest):
        await clerk.put(key, "1")
    async with clerk.lock("a/lock"), clerk.snapshot(prefix="a") as snapshot:
        assert await snapshot.get_entry("a") is None
        assert await snapshot.get_entry(longest) == await snapshot.get_entry(b"a\0") == Entry(b"1", None)
        assert (await snapshot.get_entry("a/lock")).is_lock
        with pytest.raises(ValueError, match="outside the range"):
            await snapshot.get_entry("b")


@two_groups
async def test_a_namespace_passes_versions_on(world: World) -> None:
    users = world.clerk().namespace("users/", codec=JSON)
    async with users.batch() as batch:
        batch.put_if("ada", {"born": 1815}, 0)
    (version,) = batch.results
    async with users.snapshot() as snapshot:
        assert await snapshot.get_entry("bob") is None
        for entry in (await snapshot.get_entry("ada"), await users.transact(get_ada)):
            assert (entry.value, entry.version) == ({"born": 1815}, version)


async def get_ada(tx):
    return await tx.get_entry("ada")


@two_groups
async def test_each_conditional_put_of_a_batch_has_its_own_result(world: World) -> None:
    clerk = world.clerk()
    version = await clerk.put_if(LOW, "1", 0)
    async with clerk.batch() as batch:
        batch.put_if(LOW, "2", version, ttl=100)
        batch.put_if(LOW, "3", version)
        batch.put("plain", "1")
        batch.put_if(HIGH, "1", 0)
        for bad in (None, -1, True):
            with pytest.raises((TypeError, ValueError), match="version"):
                batch.put_if(HIGH, "2", bad)
    assert batch.results == [await version_of(clerk, LOW), None, None, await version_of(clerk, HIGH)]
    assert await clerk.get(LOW) == b"2" and await clerk.ttl(LOW) < 103


@two_groups
async def test_a_one_shot_transaction_requires_a_lock(world: World) -> None:
    clerk, numbers = world.clerk(), world.clerk().namespace(LOW)
    for key in (LOW, HIGH):  # The lock is in the key's group, and then in another.
        await (lock := clerk.lock(LOW + b" lock")).acquire()
        assert await clerk.atomic().require(lock).add(key).commit()
        assert await clerk.atomic().require(lock).add(key).execute() == [2]
        assert await numbers.atomic().require(lock).add("n").commit()
        assert not await clerk.atomic().require(lock).expect_absent(key).add(key).commit()
        assert await clerk.atomic().require(lock).expect_absent(key).add(key).execute() is None
        await clerk.delete(LOW + b" lock")
        async with clerk.lock(LOW + b" lock"):
            for atomic in (clerk.atomic, numbers.atomic):
                with pytest.raises(LockLost, match="nothing was done"):
                    await atomic().require(lock).add(key).commit()
                with pytest.raises(LockLost, match="nothing was done"):
                    await atomic().require(lock).add(key).execute()
        await lock.lost.wait()
        with pytest.raises(LockLost):
            clerk.atomic().require(lock)
        assert await clerk.get(key) == b"2"
    with pytest.raises(TypeError, match="the lock itself"):
        clerk.atomic().require("name")
