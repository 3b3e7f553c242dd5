"""Tests which nodes a command means, and what a leave does to the number of groups, in the simulator."""

import asyncio
import json
from unittest import mock

import pytest

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.client import ControllerUnavailable
from shardkv.wire.kv.features import LEVEL
from shardkv.wire.status import START_SECONDS
from shardkv_ops.cli.operate import nodes as node_commands
from shardkv_ops.node import agent
from shardkv_ops.planning import planner
from tests.cluster.sharded_data import all_there, fill
from tests.helpers.cases import cases
from tests.sim.faults.lost_data import give_up
from tests.sim.nodes.node_world import with_nodes
from tests.sim.nodes.refusals import refusal
from tests.sim.processes import CONTROLLER
from tests.sim.workloads.console import Console

pytestmark = pytest.mark.costly


async def start_once_on_the_mount_point(world, node):
    """Leave an identity without replicas at the node's address. Returns the real id and that one."""
    real, before = node.agent.node.id, set(world.table.nodes)
    world.crash_node(node)
    disk = world.unmount(node)
    world.start_node(node)
    await world.until(lambda: set(world.table.nodes) - before)
    world.crash_node(node)
    world.mount(node, disk)
    world.start_node(node)
    await asyncio.sleep(3)
    (leftover,) = set(world.table.nodes) - before
    return f"{real:016x}", f"{leftover:016x}"


@with_nodes()
async def test_commands_cover_or_list_all_disks_of_an_address(world):
    real, leftover = await start_once_on_the_mount_point(world, world.nodes[0])
    command = Console(world).type
    for name in ("n1", "n1:7400"):
        assert real in (text := await refusal(world, decommission=name)) and leftover in text
    result = await command("admin", "node", "decommission", "n1")
    assert result.exit_code and f"{real} at n1:7400 (running, 2 replicas)" in " ".join(result.stderr.split())
    states = {f"{id:016x}": node.state for id, node in world.table.nodes.items()}
    assert states == dict.fromkeys(states, pb.Node.ACTIVE) | {leftover: pb.Node.DEAD}

    world.crash_node(world.nodes[1])
    await asyncio.sleep(3)
    for name in ("n1", "n1:7400", real, leftover):
        assert "would have 1 caught-up voter" in await refusal(world, can_stop=name)
    assert "cannot stop now" in (await command("admin", "node", "can-stop", "n1")).stderr
    world.start_node(world.nodes[1])

    await world.admin(pause=True)
    await world.admin(decommission=leftover)
    assert f"{await world.admin(cancel='n1'):016x}" == leftover
    await world.admin(pause=False)
    result = await command("admin", "node", "decommission", leftover, "--wait")
    assert "keep its machine" in result.stdout and "can be stopped" not in result.stdout, result.output
    assert "too few nodes" in await refusal(world, decommission="n1")


def newest(listed, name):
    found = [each for each in listed.nodes if name in (each.node.address[:2], f"{each.node.id:016x}")]
    return max(found, key=lambda each: each.node.since)


@with_nodes()
async def test_a_host_can_stop_only_if_all_of_its_nodes_can(world):
    second = world.add_node(host="n1")
    await world.until(lambda: len(world.table.nodes) == 4)
    await world.admin(can_stop="n1")
    world.crash_node(world.nodes[1])
    await asyncio.sleep(3)
    await world.admin(can_stop=second.address)
    assert "node n1:7400 cannot stop now" in await refusal(world, can_stop="n1")
    assert second.address in await refusal(world, decommission="n1")


@with_nodes(slots=(1, 1, 1))
async def test_a_fixed_number_of_groups_keeps_new_nodes_from_creating_one_at_the_newest_level(world):
    console = Console(world)

    async def levels():
        groups = json.loads((await console.type("status", "-o", "json")).stdout)["groups"]
        return {gid: [replica["level"] for replica in group.values()] for gid, group in groups.items()}

    assert (await console.type("admin", "node", "groups", "1")).exit_code == 0
    for _ in range(3):
        world.add_node()
    await world.until(lambda: len(world.table.nodes) == 6)
    await world.rest()
    assert list(await levels()) == ["1"]

    assert (await console.type("admin", "node", "groups", "0")).exit_code == 0
    await world.rest()
    assert (await levels())["2"] == [LEVEL] * 3


