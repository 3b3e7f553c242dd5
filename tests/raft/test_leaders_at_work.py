"""A group in virtual time: leadership transfer, follower reads, slow and failing disks, and log retention."""

import asyncio
from collections.abc import Sequence

import pytest

from shardkv.raft.errors import NotLeader, RaftError, Transferring
from shardkv.raft.membership.reconfigure import reconfigure
from shardkv.raft.protocol.messages import Envelope, TimeoutNow
from tests.sim.environment.disk import DiskFaults
from tests.sim.environment.network import NetworkFaults
from tests.sim.raft.group import RaftWorld, in_world


@in_world(3)
async def test_leadership_is_transferred_to_a_caught_up_replica(world: RaftWorld) -> None:
    for n in range(5):
        await world.propose(f"{n}")
    leader = await world.leader()
    target = next(node for node in world.ids if node != leader)
    loop = asyncio.get_running_loop()
    began = loop.time()
    world.replicas[leader].node.transfer_leadership(target)
    with pytest.raises(Transferring):
        await world.replicas[leader].propose(b"refused")
    assert await world.leader([target]) == target
    assert loop.time() - began < 0.1
    assert any(isinstance(envelope.message, TimeoutNow) for envelope in world.sent_messages)
    await world.propose("on")
    with pytest.raises(ValueError, match="not a voter"):
        world.replicas[target].node.transfer_leadership(9)


@in_world(3)
async def test_a_transfer_to_a_dead_replica_is_aborted(world: RaftWorld) -> None:
    leader = await world.leader()
    target = next(node for node in world.ids if node != leader)
    await world.crash([target])
    world.replicas[leader].node.transfer_leadership(target)
    with pytest.raises(Transferring):
        await world.replicas[leader].propose(b"refused")
    await asyncio.sleep(0.05 * (world.core(leader).options.election_ticks + 2))
    await world.replicas[leader].propose(b"accepted again")
    assert world.core(leader).is_leader


@in_world(3, seed=4, network_faults=NetworkFaults(loss=0.1, long_delay=0.1))
async def test_reads_on_followers_see_all_that_was_acknowledged(world: RaftWorld) -> None:
    for n in range(30):
        await world.propose(f"{n}")
        node = world.rng.choice(world.ids)
        try:
            await world.replicas[node].read_barrier()
        except RaftError:
            continue
        assert f"{n}" in world.values(node)


@in_world(3)
async def test_a_leader_with_a_slow_disk_replicates_before_its_own_write_is_durable(world: RaftWorld) -> None:
    await world.propose("warm")
    leader = await world.leader()
    world.disks[leader].faults = DiskFaults(sync_seconds=(0.3, 0.3))
    pending = asyncio.ensure_future(world.replicas[leader].propose(b"x"))
    await asyncio.sleep(0.1)
    others = [node for node in world.ids if node != leader]
    assert all(world.core(node).log.last_index == world.core(leader).log.last_index for node in others)
    assert not pending.done()
    await pending


@in_world(3)
async def test_a_replica_whose_disk_fails_stops_and_the_others_continue(world: RaftWorld) -> None:
    await world.propose("before")
    leader = await world.leader()
    world.disks[leader].faults.failing = True
    with pytest.raises(RaftError):
        await world.replicas[leader].propose(b"doomed")
    await world.until(lambda: world.replicas[leader].node.fault is not None)
    with pytest.raises(RaftError):
        await world.replicas[leader].read_barrier()
    await world.propose("after", [node for node in world.ids if node != leader])
    world.disks[leader].faults.failing = False
    await world.restart(leader)
    await world.converge()


@pytest.mark.costly
@in_world(3, compact_bytes=100)
async def test_a_leader_retains_its_log_for_followers_only_for_a_limited_time(world: RaftWorld) -> None:
    leader = await world.leader()
    away = next(node for node in world.ids if node != leader)
    world.isolate(away)
    for n in range(200):
        await world.propose(f"{n:08}", [node for node in world.ids if node != away])
    assert world.core(leader).log.size_bytes <= 16 * 100, "a snapshot may be on its way to it"
    while world.core(leader).role.progress[away].snapshot.catching_up:
        await asyncio.sleep(0.1)
    for n in range(20):
        await world.propose(f"{n:08}", [node for node in world.ids if node != away])
    assert world.core(leader).log.size_bytes <= 8 * 100
    world.network.heal()
    await world.converge()


@in_world(3)
async def test_a_read_that_arrives_after_a_round_was_sent_waits_for_the_next(world: RaftWorld) -> None:
    """The round proves who led when it was sent. Another leader may have acknowledged a write since."""
    node = await world.propose("first")
    replica, asked, left = world.replicas[node], list[int](), 0
    read, send = replica.node.read, replica.node._transport.send

    def noted(request: int) -> None:
        asked.append(request)
        read(request)

    def sent(envelopes: Sequence[Envelope]) -> None:
        nonlocal left
        send(envelopes)
        if asked and not left:
            left = len(asked)
            later = replica.read_barrier()
            later.send(None)  # The second read begins at exactly this moment.
            later.close()

    replica.node.read, replica.node._transport.send = noted, sent  # type: ignore[method-assign]
    await asyncio.gather(replica.read_barrier(), replica.read_barrier())
    assert (left, len(asked)) == (1, 2), "the two earlier reads share one round, and the later one gets its own"


@in_world(5)
async def test_a_removed_leader_transfers_leadership_to_a_responsive_replica(world: RaftWorld) -> None:
    """The dead replica has stored as much as the others and has the lowest id, but must not be the
    transferee.
    """
    leader = await world.propose("first")
    while leader == 1:
        world.replicas[leader].node.transfer_leadership(2)
        await asyncio.sleep(0.5)
        leader = await world.leader()
    await world.converge()
    await world.crash([1])
    voters = {node: f"n{node}" for node in world.ids if node != leader}
    with pytest.raises(NotLeader):
        async with asyncio.timeout(5.0):
            await reconfigure(world.replicas[leader], voters)
    assert await world.leader([node for node in voters if node != 1]) != leader
