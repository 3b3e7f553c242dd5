"""A replica on an older copy of its directory helps to elect no leader if another replica knows better."""

import asyncio

import pytest

from shardkv.raft import transport
from shardkv.raft.errors import CorruptLog
from shardkv.raft.protocol.messages import Envelope, HeldEntry, InstallSnapshotReply, RequestVoteReply
from tests.sim.checks.durability import DurabilityChecker
from tests.sim.raft.group import RaftWorld, in_world

SPREAD_SECONDS = 4.0  # A position reaches the other replicas' disks within this time.


async def roles(world: RaftWorld) -> list[int]:
    """Return the leader, and then the followers."""
    await world.propose("first")
    await asyncio.sleep(SPREAD_SECONDS)
    leader = await world.leader()
    return [leader, *(node for node in world.ids if node != leader)]


async def write(world: RaftWorld, count: int) -> None:
    for number in range(count):
        await world.propose(f"value {number}")
    await asyncio.sleep(SPREAD_SECONDS)


def put_back(world: RaftWorld, node: int, copy) -> None:
    world.disks[node], world.promises[node] = copy, DurabilityChecker(copy)


async def assert_stops_without_an_election(world: RaftWorld, copied: int, others: list[int]) -> None:
    terms = set(world.leaders)
    await world.start([copied, *others])
    await asyncio.sleep(10)
    assert set(world.leaders) == terms
    assert isinstance(world.replicas[copied].node.fault, CorruptLog)
    assert not any(world.replicas[node].is_stopped for node in others)
    await world.crash([copied])
    with pytest.raises(CorruptLog, match="older copy"):
        await world.start([copied])


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("compact_bytes", [1 << 20, 100])
def test_the_group_waits_for_the_replica_that_has_the_last_write(seed, compact_bytes):
    @in_world(3, seed=seed, compact_bytes=compact_bytes)
    async def scenario(world: RaftWorld) -> None:
        leader, copied, lagging = await roles(world)
        copy = world.disks[copied].copy()
        await write(world, 30)
        assert (world.core(lagging).log.base_index > 0) == (compact_bytes == 100)
        await world.crash([lagging])
        await world.propose("acknowledged")
        await world.crash([leader, copied])
        await world.start([lagging])  # What it knows must also outlast a run without a leader.
        await asyncio.sleep(SPREAD_SECONDS)
        await world.crash([lagging])
        put_back(world, copied, copy)
        await assert_stops_without_an_election(world, copied, [lagging])
        await world.start([leader])
        await world.propose("last")
        await world.converge()
        assert "acknowledged" in world.values(lagging)

    scenario()


@in_world(5)
async def test_a_dead_member_does_not_hide_a_copy(world: RaftWorld) -> None:
    _, copied, dead, *lagging = await roles(world)
    await world.crash([dead])
    copy = world.disks[copied].copy()
    await write(world, 3)
    await world.crash(list(world.replicas))
    put_back(world, copied, copy)
    await assert_stops_without_an_election(world, copied, lagging)


@in_world(3, compact_bytes=100)
async def test_a_replica_that_has_caught_up_by_a_snapshot_in_an_idle_group_knows_better(
    world: RaftWorld,
) -> None:
    _, copied, lagging = await roles(world)
    await world.crash([lagging])
    copy = world.disks[copied].copy()
    await write(world, 100)
    await world.start([lagging])
    await world.converge()
    await asyncio.sleep(SPREAD_SECONDS)
    await world.crash(world.ids)
    put_back(world, copied, copy)
    await assert_stops_without_an_election(world, copied, [lagging])


@in_world(3)
async def test_uncommitted_entries_do_not_hide_what_a_copy_lacks(world: RaftWorld) -> None:
    copied, *others = await roles(world)
    world.isolate(copied)
    for _ in range(50):
        world.replicas[copied].node.propose(bytes(20))
    await asyncio.sleep(0.1)
    copy = world.disks[copied].copy()
    await world.leader(others)
    world.network.heal()
    await write(world, 1)
    await world.crash(world.ids)
    put_back(world, copied, copy)
    await assert_stops_without_an_election(world, copied, others[:1])


@in_world(3)
async def test_a_voter_with_a_shorter_log_rejects_a_copy_that_campaigns(world: RaftWorld) -> None:
    _, copied, voter = await roles(world)
    world.disks[voter].faults.hang = True
    await write(world, 2)
    copy = world.disks[copied].copy()
    await write(world, 2)
    await world.crash([node for node in world.ids if node != voter])
    put_back(world, copied, copy)
    world.sent_messages.clear()
    await world.start([copied])
    await world.until(lambda: world.replicas[copied].is_stopped)
    assert not [sent for sent in world.sent_messages if sent.message == RequestVoteReply(True, True)]


@in_world(3)
async def test_a_running_leader_brings_a_copy_up_to_date(world: RaftWorld) -> None:
    leader, copied, other = await roles(world)
    copy = world.disks[copied].copy()
    await write(world, 3)
    await world.crash([copied])
    put_back(world, copied, copy)
    await world.start([copied])
    await world.converge()
    await world.crash([leader])
    await world.propose("last", among=[copied, other])


@in_world(3)
async def test_an_idle_group_sends_and_records_nothing_further(world: RaftWorld) -> None:
    await roles(world)
    world.sent_messages.clear()
    versions = [disk.version for disk in world.disks.values()]
    await asyncio.sleep(30)
    assert not [sent for sent in world.sent_messages if isinstance(sent.message, HeldEntry)]
    assert [disk.version for disk in world.disks.values()] == versions


def test_the_previous_release_reads_a_position_as_the_reply_to_a_snapshot_that_nobody_sends():
    held = Envelope(1, 2, 5, HeldEntry(disk=(1 << 64) - 1, term=4, index=70))
    reply = Envelope(1, 2, 5, InstallSnapshotReply(0, 4, 70, done=False, stream=(1 << 64) - 1))
    batch = transport.encode_batch("c", 1, "n1", [held])
    assert batch == transport.encode_batch("c", 1, "n1", [reply])
    assert transport.decode_batch("c", 1, batch) == ("n1", [held])
