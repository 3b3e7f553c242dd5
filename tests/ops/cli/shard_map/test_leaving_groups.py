"""A group that has left the map counts like any other for as long as it holds data, and no longer."""

import asyncio
import json
from datetime import UTC, datetime
from random import Random
from unittest import mock

import pytest

from shardkv.client.errors import ChangesLost
from shardkv.server.migration.target import ShardFetcher
from shardkv.shardctrler import planner
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.features import MIN_LEVEL
from shardkv.shardctrler.rejections import AdminRejection
from shardkv.shardctrler.server import OPTIONS
from shardkv.shardctrler.shard_map import Group
from shardkv.wire.calls import ok_reply
from shardkv_addons.backup.creation.create import Backup
from shardkv_ops.observe.collecting.overview import fetch_overview
from shardkv_ops.observe.live.document import page_json
from shardkv_ops.process.cluster_wide.preflight import PreflightChecks
from shardkv_ops.process.cluster_wide.process_list import list_departed
from shardkv_ops.process.cluster_wide.secret_renewal import RotationFailed, _all_process_addresses
from shardkv_ops.process.cluster_wide.users_wait import UsersWait
from tests.addons.backup.busy_cluster import simulated_backups
from tests.addons.backup.in_memory import InMemory
from tests.cluster.sharded_data import all_there, fill
from tests.doubles import dialer_double
from tests.shardctrler.older_controllers import founded_by_an_earlier_release
from tests.sim.environment.network import SimDialer
from tests.sim.nodes.node_world import with_nodes
from tests.sim.workloads.console import Console
from tests.sim.world import in_world

pytestmark = pytest.mark.costly


def held_moves():
    """No target calls its source within this context, so it cannot learn of new replicas on the way."""
    fetch = ShardFetcher.fetch

    async def fetch_later(*arguments):
        while ShardFetcher.fetch is fetch_later:
            await asyncio.sleep(0.5)
        await fetch(*arguments)

    return mock.patch.object(ShardFetcher, "fetch", fetch_later)


async def run(world, line):
    result = await Console(world).type(*line.split(), "-o", "json")
    document = json.loads(result.stdout)
    is_critical = line == "status" and document["health"]["verdict"] == "critical"
    assert result.exit_code == is_critical, result.output
    return document


async def replace(world, old):
    new = world.add_member(old.gid)
    await world.start(new)
    await run(world, f"admin member replace {old.gid} {old.replica} {new.replica}={new.address}")
    await asyncio.sleep(2)
    return new


async def overview_of(world):
    return await fetch_overview(world.controller, world._dialer, [], 5.0)


@in_world(groups=(1,), replicas=1, controllers=1, shards=2)
async def test_no_shard_is_available_after_the_last_group_has_left(world):
    await world.leave(1, force=True)
    headline = (await Console(world).type("status")).stdout.splitlines()[0]
    assert headline.endswith(": 0 of 2 shards serve")
    health = (await run(world, "status"))["health"]
    assert (health["verdict"], health["unavailable_shards"]) == ("critical", [1, 2])


@in_world(groups=(1, 2), replicas=3, controllers=1, shards=2)
async def test_commands_and_the_page_cover_a_leaving_group(world):
    controller = world.of(0)[0].controller
    with held_moves():
        await world.leave(2)
        status = await run(world, "status")
        assert (list(status["groups"]), list(status["left"])) == (["1"], ["2"])
        assert status["health"]["verdict"] == "healthy"
        assert [each["gid"] for each in (await run(world, "admin check"))["groups"]] == [0, 1, 2]
        assert [each["gid"] for each in (await run(world, "admin raise-level"))["groups"]] == [0, 1, 2]
        dead = await world.leader(2)
        await run(world, "admin transfer-leader 2")
        world.kill(dead)
        await asyncio.sleep(3)

        status, page = await run(world, "status"), page_json("", await overview_of(world), 0.0, {})
        assert status["health"] == page["health"] and page["health"]["verdict"] == "degraded"
        assert page["problem_addresses"] == [dead.address]
        assert [each["is_leaving"] for each in page["groups"]] == [False, False, True]
        assert (await Console(world).type("status")).stdout.count("no answer") == 1
        assert (await UsersWait(controller, world._dialer, 2.0).run()).unconfirmed == [dead.address]
        with pytest.raises(RotationFailed, match=dead.address):
            await _all_process_addresses(controller, world._dialer)

        world.kill(await world.leader(2))
        await asyncio.sleep(3)
        health = (await run(world, "status"))["health"]
        assert (health["verdict"], health["unavailable_shards"]) == ("critical", [2])


