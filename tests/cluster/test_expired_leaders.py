"""A replica to which clients cannot connect gives way, and leads again only if no other can."""

import asyncio
from contextlib import suppress
from functools import partial
from unittest import mock

import pytest

from shardkv.client import ShardKVError
from shardkv.raft.leadership.preference import CHECK_SECONDS, keep_preferred_leader
from shardkv.raft.membership.reconfigure import transfer_before_stop, transfer_leadership
from shardkv.raft.protocol.space import Space
from tests.cluster.expired_certificates import REPORT_SECONDS, expire
from tests.helpers.waiting import eventually
from tests.sim.faults.slow_parts import hung_read, slow_syncs
from tests.sim.nodes.node_world import with_nodes
from tests.sim.processes import CONTROLLER
from tests.sim.world import in_world

with_certificates = in_world(groups=[1], certificates=True)


async def replicas_of(world, gid=1):
    """The leader, followed by the others in the order in which it would choose them."""
    leader = await world.leader(gid)
    return leader, *(process for process in world.of(gid) if process is not leader)


async def write_forever(clerk):
    while True:
        with suppress(ShardKVError):
            await clerk.put(b"key", b"value")
        await asyncio.sleep(0.2)


async def assert_stays(leader, seconds=10.0):
    term = leader.raft.term
    await asyncio.sleep(seconds)
    assert leader.raft.is_leader and leader.raft.term == term


@pytest.mark.costly
@with_certificates
async def test_new_clients_work_after_the_certificates_of_the_leaders_have_expired(world):
    leaders = [await world.leader(CONTROLLER), await world.leader(1)]
    for leader in leaders:
        world.network.expire(leader.address, in_seconds=8)
    await asyncio.sleep(7.9)
    assert all(leader.raft.is_leader for leader in leaders), "a renewal may still come"
    await asyncio.sleep(0.2)
    await world.clerk(timeout=2).put(b"key", b"value")
    await assert_stays(await world.leader(1))


@with_certificates
async def test_the_successor_is_the_only_replica_with_a_valid_certificate(world):
    leader, expired, valid = await replicas_of(world)
    term = leader.raft.term
    await expire(world, expired)
    await expire(world, leader)
    assert valid.raft.is_leader and valid.raft.term == term + 1


@pytest.mark.costly
@with_certificates
async def test_the_leader_stays_if_all_certificates_expire_within_seconds(world):
    clerk = world.clerk(timeout=1)
    await clerk.put(b"key", b"before")
    leader, *others = await replicas_of(world)
    world.network.expire(leader.address, in_seconds=6)
    for other in others:
        world.network.expire(other.address, in_seconds=8)
    await assert_stays(leader, 20)
    await clerk.put(b"key", b"after")
    world.network.renew(others[1].address)
    await eventually(lambda: others[1].raft.is_leader, REPORT_SECONDS)


@with_certificates
async def test_an_expired_certificate_is_worse_than_a_disk_that_is_low_on_space(world):
    leader, expired, low = await replicas_of(world)
    world.set_space(low, Space.LOW)
    await expire(world, expired)
    await expire(world, leader)
    await assert_stays(low)
    await world.clerk(timeout=2).put(b"key", b"value")


@pytest.mark.costly
@with_certificates
async def test_writes_go_on_if_the_only_valid_replica_cannot_take_over(world):
    clerk = world.clerk(timeout=0.2)
    leader, expired, full = await replicas_of(world)
    world.set_space(full, Space.FULL)
    await expire(world, expired)
    await clerk.put(b"key", b"value")
    await expire(world, leader)
    for _ in range(20):
        await clerk.put(b"key", b"value")
        await asyncio.sleep(0.2)
    world.set_space(full, Space.ENOUGH)
    await eventually(lambda: full.raft.is_leader, 3)


@pytest.mark.costly
@with_certificates
async def test_a_replica_with_a_valid_certificate_wins_the_election(world):
    for dies_silently in (False, True) * 2:
        leader, valid, expired = await replicas_of(world)
        term = leader.raft.term
        await expire(world, expired)
        if dies_silently:
            world.network.isolate(leader.address, world.processes)
        world.kill(leader)
        assert await world.leader(1) is valid and valid.raft.term == term + 1
        world.network.heal()
        world.network.renew(expired.address)
        await world.start(leader)
        await asyncio.sleep(REPORT_SECONDS)


@with_certificates
async def test_an_expired_replica_wins_if_no_other_can_and_then_gives_way(world):
    leader, lagging, expired = await replicas_of(world)
    await expire(world, expired)
    world.network.isolate(lagging.address, [leader.address])
    await world.clerk().put(b"key", b"value")
    world.kill(leader)
    await world.clerk(timeout=4).append(b"key", b"s")
    assert await world.clerk().get(b"key") == b"values"
    assert lagging.raft.is_leader


