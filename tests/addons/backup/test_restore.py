"""Restores: one at a time, and complete or without effect, whatever is interrupted, killed or moved
meanwhile.
"""

import asyncio
from collections.abc import Awaitable, Callable
from random import Random

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.client import BeingRestored
from shardkv.server.group import GroupServer
from shardkv.shardctrler.shard_map import Shard
from shardkv.state.machine import ShardMachine
from shardkv.state.ownership import RestoreLock, State
from shardkv.wire.rpc.interface import Dialer
from shardkv_addons.backup.manifest import BackupError
from shardkv_addons.backup.restoring import cluster_writer
from shardkv_addons.backup.restoring.cluster_writer import HAS_DATA, RestoreRun, abort, locked_cluster
from tests.addons.backup.restoring import (
    KEYS,
    NAME,
    NEW,
    OLD,
    OTHER,
    everything,
    interrupted_restore,
    restore,
)
from tests.doubles.dialling import Scripted
from tests.helpers.cases import cases
from tests.sim.world import World, in_world

pytestmark = pytest.mark.costly


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(vars(cluster_writer.OPTIONS), "chunk_pairs", 10)


async def neighbours(world: World) -> list[Shard]:
    """The shards in key order. The third and the fourth belong to the same group."""
    shards = list((await world.config()).shards())
    assert shards[2].gid == shards[3].gid
    return shards


# ---- One restore at a time


@pytest.mark.parametrize("seed", cases(range(6), fast=1))
@pytest.mark.parametrize("other", [NAME, OTHER])
def test_one_of_two_concurrent_restores_wins_and_the_other_is_rejected(seed: int, other: str) -> None:
    @in_world(groups=(1, 2), controllers=1, seed=seed)
    async def scenario(world: World) -> None:
        done = await asyncio.gather(
            restore(world), restore(world, other, OLD, rate=500.0), return_exceptions=True
        )
        won = [n for n, result in enumerate(done) if not isinstance(result, BaseException)]
        assert len(won) == 1 and isinstance(done[1 - won[0]], BackupError), done
        assert await everything(world) == dict([NEW, OLD][won[0]]), (
            "the cluster has all data of the winning restore"
        )

    scenario()


@pytest.mark.parametrize("seed", cases(range(12), fast=2))
def test_an_interrupted_restore_is_replaced_and_leaves_nothing_behind(seed: int) -> None:
    @in_world(groups=(1, 2), controllers=1, seed=seed)
    async def scenario(world: World) -> None:
        await interrupted_restore(world, after=0.1 + 0.04 * seed)
        assert await fences(world), "the restore was interrupted while it was writing"
        assert await restore(world) == (300, sum(len(key) + len(value) for key, value in NEW))
        assert await everything(world) == dict(NEW)

    scenario()


async def fences(world: World) -> list[RestoreLock]:
    found = []
    for gid in (await world.config()).groups:
        machine = (await world.leader(gid)).raft.machine
        assert isinstance(machine, ShardMachine)
        found += [
            row.restore_lock for row in machine.ownership.descriptors.values() if row.restore_lock is not None
        ]
    return found


class Suspending(Scripted):
    """The dialer of a process that is paused after `calls` steps from its first lock on, until it resumes."""

    def __init__(self, dialer: Dialer, calls: int) -> None:
        super().__init__(self._wait, dialer)
        self._calls, self.go = calls, asyncio.Event()
        self._counted = 0

    async def _wait(self, address: str, method: str, payload: bytes) -> None:
        is_lock = method == "kv.restore" and pb.RestoreStep.FromString(payload).kind == pb.RestoreStep.BEGIN
        if is_lock or (self._counted and method.startswith("kv.restore")):
            self._counted += 1
        if self._counted > self._calls:
            await self.go.wait()


