"""What the status and the health check report about a follower that is silent, or is being repaired."""

from __future__ import annotations

import asyncio

from shardkv.raft.health import Replication, check_health
from shardkv.raft.machine import STATE_FILE
from shardkv.raft.replica import status
from tests.sim.raft_world import RaftWorld, in_world


@in_world(3)
async def test_a_follower_is_listed_as_silent_from_an_election_timeout_until_its_next_reply(world) -> None:
    leader = world.replicas[await world.propose("first")]
    silent = next(node for node in world.ids if node != leader.id)
    world.isolate(silent)
    await asyncio.sleep(0.3)
    assert status(leader).silent_followers == []
    await world.until(lambda: status(leader).silent_followers == [silent], timeout=3.0)
    world.network.heal()
    await world.propose("second")
    await world.converge()
    assert status(leader).silent_followers == []


@in_world(3, compact_bytes=1000)
async def test_both_ends_report_the_progress_of_a_repair(world: RaftWorld) -> None:
    leader = world.replicas[await world.propose("x" * 100_000)]
    victim, other = (node for node in world.ids if node != leader.id)
    await world.until(lambda: STATE_FILE in world.disks[victim].files)
    await world.crash([victim])
    world.disks[victim].flip(STATE_FILE, 100)
    world.network.narrow([f"n{node}" for node in world.ids], 20_000)
    await world.start([victim])
    damage = status(world.replicas[victim]).damage
    assert damage.state_lost and not damage.alone and damage.percent is None

    await world.until(lambda: world.replicas[victim].corruption_status().percent)
    damage, followers = status(world.replicas[victim]).damage, (await check_health(leader)).followers
    assert damage.leader == damage.repairing_from == leader.id and damage.percent == 65
    assert followers[other] == Replication(leader.core.log.last_index, None, 0)
    assert followers[victim].match_index == 0 and 34_000 < followers[victim].snapshot_bytes_left < 35_000

    await world.until(lambda: not world.core(victim).state_lost)
    damage = status(world.replicas[victim]).damage
    assert damage.repaired == 1 and not damage.state_lost and damage.percent is None
