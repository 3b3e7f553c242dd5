"""A command that takes away a permission holds at replicas that have missed it, or else fails."""

import asyncio
import json

import pytest

from shardkv.client import PermissionDenied
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import AccessDenied, ControllerClient
from shardkv.shardctrler.recovery.foreign_groups import ALL_MAJORITIES_LOST
from shardkv.wire.calls import USERS_IN_DOUBT, Code, parse_reply
from tests.shardctrler.handlers import replaced_handler
from tests.sim.cluster.hosts import group_handler
from tests.sim.faults.lost_data import rebuild_map
from tests.sim.processes import CONTROLLER
from tests.sim.soaks import users_soak
from tests.sim.workloads.console import Console
from tests.sim.workloads.users import add_user, call_replica, change, clerk_of, dialer_of, enable_access_control
from tests.sim.world import in_world

pytestmark = pytest.mark.costly

KEY = b"key"
secured = in_world(groups=(1,), shards=1, controllers=1, users=True, logins=True)


async def prepare(world):
    """Returns the dialers of a user who will be removed, and of one who will not."""
    await enable_access_control(world)
    await world.clerk().put(KEY, b"value")
    return [dialer_of(world, await add_user(world, name)) for name in ("leaver", "innocent")]


async def remove(world, name="leaver"):
    return await change(world, remove_user=pb.RemoveUser(name=name))


async def follower(world, gid=1):
    leader = await world.leader(gid)
    return next(each for each in world.of(gid) if each is not leader)


async def removal_missed_by(world, process):
    """Afterwards the replica reaches its peers again, but no group reaches a controller."""
    world.network.isolate(process.address, world.processes)
    assert await remove(world) and world.controller.unconfirmed == (process.address,)
    world.network.heal()
    cut_off(world, 1)


def cut_off(world, gid):
    world.network.partition(world.controllers, [each.address for each in world.of(gid)])


async def reads(dialer, process):
    return [await call_replica(dialer, process, method, KEY) for method in ("kv.any", "kv.stale")]


@pytest.mark.parametrize("restarts", [False, True])
@secured
async def test_a_follower_fetches_a_missed_removal_from_its_peers(world, *, restarts):
    leaver, innocent = await prepare(world)
    lagging = await follower(world)
    assert await reads(leaver, lagging) == [b"value"] * 2
    await removal_missed_by(world, lagging)
    if restarts:
        await world.restart(lagging)
    await asyncio.sleep(4)
    assert await reads(leaver, lagging) == [None] * 2
    assert await reads(innocent, lagging) == [b"value"] * 2


async def hang(real, server, payload):
    await asyncio.Future()


@secured
async def test_a_new_leader_that_is_behind_serves_nobody_and_ends_no_watch(world):
    leaver, innocent = await prepare(world)
    clerk = clerk_of(world, world.logins[innocent._address])
    watch = clerk.watch(KEY)
    await anext(watch)
    await asyncio.sleep(1)
    leader, lagging = await world.leader(1), await follower(world)
    with group_handler("kv.users", hang):
        await removal_missed_by(world, lagging)
        while not lagging.raft.is_leader:
            await world._dialer.call(leader.address, "kv.transfer", b"%d" % lagging.replica, 5.0)
            await asyncio.sleep(1)
        for dialer in (leaver, innocent):
            assert await call_replica(dialer, lagging, "kv.write", KEY) is None
            assert parse_reply(await dialer.call(lagging.address, "kv.read", b"", 1.0))[0] is Code.RETRY
        assert (await world._dialer.call(lagging.address, "kv.holdings", b"", 1.0))[0] == Code.BUSY
        writing = asyncio.create_task(clerk.put(KEY, b"later"))
        await asyncio.sleep(3)
    await writing
    while getattr(await anext(watch), "value", None) != b"later":
        pass
    assert await call_replica(leaver, lagging, "kv.write", KEY) is None


@secured
async def test_a_version_that_has_died_with_its_only_holder_stops_no_group(world):
    _, innocent = await prepare(world)
    holder = await world.leader(1)
    others = [each for each in world.of(1) if each is not holder]
    with group_handler("kv.users", hang):
        cut_off(world, 1)
        accounts = holder.group.host.users.authorizer.accounts
        await holder.group.host.users._copy.update(accounts.next_version())
        await asyncio.sleep(2)
        assert await reads(innocent, others[0]) == [None] * 2
        world.kill(holder)
    await asyncio.sleep(8)
    assert await reads(innocent, others[0]) == [b"value"] * 2


@secured
async def test_commands_fail_and_name_a_group_that_is_cut_off_and_can_be_repeated(world):
    leaver, _ = await prepare(world)
    cut_off(world, 1)

    async def admin(line):
        return await Console(world).type("admin", *line.split(), "--timeout", "3")

    for line in ("user set innocent --role read-only", "access enable", *["user remove leaver"] * 2):
        failed = await admin(line)
        assert failed.exit_code == 1 and "may still work in group 1" in failed.stderr, line
    assert (await admin("user remove leaver --if-exists")).exit_code == 1
    failed = json.loads((await admin("user token root -o json")).stdout)
    assert failed["token"] and failed["error"]["kind"] == "NotEnforced"
    assert (await admin("user add other --role read-only")).exit_code == 0, "it takes nothing away"
    assert await reads(leaver, await world.leader(1)) == [b"value"] * 2, "the group keeps serving"

    world.network.heal()
    assert (await admin("user remove leaver")).exit_code == 0
    assert await reads(leaver, await world.leader(1)) == [None] * 2
    assert "there is no user" in (await admin("user remove leaver")).stderr


