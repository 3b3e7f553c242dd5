"""Tests corruption of a replica's state machine: the replica stops, names the file, and is repaired by its
peers.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from random import Random

import pytest

from shardkv.raft.catch_up.snapshot import SnapshotSource
from shardkv.raft.errors import CorruptState, NotLeader, StorageError
from shardkv.raft.integrity.corruption import CORRUPTION_FILE, SUSPECT_DISK_EVENTS, CorruptionHistory
from shardkv.raft.machine import QUARANTINED_STATE_FILE, STATE_FILE
from shardkv.raft.membership.reconfigure import reconfigure
from shardkv.raft.monitoring.status import corruption_status
from shardkv.raft.protocol.membership import Membership
from shardkv_ops.observe.diagnosing.diagnosis import notes, problems
from tests.helpers.cases import cases
from tests.raft.integrity.repairs import fill, history_of
from tests.sim import loop
from tests.sim.environment.disk import SimDirectory, SimDisk
from tests.sim.environment.network import NetworkFaults
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.raft.group import RaftWorld, in_world
from tests.sim.world import World
from tests.sim.world import in_world as in_cluster

THREE = Membership.of({1: "n1", 2: "n2", 3: "n3"})

# ---- A group in virtual time


def flip(disk: SimDisk, name: str = STATE_FILE, bit: int = 8 * 30) -> None:
    """Flip one bit of a file at rest."""
    data = bytearray(disk.files[name])
    data[bit // 8] ^= 1 << bit % 8
    disk.put(name, bytes(data))


@in_world(3, compact_bytes=100)
async def test_one_flipped_bit_in_the_index_of_a_state_is_repaired(world: RaftWorld) -> None:
    """The checksum must cover the header, because a wrong index can make the group lose acknowledged writes."""
    await fill(world)
    victim = next(node for node in world.ids if node != world.leaders_now()[0])
    await world.crash([victim])
    flip(world.disks[victim], bit=8 * 24 + 16)  # This adds 65,536 to the index.
    await world.start([victim])
    assert world.core(victim).state_lost
    for n in range(6):
        await world.propose(f"acknowledged-{n}")
    await world.until(lambda: not world.core(victim).state_lost)
    await world.converge()
    damage = history_of(world, victim)
    assert (damage.found, damage.repaired) == (1, 1) and damage.unrepaired is None
    assert damage.history[0].file == STATE_FILE and damage.history[0].repaired_from in world.ids
    await world.until(lambda: QUARANTINED_STATE_FILE not in world.disks[victim].files)
    await world.restart(victim)
    await world.converge()
    assert world.values(victim)[-6:] == [f"acknowledged-{n}" for n in range(6)]


@in_world(3, compact_bytes=2000, network_faults=NetworkFaults(delay=(0.00009, 0.00011)))
async def test_a_fast_group_elects_a_leader_while_a_follower_is_being_repaired(world: RaftWorld) -> None:
    """The corrupt follower cannot lead, and votes only for a replica that has all of its entries."""
    for disk in world.disks.values():
        disk.faults.sync_seconds = (0.0002, 0.0002)
    await fill(world)
    old_leader = await world.leader()
    victim, intact = (node for node in world.ids if node != old_leader)
    await world.crash([victim])
    flip(world.disks[victim])
    world.replicas[old_leader].machine.open_snapshot = asyncio.Event().wait  # The state is very large.
    await world.start([victim])
    await asyncio.sleep(1)
    for n in range(200):
        await world.propose(f"acknowledged-{n}")
    assert world.core(victim).state_lost
    await world.crash([old_leader])
    assert await world.leader() == intact


@in_world(3, compact_bytes=100)
async def test_two_of_three_without_a_state_keep_working_and_are_repaired_by_the_third(
    world: RaftWorld,
) -> None:
    await fill(world)
    whole = await world.leader()
    victims = [node for node in world.ids if node != whole]
    await world.crash(victims)
    for node in victims:
        flip(world.disks[node])
    await world.start(victims)
    assert all(world.core(node).state_lost for node in victims)
    await world.propose("their acknowledgement counts")
    await world.until(lambda: not any(world.core(node).state_lost for node in victims))
    await world.converge()
    await world.crash([whole])
    await world.propose("each of them can lead", among=victims)


@in_world(3, compact_bytes=100)
async def test_the_last_replica_with_a_state_leaves_the_group_only_after_the_repair_of_the_others(
    world: RaftWorld,
) -> None:
    await fill(world)
    whole = await world.leader()
    victims = [node for node in world.ids if node != whole]
    await world.crash(victims)
    for node in victims:
        flip(world.disks[node])
    replica = world.replicas[whole]
    may_open, open_snapshot = asyncio.Event(), replica.machine.open_snapshot

    async def open_late() -> SnapshotSource:
        await may_open.wait()
        return await open_snapshot()

    replica.machine.open_snapshot = open_late
    await world.start(victims)
    leaving = asyncio.ensure_future(reconfigure(replica, {node: f"n{node}" for node in victims}))
    await asyncio.sleep(10.0)
    may_open.set()
    with suppress(NotLeader):  # The leader transfers its leadership first.
        await leaving
    await world.until(lambda: not any(world.core(node).state_lost for node in victims))
    await world.crash([whole])
    await world.propose("the others have the whole state", among=victims)


@in_world(3, compact_bytes=100)
async def test_only_a_replica_with_a_state_leads(world: RaftWorld) -> None:
    """Two replicas are corrupt, and their leader dies. They elect no leader until the intact replica is
    back.
    """
    await fill(world)
    whole = await world.leader()
    victims = [node for node in world.ids if node != whole]
    await world.crash(world.ids)
    for node in victims:
        flip(world.disks[node])
    await world.start(victims)
    await asyncio.sleep(20.0)
    assert not world.leaders_now() and all(world.core(node).state_lost for node in victims)
    for node in victims:
        with pytest.raises(NotLeader):
            world.replicas[node].check_serving()
        with pytest.raises(NotLeader):
            await world.replicas[node].read_barrier()
    await world.restart(*victims)  # Restart them again in the middle of the repair.
    assert [history_of(world, node).found for node in victims] == [1, 1], (
        "the corruption is recorded once, not at each start"
    )
    await world.start([whole])
    assert await world.leader() == whole
    await world.converge()


@pytest.mark.costly
@in_world(3, compact_bytes=100)
async def test_a_membership_that_was_compacted_away_with_the_state_comes_back_with_it(world: RaftWorld) -> None:
    """The corrupt replica began with the members 1, 2, 3. Now they are 2, 3, 4, but its log does not show
    that.
    """
    await fill(world)
    await world.add(4)
    async with asyncio.timeout(60):
        while world.core(2).membership.voters != {2, 3, 4}:
            node = await world.leader()
            try:
                await reconfigure(world.replicas[node], {n: f"n{n}" for n in (2, 3, 4)})
            except NotLeader:
                await asyncio.sleep(0.05)
    await world.crash([1])
    for n in range(60):
        await world.propose(f"after-{n}", among=[2, 3, 4])
    await world.converge([2, 3, 4])
    await world.crash([2, 3, 4])
    flip(world.disks[2])
    await world.start([1, 2])
    await asyncio.sleep(20.0)
    assert world.core(2).state_lost and not world.leaders_now(), "1 and 2 were two of the first three"
    assert world.core(2).membership.voters == frozenset(), "it does not guess the membership"
    await world.start([3, 4])
    await world.until(lambda: not world.core(2).state_lost)
    await world.converge([2, 3, 4])
    assert world.core(2).membership.voters == {2, 3, 4}
    await world.crash([3])
    await world.propose("2 votes again", among=[2, 4])


@in_world(1, compact_bytes=100)
async def test_a_single_replica_loses_nothing_and_serves_nothing(world: RaftWorld) -> None:
    await fill(world)
    await world.crash([1])
    whole = world.disks[1].files[STATE_FILE]
    flip(world.disks[1])
    damaged = world.disks[1].files[STATE_FILE]
    for _ in range(2):
        await world.start([1])
        await asyncio.sleep(10.0)
        assert world.core(1).state_lost and not world.core(1).is_leader
        status = corruption_status(world.replicas[1])
        assert status is not None and status.alone and status.state_lost and not status.leader
        assert world.disks[1].files[QUARANTINED_STATE_FILE] == damaged, (
            "the corrupt file is kept for manual recovery"
        )
        await world.crash([1])
    world.disks[1].put(QUARANTINED_STATE_FILE, whole)


@in_world(1)
async def test_a_log_that_has_everything_repairs_its_replica_alone(world: RaftWorld) -> None:
    for n in range(20):
        await world.propose(f"{n}")
    await world.replicas[1].machine.flush()
    values = list(world.values(1))
    await world.crash([1])
    flip(world.disks[1])
    await world.start([1])
    assert not world.core(1).state_lost and world.core(1).log.base_index == 0
    await world.propose("goes on")
    assert world.values(1) == [*values, "goes on"]
    assert (history_of(world, 1).found, history_of(world, 1).repaired) == (1, 1)
    assert QUARANTINED_STATE_FILE not in world.disks[1].files


@in_world(3, compact_bytes=100)
async def test_a_state_that_ends_before_the_log_begins_is_corrupt(world: RaftWorld) -> None:
    """The file was replaced by an old copy, which is intact but outdated."""
    await fill(world)
    old = world.disks[2].files[STATE_FILE]
    await fill(world)
    await world.crash([2])
    assert world.disks[2].files[STATE_FILE] != old
    world.disks[2].put(STATE_FILE, old)
    await world.start([2])
    assert world.core(2).state_lost
    await world.converge()
    assert "the log begins after" in history_of(world, 2).history[0].why


@in_world(3, compact_bytes=100)
async def test_a_corrupt_corruption_history_counts_as_corruption(world: RaftWorld) -> None:
    await fill(world)
    await world.crash([2])
    flip(world.disks[2])
    await world.start([2])
    await world.converge()
    await world.crash([2])
    for bit in (0, 8 * 9, 8 * 60):
        flip(world.disks[2], CORRUPTION_FILE, bit)
        await world.start([2])
        assert world.core(2).state_lost, "the history may have recorded that the state was corrupt"
        await world.until(lambda: not world.core(2).state_lost)
        await world.converge()
        await world.crash([2])
    await world.start([2])


@pytest.mark.costly
@pytest.mark.parametrize("step", cases(range(1, 9), fast=4))
@in_world(3, compact_bytes=100)
async def test_a_repair_resumes_after_a_crash_at_any_step(world: RaftWorld, *, step: int) -> None:
    await fill(world)
    await world.crash([2])
    flip(world.disks[2])
    values = world.values(1)
    world.disks[2].faults.fail_at = step
    try:
        await world.start([2])
    except OSError:
        world.disks[2].crash()
        await world.start([2])
    async with asyncio.timeout(60):
        while world.core(2).state_lost or world.core(2).delivered_index < world.core(1).commit_index:
            if world.replicas[2].node.stopped:
                await world.restart(2)
            await asyncio.sleep(0.05)
    if world.replicas[2].node.stopped:
        await world.restart(2)
    await world.converge()
    assert world.values(2)[: len(values)] == values
    await world.until(
        lambda: history_of(world, 2).unrepaired is None and QUARANTINED_STATE_FILE not in world.disks[2].files
    )


@in_world(3, compact_bytes=100)
async def test_the_oldest_corrupt_file_is_quarantined_until_the_repair_is_recorded(
    world: RaftWorld,
) -> None:
    await fill(world)
    await world.crash([2])
    disk = world.disks[2]
    flip(disk)
    oldest = disk.files[STATE_FILE]
    unrepaired: list[bool] = []

    def look(names: Sequence[str]) -> None:
        if QUARANTINED_STATE_FILE in names:
            unrepaired.append(CorruptionHistory.load(disk.open()).unrepaired is not None)

    world.isolate(2)
    await world.start([2])
    await world.until(lambda: QUARANTINED_STATE_FILE in disk.files)
    await world.crash([2])
    disk.put(STATE_FILE, b"begun anew, and damaged too")
    await world.start([2])
    assert disk.files[QUARANTINED_STATE_FILE] == oldest and history_of(world, 2).found == 2
    disk.on_remove = look
    world.network.heal()
    await world.until(lambda: not world.core(2).state_lost)
    await world.until(lambda: QUARANTINED_STATE_FILE not in disk.files)
    assert unrepaired == [False], "a crash in between must not leave a corruption record without its file"
    assert all(damage.repaired_ms for damage in history_of(world, 2).history), "one snapshot repairs both"


@in_virtual_time
async def test_repeated_corruption_makes_the_disk_suspect() -> None:
    directory = SimDisk(Random(1)).open()
    for n in range(SUSPECT_DISK_EVENTS + 2):
        damage = CorruptionHistory.load(directory)
        await damage.record_found(CorruptState("f", "w"), 1_000_000 + n)
        await damage.record_quarantined()
        await damage.record_repaired(2_000_000, 2)
    damage = CorruptionHistory.load(directory)
    assert damage.status(2_000_000).suspect_disk and damage.backoff_seconds(2_000_000) > 0
    later = 2_000_000 + 2 * 60 * 60 * 1000
    assert not damage.status(later).suspect_disk and damage.backoff_seconds(later) == 0
    # Its clock was two hours ahead when it found them, and was set right since.
    right = 1_000_000 - 2 * 60 * 60 * 1000
    assert not damage.status(right).suspect_disk and damage.backoff_seconds(right) == 0


# ---- A cluster


@pytest.mark.costly
@in_cluster(groups=(1,))
async def test_a_replica_that_finds_corruption_while_running_stops_and_never_reuses_its_state(
    world: World,
) -> None:
    clerk = world.clerk()
    for n in range(40):
        await clerk.put(f"k{n}", b"v" * 40_000)
    await world.converge(60.0)
    victim = await world.leader(1)
    machine = victim.raft.machine
    before = victim.disk.files.get(STATE_FILE)
    assert before is not None and victim.raft.core.log.base_index > 0

    def damaged(*_: object) -> None:
        raise CorruptState("rocks/db-1/000007.sst", "block checksum mismatch")

    machine.engine.get = machine.engine.multi_get = damaged  # type: ignore[attr-defined]
    async with asyncio.timeout(60):
        while world.deaths == 0:  # Each clerk sticks to its own replica.
            assert await world.clerk().get("k7") == b"v" * 40_000, "another replica answers"
        while (
            victim.server is None
            or victim.raft.corruption_history is None
            or victim.raft.corruption_history.repaired == 0
        ):
            await asyncio.sleep(0.05)
    assert victim.raft.machine is not machine
    status = corruption_status(victim.raft)
    assert status is not None and status.found == 1
    assert status.history[0].file == "rocks/db-1/000007.sst"
    assert status.history[0].repaired_from in (1, 2, 3)
    await world.converge(60.0)
    world.compare_replicas()
    lines = notes(await world.overview())
    assert any("000007.sst was found corrupt" in line and "repaired from replica" in line for line in lines), (
        lines
    )
    assert not [line for line in problems(await world.overview()) if "corrupt" in line], (
        "no operator has to act"
    )


@in_cluster(groups=(1,))
async def test_a_controller_whose_state_file_is_corrupt_is_repaired(world: World) -> None:
    for n in range(10):
        shard = next(iter((await world.config()).shards()))
        await world.split(shard.id, b"\x01%04d" % n) if n % 2 == 0 else await world.merge(shard.id)
    victim = next(p for p in world.of(0) if p.raft.core.id == 2)
    await victim.raft.machine.flush()
    victim.raft.node.compact(min(victim.raft.machine.applied.index, victim.raft.core.log.durable_index))
    await asyncio.sleep(1.0)
    await world.crash(victim)
    flip(victim.disk)
    await world.start(victim)
    assert victim.raft.corruption_history is not None and victim.raft.corruption_history.found == 1
    async with asyncio.timeout(60):
        while victim.raft.core.state_lost:
            await asyncio.sleep(0.05)
    await world.converge(60.0)
    assert any("state was found corrupt" in line for line in notes(await world.overview()))


def test_corruption_of_the_new_empty_state_is_reported_by_name() -> None:
    from shardkv.raft.integrity.corruption import CorruptionHistory as Book
    from shardkv.raft.integrity.repair import open_or_repair
    from shardkv.raft.replica import ReplicaOptions

    class Broken:
        quarantined = 0

        def open(self):  # type: ignore[no-untyped-def]
            raise CorruptState("state", "does not match its checksum")

        async def quarantine(self) -> None:
            self.quarantined += 1

        async def delete_quarantined(self) -> None:
            raise AssertionError

    async def scenario() -> None:
        directory: SimDirectory = SimDisk(Random(1)).open()
        store = Broken()
        with pytest.raises(StorageError, match="the disk itself is faulty") as refused:
            await open_or_repair(
                1,
                THREE,
                directory,
                None,  # type: ignore[arg-type]  # it is not sent through
                store,
                Random(1),
                lambda: 5,
                ReplicaOptions(),
            )
        assert not isinstance(refused.value, CorruptState), "no restart would help"
        assert store.quarantined == 1 and Book.load(directory).unrepaired is not None

    loop.run(scenario())
