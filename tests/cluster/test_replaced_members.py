"""Every controller and replica can be replaced, and a replica that cannot make progress loses its clients."""

import asyncio
from random import Random
from types import SimpleNamespace
from unittest import mock

import pytest

from shardkv.client.core.transport.router import STALE_SECONDS
from shardkv.raft.monitoring.stall import STALL_SECONDS, StallDetector
from shardkv.raft.protocol.space import Space
from shardkv.raft.protocol.state import Follower
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.addresses import MAX_HINTS, ControllerAddresses
from shardkv.shardctrler.client import NO_CHANGES, ControllerClient
from shardkv.wire.calls import ok_reply
from shardkv_ops.process.directory import controller_addresses
from tests.doubles import dialer_double
from tests.helpers.cases import cases
from tests.sim.environment.network import SimDialer
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.faults import stalled_follower
from tests.sim.faults.replacement import change_users, replace, replace_everyone
from tests.sim.loop import world_time
from tests.sim.processes import CONTROLLER
from tests.sim.workloads.console import Console
from tests.sim.world import World, in_world


async def replace_controllers(world: World) -> None:
    for old in world.of(CONTROLLER):
        await replace(world, old)
        world.kill(old)


@pytest.mark.costly
@pytest.mark.parametrize("size", cases([3, 1], fast=1))
def test_everyone_is_replaced_one_by_one(size: int) -> None:
    @in_world(controllers=size, replicas=size, users=True)
    async def scenario(world: World) -> None:
        idle = world.clerk()
        await idle.put("k", "v")
        assert await replace_everyone(world, Random(size)) == 3 * size
        await world.settle()
        assert await world.clerk().get("k") == await idle.get("k") == b"v"

    scenario()


@pytest.mark.costly
@in_world(groups=(1,), users=True)
async def test_followers_learn_new_controllers_and_keep_them_across_restarts(world: World) -> None:
    await replace_controllers(world)
    await asyncio.sleep(1.0)
    for process in world.of(1):
        assert sorted(process.group.controllers) == world.controllers
        assert not set(process.configured) & set(world.controllers)
    await world.crash_all()
    await world.start_all()
    await change_users(world)
    await world.join(2)
    await world.settle()


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, users=True)
async def test_a_removed_controller_that_still_runs_redirects_its_callers(world: World) -> None:
    """Otherwise it would report "no change" forever to callers that have no other address."""
    clerk = world.clerk()  # It has made no call yet.
    for process in world.of(1):
        world.kill(process)
    (removed,) = world.of(CONTROLLER)
    await replace(world, removed)
    await world.start_all()
    num = await world.split(1, b"1")
    follower = ControllerClient([removed.address], SimDialer(world.network, "follower:1"), Random(0))
    assert await follower.changes(num - 1, wait=10.0, timeout=10.0)
    await change_users(world)
    await clerk.put("k", "v")


@pytest.mark.costly
@in_world(groups=(1,), users=True)
async def test_a_replica_without_a_usable_file_asks_its_group_for_the_controllers(world: World) -> None:
    was_down, has_bad_file, _ = world.of(1)
    world.kill(was_down)
    await replace_controllers(world)
    await asyncio.sleep(1.0)
    world.kill(has_bad_file)
    has_bad_file.disk.flip(controller_addresses.FILE, 30, 1)
    await world.start_all()
    await change_users(world)


@in_world(groups=(1,), controllers=1, replicas=1, users=True)
async def test_the_addresses_are_stored_once_the_disk_has_space_again(world: World) -> None:
    (process,) = world.of(1)
    process.disk.faults.full = True
    await replace_controllers(world)
    await asyncio.sleep(1.0)
    assert process.server is not None and controller_addresses.FILE not in process.disk.files
    process.disk.faults.full = False
    await asyncio.sleep(2 * controller_addresses.RETRY_SECONDS)
    await world.restart(process)
    await change_users(world)


@in_world(groups=(1,), controllers=1, replicas=1)
async def test_a_changed_option_comes_before_the_stored_addresses(world: World) -> None:
    await replace_controllers(world)
    await asyncio.sleep(1.0)
    (process,) = world.of(1)
    world.kill(process, power=False)
    addresses = controller_addresses.load(process.disk.open(), ["other:1"])
    assert list(addresses) == ["other:1"]
    assert addresses.with_fallbacks() == ("other:1", *world.controllers)


@pytest.mark.costly
@in_world(groups=(1,))
async def test_a_clerk_that_missed_the_replacement_asks_a_group_for_the_controllers(world: World) -> None:
    clerk = world.clerk(timeout=10.0)
    await clerk.put("k", "v")
    began = world_time()
    await replace_controllers(world)
    for old in world.of(1)[:2]:
        await replace(world, old)
        world.kill(old)
    leader, (last, *_) = await world.leader(1), world.of(1)
    if leader is last:
        leader.raft.node.transfer_leadership(world.of(1)[1].replica)
        await asyncio.sleep(1.0)
    assert world_time() - began < STALE_SECONDS, "the clerk has not refreshed by itself"
    await clerk.put("k", "w")  # The only replica whose address the clerk has is a follower.


