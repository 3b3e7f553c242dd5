"""`status` shows a group that has left until it is stopped, and `--wait` shows what it waits for."""

from __future__ import annotations

import json

import pytest

from tests.sim.console import Console
from tests.sim.world import World, in_world

pytestmark = pytest.mark.quick

NEEDED = "group 2 has left, but is still needed for the migration of shard 2"
CAN_STOP = "group 2 has left and is no longer needed: its processes can be stopped"


@in_world(groups=(1, 2), replicas=1, controllers=1, shards=2)
async def test_status_says_when_a_departed_group_can_be_stopped(world: World) -> None:
    console = Console(world)
    (target,), (source,) = world.of(1), world.of(2)
    await world.clerk().put("k", "v")
    world.network.cut = {(target.address, source.address), (source.address, target.address)}
    left = await console.type("admin", "leave", "2", "--wait", "--wait-timeout", "5")
    assert left.exit_code == 3 and "waiting: " in left.stderr and "shard" in left.stderr
    for stopped in (None, source, target):  # it is needed whichever of the two groups can say so
        if stopped is not None:
            world.kill(stopped)
        status = (await console.type("status")).stdout
        assert NEEDED in status and "group 2 (left)" in status
    await world.start_all()
    world.network.cut = set()
    await world.settle()
    assert CAN_STOP in (await console.type("status")).stdout
    assert json.loads((await console.type("status", "-o", "json")).stdout)["left"]["2"]["can_stop"]

    world.kill(source)
    assert "group 2" not in (await console.type("status")).stdout


@in_world(groups=(1, 2), replicas=1, controllers=1, shards=2)
async def test_leave_with_wait_says_that_the_group_can_be_stopped(world: World) -> None:
    assert CAN_STOP in (await Console(world).type("admin", "leave", "2", "--wait")).stdout


@in_world(groups=(2,), replicas=1, controllers=1, shards=1)
async def test_the_last_group_is_needed_until_another_one_has_its_data(world: World) -> None:
    await world.leave(2, force=True)
    assert "group 2 has left, but is still needed" in (await Console(world).type("status")).stdout
