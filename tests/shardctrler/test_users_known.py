"""Tests that a restarted controller serves no user data until it has applied everything from before the
restart.
"""

import asyncio
import json
import os
import signal
from functools import partial
from random import Random

import pytest

from bench.live import LiveCluster, attempt
from shardkv.client import Login, ShardClerk
from shardkv.gateway.health import KV, Health
from shardkv.raft.protocol.membership import format_incarnation
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.access.accounts import Accounts
from shardkv.shardctrler.client import ControllerClient
from shardkv.wire.calls import Code, ok_reply, parse_reply
from tests.doubles import replica_double
from tests.doubles.dialling import Scripted
from tests.sim.world import World, in_world


@in_world(groups=())
async def test_access_control_never_appears_disabled_after_a_restart(world: World) -> None:
    """The last snapshot has no users, so until the log is replayed the state would permit everything."""
    admin = world.controller
    user = pb.SetUser(name="root", create=True, role="admin", verifier=bytes(64))
    await admin.admin(pb.AdminRequest(set_user=user), 30)
    await admin.admin(pb.AdminRequest(access_control=pb.SetAccessControl(enabled=True)), 30)
    for process in world.of(0):
        await world.crash(process)
    first, *others = world.of(0)
    await world.start(first)
    request = pb.AccountsRequest().SerializeToString()
    for _ in range(100):  # The controller is alone, so it cannot determine what was committed.
        assert first.controller.accounts is None
        assert parse_reply(await first.controller.handle("ctl.accounts", request))[0] is Code.RETRY
        await asyncio.sleep(0.05)
    current: list[Accounts | None] = []
    first.controller.host.on_accounts_current = lambda: current.append(first.controller.accounts)
    for process in others:
        await world.start(process)
    async with asyncio.timeout(30):
        while any(process.controller.accounts is None for process in world.of(0)):
            await asyncio.sleep(0.01)
    for process in world.of(0):
        assert process.controller.accounts is not None and process.controller.accounts.enabled
    assert [accounts is not None and accounts.enabled for accounts in current] == [True]


@in_world(groups=())
async def test_a_controller_loads_the_users_once_the_others_have_accepted_its_new_disk(world: World) -> None:
    """Until then it is excluded from its group, which must not be treated as a permanent stop."""
    process = next(process for process in world.of(0) if not process.raft.is_leader)
    async with asyncio.timeout(30):
        while process.replica not in process.raft.core.membership.incarnations:
            await asyncio.sleep(0.01)
    world.kill(process)
    process.disk.wipe()
    await world.start(process)
    disks = process.raft.node.disks
    async with asyncio.timeout(30):
        while not disks.conflicting_incarnation(process.raft.core.membership):
            await asyncio.sleep(0.01)
        leader = await world.leader(0)
        voters = dict(leader.raft.core.membership.addresses)
        wanted = {"voters": voters, "disks": {process.replica: format_incarnation(disks.own)}}
        reply = await world._dialer.call(leader.address, "raft.members", json.dumps(wanted).encode(), 20.0)
        assert parse_reply(reply)[0] is Code.OK
        while process.controller.accounts is None:
            await asyncio.sleep(0.01)


@in_world(groups=())
async def test_loading_the_users_wakes_those_that_wait_for_them_even_if_nothing_else_changes(
    world: World,
) -> None:
    controller = world.of(0)[0].controller
    await controller._catching_up
    controller._is_current = False
    request = pb.AccountsRequest(loading_ms=30_000).SerializeToString()
    asking = asyncio.create_task(controller.handle("ctl.accounts", request))
    await asyncio.sleep(1.0)
    assert not asking.done()
    await controller._catch_up()
    for _ in range(5):
        await asyncio.sleep(0)
    assert asking.done() and parse_reply(await asking)[0] is Code.OK


@in_world(groups=())
async def test_an_early_request_is_answered_as_soon_as_the_users_are_loaded(world: World) -> None:
    """Waiting for a retry would make a new replica reject every user for up to 3 s, although its shards are
    served.
    """
    for process in world.of(0):
        await world.crash(process)
    first, *others = world.of(0)
    await world.start(first)
    request = pb.AccountsRequest(loading_ms=30_000).SerializeToString()
    asking = asyncio.create_task(first.controller.handle("ctl.accounts", request))
    await asyncio.sleep(1.0)
    assert not asking.done(), "this controller cannot know the users before it has contact with another"
    for process in others:
        await world.start(process)
    async with asyncio.timeout(30):
        while first.controller.accounts is None:
            await asyncio.sleep(0.01)
    async with asyncio.timeout(0.05):
        assert parse_reply(await asking)[0] is Code.OK


def test_a_controller_that_loads_the_users_replies_before_the_attempt_times_out() -> None:
    asked = []

    def load(address: str, method: str, payload: bytes) -> bytes:
        asked.append(pb.AccountsRequest.FromString(payload).loading_ms / 1000)
        return ok_reply(Accounts(7).encode())

    found = asyncio.run(ControllerClient(["a:1"], Scripted(load), Random(1)).accounts(0, 0.0, 2.0))
    assert found.version == 7 and 0.2 < asked[0] < 2.0 - 0.2


def test_a_replica_that_rejects_every_client_is_not_serving() -> None:
    """Otherwise a load balancer sends it clients, which get errors until it has the users."""
    replica = replica_double(leader=1, on_ready=[])
    known = [False]
    made = Health(replica, [KV], lambda: known[0])
    assert not made.is_serving()
    known[0] = True
    assert made.is_serving()
    replica.is_stalled = True
    assert not made.is_serving()


@pytest.mark.processes
def test_a_new_user_is_known_everywhere_at_once():
    """The first login must succeed even at a server that has not received the new user yet."""
    with LiveCluster(groups=1, replicas=1, controllers=3, shards=1) as live:
        run = partial(attempt, live, "admin")
        run("user", "add", "root", "--role", "admin")
        assert run("access", "enable").returncode == 0
        cluster, status = live.cluster(), live.json("admin", "status")["controllers"]
        follower = next(
            each for each in cluster.processes if status.get(each.address, {}).get("role") == "follower"
        )

        def use(token, first):
            where = [first, *(at for at in live.controllers if at != first)]
            with ShardClerk(where, login=Login("new", token), timeout=10) as clerk:
                clerk.put("k", "v")

        for number in range(8):
            if number % 2:
                os.kill(follower.pid, signal.SIGSTOP)  # The follower receives the user only when it resumes.
            try:
                token = run("user", "add", "new", "--role", "read-write").stdout.strip()
            finally:
                os.kill(follower.pid, signal.SIGCONT)
            use(token, follower.address)
            use(run("user", "token", "new").stdout.strip(), follower.address)
            assert run("user", "remove", "new").returncode == 0
