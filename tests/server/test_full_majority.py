"""A group or the controllers keep serving reads while a majority of their disks is FULL, whoever leads."""

import asyncio
from unittest import mock

import pytest

from shardkv.client.errors import DeadlineExceeded, OutcomeUnknown, OutOfSpace, Unavailable
from shardkv.raft.protocol import allowance
from shardkv.raft.protocol.space import Space
from shardkv.wire.util.tasks import cancel_and_wait
from tests.helpers.cases import cases
from tests.helpers.waiting import eventually
from tests.sim.processes import CONTROLLER
from tests.sim.world import in_world

pytestmark = pytest.mark.costly


async def fill(world, *processes):
    for process in processes:
        world.set_space(process, Space.FULL)
    await eventually(
        lambda: all(each.raft.node.disk_space.level is Space.FULL for each in processes), poll_seconds=0.01
    )


async def roles(world, gid):
    """The leader, followed by the two followers."""
    leader = await world.leader(gid)
    return leader, *(process for process in world.of(gid) if process is not leader)


async def restart_on_full_disk(world, process):
    """A starting replica accepts entries until it has measured its disk, so it is cut off until then."""
    world.network.isolate(process.address, [each.address for each in world.of(process.gid)])
    await world.restart(process)
    await fill(world, process)
    world.network.heal()


async def change_leader(world, change, leader, first, second):
    """Leave a majority FULL, of which `first` is FULL already, and force an election."""
    if change == "gives way":
        await fill(world, leader)
        await eventually(lambda: second.raft.is_leader)
    elif change == "dies":
        await fill(world, second)
        world.kill(leader)
    else:
        await fill(world, second, leader)
        for process in (first, second, leader):
            await restart_on_full_disk(world, process)


@pytest.mark.parametrize("change", cases(["dies", "gives way", "all restart"], fast=2))
@in_world(groups=(1,))
async def test_a_new_leader_serves_reads_although_a_full_follower_lacks_committed_entries(world, *, change):
    clerk = world.clerk(timeout=10)
    await clerk.put(b"lasting", b"0", ttl=1000)
    leader, first, second = await roles(world, 1)
    await fill(world, first)
    await clerk.put(b"missed", b"1")
    await eventually(lambda: second.raft.core.commit_index == leader.raft.core.commit_index)
    await change_leader(world, change, leader, first, second)
    for each in (clerk, world.clerk(timeout=10)):
        assert await each.multi_get([b"lasting", b"missed"]) == {b"lasting": b"0", b"missed": b"1"}
    with pytest.raises((OutOfSpace, OutcomeUnknown)):
        await clerk.put(b"new", b"2")


@pytest.mark.parametrize("replicas", [1, 3])
def test_an_atomic_read_of_a_full_group_and_a_changing_key_does_not_wait_for_a_snapshot(replicas):
    @in_world(shards=2, controllers=1, replicas=replicas)
    async def scenario(world):
        writer, reader = world.clerk(), world.clerk(timeout=2)
        changing, resting = b"\x01", b"\xff"
        await writer.put(resting, b"1")

        async def change_for_ever():
            while True:
                await writer.incr(changing)

        await fill(world, *world.of(2))
        writers = [asyncio.create_task(change_for_ever()) for _ in range(2)]
        assert (await reader.read_atomic([changing, resting]))[resting] == b"1"
        with pytest.raises(OutOfSpace):
            await reader.snapshot()
        await cancel_and_wait(*writers)

    scenario()


@in_world(groups=(1,), controllers=1)
async def test_a_snapshot_is_taken_while_a_full_leader_gives_way(world):
    clerk = world.clerk()
    await clerk.put(b"key", b"1")
    await world.wait_for_levels()
    leader = await world.leader(1)
    world.set_space(leader, Space.FULL)
    leader.raft.node.disk_space.update(Space.FULL, 0)  # The replica would notice it only at its next poll.
    async with await clerk.snapshot() as snapshot:
        assert await snapshot.get(b"key") == b"1"


@pytest.mark.parametrize("change", cases(["gives way", "dies", "all restart"], fast=1))
@in_world(groups=(1,))
async def test_new_clerks_get_the_map_from_a_new_leader_of_the_controllers(world, *, change):
    await world.clerk().put(b"key", b"1")
    leader, first, second = await roles(world, CONTROLLER)
    await fill(world, first)
    await change_leader(world, change, leader, first, second)
    assert await world.clerk(timeout=10).get(b"key") == b"1"


@pytest.mark.parametrize("fits", [True, False])
def test_an_uncommitted_tail_is_stored_only_within_the_limit(fits, monkeypatch):
    monkeypatch.setattr(allowance, "MIN_ALLOWANCE_BYTES", 2000 if fits else 500)

    @in_world(groups=(1,))
    async def scenario(world):
        clerk = world.clerk(timeout=10)
        await clerk.put(b"key", b"1")
        leader, first, second = await roles(world, 1)
        # The write is accepted, because the leader gets no report of the full disks in time.
        world.network.isolate(leader.address, [first.address, second.address])
        committed = leader.raft.core.commit_index
        writing = asyncio.create_task(world.clerk(timeout=0.3).put(b"tail", bytes(1000)))
        await eventually(lambda: leader.raft.core.log.durable_index > committed, poll_seconds=0.001)
        world.kill(second)
        await fill(world, first)
        await asyncio.gather(writing, return_exceptions=True)
        await world.restart(leader)
        world.network.heal()
        if not fits:
            with pytest.raises((DeadlineExceeded, Unavailable)):
                await clerk.get(b"key")
            assert first.raft.core.log.last_index == committed
            world.set_space(first, Space.LOW)
        assert await clerk.multi_get([b"key", b"tail"]) == {b"key": b"1", b"tail": bytes(1000)}

    scenario()


@mock.patch.object(allowance, "MIN_ALLOWANCE_BYTES", 1 << 30)
@in_world(groups=(1,), compact_bytes=1 << 30)
async def test_a_full_follower_that_no_leader_needs_does_not_catch_up(world):
    clerk = world.clerk()
    await clerk.put(b"key", b"1")
    leader, full, other = await roles(world, 1)
    await fill(world, full)
    stored_bytes = full.raft.core.log.size_bytes
    for number in range(4):
        await clerk.put(b"%d" % number, bytes(600_000))
    leader.raft.node.transfer_leadership(other.replica)
    await eventually(lambda: other.raft.is_leader)
    await clerk.put(b"key", b"2")
    await asyncio.sleep(3)
    # One append may arrive before the leader has committed its first entry.
    assert full.raft.core.log.size_bytes <= stored_bytes + full.raft.core.options.max_append_bytes
