"""Processes that are far apart, or behind slow links: timeouts adapt to the RTT, so everything works as it does
nearby, only later.
"""

import asyncio
from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from shardkv.client import AsyncShardClerk
from shardkv.client.core.operations import TRAFFIC_BY_CONSISTENCY
from shardkv.client.core.transport.replica_selector import RTT_CHECK_SECONDS
from shardkv.raft.protocol.waits import RoundTrips
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.wire.rpc.status import fetch_status
from shardkv_addons.backup.creation.create import Backup
from shardkv_ops.observe.collecting.overview import STATUS_TIMEOUT_SECONDS
from tests.addons.backup.in_memory import InMemory
from tests.helpers.timing import seconds_of
from tests.sim.environment.network import NetworkFaults, three_sites
from tests.sim.raft.group import RaftWorld
from tests.sim.raft.group import in_world as in_group
from tests.sim.world import World, in_world

pytestmark = pytest.mark.costly


ONE_WAY = 0.3  # The one-way delay in seconds, as over a satellite link.
MBIT = 125_000  # One megabit per second, in bytes per second.


@in_world(groups=(1,), network_faults=NetworkFaults(delay=(ONE_WAY, ONE_WAY)))
async def test_a_distant_new_clerk_starts_within_a_few_round_trips(world: World) -> None:
    """A fixed timeout of one second per controller would be too short."""
    for _ in range(10):
        began = asyncio.get_running_loop().time()
        await world.clerk().put("k", "v")
        seconds = asyncio.get_running_loop().time() - began
        assert seconds < 8 * 2 * ONE_WAY, (
            "this covers fetching the map, finding the leader and replicating the write"
        )


@in_world(groups=(1,), network_faults=NetworkFaults(delay=(0, 0)))
async def test_a_new_clerk_starts_at_any_distance_that_its_timeout_allows(world: World) -> None:
    """Loading the map must not restart after a fixed time per attempt."""
    await world.clerk().put("k", "v")
    far = world.clerk(timeout=100)
    name = world.host_of(far).name
    world.network.distance = lambda source, target: 6.0 if name in (source, target) else 0.0
    assert await far.get("k") == b"v"


@in_world(groups=(1, 2), network_faults=NetworkFaults(delay=(0, 0)))
async def test_short_timeouts_are_extended_by_the_rtt(world: World) -> None:
    """A clerk that is two seconds away receives changes of the map, and `status` there reaches all
    processes.
    """
    far = world.clerk(timeout=100)
    name = world.host_of(far).name
    world.network.distance = lambda source, target: 2.0 if name in (source, target) else 0.0
    await far.put("k", "v")
    router = far._core._router
    shard, owner = router.lookup(b"k")
    await world.controller.admin(pb.AdminRequest(move=pb.MoveShard(shard=shard.id, gid=3 - owner)), 60.0)
    while router.lookup(b"k")[0].gid == owner:
        assert await far.get("k") == b"v"
    for process in (world.controllers[0], "g1-1:1"):
        method = "ctl.status" if process in world.controllers else "kv.status"
        assert await fetch_status(far._core._dialer, process, method, STATUS_TIMEOUT_SECONDS)


async def mean_seconds(clerk: AsyncShardClerk, pause: float) -> float:
    """The mean latency of puts by 64 callers, who each sleep for a while after a put."""

    async def caller(number: int) -> float:
        seconds = 0.0
        for turn in range(10):
            await asyncio.sleep(pause * ((7 * number + 3 * turn) % 8) / 8)
            seconds += await seconds_of(clerk.put(f"{number}", f"{turn}"))
        return seconds / 10

    return sum(await asyncio.gather(*map(caller, range(64)))) / 64


