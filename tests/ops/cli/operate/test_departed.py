"""`status` shows a group that has left until it is stopped, and `--wait` shows what it waits for."""

import asyncio
import json
from random import Random
from unittest import mock

import pytest

from shardkv.shardctrler.server import OPTIONS as CONTROLLER_OPTIONS
from shardkv.state.machine import ShardMachine
from shardkv.state.ownership import State
from shardkv.wire.rpc.status import fetch_status
from shardkv_addons.backup.source import open_view
from tests.ops.cli.operate.status_output import CAN_STOP
from tests.sim.environment.network import SimDialer
from tests.sim.workloads.console import Console
from tests.sim.world import World, in_world

NEEDED = "group 2 has left, but is still needed for the migration of shard 2"


@pytest.mark.costly
@in_world(groups=(1, 2), replicas=1, controllers=1, shards=2)
async def test_status_says_when_a_departed_group_can_be_stopped(world: World) -> None:
    console = Console(world)
    (target,), (source,) = world.of(1), world.of(2)
    await world.clerk().put("k", "v")
    world.network.blocked_links = {(target.address, source.address), (source.address, target.address)}
    left = await console.type("admin", "leave", "2", "--wait", "--wait-timeout", "5")
    assert left.exit_code == 3 and "waiting: " in left.stderr and "shard" in left.stderr
    # The group is needed as long as either of the two groups reports so.
    for stopped in (None, source, target):
        if stopped is not None:
            world.kill(stopped)
        status = (await console.type("status")).stdout
        assert NEEDED in status and "group 2 (left)" in status
    await world.start_all()
    world.network.blocked_links = set()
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


@pytest.mark.costly
@in_world(groups=(1, 2, 3), replicas=3, controllers=1, shards=1)
async def test_a_group_without_a_leader_is_needed_while_its_shard_is_moved_on(world: World) -> None:
    """The only copy is at group 1, but the map's last move of the shard names group 2 as its source."""
    console = Console(world)
    await world.clerk().put("k", "v")
    for server in (*world.of(1)[1:], *world.of(2)):
        world.kill(server)
    await world.leave(1, force=True)
    assert (await world.config()).by_id[1].gid == 2
    assert (await console.type("admin", "move", "1", "3")).exit_code == 0
    await asyncio.sleep(10)
    assert "group 1 has left, but is still needed" in (await console.type("status")).stdout


@in_world(groups=(1, 2, 3), replicas=1, controllers=1, shards=1)
async def test_a_stopped_group_is_needed_while_another_one_waits_for_it(world: World) -> None:
    console = Console(world)
    world.kill(world.of(1)[0])
    await world.leave(1, force=True)
    assert (await console.type("admin", "move", "1", "3")).exit_code == 0
    await asyncio.sleep(10)
    assert "group 1 has left, but is still needed" in (await console.type("status")).stdout


@in_world(groups=(1, 2), replicas=1, controllers=1, shards=2)
async def test_another_group_at_the_same_address_is_not_reported_as_stoppable(world: World) -> None:
    console, addresses = Console(world), world.of(0)[0].controller.machine.known_groups
    await console.type("admin", "leave", "2", "--wait")
    with mock.patch.dict(addresses, {2: addresses[1]}):
        assert "group 2" not in (await console.type("status")).stdout


@pytest.mark.costly
@in_world(groups=(1, 2, 3), replicas=1, controllers=1, shards=3)
async def test_a_group_that_left_long_ago_is_queried_only_while_it_may_be_needed(world: World) -> None:
    console = Console(world)
    await console.type("admin", "leave", "3", "--wait")
    world.kill(world.of(2)[0])
    await world.leave(2, force=True)
    await asyncio.sleep(10)
    with mock.patch.dict(vars(CONTROLLER_OPTIONS), recently_departed_ms=5000):
        status = (await console.type("status")).stdout
        assert "group 2 has left, but is still needed" in status and "group 3" not in status
        await world.start_all()
        await world.settle()
        await asyncio.sleep(10)
        with mock.patch("shardkv_ops.observe.collecting.overview.fetch_status", wraps=fetch_status) as ask:
            assert "left" not in (await console.type("status")).stdout
        assert {call.args[1] for call in ask.call_args_list} == {world.of(0)[0].address, world.of(1)[0].address}


@pytest.mark.costly
@in_world(groups=(1, 2), replicas=3, controllers=1, shards=2)
async def test_leave_waits_for_a_snapshot_that_reads_from_the_group(world: World) -> None:
    console, clerk = Console(world), world.clerk()
    await clerk.put("z", "v")
    snapshot = await clerk.snapshot()
    for server in world.of(2):  # The simulated network has no logins.
        for each in server.server.snapshots.store.open.values():
            each.owner = each.owner or "ada"
    for _ in range(2):  # The command can be repeated.
        left = await console.type("admin", "leave", "2", "--wait", "--wait-timeout", "20")
        assert left.exit_code == 3 and "still needed for 1 open snapshot held by " in left.stderr
        assert CAN_STOP not in left.output
    assert not json.loads((await console.type("status", "-o", "json")).stdout)["left"]["2"]["can_stop"]
    assert await snapshot.get("z") == b"v"

    async def close_later() -> None:
        await asyncio.sleep(10)
        await snapshot.close()

    closing = asyncio.create_task(close_later())
    left = await console.type("admin", "leave", "2", "--wait")
    assert closing.done() and left.exit_code == 0 and CAN_STOP in left.stdout


