"""A leader's lease ends when it tells a successor to campaign, because that election ignores lease promises."""

import asyncio
import contextlib

import pytest

from shardkv.raft.errors import RaftError
from shardkv.raft.protocol.messages import TimeoutNow
from shardkv.raft.protocol.ready import Options
from shardkv.wire.util.tasks import cancel_and_wait
from tests.sim.loop import world_time
from tests.sim.raft.group import RaftWorld, in_world

LEASE_SECONDS = 0.5


def cut_off_at_timeout_now(world: RaftWorld, leader: int) -> asyncio.Event:
    """Let nothing reach the leader once it has sent TimeoutNow, so that it never sees the new term."""
    sent = asyncio.Event()
    check = world.network.on_messages

    def on_messages(source, target, envelopes):
        check(source, target, envelopes)
        if any(isinstance(envelope.message, TimeoutNow) for envelope in envelopes):
            world.network.blocked_links |= {(f"n{node}", f"n{leader}") for node in world.ids}
            sent.set()

    world.network.on_messages = on_messages
    return sent


async def keep_writing(world: RaftWorld, leader: int) -> None:
    with contextlib.suppress(RaftError):
        while True:
            await world.replicas[leader].propose(b"old")
            await asyncio.sleep(0.1)


@pytest.mark.parametrize("cause", ["slow syncs", "hung disk", "transfer"])
def test_a_leader_that_hands_over_serves_no_stale_read_under_its_lease(cause):
    async def scenario(world: RaftWorld) -> None:
        old = await world.propose("first")
        others = [node for node in world.ids if node != old]
        await asyncio.sleep(1)
        await assert_reads_need_no_messages(world, old)
        handed_over = cut_off_at_timeout_now(world, old)
        writer = asyncio.create_task(keep_writing(world, old))
        if cause == "slow syncs":
            world.disks[old].faults.sync_seconds = (0.5, 0.5)
        elif cause == "hung disk":
            world.disks[old].faults.hang = True
        else:
            world.core(old).transfer_leadership(others[0])
        await asyncio.wait_for(handed_over.wait(), 30)
        handed_over_at = world_time()
        await world.propose("new", others)
        assert world_time() - handed_over_at < LEASE_SECONDS / 2, "the old lease would still be valid"

        # A stale read has its index at once, even if the slow disk then delays its reply.
        read = asyncio.create_task(world.replicas[old].read_barrier())
        await asyncio.sleep(0.01)
        world.disks[old].faults.hang = False
        with contextlib.suppress(RaftError, TimeoutError):
            await asyncio.wait_for(read, 5)
            raise AssertionError(f"the old leader has served a read from {world.values(old)}")
        await cancel_and_wait(writer)

    in_world(3, core=Options(lease_seconds=LEASE_SECONDS))(scenario)()


async def assert_reads_need_no_messages(world: RaftWorld, leader: int) -> None:
    """Check that the leader holds a lease, without which the test would show nothing."""
    began = world_time()
    await world.replicas[leader].read_barrier()
    assert world_time() - began < world.network.faults.delay[0]
