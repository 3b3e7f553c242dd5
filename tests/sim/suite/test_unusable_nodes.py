"""Tests the planner in the simulator with nodes that send heartbeats, but on which replicas do not work."""

import asyncio
import json
from unittest import mock

import pytest

from shardkv.client.errors import OutOfSpace
from shardkv.raft.protocol.space import Space
from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.state import NodeTable
from shardkv.shardctrler.shard_map import Config
from shardkv.wire.calls import Code, parse_reply
from shardkv.wire.kv.features import LEVEL, MIN_LEVEL
from shardkv_ops.planning.monitor import Callee, Monitor
from shardkv_ops.planning.options import REPLACE_AFTER_SECONDS
from tests.cluster.sharded_data import all_there, fill
from tests.helpers.cases import cases
from tests.helpers.runners import run_with
from tests.sim.nodes import node_world
from tests.sim.nodes.node_world import OPTIONS, REPLACE_AFTER, with_nodes
from tests.sim.processes import CONTROLLER

pytestmark = pytest.mark.costly


State = pb.Assignment
START = OPTIONS.start_seconds


def simulate(scenario, **options):
    with_nodes(**options)(scenario)()


def on(world, node, state=State.MEMBER):
    return [
        each for each in world.table.replicas.values() if world.node_of(each) is node and each.state == state
    ]


def kept(world):
    return [each for each in world.table.replicas.values() if each.state == State.KEPT]


def leader(world, gid):
    return next(each for each in world.of(gid) if each.server is not None and each.raft.is_leader)


def joined(world):
    leaders = [each for each in world.of(CONTROLLER) if each.server is not None and each.raft.is_leader]
    return len(leaders[0].controller.machine.config.groups) if leaders else 0


async def said(world):
    listed = await world.listing()
    return "\n".join([*listed.waits, *(text for status in listed.nodes for text in status.problems)])


async def add_nodes(world, *slots, **properties):
    """Add nodes, and return them once they are registered. The planner does not use them before `resume`."""
    await world.admin(pause=True)
    count = len(world.table.nodes) + len(slots)
    nodes = [world.add_node(each, **properties) for each in slots]
    await world.until(lambda: len(world.table.nodes) == count)
    return nodes


async def decommission(world, node):
    await world.admin(decommission=node.address)
    await world.resume()


async def removal(world, node):
    removed = node.address, pb.Node.REMOVED
    await world.until(lambda: any((each.address, each.state) == removed for each in world.table.nodes.values()))


# ---- Closed ports


@with_nodes()
async def test_a_node_that_cannot_be_called_is_named_and_not_used_until_its_port_opens(world):
    closed, *_ = world.add_node(closed_ports=range(7400, 7413)), world.add_node(), world.add_node()
    await world.until(lambda: len(world.table.nodes) == 6)
    world.kill(leader(world, CONTROLLER))
    await asyncio.sleep(START)
    assert "n4:7400 does not reply to calls at port 7400" in await said(world)
    assert "open its ports 7400 and 7401 to 7412" in await said(world) and not closed.directories
    world.open_ports(closed)
    await world.until(lambda: on(world, closed) and joined(world) == 2)


@with_nodes()
async def test_a_new_group_waits_for_its_third_voter_and_joins_when_the_firewall_opens(world):
    closed, *_ = await add_nodes(world, 1, 1, 1)
    world.close_ports(closed, only_replicas=True)
    await world.resume()
    await asyncio.sleep(3 * START)
    (silent,) = on(world, closed)
    assert f"n4:7400 does not reply to calls at port {silent.address[-4:]}" in await said(world)
    assert "group 2 joins once replica" in await said(world) and joined(world) == 1
    world.open_ports(closed)
    await world.until(lambda: joined(world) == 2)
    assert not kept(world)


@pytest.mark.parametrize("slots", cases([1, 3], fast=1))
@run_with(simulate)
async def test_the_cluster_grows_on_the_other_nodes(world, *, slots):
    closed, *_ = await add_nodes(world, *[slots] * 4)
    world.close_ports(closed, only_replicas=True)
    await world.resume()
    await world.until(lambda: joined(world) == 1 + slots)
    assert not on(world, closed) and "n4:7400 does not reply" in await said(world)


