"""A gRPC admin request is applied once at every server of `Controller`, with or without an issue time."""

import asyncio
from random import Random

import pytest

from shardkv.gateway.controller import ControllerService
from shardkv.gateway.controller_proxy import ControllerProxy
from shardkv.raft.errors import RaftError
from shardkv.shardctrler import shardctrler_pb2 as pb
from tests.gateway.grpc_world import SESSION, Context, failure
from tests.sim.environment.network import SimDialer
from tests.sim.world import in_world

SESSION_SECONDS = 120
with_three_controllers = in_world(replicas=1, controllers=3, shards=2, session_ttl_ms=1000 * SESSION_SECONDS)


def services(world):
    """The service at each running controller, and then at a node's group replica."""

    def dial(login):
        return SimDialer(world.network, "gateway:1")

    direct = [ControllerService(each.server, False, dial) for each in world.of(0) if each.server is not None]
    return [*direct, ControllerProxy(world.controller, False, dial, Random(0))]


async def move(service, gid, seq=1, **fields):
    request = pb.AdminRequest(session=SESSION, seq=seq, move={"shard": 1, "gid": gid}, **fields)
    return await service.Admin(request, Context(30))


async def owners(world):
    """The group that has shard 1, and the other group."""
    gid = (await world.config()).by_id[1].gid
    return gid, 3 - gid


@pytest.mark.costly
@with_three_controllers
async def test_a_request_without_an_issue_time_is_applied_once_wherever_it_is_repeated(world):
    home, other = await owners(world)
    for seq, service in enumerate(services(world), 1):
        first = await move(service, other, seq, acked_below=seq)
        assert not first.refusal and await owners(world) == (other, home)
        await world.move(1, home)  # A second execution would now succeed.
        for repeater in services(world):
            assert await move(repeater, other, seq, acked_below=seq) == first
        assert await owners(world) == (home, other)


@with_three_controllers
async def test_a_program_that_takes_the_time_from_the_first_reply_makes_its_change_once(world):
    _, other = await owners(world)
    service, *_ = services(world)
    first = await move(service, other)
    assert not first.refusal and await move(service, other, issued_ms=first.clock_ms) == first


@with_three_controllers
async def test_concurrent_repetitions_get_the_same_reply(world):
    _, other = await owners(world)
    before = (await world.config()).num
    replies = await asyncio.gather(*(move(service, other) for service in services(world)))
    assert {(reply.refusal, reply.num) for reply in replies} == {("", before + 1)}


@pytest.mark.parametrize("failing_attempt", [1, 2])
@with_three_controllers
async def test_a_repetition_after_a_lost_reply_and_a_new_leader_is_applied_once(world, *, failing_attempt):
    _, other = await owners(world)
    before = (await world.config()).num
    leader = await world.leader(0)
    admin, replies = leader.server.admin, []

    async def lose_reply(request):
        replies.append(await admin(request))
        if len(replies) == failing_attempt:
            raise RaftError("the replica has stopped")
        return replies[-1]

    leader.server.admin = lose_reply
    service = ControllerService(leader.server, encrypted=False)
    assert await failure(move(service, other)) == ("UNAVAILABLE", "outcome-unknown")
    world.kill(leader)
    reply = await move(services(world)[-1], other)
    assert (reply.refusal, reply.num) == ("", before + 1)


@with_three_controllers
async def test_a_refusal_is_a_field_and_an_acknowledged_request_is_not_applied_again(world):
    home, other = await owners(world)
    service, *_ = services(world)
    assert not (await move(service, other, seq=1)).refusal
    assert (await move(service, other, seq=2, acked_below=2)).refusal == "AlreadyThere"
    await world.move(1, home)
    for repeater in services(world):
        assert (await move(repeater, other, seq=1)).refusal == "SessionExpired"
    assert await owners(world) == (home, other)


@pytest.mark.costly
@with_three_controllers
async def test_only_an_issue_time_stops_a_repetition_after_its_session_has_expired(world):
    home, other = await owners(world)
    service, *_ = services(world)
    first = await move(service, other)
    await world.move(1, home)
    await asyncio.sleep(0.9 * SESSION_SECONDS)
    assert await move(service, other) == first

    await asyncio.sleep(2 * SESSION_SECONDS)
    for repeater in services(world):
        assert (await move(repeater, other, issued_ms=first.clock_ms)).refusal == "SessionExpired"
    assert await owners(world) == (home, other)
    assert not (await move(service, other)).refusal
    assert await owners(world) == (other, home)


@with_three_controllers
async def test_the_controllers_themselves_execute_no_request_without_an_issue_time(world):
    """Their earlier log entries, released clients and the audit log all rely on that."""
    home, other = await owners(world)
    request = pb.AdminRequest(session=SESSION, seq=1, move={"shard": 1, "gid": other})
    reply = await world.controller.call("ctl.admin", request, 10)
    assert pb.AdminReply.FromString(reply).refusal == "SessionExpired"
    assert await owners(world) == (home, other)
