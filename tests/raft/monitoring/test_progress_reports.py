"""What the status and the health check report about a replica that is silent, damaged or being repaired."""

import asyncio

import pytest

from shardkv.raft.catch_up.snapshot import FIRST_CHUNK_BYTES
from shardkv.raft.errors import CorruptState
from shardkv.raft.machine import STATE_FILE
from shardkv.raft.membership.reconfigure import reconfigure
from shardkv.raft.monitoring.health import Replication, check_health
from shardkv.raft.monitoring.status import corruption_status, raft_status
from tests.raft.integrity.repairs import fill, history_of
from tests.sim.environment.disk import last_batch
from tests.sim.raft.group import RaftWorld, in_world


@in_world(3)
async def test_a_follower_is_listed_as_silent_from_an_election_timeout_until_its_next_reply(world) -> None:
    leader = world.replicas[await world.propose("first")]
    silent = next(node for node in world.ids if node != leader.id)
    world.isolate(silent)
    await asyncio.sleep(0.3)
    assert raft_status(leader).silent_followers == []
    await world.until(lambda: raft_status(leader).silent_followers == [silent], timeout=3.0)
    world.network.heal()
    await world.propose("second")
    await world.converge()
    assert raft_status(leader).silent_followers == [] and not raft_status(leader).forgot


@pytest.mark.costly
@in_world(3, compact_bytes=100)
async def test_both_ends_report_the_progress_of_a_repair(world: RaftWorld) -> None:
    leader = world.replicas[await world.propose("x" * 100_000)]
    victim, other = (node for node in world.ids if node != leader.id)
    await fill(world, 20)
    await world.crash([victim])
    world.disks[victim].flip(STATE_FILE, 100)
    world.network.narrow([f"n{node}" for node in world.ids], 20_000)
    await world.start([victim])
    damage = raft_status(world.replicas[victim]).damage
    assert damage.state_lost and not damage.alone and damage.percent is None

    await world.until(lambda: corruption_status(world.replicas[victim]).percent)
    damage, followers = raft_status(world.replicas[victim]).damage, (await check_health(leader)).followers
    assert damage.leader == damage.repairing_from == leader.id and damage.percent == 65
    bytes_left = raft_status(leader).catching_up[str(victim)].snapshot_bytes - FIRST_CHUNK_BYTES
    assert followers[other] == Replication(leader.core.log.last_index, None, 0)
    assert followers[victim].match_index == 0 and followers[victim].snapshot_bytes_left == bytes_left

    await world.until(lambda: not world.core(victim).state_lost)
    damage = raft_status(world.replicas[victim]).damage
    assert damage.repaired == 1 and not damage.state_lost and damage.percent is None


@in_world(3, compact_bytes=100)
async def test_the_report_of_a_repair_says_why_the_snapshot_is_rejected(world: RaftWorld) -> None:
    await fill(world, 20)
    victim = next(node for node in world.ids if node != world.leaders_now()[0])
    await world.crash([victim])
    world.disks[victim].flip(STATE_FILE, 100)
    await world.start([victim])

    def reject(meta):
        raise ValueError("its format is too new")

    world.replicas[victim].node.snapshots.receiver._open_sink = reject
    await asyncio.sleep(1.0)
    assert raft_status(world.replicas[victim]).damage.refused == "its format is too new"


@in_world(1)
async def test_a_damaged_replica_counts_as_alone_only_until_its_group_has_grown(world: RaftWorld) -> None:
    replica = world.replicas[await world.leader()]
    await history_of(world, 1).record_found(CorruptState(STATE_FILE, "a test"), 1000)
    assert raft_status(replica).damage.alone
    await world.add(2)
    await reconfigure(replica, {1: "n1", 2: "n2"})
    assert not raft_status(replica).damage.alone


@in_world(1, process_death=1.0)
async def test_the_status_shows_a_torn_write_that_was_cut_at_startup(world: RaftWorld) -> None:
    await world.propose("torn")
    assert raft_status(world.replicas[1]).log_cut is None
    await world.crash([1])
    disk = world.disks[1]
    newest = max(name for name in disk.files if name.startswith("wal-"))
    disk.flip(newest, last_batch(disk.files[newest]) + 1)
    await world.start([1])
    report = raft_status(world.replicas[1])
    assert report.log_cut.bytes > 0 and 0 < report.log_cut.at_ms <= report.wall_ms