@pytest.mark.parametrize("calls", cases([3, 21, 37, 43, 0, 1, 5, 8, 13, 30, 34, 40, 46], fast=2))
def test_a_paused_run_changes_nothing_after_it_was_replaced(calls: int) -> None:
    @in_world(groups=(1, 2), controllers=1, seed=calls)
    async def scenario(world: World) -> None:
        suspending = Suspending(world._dialer, calls)
        late = asyncio.create_task(restore(world, OTHER, OLD, dialer=suspending))  # type: ignore[arg-type]
        await asyncio.sleep(5)
        (result,) = await asyncio.gather(restore(world), return_exceptions=True)
        # If it was paused after everything was written, it has won.
        other_won = isinstance(result, BackupError) and str(result) == HAS_DATA
        assert other_won or result == (300, sum(len(key) + len(value) for key, value in NEW))
        expected = dict(OLD if other_won else NEW)
        clerk = world.clerk()
        await clerk.delete(KEYS[0])
        await clerk.put(KEYS[2], b"newer")
        suspending.go.set()
        await asyncio.wait([late])
        if not other_won:
            assert isinstance(late.exception(), BackupError), late
        found = await everything(world)
        expected.pop(KEYS[0], None)
        assert found == {**expected, KEYS[2]: b"newer"}

    scenario()


@pytest.mark.parametrize("calls", cases(sorted(range(20, 32), key=lambda calls: calls % 3), fast=2))
def test_a_run_that_is_killed_at_any_call_is_replaced_or_ended(calls: int) -> None:
    """The numbers cover all last steps of the run, which seals and opens the shards one by one."""

    @in_world(groups=(1, 2), controllers=1, seed=calls)
    async def scenario(world: World) -> None:
        suspending = Suspending(world._dialer, calls)
        killed = asyncio.create_task(restore(world, OTHER, OLD, dialer=suspending))  # type: ignore[arg-type]
        await asyncio.sleep(5)
        killed.cancel()
        await asyncio.wait([killed])
        (result,) = await asyncio.gather(restore(world), return_exceptions=True)
        won = isinstance(result, BackupError)
        assert not won or str(result) == HAS_DATA, result
        assert await everything(world) == dict(OLD if won else NEW), (
            "the data is complete, and clients can read it"
        )

    scenario()


@in_world(groups=(1, 2), controllers=1)
async def test_a_run_has_a_higher_generation_than_all_before_it(world: World) -> None:
    left = pb.RestoreStep(kind=pb.RestoreStep.BEGIN, shard=4, run="left", name=OTHER, generation=7)
    leader = await world.leader((await world.config()).by_id[4].gid)
    await world._dialer.call(leader.address, "kv.restore", left.SerializeToString(), 5.0)
    started = RestoreRun(world.controller, world._dialer, NAME)
    await started.begin()
    found = await fences(world)
    assert {fence.run for fence in found} == {started.id} and len(found) == 4
    assert {fence.generation for fence in found if fence.heartbeat} == {8}, (
        "the lock of the first shard decides the generation"
    )


@in_world(groups=(1,), controllers=1)
async def test_a_restore_that_was_interrupted_after_its_last_write_is_ended_by_the_next_one(
    world: World,
) -> None:
    ended = RestoreRun(world.controller, world._dialer, OTHER)
    await ended.begin()
    await ended.seal()
    with pytest.raises(BackupError, match="into an empty one"):
        await restore(world)
    assert await world.clerk().cas(b"k", None, b"v"), "the cluster accepts clients again"


@in_world(groups=(1,), controllers=1)
async def test_a_cluster_that_has_data_is_rejected_and_left_open(world: World) -> None:
    clerk = world.clerk()
    await clerk.put(b"z", b"1")
    with pytest.raises(BackupError, match="into an empty one"):
        await restore(world)
    await clerk.put(b"a", b"2")
    assert await everything(world) == {b"z": b"1", b"a": b"2"}


@in_world(groups=(1, 2), controllers=1)
async def test_an_operator_aborts_an_interrupted_restore(world: World) -> None:
    assert await abort(world.controller, world._dialer) == 0
    await interrupted_restore(world, 0.3)
    at_work = asyncio.create_task(restore(world, rate=100.0))
    await asyncio.sleep(10)
    with pytest.raises(BackupError, match="is running"):
        await abort(world.controller, world._dialer)
    at_work.cancel()
    await asyncio.wait([at_work])
    assert await abort(world.controller, world._dialer) == 4
    assert await everything(world) == {}
    await world.clerk().put(b"k", b"v")


# ---- Clients and the shard map