@pytest.mark.costly
@in_world(groups=(1,), controllers=1)
async def test_a_clerk_finds_a_new_member_that_leads_while_the_controllers_are_down(world: World) -> None:
    clerk, console = world.clerk(timeout=10.0), Console(world)
    await clerk.put("k", "old")
    await world.start(new := world.add_member(1))
    for line in (f"member replace 1 3 {new.replica}={new.address}", f"transfer-leader 1 {new.replica}"):
        assert (await console.type("admin", *line.split())).exit_code == 0
    world.kill(world.of(CONTROLLER)[0])
    await clerk.put("k", "new")
    assert await clerk.get("k") == b"new"


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, replicas=1)
async def test_an_idle_clerk_follows_the_replacement_of_everything(world: World) -> None:
    clerk = world.clerk()
    await clerk.put("k", "v")
    for gid in (CONTROLLER, 1):
        (old,) = world.of(gid)
        await replace(world, old)
        await asyncio.sleep(2 * STALE_SECONDS)
        world.kill(old)
    assert await clerk.get("k") == b"v"


def test_hints_are_bounded_and_never_displace_the_current_addresses() -> None:
    addresses = ControllerAddresses(["first:1"])
    addresses.update(["a:1", "b:1"], have_moved=True)
    addresses.add_hints(f"hint:{port}" for port in range(1, 100))
    assert list(addresses) == ["a:1", "b:1"]
    assert len(addresses.with_fallbacks()) == 2 + MAX_HINTS + 1


def test_configured_names_stay_while_the_controllers_have_not_moved() -> None:
    addresses = ControllerAddresses(["public-name:1"])
    addresses.update(["private-name:1"], have_moved=False)
    assert list(addresses) == ["public-name:1", "private-name:1"]


@in_virtual_time
async def test_an_outdated_controller_does_not_replace_the_list() -> None:
    async def call(*_: object) -> bytes:
        reply = pb.ChangesReply(num=1, controllers=["old:1"], voters=["old:1"], may_be_outdated=True)
        return ok_reply(reply.SerializeToString())

    client = ControllerClient(["new:1"], dialer_double(call), Random(1))
    await client.changes(0, 0.0, 1.0)
    assert client.address_list.with_fallbacks() == ("new:1", "old:1") and client.addresses == ("new:1",)


@in_world(groups=(1,), controllers=1, replicas=1)
async def test_a_long_poll_that_has_missed_a_change_of_controllers_returns_at_once(world: World) -> None:
    request = pb.ChangesRequest(since=NO_CHANGES, wait_ms=20_000, known_voters=["old:1"])
    began = world_time()
    await world.controller._changes(request, 20.0, 1.0)
    assert world_time() - began < 1.0


# ---- Replicas that cannot make progress


def test_a_follower_that_lags_but_advances_is_not_stalled() -> None:
    detector, role = StallDetector(), mock.Mock(Follower, reads=SimpleNamespace(in_flight=False))
    core = SimpleNamespace(role=role, leader_commit=100)
    for applied in range(10):
        detector.update(core, applied, now=applied * STALL_SECONDS)
        assert not detector.is_stalled
    detector.update(core, 9, now=10 * STALL_SECONDS)
    assert detector.is_stalled


@pytest.mark.costly
@pytest.mark.parametrize("fault", cases(stalled_follower.FAULTS, fast=2))
@in_world(groups=(1,), controllers=1)
async def test_clients_leave_a_stalled_follower(world: World, *, fault: str) -> None:
    await stalled_follower.stall_a_follower(world, Random(1), fault)


@in_world(groups=(1,), controllers=1)
async def test_stale_reads_work_without_a_leader_even_at_the_last_replica(world: World) -> None:
    clerk = world.clerk(timeout=5.0)
    await clerk.put("k", "v")
    await world.converge(10.0)
    for process in world.of(1)[1:]:
        world.kill(process)
    await asyncio.sleep(5.0)
    began = world_time()
    for _ in range(20):
        assert await clerk.get("k", consistency="stale") == b"v"
    assert world_time() - began < 1.0


@pytest.mark.costly
@in_world(groups=(1,), controllers=1)
async def test_a_replica_gets_reads_again_when_it_has_recovered(world: World) -> None:
    clerk, leader = world.clerk(), await world.leader(1)
    follower = next(each for each in world.of(1) if each is not leader)

    async def reads_at_follower() -> int:
        before = sum(load.reads for load in follower.group.machine.loads.values())
        for _ in range(30):
            await clerk.get("k", consistency="stale")
            await asyncio.sleep(0.1)
        return sum(load.reads for load in follower.group.machine.loads.values()) - before

    world.set_space(follower, Space.FULL)
    await asyncio.sleep(1.0)
    await clerk.put("k", "v")
    await asyncio.sleep(2.0)
    assert follower.raft.is_stalled and await reads_at_follower() == 0
    world.set_space(follower, Space.ENOUGH)
    await world.converge(10.0)
    assert await reads_at_follower() >= 5


@pytest.mark.costly
@in_world(groups=(1,), controllers=1)
async def test_a_follower_that_rejects_a_stale_read_gets_only_probes(world: World) -> None:
    clerk, leader = world.clerk(), await world.leader(1)
    follower = next(each for each in world.of(1) if each is not leader)
    world.set_space(follower, Space.FULL)
    await asyncio.sleep(1.0)
    await clerk.put("k", "v")
    await asyncio.sleep(2.0)
    with mock.patch.object(follower.group._reads, "read_stale", wraps=follower.group.read_stale) as reads:
        for _ in range(30):
            assert await clerk.get("k", consistency="stale") == b"v"
    assert 1 <= reads.call_count <= 2
