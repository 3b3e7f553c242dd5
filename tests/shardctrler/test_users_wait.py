"""A change of the accounts returns once the reachable replicas enforce it, and names the others."""

import asyncio
from unittest import mock

import pytest

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.access.accounts import Accounts
from shardkv.shardctrler.admin_requests import MAX_USERS_WAIT_SECONDS
from shardkv.shardctrler.client import ACCOUNT_OPERATIONS, AdminRefused, ControllerClient
from shardkv.shardctrler.long_polls import LongPolls
from shardkv.wire.calls import Code, ok_reply, reject
from tests.doubles import dialer_double
from tests.helpers.cases import cases
from tests.shardctrler.handlers import replaced_handler
from tests.shardctrler.sample_messages import request as revocation_of
from tests.sim.cluster.hosts import SimGroupHost
from tests.sim.loop import world_time
from tests.sim.processes import CONTROLLER
from tests.sim.workloads.console import Console
from tests.sim.world import in_world

MAX_SECONDS = MAX_USERS_WAIT_SECONDS
PROMPT_SECONDS = 0.5  # A change that waits for nobody is quicker than this.


def new_user(name="ada"):
    return pb.SetUser(name=name, role="read-write", create=True)


def exported(*names):
    accounts = Accounts()
    for name in names:
        accounts = accounts.with_user(new_user(name))
    return pb.ExportedState(format=1, accounts=accounts.encode()).SerializeToString()


def behind(world):
    """The running processes that lack the newest users."""

    def version(process):
        if process.gid == CONTROLLER:
            return process.controller.machine.accounts.version
        return process.group.host.users_version()

    versions = {address: version(process) for address, process in world.processes.items() if process.server}
    return sorted(address for address in versions if versions[address] < max(versions.values()))


async def change(world, timeout=10.0, **operation):
    """Make a change, by default a new user, and return its duration."""
    operation = operation or {"set_user": new_user(f"user {world.rng.random()}")}
    began = world_time()
    await world.controller.admin(pb.AdminRequest(**operation), timeout)
    return world_time() - began


async def follower_of_controllers(world):
    leader = await world.leader(CONTROLLER)
    return next(each for each in world.of(CONTROLLER) if each is not leader)


def slow_long_polls(world, seconds):
    """The users reach the groups this much later, even if they request a refresh."""

    async def delayed(real, payload):
        reply = await real(payload)
        await asyncio.sleep(seconds)
        return reply

    return replaced_handler(world, "ctl.accounts", delayed)


@pytest.mark.costly
@in_world(groups=(1,), users=True)
async def test_every_kind_of_change_is_enforced_everywhere_when_it_returns(world):
    operations = [
        {"import_state": exported("ada")},
        {"set_user": pb.SetUser(name="root", role="admin", create=True)},
        {"set_quota": pb.Quota(user="ada", operations=1)},
        {"remove_quota": pb.Quota(user="ada")},
        {"revoke": revocation_of(1).SerializeToString()},
        {"access_control": pb.SetAccessControl(enabled=True)},
        {"remove_user": pb.RemoveUser(name="ada")},
        {"restore_accounts": pb.ExportedState.FromString(exported("bob")).accounts},
        {"enable_users": pb.EnableUsers(names=["bob"])},
    ]
    assert {name for each in operations for name in each} == ACCOUNT_OPERATIONS
    with slow_long_polls(world, 0.2):
        await change(world, **operations[0])
        for operation in operations[1:]:
            assert 0.2 < await change(world, **operation) < 0.2 + PROMPT_SECONDS
            assert not behind(world) and not world.controller.unconfirmed, operation


@pytest.mark.parametrize("seed", cases(range(6), fast=1))
def test_a_frozen_machine_is_named_and_keeps_no_other_replica_behind(seed):
    """Some replicas have their long polls at its controller."""

    @in_world(seed=seed, users=True)
    async def scenario(world):
        controller = await follower_of_controllers(world)
        frozen = [controller, world.of(1)[0], world.of(2)[0]]
        for process in frozen:
            process.host.pause()
        addresses = sorted(process.address for process in frozen)
        for timeout, wait in ((10.0, MAX_SECONDS), (4.0, 1.0)):
            await world.controller.query(None, 10.0)
            assert wait <= await change(world, timeout) < wait + 2 * PROMPT_SECONDS
            assert behind(world) == list(world.controller.unconfirmed) == addresses
        for process in frozen:
            process.host.resume()
        await change(world)
        assert not behind(world) and not world.controller.unconfirmed

    scenario()