@pytest.mark.parametrize("fault", cases(["firewall", "taken ports", "one-way partition"], fast=1))
@run_with(simulate)
async def test_a_decommission_passes_over_a_node_whose_replicas_do_not_work(world, *, fault):
    await world.admin(groups=1)
    bad, good = await add_nodes(world, 4, 1)
    source = next(node for node in world.nodes if node is not world.node_of(leader(world, CONTROLLER)))
    if fault == "firewall":
        world.close_ports(bad, only_replicas=True)
    elif fault == "taken ports":
        bad.broken.update(range(100))
    else:
        others = [node for node in world.nodes[:3] if node is not world.node_of(leader(world, CONTROLLER))]
        world.block(others, [bad])
    await decommission(world, source)
    await removal(world, source)
    if fault == "firewall":
        assert len(on(world, good)) == 2
        world.kill(leader(world, CONTROLLER))
        await asyncio.sleep(2 * START)
        assert len(bad.directories) == 2 and "n4:7400 does not reply" in await said(world)
        world.open_ports(bad)
        await world.until(lambda: not any(each.is_probe for each in kept(world)))
        await world.rest()
        assert "does not reply" not in await said(world)
    assert len(bad.directories) <= 4


# ---- Replicas that cannot follow


@pytest.mark.parametrize("rejects_writes", cases([True, False], fast=1))
@run_with(simulate)
async def test_idle_leaders_on_a_full_disk_are_replaced_and_deleted(world, *, rejects_writes):
    full, spare = world.node_of(leader(world, 1)), world.add_node()
    world.fill_disk(full, rejects_writes=rejects_writes)
    await asyncio.sleep(REPLACE_AFTER - 1)
    assert not spare.directories
    await world.until(lambda: len(on(world, spare)) == 2 and not full.directories)


@pytest.mark.parametrize("low_disks", cases([2, 3], fast=1))
def test_added_machines_soon_let_a_read_only_group_accept_writes(low_disks):
    @mock.patch.object(node_world, "REPLACE_AFTER", REPLACE_AFTER_SECONDS)
    @with_nodes()
    async def scenario(world):
        clerk = world.clerk()
        await clerk.put("k", "v")
        for node in world.nodes[:low_disks]:
            world.fill_disk(node, Space.LOW)
        await world.until(lambda: any(each.raft.is_leader and not each.raft.has_space for each in world.of(1)))
        with pytest.raises(OutOfSpace):
            await clerk.put("k", "rejected")
        for _ in range(low_disks):
            world.add_node(slots=1)
        await world.until(lambda: sum(world.node_of(each).is_usable for each in world.running(1)) == 2)
        await asyncio.sleep(4 * OPTIONS.unreachable_seconds)
        await clerk.put("k", "accepted")
        assert sum(gid == 1 for _, gid, *_ in world.rules.moves) == low_disks - 1, "no more moves than needed"

    scenario()


@with_nodes()
async def test_nothing_moves_while_all_disks_are_full(world):
    await add_nodes(world, 1)
    for node in world.nodes:
        world.fill_disk(node, rejects_writes=False)
    await asyncio.sleep(1)
    for node in world.nodes[:3]:
        world.fill_disk(node, Space.LOW)
    await asyncio.sleep(1)
    await world.resume()
    await asyncio.sleep(2 * REPLACE_AFTER)
    assert not world.rules.moves and "lacks disk space" in await said(world)


@with_nodes()
async def test_a_replica_on_a_hanging_disk_is_replaced(world):
    spare, clerk = world.add_node(), world.clerk()
    follower = next(each for each in world.of(1) if not each.raft.is_leader)
    follower.disk.faults.hang = True
    await clerk.put("k", "v")
    await world.until(lambda: on(world, spare))
    assert "makes no progress" in world.rules.moves[0][-1]
    follower.disk.faults.hang = False


# ---- Older versions


@pytest.mark.parametrize("has_alternative", cases([False, True], fast=2))
@run_with(simulate)
async def test_a_replica_that_is_too_old_is_not_added(world, *, has_alternative):
    await world.admin(groups=1)
    (old,) = await add_nodes(world, 4, level=LEVEL - 1, start_seconds=1.0)
    await add_nodes(world, *[1] * has_alternative)
    await decommission(world, world.nodes[0])
    if not has_alternative:
        await asyncio.sleep(2 * START)
        assert f"its version does not know level {LEVEL}" in await said(world)
        assert len(leader(world, 1).raft.core.membership.members()) == 3 and not kept(world)
        world.upgrade_node(old)
    await removal(world, world.nodes[0])
    assert len(on(world, old)) == 2 - has_alternative, "the controllers have levels of their own"


