"""`shardkv health --ready` in the simulator: once all nodes are ready, any one of them may stop."""

import asyncio
from contextlib import asynccontextmanager
from unittest import mock

import pytest

from shardkv.raft.protocol.space import Space
from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.wire.calls import Code, ok_reply, reject
from shardkv_ops.node import readiness
from shardkv_ops.planning.planner import RECOVERING
from tests.helpers.cases import cases
from tests.sim import loop
from tests.sim.nodes.node_world import NodeWorld, with_nodes
from tests.sim.processes import CONTROLLER
from tests.sim.soaks.node_soak import run_seed

pytestmark = pytest.mark.costly


async def reasons(world, nodes=None):
    return list(await asyncio.gather(*map(world.why_unready, nodes or world.nodes)))


async def until_ready(world, nodes=None):
    async with asyncio.timeout(30):
        while any(await reasons(world, nodes)):
            await asyncio.sleep(0.1)


async def until_unready(world, node, text):
    async with asyncio.timeout(30):
        while text not in await world.why_unready(node):
            await asyncio.sleep(0.1)


@asynccontextmanager
async def all_ready_means_whole(world):
    """Check that every group has three running voters whenever all nodes are ready. It ends when they are."""

    async def probe():
        while any(await reasons(world)):
            await asyncio.sleep(0.1)
        for gid in (CONTROLLER, *world.rules.joined):
            running = [each for each in world.of(gid) if each.server is not None]
            (leader,) = (each.raft for each in running if each.raft.is_leader)
            assert len(leader.core.membership.voters & {each.replica for each in running}) == 3

    probing = asyncio.create_task(probe())
    yield
    await asyncio.wait_for(probing, 60)


def follower_of(world, gid):
    return next(each for each in world.of(gid) if not each.raft.is_leader)


async def write(world, count):
    clerk = world.clerk()
    for number in range(count):
        await clerk.put(b"key %d" % number, b"value")


def test_founders_become_ready_only_with_their_first_group():
    async def main():
        world = NodeWorld()
        try:
            for _ in range(3):
                world.add_node()
            await until_unready(world, world.nodes[0], "shardkv init")
            await world.init()
            await until_ready(world)
            assert len(world.of(1)) == 3
        finally:
            await world.close()

    with loop.logging_disabled():
        loop.run(main(), 100.0)


@pytest.mark.parametrize("nodes", cases([3, 4], fast=1))
def test_an_emptied_node_is_ready_once_its_replicas_are_rebuilt(nodes):
    @with_nodes(slots=(1,) * nodes)
    async def scenario(world):
        await until_ready(world)
        node = world.node_of(world.running(1)[0])
        old_id = f"{node.agent.node.id:016x}"
        world.wipe_node(node)
        async with all_ready_means_whole(world):
            await until_unready(world, node, f"`shardkv admin node decommission {old_id}`")
            await world.admin(decommission=old_id)
            assert "shows the progress" in await world.why_unready(node)

    scenario()


@pytest.mark.costly
@with_nodes()
async def test_a_late_mount_makes_the_node_ready_without_a_command(world):
    node = world.nodes[0]
    disk = world.wipe_node(node)
    await until_unready(world, node, "another disk")
    world.mount(node, disk)
    await until_ready(world)
    assert not world.rules.moves


@pytest.mark.parametrize("gid", cases([1, CONTROLLER], fast=1))
@with_nodes()
async def test_a_restarted_replica_must_catch_up_but_may_lag_afterwards(world, *, gid):
    async def commit_without(process):
        process.disk.faults.sync_seconds = (3.0, 3.0)
        await (write(world, 3) if gid else world.admin(pause=not world.table.settings.is_paused))

    await until_ready(world)
    follower = follower_of(world, gid)
    node, usual = world.node_of(follower), follower.disk.faults.sync_seconds
    await commit_without(follower)
    await asyncio.sleep(1.5)
    other = next(each for each in world.nodes if each is not node)
    assert not await world.can_stop(other.address)
    assert not await world.why_unready(node)

    follower.disk.faults.sync_seconds = usual
    world.kill(follower)
    assert "does not reply" in await world.why_unready(node)
    await world.until(lambda: node.children[follower.replica].server is not None)
    await commit_without(follower)
    await until_unready(world, node, "catching up")
    follower.disk.faults.sync_seconds = usual
    await until_ready(world)


@with_nodes()
async def test_a_ready_node_becomes_unready_while_a_voter_cannot_count(world):
    follower = follower_of(world, 1)
    node = world.node_of(follower)
    await until_ready(world)
    world.fill_disk(node, Space.LOW)
    await until_unready(world, node, "nearly full")
    world.free_disk(node)
    await until_ready(world)

    world.isolate_node(node)
    await until_unready(world, node, "no contact with a leader")
    world.network.blocked_links.clear()
    await until_ready(world)

    await world.admin(pause=True)
    follower = follower_of(world, 1)
    follower.disk.faults.hang = True
    await write(world, 1)
    await until_unready(world, world.node_of(follower), "the disk has not replied")


@pytest.mark.costly
@with_nodes()
async def test_a_lost_directory_makes_its_node_unready_until_the_successor_votes(world):
    await until_ready(world)
    lost = world.running(1)[0]
    world.lose_directory(world.node_of(lost), lost.replica)
    async with all_ready_means_whole(world):
        pass