@in_world(groups=(1,), users=True)
async def test_a_replica_whose_long_poll_hangs_fetches_the_users(world):
    async def hang(*_):
        await asyncio.Future()

    real = LongPolls.poll

    def long_poll(polls, is_unchanged, wait_ms, follows_map=False):
        return (hang if wait_ms and not follows_map else real)(polls, is_unchanged, wait_ms, follows_map)

    with mock.patch.object(LongPolls, "poll", long_poll):
        for _ in range(2):  # The first change ends the earlier polls.
            assert await change(world) < PROMPT_SECONDS
            assert not behind(world) and not world.controller.unconfirmed


@in_world(groups=(1,), users=True)
async def test_replicas_that_get_the_change_at_once_do_not_fetch_it_again(world):
    with mock.patch.object(SimGroupHost, "refresh_users") as refresh:
        assert await change(world) < PROMPT_SECONDS
    assert not behind(world) and not refresh.called


@in_world(groups=(1,), users=True)
async def test_commands_name_a_stopped_replica_without_waiting_and_succeed(world):
    stopped = world.of(1)[0]
    for line in ("user add ada --role read-only", "quota set --for-user ada --bytes 9", "user remove ada"):
        began = world_time()
        result = await Console(world).type("admin", *line.split(), "-o", "json")
        assert world_time() - began < 2 * PROMPT_SECONDS
        assert result.exit_code == 0 and '"ok": true' in result.stdout and stopped.address not in result.stdout
        if stopped.server:
            assert not result.stderr
            world.kill(stopped, power=False)
        else:
            assert f"is not confirmed by {stopped.address}." in result.stderr


@in_world(groups=(1,), users=True)
async def test_only_a_successful_change_with_a_timeout_waits(world):
    world.of(1)[0].host.pause()
    began = world_time()
    await world.controller.admin(pb.AdminRequest(set_user=new_user()), 10.0, awaits_replicas=False)
    assert not world.controller.unconfirmed
    with pytest.raises(AdminRefused):
        await change(world, set_user=new_user())
    await world.controller.change(pb.AdminRequest(set_auto=pb.SetAuto(mode="off")), 10.0)
    assert world_time() - began < MAX_SECONDS / 2


@pytest.mark.costly
@in_world(users=True)
async def test_a_group_that_has_left_is_awaited_only_if_it_replies(world):
    await world.leave(2)
    await world.settle()
    with slow_long_polls(world, 0.3):
        for _ in range(2):
            await change(world)
            assert not behind(world)
    for process in world.of(2):
        process.host.pause()
    assert await change(world) < MAX_SECONDS and not world.controller.unconfirmed


@in_world(groups=(1,), users=True)
async def test_a_retry_after_the_failure_of_the_leader_waits_too(world):
    leader, frozen = await world.leader(CONTROLLER), world.of(1)[0]
    frozen.host.pause()
    changing = asyncio.create_task(change(world, 30.0))
    await asyncio.sleep(MAX_SECONDS / 2)
    assert leader.controller.machine.accounts.users
    world.kill(leader, power=False)
    await changing
    assert list(world.controller.unconfirmed) == sorted([leader.address, frozen.address])


@in_world(groups=(1,), users=True)
async def test_a_change_of_the_callers_own_login_succeeds_although_its_reply_waits(world):
    """Once the change is committed, the other controllers reject the caller."""
    called = []

    async def call(address, method, payload, timeout):
        called.append(address)
        if address != called[0]:
            return reject(Code.DENIED, "wrong user or token")
        await asyncio.sleep(MAX_SECONDS)
        return ok_reply(pb.AdminReply(unconfirmed=["frozen:1"]).SerializeToString())

    client = ControllerClient(["a:1", "b:1"], dialer_double(call=call), world.rng)
    await client.admin(pb.AdminRequest(access_control=pb.SetAccessControl(enabled=True)), 10.0)
    assert client.unconfirmed == ("frozen:1",)


@in_world(groups=(1,), users=True)
async def test_a_change_passes_over_a_frozen_leader(world):
    await world.controller.query(None, 10.0)
    frozen = await world.leader(CONTROLLER)
    frozen.host.pause()
    assert await change(world) < 2 * MAX_SECONDS + PROMPT_SECONDS
    assert list(world.controller.unconfirmed) == [frozen.address]
