"""Simulated clusters on small disks: relief of a full group, a leave that cannot fit, and failing snapshots."""

import asyncio

import pytest

from shardkv.shardctrler.client import AdminRefused
from shardkv.wire.status import ReplicaStatus
from shardkv_ops.observe.diagnosing.capacity import describe_shortage
from shardkv_ops.observe.diagnosing.diagnosis import notes, problems
from shardkv_ops.process.cluster_wide.preflight import PreflightChecks
from tests.sim.environment.network import SimDialer
from tests.sim.workloads.console import Console
from tests.sim.world import World, in_world

MB = 1_000_000


async def fill(world: World, shard_bytes: int) -> None:
    """Write this much to each shard, and flush it."""
    clerk = world.clerk()
    for shard in (await world.config()).by_id.values():
        for n in range(4):
            await clerk.put(shard.start + b"!%d" % n, bytes(shard_bytes // 4))
    await world.converge(10)
    for process in world.processes.values():
        await process.raft.machine.flush()


def set_disks(world: World, disk_bytes: int) -> None:
    for process in world.processes.values():
        process.disk_bytes = disk_bytes


async def wait_for_line(world: World, lines, part: str) -> str:
    async with asyncio.timeout(120):
        while not (found := [line for line in lines(await world.overview()) if part in line]):
            await asyncio.sleep(0.5)
    return found[0]


@pytest.mark.costly
@in_world(groups=(1, 2), controllers=1, replicas=2, shards=4, auto="on")
async def test_a_group_is_relieved_before_the_disk_of_its_follower_is_full(world: World) -> None:
    set_disks(world, 100 * MB)
    await fill(world, 1_100_000)
    follower = next(process for process in world.of(1) if not process.raft.is_leader)
    follower.disk_bytes = 2_400_000
    async with asyncio.timeout(60):
        while sum(shard.gid == 1 for shard in (await world.config()).by_id.values()) == 2:
            await asyncio.sleep(1)
    change = (await world.controller.changes(0, 0.0, 60.0))[-1]
    assert "group 1 has used 92% of its disk space" in change.reason and len(change.moves) == 1


@in_world(groups=(1, 2, 3), controllers=1, replicas=1, shards=6)
async def test_a_leave_that_cannot_fit_needs_force(world: World) -> None:
    (controller,), (second,), (third,) = world.of(0), world.of(2), world.of(3)
    dialer = SimDialer(world.network, "guards:1")
    controller.server.host.preflight = PreflightChecks(controller.server, dialer, world.overview).check
    set_disks(world, 10 * MB)
    await fill(world, 100_000)
    second.disk_bytes = 250_000
    await asyncio.sleep(1)
    num = (await world.config()).num
    with pytest.raises(AdminRefused, match=r"replica 1 of group 2 would get about 0\.1 MB, and has 0\.0 MB"):
        await world.leave(1)
    assert (await world.config()).num == num
    await world.leave(2)
    await world.settle()
    third.disk_bytes = 250_000
    await asyncio.sleep(1)
    await world.leave(1, force=True)


def test_groups_on_one_disk_count_its_space_once() -> None:
    def on_disk(id: str) -> list[ReplicaStatus]:
        return [ReplicaStatus.parse({"free_bytes": 200, "volume": {"id": id, "reserve_bytes": 50}})]

    assert not describe_shortage({1: 100, 2: 100}, {1: on_disk("a"), 2: on_disk("b")})
    assert describe_shortage({1: 100, 2: 100}, {1: on_disk("a"), 2: on_disk("a")})
    assert describe_shortage({1: 100}, {1: on_disk("a") * 2})
    assert not describe_shortage({1: 1000}, {1: [ReplicaStatus.parse({})]}), "an older release reports no disk"


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, replicas=1, shards=1, compact_bytes=10_000)
async def test_status_says_why_a_learner_cannot_catch_up_and_member_add_waits_for_progress(world) -> None:
    await fill(world, 200_000)
    leader, learner = await world.leader(1), world.add_member(1)
    learner.disk_bytes = 100_000
    await world.start(learner)
    await world.clerk().put("flush", bytes(10_000))
    await asyncio.sleep(1)
    assert leader.raft.core.log.base_index > 0 and learner.raft.disk_space.volume
    command = "admin", "member", "add", "1", f"{learner.replica}={learner.address}"
    failed = await Console(world).type(*command, "--timeout", "40")
    assert failed.exit_code and "cannot catch up" in failed.output, failed.output
    problem = await wait_for_line(world, problems, "cannot catch up")
    assert f"{learner.address} cannot catch up: it rejects the snapshot: it has 0.2 MB" in problem

    original, verify_seconds = leader.raft.machine.open_snapshot, 80

    async def slowly():
        await asyncio.sleep(verify_seconds)
        return await original()

    leader.raft.machine.open_snapshot = slowly
    await wait_for_line(world, notes, "gets a snapshot once the leader has verified it")
    async with asyncio.timeout(600):  # Each rejected transfer looks like progress until it fails.
        failed = await Console(world).type(*command)
    assert failed.exit_code and "it rejects the snapshot: it has 0.2 MB" in failed.output, failed.output
    learner.disk_bytes, verify_seconds = 10 * MB, 200
    done = await Console(world).type(*command)
    assert done.exit_code == 0, done.output
    assert not [problem for problem in problems(await world.overview()) if "catch up" in problem]