@pytest.mark.parametrize("fixed", cases([0, 2], fast=1))
@with_nodes(slots=(2, 2, 2))
async def test_a_lost_group_is_replaced_and_an_ordinary_leave_says_that_it_is_not(world, *, fixed):
    await world.admin(groups=fixed)
    for replica in world.running(1):
        world.lose_directory(world.node_of(replica), replica.replica)
    world.invariants.forget(1)
    await give_up(world, 1)
    settings = world.table.settings
    assert (settings.HasField("groups"), settings.groups) == (bool(fixed), fixed)
    await world.rest(0.5)
    assert sorted((await world.controller.query(None, 10)).groups) == [2, 3]

    result = await Console(world).type("admin", "leave", "2")
    assert f"fixed at 1: `shardkv admin node groups {fixed}`" in " ".join(result.stderr.split())
    assert world.table.settings.groups == 1


@with_nodes(slots=(2, 2, 2))
async def test_the_nodes_restart_for_an_upgrade_without_can_stop_while_a_group_is_lost(world):
    command = Console(world).type

    async def are_other_groups_back():
        status = json.loads((await command("status", "-o", "json")).stdout)
        groups = [status["controllers"], status["groups"]["2"]]
        return all(replica for replicas in groups for replica in replicas.values())

    for replica in world.running(1):
        world.lose_directory(world.node_of(replica), replica.replica)
    world.invariants.forget(1)
    await asyncio.sleep(15)
    assert "cannot stop now: group 1" in await refusal(world, can_stop="n1")
    for node in world.nodes:
        world.crash_node(node)
        await asyncio.sleep(5)
        assert not await are_other_groups_back()
        world.start_node(node)
        while not await are_other_groups_back():
            await asyncio.sleep(1)
    done = await command("admin", "leave", "1", "--data-is-lost", "--yes")
    assert not done.exit_code, done.output


async def drain_and_lose(world, disks_by_group):
    """Let groups leave, and lose so many of their disks before the planner can retire them."""
    await world.admin(pause=True)
    for gid in disks_by_group:
        await world.leave(gid)
        await asyncio.sleep(6)
    for gid, disks in disks_by_group.items():
        for replica in world.running(gid)[:disks]:
            world.lose_directory(world.node_of(replica), replica.replica)
        if disks == 3:
            world.invariants.forget(gid)
    await asyncio.sleep(3)
    await world.admin(pause=False)
    await asyncio.sleep(3)


@with_nodes(slots=(2, 2, 2))
async def test_status_names_the_recovery_of_a_drained_group_without_a_majority(world):
    command = Console(world).type
    await drain_and_lose(world, {2: 2})
    assert "shardkv recover" not in (await command("status")).stdout, "an election looks the same at first"
    await asyncio.sleep(START_SECONDS)
    assert "shardkv recover" in (await command("status")).stdout
    assert (await command("admin", "leave", "2", "--data-is-lost", "--yes")).exit_code

    (survivor,) = filter(world.is_intact, world.running(2))
    world.crash_node(node := world.node_of(survivor), power=False)
    await world.force_single_voter(survivor)
    world.start_node(node)
    await world.rest()
    assert await world.can_stop("n1")


@with_nodes(slots=(3, 3, 3))
async def test_drained_groups_that_have_lost_all_disks_can_be_declared_lost(world):
    command = Console(world).type
    values = await fill(world)
    await drain_and_lose(world, {2: 3, 3: 3})
    await asyncio.sleep(START_SECONDS)
    assert "shardkv admin leave 2 --data-is-lost" in (await command("status")).stdout
    refused = await command("admin", "leave", "2", "--data-is-lost", "--yes")
    assert refused.exit_code and "leave 2 3 --data-is-lost" in refused.stderr

    done = await command("admin", "leave", "2", "3", "--data-is-lost", "--yes")
    assert not done.exit_code and "no shard changes" in done.output, done.output
    await world.rest()
    assert await world.can_stop("n1")
    await all_there(world, values)


