"""What a transaction does when its first way fails: a snapshot, an emulation across groups, or another run."""

import asyncio
from random import Random
from unittest import mock

import pytest

from shardkv.client import AsyncShardClerk
from shardkv.client.errors import Busy, DeadlineExceeded, PermissionDenied, SnapshotExpired, TransactionConflict
from shardkv.client.txn import buffer
from tests.client.one_clerk import LENIENT, against_one_group
from tests.client.one_group import OneGroup
from tests.client.txn.fencing import deny_writes, without_read_fences
from tests.gateway.grpc_world import HERE, THERE
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.world import in_world

with_two_groups = in_world(groups=(1, 2), replicas=1, controllers=1)


@mock.patch.object(buffer, "MAX_VALIDATION_ATTEMPTS", 0)  # Reads alone never validate anything.
@with_two_groups
async def test_a_snapshot_validates_a_readers_values_but_neither_versions_nor_ttls(world):
    clerk = world.clerk()
    version = await clerk.put_if(HERE, "1", 0, ttl=60)
    without_read_fences(world)
    deny_writes(world, clerk)
    assert await clerk.atomic().expect(HERE, "1").expect_absent(THERE).commit()
    assert not await clerk.atomic().expect(HERE, "2").expect_absent(THERE).commit()
    with pytest.raises(DeadlineExceeded, match="not validated"):
        await clerk.atomic().expect_version(HERE, version).expect_absent(THERE).commit(timeout=1)
    with pytest.raises(PermissionDenied):
        await clerk.atomic().expect(HERE, "1").put(HERE, "2").commit()
    with pytest.raises(DeadlineExceeded, match="not validated"):
        async with clerk.transaction(timeout=1) as tx:
            await tx.get_entry(HERE)
            await tx.get(THERE)


@mock.patch.object(buffer, "MAX_VALIDATION_ATTEMPTS", 0)
@with_two_groups
async def test_a_readers_atomic_read_takes_the_values_of_its_snapshot_instead_of_starting_again(world):
    clerk, writer = world.clerk(), world.clerk()
    without_read_fences(world)
    deny_writes(world, clerk, lambda: writer.incr(HERE))  # Each attempt to commit is too late.
    assert await clerk.read_atomic([HERE, HERE + b"2"]) == {HERE: b"1", HERE + b"2": None}


@mock.patch.object(buffer, "MAX_VALIDATION_ATTEMPTS", 0)
@with_two_groups
async def test_a_readers_atomic_read_has_a_conflict_instead_of_a_denial_if_it_gets_no_snapshot(world):
    clerk, writer = world.clerk(), world.clerk()
    without_read_fences(world)
    deny_writes(world, clerk, lambda: writer.incr(HERE))
    no_snapshot = mock.patch.object(clerk, "_take_snapshot", side_effect=Busy("too many snapshots"))
    with no_snapshot, pytest.raises(TransactionConflict, match="no snapshot"):
        await clerk.read_atomic([HERE, HERE + b"2"])


@mock.patch.object(buffer, "MAX_VALIDATION_ATTEMPTS", 0)
@with_two_groups
async def test_a_readers_commit_replaces_lost_snapshots_until_its_timeout(world):
    clerk, loop = world.clerk(), asyncio.get_running_loop()
    await clerk.put(HERE, "1")
    without_read_fences(world)
    deny_writes(world, clerk)
    validate, lost_until = clerk._validate_in_snapshot, loop.time() + 3

    async def lose_snapshot(body, deadline):
        if loop.time() >= lost_until:
            return await validate(body, deadline)
        await asyncio.sleep(0.25)
        raise SnapshotExpired("a replica has restarted")

    with mock.patch.object(clerk, "_validate_in_snapshot", lose_snapshot):
        with pytest.raises(DeadlineExceeded, match="not validated"):
            await clerk.atomic().expect(HERE, "1").expect_absent(THERE).commit(timeout=1)
        assert await clerk.atomic().expect(HERE, "1").expect_absent(THERE).commit()


@with_two_groups
async def test_execute_across_groups_checks_the_expected_values(world):
    clerk = world.clerk()
    await clerk.put(HERE, "1")
    for expected, results in (("2", None), ("1", [1])):
        atomic = clerk.atomic().expect(HERE, expected).add(THERE)
        assert (await atomic.execute(), atomic.unexpected) == (results, None if results else HERE)


@against_one_group
async def test_a_conflict_that_names_no_key_also_queues_for_a_grant(group, clerk):
    conflicts = [TransactionConflict("something has changed")]

    async def increment(tx):
        await tx.incr("k")
        if conflicts:
            raise conflicts.pop()

    with mock.patch.object(group, "call", wraps=group.call) as call:
        await clerk.transact(increment)
    assert group.value(b"k") == b"1" and "kv.reserve" in [each.args[1] for each in call.call_args_list]


@in_virtual_time
async def test_only_an_error_about_a_size_causes_a_rerun_when_the_servers_allow_more():
    group, runs = OneGroup(), []
    group.limits = LENIENT

    async def fail(tx):
        runs.append(tx)
        raise KeyError("k")

    async with AsyncShardClerk(["c:1"], dialer=group, rng=Random(1)) as clerk:
        with pytest.raises(KeyError):
            await clerk.transact(fail)
    assert len(runs) == 1


@with_two_groups
async def test_execute_across_groups_notices_a_new_version_that_comes_just_before_its_commit(world):
    clerk, other, call = world.clerk(), world.clerk(), world.network.call
    version = await other.put_if(HERE, "1", 0)

    async def rewrite_before_the_commit(source, address, method, payload, timeout):
        if method == "kv.write" and source == world.host_of(clerk).name:
            await other.put_if(HERE, "1", version)
        return await call(source, address, method, payload, timeout)

    world.network.call = rewrite_before_the_commit
    atomic = clerk.atomic().expect_version(HERE, version).add(THERE)
    assert (await atomic.execute(), atomic.unexpected, await other.get(THERE)) == (None, HERE, None)