@pytest.mark.costly
@in_world(groups=(1, 2), replicas=3, controllers=1, shards=2)
async def test_a_move_to_a_group_that_is_electing_needs_no_advice(world: World) -> None:
    addresses = [server.address for server in world.of(2)]
    world.network.blocked_links = {(a, b) for a in addresses for b in addresses if a != b}
    await asyncio.sleep(5)
    moved = await Console(world).type("admin", "move", "1", "2", "--wait", "--wait-timeout", "3")
    assert "waits for an election in group 2" in moved.stderr and "undo the move" not in moved.stderr


@pytest.mark.costly
@in_world(groups=(1,), replicas=1, controllers=3, shards=1)
async def test_a_removed_controller_is_not_shown_although_the_command_names_it(world: World) -> None:
    console, removed = Console(world), world.of(0)[0]
    assert (
        await console.type("admin", "member", "remove", "0", str(removed.replica), "--force")
    ).exit_code == 0
    for _ in ("running", "stopped"):
        status = (await console.type("status")).stdout
        assert removed.address not in status and all(other.address in status for other in world.of(0)[1:])
        world.kill(removed)
        await asyncio.sleep(3)


@in_world(groups=(1, 2), replicas=1, controllers=1, shards=2)
async def test_a_departed_group_is_needed_while_a_backup_reads_from_it(world: World) -> None:
    console = Console(world)
    view = await open_view(SimDialer(world.network, "backup:1"), [world.of(2)[0].address], Random(1))
    left = await console.type("admin", "leave", "2", "--wait", "--wait-timeout", "10")
    assert left.exit_code == 3 and "still needed for 1 running backup" in left.stderr
    await view.close()
    assert CAN_STOP in (await console.type("status")).stdout


@in_world(groups=(1, 2, 3), replicas=1, controllers=1, shards=3)
async def test_a_lost_group_that_runs_on_empty_disks_is_not_waited_for(world: World) -> None:
    console = Console(world)
    world.wipe_group(2)
    assert (await console.type("admin", "leave", "2", "--data-is-lost", "--yes")).exit_code == 0
    await world.start_all()
    await asyncio.sleep(5)
    assert CAN_STOP in (await console.type("status")).stdout
    left = await console.type("admin", "leave", "3", "--wait", "--wait-timeout", "20")
    assert left.exit_code == 0 and "group 3 has left and is no longer needed" in left.stdout


@pytest.mark.costly
@pytest.mark.parametrize("has_missed_the_move", [False, True])
@in_world(groups=(1, 2), controllers=1, shards=2)
async def test_a_recovery_needs_a_drained_group_only_if_the_survivor_has_missed_the_move(
    world: World, *, has_missed_the_move
) -> None:
    console, survivor = Console(world), world.of(1)[0]
    await world.settle()
    await world.converge(30)
    if has_missed_the_move:
        world.kill(survivor, power=False)
    await world.leave(2)
    await world.settle()
    await asyncio.sleep(5)
    for process in world.of(1)[1:] + world.of(2):
        world.kill(process)
    if has_missed_the_move:
        await world.start(survivor)
    await asyncio.sleep(5)
    assert (NEEDED in (await console.type("status")).stdout) == has_missed_the_move
    await world.recover(world.of(0)[0])
    await world.recover(survivor)
    await asyncio.sleep(15)
    status = (await console.type("status")).stdout
    assert "group 1 was recovered" in status and (NEEDED in status) == has_missed_the_move, status


@pytest.mark.costly
@in_world(groups=(1, 2, 3), replicas=1, controllers=1, shards=1)
async def test_a_drained_group_is_needed_while_a_departed_source_is_down(world: World) -> None:
    """Group 1 has frozen the shard for group 2, and may serve it again only after a reply from that group."""
    console, (source,) = Console(world), world.of(1)
    await world.clerk().put("k", "v")
    with mock.patch.object(ShardMachine, "_install_chunk", without_final_chunk(ShardMachine._install_chunk)):
        await console.type("admin", "move", "1", "2")
        while not any(source.group.machine.ownership.in_state(State.FROZEN)):
            await asyncio.sleep(0.001)
        world.kill(source)
        await world.leave(2)
        await asyncio.sleep(5)
    await world.leave(1)
    await asyncio.sleep(10)
    status = (await console.type("status")).stdout
    assert "group 2 has left, but may still be needed, because group 1 may not have finished" in status
    await world.start_all()
    await world.settle()
    assert CAN_STOP in (await console.type("status")).stdout
    assert await world.clerk().get("k") == b"v"


@pytest.mark.costly
@in_world(groups=(1, 2, 3), replicas=1, controllers=1, shards=1)
async def test_status_names_the_remedy_if_a_source_returns_after_its_target_has_left(world: World) -> None:
    """Group 1 goes down before it learns that its shard has reached group 2."""
    console, (source,), (target,) = Console(world), world.of(1), world.of(2)
    await world.clerk().put("k", "v")
    await console.type("admin", "move", "1", "2")
    await world.leave(1)
    while not any(target.group.machine.ownership.in_state(State.SERVING)):
        await asyncio.sleep(0.0001)
    assert any(source.group.machine.ownership.in_state(State.FROZEN))
    world.kill(source)
    await world.leave(2)
    await asyncio.sleep(30)
    assert CAN_STOP in (await console.type("status")).stdout
    world.kill(target)
    await world.start(source)
    await asyncio.sleep(200)
    status = (await console.type("status")).stdout
    assert "`shardkv admin leave 2 --data-is-lost`" in status
    done = await console.type("admin", "leave", "2", "--data-is-lost", "--yes")
    assert done.exit_code == 0, done.output
    await asyncio.sleep(10)
    assert not any(source.group.machine.ownership.in_state(State.FROZEN))
    assert await world.clerk().get("k") == b"v"


def without_final_chunk(install):
    return lambda machine, chunk, index: ([], False) if chunk.final else install(machine, chunk, index)
