"""Old machines return to a simulated cluster of nodes. `tests/ops/node/test_abandonment.py` has the rules."""

import asyncio
from random import Random
from unittest import mock

import pytest

from shardkv.shardctrler.nodes.state import directory_name
from shardkv.shardctrler.server import ControllerServer
from shardkv.wire.security.secrets import Verifier
from shardkv_ops.node.abandonment import NoticeReceiver
from shardkv_ops.planning.options import REINSTATED
from shardkv_ops.process.directory import recovered_members
from shardkv_ops.process.file_names import RECOVERED_MEMBERS
from tests.helpers.cases import cases
from tests.ops.cli.operate.status_output import problem_lines, status
from tests.sim import loop
from tests.sim.nodes import old_machines
from tests.sim.nodes.node_world import NodeWorld, with_nodes
from tests.sim.soaks.node_soak import run_seed

pytestmark = pytest.mark.costly


@pytest.mark.parametrize("seed", cases(range(3), fast=1))
def test_random_histories_with_old_machines_lose_no_write(seed):
    assert run_seed(seed, operations={"lose_majority": 1})["writes beside old machines"] > 0


async def lose_and_revoke(world):
    lost = world.nodes[1:]
    await old_machines.lose_and_recover(world, lost)
    for node in lost:
        node.is_revoked = True
    return lost


def test_the_soak_notices_a_second_cluster():
    @with_nodes()
    async def scenario(world):
        lost = await lose_and_revoke(world)
        # The invariants of the logs would fail first.
        world.check_failures = world.invariants.watch = world.invariants.on_ready = lambda *_: None
        world.rules.watch = lambda *_: None
        with mock.patch.object(NoticeReceiver, "_is_valid", return_value=False):
            await old_machines.bring_back(world, lost, Random(0))

    with pytest.raises(AssertionError, match="a second cluster has acknowledged"):
        scenario()


@with_nodes()
async def test_later_members_are_witnesses_too_and_status_names_each_old_machine_once(world):
    lost = await lose_and_revoke(world)
    new = [world.add_node(), world.add_node()]
    await world.rest()
    for node in new:
        for disk in node.directories.values():
            membership = recovered_members.decode(bytes(disk._names[RECOVERED_MEMBERS].cached))
            assert len(membership.abandoned) == 2 and len(membership.incarnations) == 3
    world.lose_node(world.nodes[0])  # This is the only present node that the old machines know.
    for node in lost:
        node.is_gone = False
        world.start_node(node)
    await asyncio.sleep(8)
    assert not any(each.address in world.processes for node in lost for each in node.children.values())
    reports = [line for line in problem_lines(await status(world, new[0])) if "has stopped them" in line]
    assert sorted(line.split()[2] for line in reports) == [node.address for node in lost]
    assert "has abandoned replica" in await world.why_unready(lost[0])


@with_nodes()
async def test_status_does_not_report_an_old_machine_that_gets_orders(world):
    lost = world.nodes[1:]
    await old_machines.lose_and_recover(world, lost)
    await old_machines.bring_back(world, lost, Random(0))
    await world.rest()
    assert not problem_lines(await status(world))


@with_nodes()
async def test_the_rules_follow_a_recovery_that_loses_changes_of_the_node_table(world):
    survivor, *lost = world.nodes
    replicas = [each for each in world.running() if world.node_of(each) is survivor]
    world.crash_node(survivor, power=False)
    for is_paused in (True, False):
        await world.admin(pause=is_paused)
    lost_version = world.table.version
    for node in lost:
        world.lose_node(node)
    for replica in sorted(replicas, key=lambda each: -each.gid):
        await world.force_single_voter(replica)
    world.start_node(survivor)
    await world.until(lambda: world.table.is_recovering)
    assert world.table.version < lost_version


def test_a_recovered_founder_starts_although_the_secret_has_been_renewed():
    async def scenario():
        world = NodeWorld()
        for _ in range(3):
            world.add_node()
        try:
            with mock.patch.object(ControllerServer, "_unsealed", return_value=Verifier.of("token").encode()):
                await world.init(admin="root", make_verifier=lambda: bytes(200))
                await world.rest()
            with mock.patch.object(ControllerServer, "_unsealed", side_effect=ValueError) as unseal:
                await old_machines.lose_and_recover(world, world.nodes[1:])
            assert unseal.called
        finally:
            await world.close()

    with loop.logging_disabled():
        loop.run(scenario(), 1000.0)


@with_nodes()
async def test_status_points_to_reinstating_if_the_survivor_is_lost_too(world):
    lost = await lose_and_revoke(world)
    await old_machines.bring_back(world, lost, Random(0))
    world.lose_node(world.nodes[0])
    await asyncio.sleep(5)
    shown = "\n".join(problem_lines(await status(world, lost[0])))
    assert shown.count("create the file `reinstated`") == 2, shown  # There is one for each Raft group.
    for replica in (each for node in lost for each in node.agent.due_replicas):
        assert f"`touch /data/{directory_name(replica)}/{REINSTATED}` on that machine" in shown, shown
    assert not [each for each in ("kill -9", "an election", "--data-is-lost", "shardkv init") if each in shown]