@in_world(groups=(1, 2), replicas=1, controllers=1, shards=2)
async def test_a_change_that_could_lock_out_a_leaving_group_needs_its_reply(world):
    async def call_secured(address, method, *arguments):
        """The simulated processes have no secret and no certificates."""
        status = json.loads((await world._dialer.call(address, method, *arguments))[1:])
        return ok_reply(json.dumps(status | {"knows_processes": True, "revoked_certificates": 0}).encode())

    (leaving,), controller = world.of(2), world.of(0)[0].controller
    checks = PreflightChecks(controller, dialer_double(call_secured), None)
    requests = [pb.AdminRequest(access_control=pb.SetAccessControl(enabled=True)), pb.AdminRequest(revoke=b"")]
    with held_moves():
        await world.leave(2)
        await asyncio.sleep(1)
        for request in requests:
            assert await checks.check(request) == ""
        world.kill(leaving)
        for request in requests:
            with pytest.raises(AdminRejection, match=leaving.address):
                await checks.check(request)


@in_world(groups=(1, 2, 3), replicas=1, controllers=1, shards=1)
async def test_leaving_groups_are_found_behind_each_other_and_behind_a_dead_target(world):
    with held_moves():
        await world.leave(1)
        world.kill(world.of(1)[0])
        await world.leave(2, force=True)
        await asyncio.sleep(1)
        assert (await overview_of(world)).leaving == {1, 2}
        await world.start_all()
        world.kill(world.of(3)[0])
        await asyncio.sleep(OPTIONS.running_seconds)
        assert (await overview_of(world)).leaving == {1, 2}


@in_world(groups=(1, 2, 3), replicas=1, controllers=1, shards=3)
async def test_a_group_that_has_finished_and_stopped_is_not_called_even_during_another_leave(world):
    controller, (finished,) = world.of(0)[0].controller, world.of(3)
    await run(world, "admin leave 3 --wait")
    assert await list_departed(controller, world._dialer) == (set(), {finished.address})
    world.kill(finished)
    assert (await run(world, "status"))["health"]["verdict"] == "healthy"
    await asyncio.sleep(OPTIONS.running_seconds)
    with held_moves():
        await world.leave(2)
        await asyncio.sleep(1)
        with mock.patch.object(SimDialer, "call", autospec=True, side_effect=SimDialer.call) as calls:
            for line in ("status", "admin check", "admin raise-level", "admin member list 2"):
                await run(world, line)
            await UsersWait(controller, world._dialer, 2.0).run()
    called = {call.args[1] for call in calls.call_args_list}
    assert world.of(2)[0].address in called and finished.address not in called


@in_world(groups=(1, 2), replicas=2, controllers=1, shards=2)
async def test_a_renewal_reaches_a_finished_group_that_has_no_leader(world):
    dead, survivor = world.of(2)
    await run(world, "admin leave 2 --wait")
    world.kill(dead)
    await asyncio.sleep(2 * OPTIONS.running_seconds)
    assert survivor.address in await _all_process_addresses(world.of(0)[0].controller, world._dialer)


@in_world(groups=(1, 2), replicas=1, controllers=1, shards=1)
async def test_a_move_from_a_leaving_group_is_undone_only_after_a_join(world):
    with held_moves():
        await world.leave(1)
        world.kill(world.of(2)[0])
        await asyncio.sleep(90)
        (advice,) = [line for line in (await run(world, "status"))["problems"] if "admin move" in line]
        assert "let group 1 join again" in advice
        await run(world, f"admin join 1 {world.of(1)[0].address}")
        await run(world, advice.split("`")[-2].removeprefix("shardkv "))
        await asyncio.sleep(5)
        assert not any("shard 1 " in line for line in (await run(world, "status"))["problems"])