@secured
async def test_a_removal_needs_a_majority_and_waits_for_its_leader(world):
    await prepare(world)
    frozen = await world.leader(1)
    frozen.host.pause()
    assert await remove(world) and world.controller.unconfirmed == (frozen.address,)
    assert any(each.raft.is_leader for each in world.of(1) if each is not frozen)
    world.kill(next(each for each in world.of(1) if each is not frozen and not each.raft.is_leader))
    assert not await remove(world, "innocent") and world.controller.unconfirmed_groups == (1,)


@in_world(groups=(1, 2), shards=2, controllers=1, users=True, logins=True)
async def test_a_removal_needs_a_group_that_has_left_but_still_has_a_shard(world):
    await prepare(world)
    world.network.partition(*([each.address for each in world.of(gid)] for gid in (1, 2)))
    cut_off(world, 2)
    await world.leave(2)
    await asyncio.sleep(1)
    assert not await remove(world) and world.controller.unconfirmed_groups == (2,)


@secured
async def test_a_recovered_group_serves_only_with_the_users_of_the_controllers(world):
    leaver, innocent = await prepare(world)
    survivor = await follower(world)
    await removal_missed_by(world, survivor)
    await world.recover(survivor)
    world.network.heal()
    with replaced_handler(world, "ctl.accounts", lambda *_: hang(0, 0, 0)):
        await asyncio.sleep(15)
        assert not survivor.group.gate.is_closed and await reads(leaver, survivor) == [None] * 2
    await asyncio.sleep(5)
    assert await reads(leaver, survivor) == [None] * 2 and await reads(innocent, survivor) == [b"value"] * 2


@in_world(groups=(1,), shards=1, users=True, logins=True)
async def test_a_recovered_controller_admits_only_operators_and_the_rebuild_keeps_the_newest_users(world):
    login = await add_user(world, "leaver", "admin")
    survivor = await follower(world, CONTROLLER)
    world.kill(survivor)
    root = await enable_access_control(world)
    assert await remove(world)
    version = (await world.controller.users(5.0))["version"]
    await world.recover(survivor)
    await world.leader(CONTROLLER)

    admin, leaver, anonymous = (dialer_of(world, each) for each in (root, login, None))
    for dialer in (admin, leaver, anonymous):
        reply = await dialer.call(survivor.address, "ctl.status", b"", 1.0)
        assert parse_reply(reply) == (Code.RETRY, USERS_IN_DOUBT.encode())
    with pytest.raises(AccessDenied, match="until an operator"):
        await ControllerClient([survivor.address], leaver, world.rng).rebuild((), True, "", 60.0)

    assert ALL_MAJORITIES_LOST not in await rebuild_map(world)
    codes = [
        (await each.call(survivor.address, "ctl.users", b"", 1.0))[0] for each in (admin, leaver, anonymous)
    ]
    assert codes == [Code.OK, Code.DENIED, Code.DENIED]
    # A replica that the rebuild has not asked may have had some later versions.
    assert (await world.controller.users(5.0))["version"] > version + 1000


@secured
async def test_a_rebuild_warns_if_no_group_has_kept_its_majority(world):
    await prepare(world)
    for gid in (CONTROLLER, 1):
        await world.recover(await world.leader(gid))
    assert ALL_MAJORITIES_LOST in await rebuild_map(world, lost=True)


@in_world(groups=(1, 2), shards=1, controllers=1, users=True, logins=True)
async def test_watches_waiters_and_holders_lose_a_prefix_during_a_move_and_an_election(world):
    await enable_access_control(world)
    operator, clerk = world.clerk(), clerk_of(world, await add_user(world, "app"))
    watch, seen = clerk.watch("data/"), []

    async def follow():
        async for event in watch:
            seen.append(getattr(event, "value", None))

    async def enter(lock):
        async with lock:
            await asyncio.sleep(60)

    async with operator.lock("taken"):
        watching, waiting = asyncio.create_task(follow()), asyncio.create_task(enter(clerk.lock("taken")))
        holding = asyncio.create_task(enter(clerk.lock("held", ttl=5)))
        await operator.put("data/1", b"before")
        await asyncio.sleep(1)
        shard = (await world.config()).lookup(b"data/1")
        await world.move(shard.id, 3 - shard.gid)
        await world.restart(await world.leader(shard.gid))
        assert await change(world, set_user=pb.SetUser(name="app", set_prefixes=True, prefixes=[b"own/"]))
        await operator.put("data/1", b"after")
        async with operator.lock("held", wait=15):
            pass
    for task in (watching, waiting):
        with pytest.raises(PermissionDenied):
            await asyncio.wait_for(task, 30)
    assert b"before" in seen and b"after" not in seen
    holding.cancel()
    await asyncio.gather(holding, return_exceptions=True)


def test_a_seed_of_the_soak():
    counts = users_soak.run_seed(1)
    assert counts["calls without permission"] and counts["innocent writes"]
    assert all(counts[f"allowed {method}"] for method in (*users_soak.READS, "kv.write"))


@secured
async def test_a_group_that_has_missed_a_removal_fetches_the_users_when_it_joins(world):
    leaver, innocent = await prepare(world)
    await world.start_group(2)
    await asyncio.sleep(3)
    cut_off(world, 2)
    assert await remove(world), "the controllers do not know that group"
    await asyncio.sleep(1)
    world.network.heal()
    await world.join(2)
    await world.move((await world.config()).lookup(KEY).id, 2)
    while await reads(innocent, await world.leader(2)) != [b"value"] * 2:
        await asyncio.sleep(0.1)
    assert await reads(leaver, await world.leader(2)) == [None] * 2