@in_world(groups=(1,), network_faults=NetworkFaults(delay=(0, 0)))
async def test_between_three_sites_the_latency_of_each_call_matches_the_distance(world: World) -> None:
    round_trip, max_ratio = 0.07, 1.3
    world.network.distance = three_sites(round_trip / 2)
    leader = await world.leader(1)
    for peer in leader.raft.core.role.progress.values():
        # To a leader that has seen the sites side by side, its uplink has become slow.
        peer.health.rtt = RoundTrips()
    at = leader.replica % 3
    for site, clerk in enumerate([world.clerk() for _ in range(3)]):
        # With each kind of read, the clerk discovers the leader and measures the RTTs.
        for consistency in list(TRAFFIC_BY_CONSISTENCY) * 4:
            await clerk.put("k", "v")
            await clerk.get("k", consistency=consistency)
            await asyncio.sleep(RTT_CHECK_SECONDS)
        # The leader needs one other replica to store a write or confirm a read. From another site, a near
        # replica queries the leader.
        write = round_trip if site == at else 2 * round_trip
        assert await seconds_of(clerk.put("k", "v")) < max_ratio * write
        assert await seconds_of(clerk.get("k")) < max_ratio * round_trip
        assert await seconds_of(clerk.get("k", consistency="any")) < max_ratio * round_trip
        assert await seconds_of(clerk.get("k", consistency="stale")) < 0.1 * round_trip
        assert await mean_seconds(clerk, round_trip) < max_ratio * write, (
            "no caller waits for the frame of another"
        )


@pytest.mark.parametrize("rate", [1 * MBIT, 10 * MBIT])
@pytest.mark.parametrize(
    ("way", "compact_bytes"), [("the log", 1 << 30), ("a snapshot", 1_000_000)], ids=["log", "snapshot"]
)
def test_a_replica_behind_a_slow_link_catches_up_at_the_speed_of_the_link(
    way: str, compact_bytes: int, rate: float
) -> None:
    """The leader must not resend what is still in flight, or the link's queue would grow and the replica would
    never catch up.
    """

    @in_group(3, network_faults=NetworkFaults(delay=(0.035, 0.035)), compact_bytes=compact_bytes)
    async def scenario(world: RaftWorld) -> None:
        leader = await world.leader()
        away = next(node for node in world.ids if node != leader)
        await world.crash([away])
        clock, values = (
            asyncio.get_running_loop().time,
            [f"{number}:".ljust(10_000, "x") for number in range(200)],
        )
        await asyncio.gather(*(world.replicas[leader].propose(value.encode()) for value in values))
        size = sum(map(len, values))
        for other in world.ids:
            world.network.bytes_per_second[f"n{other}", f"n{away}"] = rate
            world.network.bytes_per_second[f"n{away}", f"n{other}"] = rate
        began, term = clock(), world.core(leader).term
        await world.start([away])
        await world.converge(timeout=10 * size / rate)
        assert clock() - began < 1.5 * size / rate + 2.0, f"{way} goes over the link once"
        assert world.core(leader).term == term and world.leaders_now() == [leader]

    scenario()


def test_a_backup_reads_the_data_from_near_replicas(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each page takes one RTT, and a large group has thousands of pages."""

    async def inline(work: Callable[..., Any], *arguments: Any) -> Any:
        return work(*arguments)

    monkeypatch.setattr(asyncio, "to_thread", inline)

    @in_world(groups=(1, 2), network_faults=NetworkFaults(delay=(0, 0)))
    async def scenario(world: World) -> None:
        for process in world.processes.values():
            process.skew_ms = 0  # Otherwise the backup would wait for the slowest clock.
        await world.clerk().put("k", "v")
        world.network.distance = three_sites(0.035)
        asked = set[str]()

        async def call(address: str, method: str, payload: bytes, timeout: float) -> bytes:
            if method == "kv.view":
                asked.add(address)
            return await original(address, method, payload, timeout)

        original = world._dialer.call
        world._dialer.call = call
        seconds = await seconds_of(Backup(world.controller, world._dialer, InMemory(), Random(1)).create())
        assert asked == {"g1-3:1", "g2-3:1"}, "only the nearest replicas are read"
        # A backup takes up to twenty round trips, including one for the location's owner.
        assert seconds < 21 * 0.07, "the groups are asked at the same time"

    scenario()