@with_nodes()
async def test_a_spare_stays_ready_as_it_takes_over_and_a_decommissioned_node_is_not(world):
    leaving, spare = world.nodes[0], world.add_node()
    await until_ready(world)
    await world.admin(decommission=leaving.address)
    while not leaving.agent.is_removed:
        assert not await world.why_unready(spare)
        await asyncio.sleep(0.1)
    assert len(spare.agent.replicas) == 2
    assert "is decommissioned" in await world.why_unready(leaving)


@with_nodes()
async def test_a_spare_that_is_cut_off_before_it_learns_of_a_promotion_becomes_unready(world):
    leaving, spare = world.nodes[0], world.add_node()
    await until_ready(world)
    await world.admin(decommission=leaving.address)

    def has_voter():
        return any(
            each.server and each.raft.is_voter
            for each in world.processes.values()
            if world.node_of(each) is spare
        )

    async with asyncio.timeout(30):
        while not has_voter():
            await asyncio.sleep(0.001)
    world.isolate_node(spare)
    await until_unready(world, spare, "no contact with a leader")
    assert {each.state for each in spare.agent.replicas} == {pb.Assignment.JOINING}


@with_nodes()
async def test_a_spare_needs_the_controllers_once_after_each_start(world):
    spare = world.add_node()
    await until_ready(world)
    for node in world.nodes[:3]:
        world.crash_node(node)
    await asyncio.sleep(5)
    assert not await world.why_unready(spare)
    world.restart_node(spare, 0.1)
    await until_unready(world, spare, "the controllers have not confirmed")
    for node in world.nodes:
        world.start_node(node)
    await until_ready(world)


@pytest.mark.costly
@with_nodes()
async def test_an_emptied_spare_is_ready_at_once(world):
    spare = world.add_node()
    await until_ready(world)
    world.wipe_node(spare)
    await until_ready(world)
    assert all(node.state == pb.Node.ACTIVE for node in world.table.nodes.values())


@pytest.mark.parametrize("gid", cases([1, CONTROLLER], fast=1))
@with_nodes()
async def test_after_a_recovery_not_all_nodes_are_ready_until_the_group_has_three_voters(world, *, gid):
    survivor = world.running(gid)[0]
    for node in world.nodes:
        world.crash_node(node)
    await world.force_single_voter(survivor)
    for node in world.nodes:
        world.start_node(node)
    async with all_ready_means_whole(world):
        if gid == CONTROLLER:
            await until_unready(world, world.node_of(survivor), "rebuild-map")
            await asyncio.sleep(3)
            await world.rebuild_map()
            await asyncio.sleep(3)
            await world.resume()


@with_nodes()
async def test_new_machines_are_no_spares_while_a_group_lacks_voters(world):
    await world.admin(groups=1)
    new = [world.add_node(), world.add_node()]
    await until_ready(world)
    survivor, *lost = world.running(1)
    for node in new:
        world.fill_disk(node, Space.LOW)  # They can take no replicas.
    for replica in lost:
        world.fill_disk(world.node_of(replica), Space.LOW)
        world.lose_directory(world.node_of(replica), replica.replica)
    world.crash_node(world.node_of(survivor))
    await world.force_single_voter(survivor)
    world.start_node(world.node_of(survivor))
    await world.until(lambda: len(world.running(1)) == 1)
    world.restart_node(new[0], 0.1)
    await until_unready(world, new[0], "group 1 has only 1 voter instead of 3")

    # The other one has been ready all along, and now gets a learner that replaces no voter.
    assert not await world.why_unready(new[1])
    new[1].start_seconds = 3.0
    world.free_disk(new[1])
    await until_unready(world, new[1], "of group 1")
    await until_ready(world, new[1:])
    assert len(world.of(1)[0].raft.core.membership.voters) == 2
    assert "group 1 has only 2 voters" in await world.why_unready(new[0])


@pytest.mark.parametrize("seed", cases(range(2), fast=0))
def test_in_random_histories_any_node_may_stop_while_all_are_ready(seed):
    assert run_seed(seed, has_probes=True)["times that all nodes were ready"]


@pytest.mark.costly
@with_nodes(slots=(1,) * 4)
async def test_all_nodes_become_ready_after_a_full_restart_and_stay_so_while_idle(world):
    for node in world.nodes:
        world.crash_node(node)
    for node in world.nodes:
        world.start_node(node)
    await until_ready(world)
    await asyncio.sleep(15)  # The groups become quiescent.
    for _ in range(100):
        assert not any(await reasons(world))
        await asyncio.sleep(0.13)


@pytest.mark.parametrize(
    ("is_recovering", "is_registered", "reason"),
    [
        (False, True, ""),
        (True, True, RECOVERING),
        (False, False, "the controllers have not registered this node yet"),
        (True, False, RECOVERING),
    ],
)
def test_only_controllers_with_the_current_map_confirm_a_spare(is_recovering, is_registered, reason):
    spare = pb.Node(id=1, address="a:1")
    listed = pb.NodeList(is_recovering=is_recovering)
    listed.nodes.add(node={"id": 2, "address": "b:1"}, used_slots=1)
    if is_registered:
        listed.nodes.add(node=spare)
    agent = mock.Mock(cluster="c", is_removed=False, node=spare, replicas=[])
    with mock.patch.object(readiness, "list_nodes", return_value=listed):
        reply = asyncio.run(readiness.NodeReadiness(agent, mock.Mock(), mock.Mock()).handle())
    assert reply == (reject(Code.RETRY, reason) if reason else ok_reply(b""))