@with_nodes()
async def test_a_node_can_stop_for_the_upgrade_for_which_a_recovered_group_waits(world):
    await world.admin(pause=True)
    survivor, *lost = world.running(1)
    for replica in lost:
        world.lose_directory(world.node_of(replica), replica.replica)
        world.node_of(replica).level = LEVEL - 1
    world.crash_node(node := world.node_of(survivor), power=False)
    await world.force_single_voter(survivor)
    world.start_node(node)
    await world.resume()
    await asyncio.sleep(2 * START)
    assert f"its version does not know level {LEVEL}" in await said(world)
    (old,) = (each for each in world.nodes if on(world, each, State.JOINING))
    await world.admin(can_stop=old.address)

    world.upgrade_node(old)
    await world.until(lambda: any(each.gid == 1 for each in on(world, old)))


@with_nodes()
async def test_a_group_checks_the_version_of_a_replica_that_starts_late_before_it_promotes_it(world):
    await world.admin(groups=1)
    (old,) = await add_nodes(world, 1, level=LEVEL - 1, start_seconds=4.0)
    await decommission(world, world.nodes[0])
    await world.until(lambda: any(each.gid and each.incarnation for each in on(world, old, State.JOINING)))
    await world.admin(pause=True)
    (new,), group = [each for each in on(world, old, State.JOINING) if each.gid], leader(world, 1)
    voters = group.raft.core.membership.addresses | {new.replica: new.address}

    async def change(**fields):
        payload = json.dumps({"voters": voters, **fields}).encode()
        return parse_reply(await world._dialer.call(group.address, "raft.members", payload, 40.0))

    code, text = await change(disks={new.replica: f"{new.incarnation:x}"})
    assert code is Code.BUSY and b"version" in text and not group.raft.core.membership.learners
    world.rules.added_by_hand.add(new.replica)
    assert (await change())[0] is not Code.OK
    assert group.raft.core.membership.learners == {new.replica}


@with_nodes()
async def test_a_group_on_old_and_new_nodes_begins_at_the_level_that_all_know(world):
    keys = await fill(world)
    await add_nodes(world, 1, level=MIN_LEVEL, start_seconds=3.0)
    await add_nodes(world, 1, 1)
    await world.resume()
    await world.until(lambda: joined(world) == 2)
    await world.rest()
    assert leader(world, 2).group.machine.level == MIN_LEVEL and not kept(world)
    await all_there(world, keys)


# ---- Slow starters


@pytest.mark.parametrize("has_alternative", cases([False, True], fast=1))
@run_with(simulate)
async def test_a_new_group_that_starts_slowly_is_given_up_only_for_an_alternative(world, *, has_alternative):
    await add_nodes(world, 1, 1, 1, start_seconds=1.5 * START)
    if has_alternative:
        await world.admin(groups=2)  # The fast nodes may be overcommitted.
    await world.resume()
    await world.until(lambda: joined(world) == 2)
    assert [each.is_probe for each in kept(world)] == [True] * 3 * has_alternative


def test_only_the_first_reply_of_a_new_replica_restarts_its_timer():
    replica = pb.Assignment(gid=1, replica=4, node=1, address="n1:7401", incarnation=1, state=State.JOINING)
    table, monitor, timers = NodeTable(replicas={4: replica}), Monitor(0.0, OPTIONS), []
    for now, level in enumerate([None, None, LEVEL, None, LEVEL]):
        monitor.record_heartbeat(pb.Heartbeat(node={"id": 1, "address": "n1:7400"}), now)
        monitor.due_calls(table, [1], now)
        monitor.record_call(Callee(1, "n1:7401", 1, 4), now, level)
        monitor.record_reports({1: pb.GroupReport()}, table, Config(), [], now)
        timers.append(monitor.observe(table, now).down_seconds[1, 4])
    assert timers == [0, 1, 0, 1, 2]
