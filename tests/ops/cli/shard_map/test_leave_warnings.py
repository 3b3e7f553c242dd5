"""`admin leave` warns of its side effects only if they apply, and its advice works when it is printed."""

import asyncio

import pytest

from tests.sim.nodes.node_world import with_nodes
from tests.sim.workloads.console import NAMED, Console
from tests.sim.world import in_world

pytestmark = pytest.mark.costly
TARGET_IS_DOWN = "group 1 gets shards, but has no leader that replies"


@with_nodes(slots=(2, 2, 2))
async def test_the_advised_command_lets_the_planner_add_groups_again(world):
    console = Console(world)
    result = await console.type("admin", "leave", "2", "--wait")
    assert result.exit_code == 0 and "planner stops adding groups" in result.stderr
    assert (await console.type(*NAMED.findall(result.stderr)[0].split())).exit_code == 0
    assert not world.table.settings.HasField("groups")


@pytest.mark.parametrize("lost", [1, 2])
@in_world(groups=(1, 2), controllers=1, shards=2, preflight=True)
async def test_a_leave_warns_only_if_a_target_has_no_leader(world, *, lost):
    await world.settle()
    for process in world.of(1)[:lost]:
        world.kill(process)
    await asyncio.sleep(5)
    result = await Console(world).type("admin", "leave", "2")
    assert result.exit_code == 0 and (TARGET_IS_DOWN in result.stderr) == (lost == 2), result.output


@pytest.mark.parametrize("lost", [1, 2])
@in_world(groups=(1, 2), controllers=1, shards=2, preflight=True)
async def test_a_move_and_its_dry_run_warn_only_if_the_target_has_no_leader(world, *, lost):
    await world.settle()
    for process in world.of(1)[:lost]:
        world.kill(process)
    await asyncio.sleep(5)
    for options in ["--dry-run"], []:
        result = await Console(world).type("admin", "move", "2", "1", *options)
        assert result.exit_code == 0 and (TARGET_IS_DOWN in result.stderr) == (lost == 2), result.output


@in_world(groups=(1, 2), controllers=1, replicas=1, shards=2, preflight=True)
async def test_a_move_to_an_unreachable_group_ends_within_a_short_timeout(world):
    await world.settle()
    world.network.partition([world.of(1)[0].address], world.controllers)
    result = await Console(world).type("admin", "move", "2", "1", "--timeout", "1")
    assert result.exit_code == 0 and TARGET_IS_DOWN in result.stderr, result.output


@pytest.mark.parametrize("has_data", [True, False])
def test_the_leave_of_a_dead_group_warns_only_if_it_has_data(has_data):
    @in_world(groups=(1, 2) if has_data else (1,), controllers=1, replicas=1, shards=2, preflight=True)
    async def scenario(world):
        await world.start_group(2)
        world.kill(world.of(2)[0])
        if not has_data:
            await world.join(2)
        await asyncio.sleep(5)
        result = await Console(world).type("admin", "leave", "2")
        assert result.exit_code == 0, result.output
        assert ("any data that it has stays unavailable" in result.stderr) == has_data, result.output

    scenario()


@with_nodes(slots=(2, 2, 2), preflight=True)
async def test_a_leave_on_nodes_warns_of_a_target_that_is_down(world):
    await world.settle()
    if not any(shard.gid == 2 for shard in (await world.config()).in_order):
        await world.move((await world.config()).in_order[0].id, 2)
        await world.settle()
    for replica in world.running(1)[:2]:
        world.lose_directory(world.node_of(replica), replica.replica)
    await asyncio.sleep(5)
    result = await Console(world).type("admin", "leave", "2")
    assert result.exit_code == 0 and TARGET_IS_DOWN in result.stderr, result.output
    assert "planner stops adding groups" in result.stderr