@pytest.mark.parametrize("slots", [1, 2])
def test_the_last_group_to_leave_gets_a_successor_even_if_it_has_all_slots(slots):
    @with_nodes(slots=(slots,) * 3)
    async def scenario(world):
        if slots == 2:
            await world.leave(2)
            await world.until(lambda: not world.running(2))
        values = await fill(world)
        await world.leave(1, force=True)
        await asyncio.sleep(10)
        assert {each.gid for each in world.running()} == {0, 1}
        await world.admin(groups=1)
        await world.until(lambda: not world.running(1))
        assert {each.gid for each in world.running()} == {0, slots + 1}
        await all_there(world, values)

    scenario()


@with_nodes()
async def test_status_says_how_to_get_a_group_after_the_last_one_has_left(world):
    command = Console(world).type
    await world.leave(1, force=True)
    status = (await command("status")).stdout
    assert "`shardkv admin node groups 1`" in status and "The planner creates" not in status

    await world.admin(pause=True)
    assert not (await command("admin", "node", "groups", "1")).exit_code
    assert "The planner creates the groups" in (await command("status")).stdout


@pytest.mark.parametrize("has_left", [True, False])
@with_nodes()
async def test_the_loss_of_the_last_group_is_accepted_once_another_is_added_as_advised(world, *, has_left):
    command = Console(world).type
    if has_left:
        await world.leave(1, force=True)
    for replica in world.running(1):
        world.lose_directory(world.node_of(replica), replica.replica)
    world.invariants.forget(1)
    await asyncio.sleep(START_SECONDS + 3)
    status = (await command("status")).stdout
    assert "once you have added another group" in status
    assert ("add a group, and then run `shardkv admin leave 1" in status) == has_left
    refused = await command("admin", "leave", "1", "--data-is-lost", "--yes")
    assert refused.exit_code and world.running(1)
    assert "shardkv admin node groups" in refused.stderr and "--force" not in refused.stderr

    await world.admin(groups=1 if has_left else 2)
    while 2 not in (await world.config()).groups:
        await asyncio.sleep(1)
    await asyncio.sleep(5)
    status = (await command("status")).stdout
    assert "leave 1 --data-is-lost" in status
    assert "added another group" not in status and "add a group" not in status
    done = await command("admin", "leave", "1", "--data-is-lost", "--yes")
    assert not done.exit_code and "is LOST" in done.stdout, done.output


@with_nodes(slots=(2, 2, 2))
async def test_status_does_not_advise_the_loss_of_a_group_that_the_rebuilt_map_lacks(world):
    command = Console(world).type
    await drain_and_lose(world, {2: 2})
    survivor, *others = world.running(CONTROLLER)
    for replica in others:
        world.lose_directory(world.node_of(replica), replica.replica)
    world.crash_node(node := world.node_of(survivor), power=False)
    await world.force_single_voter(survivor)
    world.start_node(node)
    await world.until(lambda: world.table.is_recovering)
    await asyncio.sleep(3)
    await world.rebuild_map()
    await world.resume()
    for replica in filter(world.is_intact, world.running(2)):
        world.lose_directory(world.node_of(replica), replica.replica)
    world.invariants.forget(2)
    await asyncio.sleep(START_SECONDS + 10)

    status = (await command("status")).stdout
    assert "The rebuilt map does not depend on this group" in status and "--data-is-lost" not in status
    assert "you can stop a decommissioning node once" in status
    refused = await command("admin", "leave", "2", "--data-is-lost")
    assert refused.exit_code and "has left these groups out" in refused.stderr
    assert "a replica still has the data" in (await command("admin", "leave", "1", "--data-is-lost")).stderr
    for node in world.nodes:
        assert await world.can_stop(node.address)


@with_nodes(slots=(2, 2, 2))
async def test_after_the_last_group_has_left_status_does_not_need_one_that_was_deleted_before(world):
    await world.leave(2)
    await world.until(lambda: not world.running(2))
    await world.leave(1, force=True)
    await asyncio.sleep(3)
    status = (await Console(world).type("status")).stdout
    assert "group 1 has left, but is still needed" in status and "group 2 has left" not in status