@pytest.mark.parametrize("keeps_running", [False, True])
@in_world(groups=(1, 2), replicas=1, controllers=1, shards=2)
async def test_everyone_finds_a_leaving_group_whose_replicas_were_all_replaced(world, *, keeps_running):
    clerk, (old,) = world.clerk(10.0), world.of(2)
    await run(world, "admin retain z")
    await clerk.put("z", "before")
    with held_moves():
        await world.leave(2)
        new = await replace(world, old)
        if not keeps_running:
            world.kill(old)
        await world.restart(world.of(0)[0])
        await asyncio.sleep(2)
        assert await world.clerk(10.0).get("z") == b"before"
        await clerk.put("z", "after")
        async with await world.clerk(10.0).snapshot() as snapshot:
            assert await snapshot.get("z") == b"after"
        assert list((await run(world, "status"))["left"]["2"]["replicas"]) == [new.address]
        with simulated_backups():
            manifest = await Backup(world.controller, world._dialer, InMemory(), Random(1)).create()
        assert manifest.groups.keys() == {1, 2}

        world.kill(world.of(1)[0])  # Now nobody redirects a clerk.
        assert await world.clerk(10.0).get("z") == b"after"
        await world.start(world.of(1)[0])
    left = (await run(world, "admin leave 2 --wait"))["left"]["2"]
    assert not left["can_stop"] and left["retained_until_ms"], "only its retained changes are still needed"
    world.kill(new)
    assert await clerk.get("z") == b"after"


@founded_by_an_earlier_release()
@in_world(groups=(1, 2), replicas=3, controllers=1, shards=2)
async def test_the_controllers_follow_the_new_addresses_at_the_minimum_level(world):
    machine, (first, second, third) = world.of(0)[0].controller.machine, world.of(2)
    with held_moves():
        await world.leave(2)
        new = await replace(world, first)
        world.kill(first)
        await run(world, f"admin transfer-leader 2 {new.replica}")
        await world.clerk(10.0).put("z", "v")
        assert machine.level == MIN_LEVEL and not (await run(world, "status"))["problems"]
        newer = await replace(world, second)
        assert machine.level == MIN_LEVEL
        assert set(machine.known_groups[2].addresses) == {third.address, new.address, newer.address}


def test_only_the_group_that_has_left_can_change_its_addresses():
    departed, moved = Group(2, ("a:1", "b:1"), 5), Group(2, ("c:1",), 5)
    assert planner.relocate(departed, moved) == moved
    assert planner.relocate(None, moved) is None
    assert planner.relocate(departed, Group(2, ("c:1",), 3)) is None
    assert planner.relocate(departed, Group(2, ("b:1", "a:1"), 5)) is None
    with pytest.raises(AdminRejection, match="no addresses"):
        planner.relocate(departed, Group(2, (), 5))


@with_nodes(slots=(2, 2, 2))
async def test_the_planner_replaces_each_replica_of_a_leaving_group(world):
    values, original = await fill(world), world.running(2)
    with held_moves():
        await world.leave(2)
        for replica in original:
            world.lose_directory(world.node_of(replica), replica.replica)
            await world.until(lambda replica=replica: replica.replica not in world.table.replicas)
        await asyncio.sleep(2)
        status = await run(world, "status")
        assert status["left"]["2"]["replicas"].keys() == {each.address for each in world.running(2)}
        assert not status["left"]["2"]["replicas"].keys() & {each.address for each in original}
        await all_there(world, values)
    await world.until(lambda: not world.running(2))
    await all_there(world, values)


@in_world(groups=(1, 2), replicas=1, controllers=1, shards=2)
async def test_history_reads_a_leaving_group_and_reports_a_gap_while_that_is_down(world):
    async def values():
        return [change.value async for change in world.clerk(10.0).history("z", since=since)]

    await run(world, "admin retain z")
    await asyncio.sleep(2)
    since = datetime.fromtimestamp(world.of(2)[0].group.cluster_time.now_ms() / 1000 - 1, UTC)
    await world.clerk().put("z", "before")
    with held_moves():
        await world.leave(2)
        await world.clerk().put("z", "after")
        assert await values() == [b"before", b"after"]
        world.kill(world.of(2)[0])
        with pytest.raises(ChangesLost):
            await values()