@pytest.mark.costly
@with_certificates
async def test_the_preferred_leader_returns_only_after_its_renewal(world):
    leader, preferred, _ = await replicas_of(world)
    await expire(world, preferred)
    leader.raft.node.spawn(keep_preferred_leader(leader.raft, preferred.replica))
    await assert_stays(leader, 4 * CHECK_SECONDS)
    world.network.renew(preferred.address)
    await eventually(lambda: preferred.raft.is_leader, 4 * CHECK_SECONDS)


@with_certificates
async def test_a_requested_transfer_avoids_an_expired_replica(world):
    leader, expired, valid = await replicas_of(world)
    await expire(world, expired)
    with pytest.raises(ValueError, match=f"cannot connect to replica {expired.replica}.*renew"):
        transfer_leadership(leader.raft, expired.replica)
    transfer_leadership(leader.raft, 0)
    await eventually(lambda: valid.raft.is_leader, 0.2)


@pytest.mark.costly
@pytest.mark.parametrize("dies_silently", [False, True])
@with_certificates
async def test_a_leader_that_stops_falls_back_on_an_expired_replica(world, *, dies_silently):
    leader, expired, dead = await replicas_of(world)
    await expire(world, expired)
    if dies_silently:
        world.network.isolate(dead.address, world.processes)
    world.kill(dead)
    await asyncio.sleep(4 if dies_silently else 0.01)
    await transfer_before_stop(leader.raft, 0.5)
    await eventually(lambda: expired.raft.is_leader, 0.2)


@with_certificates
async def test_a_replica_logs_its_expiry_and_its_renewal_once(world):
    process = world.of(1)[0]
    with mock.patch("shardkv.raft.leadership.certificate_monitor.log") as log:
        await expire(world, process)
        world.network.renew(process.address)
        await asyncio.sleep(2)
    assert [name for name, *_ in log.method_calls] == ["warning", "info"]


@with_certificates
async def test_a_leader_whose_disk_hangs_gives_way_to_the_valid_replica(world):
    leader, expired, valid = await replicas_of(world)
    term = leader.raft.term
    await expire(world, expired)
    leader.disk.faults.hang = True
    await world.clerk(timeout=5).put(b"key", b"value")
    assert valid.raft.is_leader and valid.raft.term == term + 1
    leader.disk.faults.hang = False


@pytest.mark.costly
@with_certificates
async def test_an_expired_replica_replaces_a_hung_leader_if_no_other_can(world):
    leader, *others = await replicas_of(world)
    await expire(world, *others)
    leader.disk.faults.hang = True
    leader.raft.node.spawn(write_forever(world.clerk()))
    await eventually(lambda: any(each.raft.is_leader for each in others), 5)
    await assert_stays(await world.leader(1))
    leader.disk.faults.hang = False
    await eventually(lambda: leader.raft.is_leader, 5)


@pytest.mark.costly
@pytest.mark.parametrize("fault", [hung_read, partial(slow_syncs, 2)], ids=["a hung read", "syncs of 2 s"])
@with_certificates
async def test_the_leadership_does_not_return_to_a_hung_replica_that_still_stores_entries(world, *, fault):
    leader, *others = await replicas_of(world)
    await expire(world, *others)
    hang = asyncio.create_task(fault(world, leader))
    leader.raft.node.spawn(write_forever(world.clerk()))
    await eventually(lambda: any(each.raft.is_leader for each in others), 5)
    await assert_stays(await world.leader(1))
    hang.cancel()
    await eventually(lambda: leader.raft.is_leader, 5)


@pytest.mark.costly
@pytest.mark.parametrize("expired_count", [1, 2])
@with_certificates
async def test_a_slow_leader_gives_way_only_to_a_valid_replica(world, *, expired_count):
    leader, *others = await replicas_of(world)
    term = leader.raft.term
    await expire(world, *others[:expired_count])
    leader.raft.node.spawn(slow_syncs(0.3, world, leader))
    leader.raft.node.spawn(write_forever(world.clerk()))
    await asyncio.sleep(10)
    expected = (others[1], term + 1) if expired_count == 1 else (leader, term)
    assert (await world.leader(1), leader.raft.term) == expected


@pytest.mark.costly
@with_nodes(slots=(3, 3, 3), certificates=True)
async def test_the_planner_gives_an_expired_node_leaderships_only_after_its_renewal(world):
    node = world.node_of(await world.leader(CONTROLLER))
    replicas = list(node.children.values())
    await expire(world, node, *replicas)
    await asyncio.sleep(5)
    version = world.table.version
    await asyncio.sleep(10)
    assert not any(each.raft.is_leader for each in replicas)
    assert world.table.version == version, "the planner keeps trying"
    for each in (node, *replicas):
        world.network.renew(each.address)
    await eventually(lambda: any(each.raft.is_leader for each in replicas), 20)