@with_nodes(slots=(2, 2, 2))
async def test_after_the_last_group_has_left_status_needs_the_source_of_its_unfinished_move(world):
    await world.admin(pause=True)
    for replica in world.running(2):
        world.lose_directory(world.node_of(replica), replica.replica)
    world.invariants.forget(2)
    await world.leave(2, force=True)
    await world.leave(1, force=True)
    await asyncio.sleep(3)
    assert "group 2 has left, but is still needed" in (await Console(world).type("status")).stdout


@with_nodes()
async def test_an_empty_node_that_finds_no_cluster_names_its_option_join(world):
    for node in world.nodes:
        world.crash_node(node)
    with mock.patch.object(agent, "log") as log:
        empty = world.add_node()
        await world.until(lambda: "--join must name a running node" in str(log.mock_calls))
    assert "--join must name a running node" in await world.why_unready(empty)


@with_nodes(slots=(1, 1, 1, 1))
async def test_can_stop_counts_a_replica_that_is_about_to_become_a_voter(world):
    replaced, other, _ = (world.node_of(each) for each in world.running(1))
    (spare,) = (node for node in world.nodes if node not in map(world.node_of, world.running(1)))
    with mock.patch.object(planner._Round, "_is_ready", return_value=False):
        await world.admin(decommission=replaced.address)
        await world.until(lambda: len(world.running(1)) == 4)
        assert await world.can_stop(spare.address)

        world.crash_node(other)
        await asyncio.sleep(3)
        reason = await refusal(world, can_stop=spare.address)
        assert "is about to promote" in reason and "would have 1 caught-up voter of 3" in reason
        await world.admin(pause=True)
        assert await world.can_stop(spare.address)


@with_nodes(slots=(1, 1, 1, 1))
async def test_a_decommission_outlasts_the_wait_of_a_new_leader_for_the_dead_node(world):
    hosts = ("n1", "n2", "n3", "n4")
    status = json.loads((await Console(world).type("status", "-o", "json")).stdout)
    (leader,) = (at.split(":")[0] for at, each in status["controllers"].items() if each["role"] == "leader")
    world.crash_node(world.nodes[hosts.index(leader)])
    result = await Console(world).type("admin", "node", "decommission", leader, "--timeout", "5")
    assert result.exit_code == 0, result.output


@with_nodes()
async def test_a_decommission_waits_for_the_voters_that_a_recovery_has_removed(world):
    def voters():
        (leader,) = (each for each in world.of(1) if each.server is not None and each.raft.is_leader)
        return len(leader.raft.members.voters)

    survivor, *lost = world.running(1)
    for node in world.nodes:
        world.crash_node(node)
    for replica in world.running():
        if replica.node == survivor.node:
            await world.force_single_voter(replica)
    world.start_node(world.node_of(survivor))
    for replica in lost:
        world.node_of(replica).start_seconds = 3.0
    world.wipe_node(world.node_of(lost[0]))
    await world.until(lambda: world.table.is_recovering)
    await asyncio.sleep(3)
    await world.rebuild_map()
    await world.resume()

    command = Console(world).type
    first = await command("admin", "node", "decommission", f"{lost[0].node:016x}", "--wait")
    assert first.exit_code == 0 and voters() == 2
    assert "group 1 has only 2 voters instead of 3, and the planner adds none" in " ".join(first.stderr.split())
    world.wipe_node(world.node_of(lost[1]))
    await world.until(lambda: len(world.table.nodes) == 5)
    second = await command("admin", "node", "decommission", f"{lost[1].node:016x}", "--wait")
    assert second.exit_code == 0 and voters() == 3 and "adds none" not in second.stderr


@pytest.mark.parametrize("is_unavailable", [False, True])
def test_a_decommission_says_when_it_waits_for_the_controllers(capsys, is_unavailable):
    failures = [ControllerUnavailable("no leader")] if is_unavailable else []
    with mock.patch.object(node_commands, "list_nodes", side_effect=[*failures, pb.NodeList(), pb.NodeList()]):
        assert asyncio.run(node_commands._wait_until_done(mock.Mock(), 1, 1.0, "text"))[1] == []
    assert ("waiting: no leader" in capsys.readouterr().err) == is_unavailable