@in_world(groups=(1, 2), controllers=1)
async def test_clients_are_rejected_until_the_restore_has_ended(world: World) -> None:
    clerk = world.clerk()
    async with locked_cluster(world.controller, world._dialer, NAME):
        for call in (
            lambda: clerk.put(b"k", b"v"),
            lambda: clerk.get(b"k"),
            lambda: clerk.append(b"k", b"v"),
            lambda: clerk.cas(b"k", None, b"v"),
            lambda: clerk.delete(b"k"),
            lambda: clerk.multi_get([b"a", b"z"]),
            lambda: everything(world),
        ):
            with pytest.raises(BeingRestored):
                await call()
    assert await clerk.get(b"k") is None
    assert await clerk.cas(b"k", None, b"v"), "no rejected write is applied later"


@pytest.mark.parametrize("seed", cases(range(4), fast=1))
def test_moves_splits_and_merges_wait_for_the_restore(seed: int) -> None:
    @in_world(groups=(1, 2), controllers=1, seed=seed)
    async def scenario(world: World) -> None:
        shards = await neighbours(world)
        task = asyncio.create_task(restore(world, rate=1000.0))
        await asyncio.sleep(0.5)
        await world.move(shards[0].id, 3 - shards[0].gid)
        await world.split(shards[1].id, shards[1].start + b"k")
        await world.merge(shards[2].id)
        assert not task.done(), "all changes arrived while the restore was writing"
        await task
        await world.settle()
        assert await everything(world) == dict(NEW)

    scenario()


@in_world(groups=(1, 2), controllers=1)
async def test_an_interrupted_restore_is_replaced_although_the_map_has_changed(world: World) -> None:
    shards = await neighbours(world)
    await interrupted_restore(world, 0.2)
    assert await fences(world)
    await world.move(shards[0].id, 3 - shards[0].gid)
    await world.split(shards[1].id, shards[1].start + b"k")
    await world.merge(shards[2].id)
    await restore(world)
    await world.settle()
    assert await everything(world) == dict(NEW)


@pytest.mark.parametrize(
    "ends_by", cases([restore, lambda world: abort(world.controller, world._dialer)], fast=1)
)
@in_world(groups=(1, 2, 3), controllers=1)
async def test_an_interrupted_restore_ends_although_a_group_has_left(
    world: World, *, ends_by: Callable[[World], Awaitable[object]]
) -> None:
    """The group keeps its locked shards until the restore ends, and the map no longer names the group."""
    await interrupted_restore(world, 0.3)
    await world.leave(2)
    await world.leave(1)  # Some shards now have to migrate from group 2 to 1 to 3.
    await asyncio.sleep(15)
    target = (await world.leader(3)).server
    assert isinstance(target, GroupServer)
    stuck = [target.leader_tasks.status(row).why for row in target.machine.ownership.in_state(State.PULLING)]
    assert stuck and all("keeps it until a restore ends" in why for why in stuck)
    await ends_by(world)
    await world.settle()
    assert await everything(world) == (dict(NEW) if ends_by is restore else {})


@in_world(groups=(1, 2), controllers=1)
async def test_a_restore_ends_although_only_a_departed_group_can_name_the_holder_of_a_shard(
    world: World,
) -> None:
    """The shards of group 2 are on their way to 1, and from there to 3. Group 3 names group 1, and that one
    names 2.
    """
    await interrupted_restore(world, 0.3)
    await world.leave(2)
    await world.join(3)
    await world.leave(1)
    await asyncio.sleep(15)
    await abort(world.controller, world._dialer)
    await world.settle()
    assert await everything(world) == {}


@pytest.mark.parametrize("seed", cases(range(6), fast=1))
def test_a_restore_survives_leader_crashes(seed: int) -> None:
    @in_world(groups=(1, 2), controllers=1, seed=seed)
    async def scenario(world: World) -> None:
        task = asyncio.create_task(restore(world, rate=400.0))
        rng = Random(seed)
        for _ in range(4):
            await asyncio.sleep(rng.uniform(0.2, 1.5))
            leader = await world.leader(rng.choice([1, 2]))
            await world.crash(leader)
            await world.restart(leader)
        assert await task == (300, sum(len(key) + len(value) for key, value in NEW))
        assert await everything(world) == dict(NEW)
        assert world.compare_replicas() is not None

    scenario()
