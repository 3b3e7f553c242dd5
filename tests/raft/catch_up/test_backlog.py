"""Large states with scaled-down limits: followers catch up from the leader's disk, and memory stays bounded."""

import asyncio
from itertools import count
from unittest import mock

import pytest

from shardkv.raft.catch_up import backlog
from shardkv.raft.compaction import LAGGING_RETENTION_FACTOR, SNAPSHOT_RETENTION_FACTOR
from shardkv.raft.membership.reconfigure import reconfigure
from shardkv.raft.monitoring.disk_monitor import monitor_disk_space
from shardkv.raft.monitoring.status import raft_status
from shardkv.raft.node import Node
from shardkv.raft.protocol.ready import DriverHealth, Options
from tests.helpers.cases import cases
from tests.sim.environment.network import NetworkFaults
from tests.sim.raft.group import RaftWorld, in_world
from tests.sim.soaks import raft_soak

pytestmark = pytest.mark.costly


UNIT = 1000  # The bytes of log after which the state is flushed.
SOAK_SEEDS = 3
SMALL_STATE_LIMIT = SNAPSHOT_RETENTION_FACTOR * UNIT


class Scene:
    """A group whose state counts as `state_bytes` large, and whose snapshots wait for `arrives`."""

    def __init__(self, world: RaftWorld) -> None:
        self.world, self.snapshots, self.arrives, self._numbers = world, 0, asyncio.Event(), count()
        self.max_log_bytes = 0

    async def start(self, state_bytes: int) -> Scene:
        self.leader = self.world.replicas[await self.world.leader()]
        self.leader.backlog._state_bytes = lambda: state_bytes
        original = self.leader.machine.open_snapshot

        async def slowly():
            source = await original()
            self.snapshots += 1
            await self.arrives.wait()
            return source

        self.leader.machine.open_snapshot = slowly
        await self.write(3 * UNIT)
        await self.world.converge()
        return self

    async def write(self, size: int) -> None:
        for _ in range(size // 200):
            await self.leader.propose(f"{next(self._numbers):0184}".encode())
            self.max_log_bytes = max(self.max_log_bytes, self.leader.core.log.size_bytes)
            await asyncio.sleep(0.01)

    async def add_replica(self) -> asyncio.Task[None]:
        await self.world.add(4)
        adding = asyncio.create_task(reconfigure(self.leader, {node: f"n{node}" for node in self.world.ids}))
        await self.world.until(lambda: self.snapshots)
        return adding

    async def stop_follower(self) -> int:
        node = next(node for node in self.world.ids if node != self.leader.id)
        await self.world.crash([node])
        return node

    def files(self, node: int = 0) -> list[str]:
        names = self.world.disks[node or self.leader.id].names
        return sorted(name for name in names if name.startswith(backlog.PREFIX))

    async def finish(self) -> None:
        self.arrives.set()
        await self.world.converge()
        await self.world.until(lambda: not any(self.files(node) for node in self.world.ids))
        await self.world.until(lambda: not raft_status(self.leader).catching_up)


@pytest.mark.parametrize(
    "faults", cases([None, NetworkFaults(loss=0.05, repeat=0.05)], fast=1), ids=["reliable", "lossy"]
)
def test_one_snapshot_is_enough_although_clients_write_more_than_memory_holds(faults) -> None:
    @in_world(3, compact_bytes=UNIT, network_faults=faults, core=Options(max_append_bytes=500))
    async def scenario(world: RaftWorld) -> None:
        scene = await Scene(world).start(state_bytes=100 * UNIT)
        adding = await scene.add_replica()
        await scene.write(3 * SMALL_STATE_LIMIT)
        assert scene.leader.backlog.size_bytes > 2 * SMALL_STATE_LIMIT
        assert raft_status(scene.leader).catching_up["4"].reason == ""
        scene.arrives.set()
        while not adding.done():
            await scene.write(UNIT)
        await scene.finish()
        assert scene.snapshots == 1 and scene.max_log_bytes < (LAGGING_RETENTION_FACTOR + 2) * UNIT

    scenario()


@in_world(3, compact_bytes=UNIT)
async def test_a_replica_that_restarts_while_it_reads_the_backlog_needs_no_second_snapshot(world) -> None:
    scene = await Scene(world).start(state_bytes=40 * UNIT)
    adding = await scene.add_replica()
    await scene.write(2 * SMALL_STATE_LIMIT)
    scene.arrives.set()
    await world.until(lambda: world.core(4).commit_index > 30)
    assert world.core(4).log.last_index < scene.leader.core.log.base_index
    await world.crash([4])
    await scene.write(SMALL_STATE_LIMIT)
    await world.start([4])
    await adding
    await scene.finish()
    assert scene.snapshots == 1


@pytest.mark.parametrize(("state_units", "snapshots"), [(100, 0), (20, 1)])
@in_world(3, compact_bytes=UNIT)
async def test_a_stopped_follower_gets_a_snapshot_only_if_that_is_cheaper(
    world: RaftWorld, *, state_units: int, snapshots: int
) -> None:
    scene = await Scene(world).start(state_units * UNIT)
    stopped = await scene.stop_follower()
    await scene.write(15 * UNIT)
    assert bool(scene.files()) != bool(snapshots)
    await world.start([stopped])
    await scene.finish()
    assert scene.snapshots == snapshots


@in_world(3, compact_bytes=UNIT)
async def test_a_new_leader_retains_entries_for_a_follower_that_it_has_never_reached(world) -> None:
    old = await world.leader()
    for _ in range(20):
        await world.propose("x" * 200 + str(_))
    await world.converge()
    await world.crash([old])
    scene = await Scene(world).start(state_bytes=100 * UNIT)
    await scene.write(10 * UNIT)
    await world.start([old])
    await scene.finish()
    assert scene.snapshots == 0


@pytest.mark.parametrize(
    ("state_units", "spare_units", "reason"),
    cases(
        [(10, 1000, "clients write faster than it receives"), (1000, 10, "the leader's disk has no space")],
        fast=1,
    ),
)
@in_world(3, compact_bytes=UNIT)
async def test_the_backlog_is_bounded_and_the_status_says_by_what(
    world: RaftWorld, *, state_units, spare_units, reason
) -> None:
    scene = await Scene(world).start(state_units * UNIT)

    async def free() -> int:
        return (5 + spare_units) * UNIT - scene.leader.backlog.size_bytes

    watching = asyncio.create_task(monitor_disk_space(scene.leader, free, 5 * UNIT))
    adding = await scene.add_replica()
    for _ in range(30):
        await scene.write(UNIT)
        assert scene.leader.backlog.size_bytes <= min(2 * state_units, spare_units) * UNIT
    assert reason in raft_status(scene.leader).catching_up["4"].reason and not scene.files()
    scene.arrives.set()
    await adding
    await scene.finish()
    watching.cancel()
    assert scene.snapshots == 2


@pytest.mark.parametrize("fault", ["flipped bit", "bad sector", "deleted", "restart", "transfer"])
@in_world(3, compact_bytes=UNIT)
async def test_a_lost_backlog_costs_only_a_snapshot(world: RaftWorld, *, fault: str) -> None:
    scene = await Scene(world).start(state_bytes=100 * UNIT)
    stopped, leader = await scene.stop_follower(), scene.leader
    await scene.write(10 * UNIT)
    name = scene.files()[3]
    if fault == "flipped bit":
        world.disks[leader.id].flip(name, 100)
    elif fault == "bad sector":
        world.disks[leader.id].add_bad_sector(name)
    elif fault == "deleted":  # An operator who needs space may well do this.
        del world.disks[leader.id]._names[name]
    elif fault == "restart":
        await world.restart(leader.id)
    else:
        leader.node.transfer_leadership(next(n for n in world.ids if n not in (leader.id, stopped)))
    await world.start([stopped])
    await scene.finish()
    assert not any(replica.node.fault for replica in world.replicas.values())


@in_world(
    3, compact_bytes=UNIT, core=Options(max_unapplied_bytes=2 * UNIT, max_append_bytes=500, window_bytes=UNIT)
)
async def test_a_follower_that_applies_slowly_does_not_collect_the_backlog_in_memory(world) -> None:
    scene = await Scene(world).start(state_bytes=1000 * UNIT)
    stopped = await scene.stop_follower()
    await scene.write(30 * UNIT)
    await world.start([stopped])
    core = world.core(stopped)
    core.report_health(DriverHealth(apply_is_paused=True))
    await asyncio.sleep(5)
    assert 2 * UNIT < core.log.size_bytes < 6 * UNIT
    core.report_health(DriverHealth(apply_is_paused=False))
    await scene.finish()
    assert scene.snapshots == 0


def test_raft_stays_safe_with_a_backlog_under_random_faults(monkeypatch: pytest.MonkeyPatch) -> None:
    """The states of the soak are tiny, so let them retain as much as large ones would."""
    monkeypatch.setattr(backlog, "LAG_FACTOR", 1000)
    monkeypatch.setattr(backlog, "FILE_BYTES", 60)
    with mock.patch.object(
        Node, "supply_retained", autospec=True, side_effect=Node.supply_retained
    ) as supplied:
        for seed in range(SOAK_SEEDS):
            raft_soak.run_seed(seed)
    assert supplied.call_count > 10


async def follower_with_reader(world: RaftWorld):
    """A follower that has compacted entries which a reader lacks, and the reader's position."""
    scene = await Scene(world).start(state_bytes=0)
    follower = next(replica for replica in world.replicas.values() if replica is not scene.leader)
    follower.backlog._state_bytes = lambda: 0
    follower.backlog.leases.renew("reader", after := follower.core.log.last_index)
    await scene.write(5 * UNIT)
    assert follower.core.log.base_index > after and not scene.files()
    return scene, follower, after


@in_world(3, compact_bytes=UNIT)
async def test_a_follower_keeps_entries_for_a_reader_within_the_bound(world) -> None:
    scene, follower, after = await follower_with_reader(world)
    assert (await follower.backlog.read(after + 1))[0].index == after + 2
    assert not follower.backlog.has_lagging_reader
    await scene.write(6 * UNIT)
    assert follower.backlog.has_lagging_reader
    await scene.write(SMALL_STATE_LIMIT)
    assert not await follower.backlog.read(after) and follower.backlog.size_bytes <= SMALL_STATE_LIMIT


@pytest.mark.parametrize("fault", ["flipped bit", "snapshot"])
@in_world(3, compact_bytes=UNIT)
async def test_a_reader_never_gets_entries_from_a_backlog_with_a_gap(world: RaftWorld, *, fault: str) -> None:
    scene, follower, after = await follower_with_reader(world)
    if fault == "flipped bit":
        world.disks[follower.id].flip(scene.files(follower.id)[0], 100)
    else:
        world.network.isolate(f"n{follower.id}", [f"n{node}" for node in world.ids])
        await scene.write(30 * UNIT)
        world.network.heal()
        scene.arrives.set()
        await world.converge()
        assert scene.snapshots
    await scene.write(3 * UNIT)
    assert not await follower.backlog.read(after)
    position = follower.backlog.oldest_index
    while entries := await follower.backlog.read(position):
        assert entries[0].index == position + 1
        position = entries[-1].index
    assert after < follower.backlog.oldest_index < position == follower.core.log.base_index
