"""Admin requests of one client may overlap, and an expired one is reissued with backoff."""

import asyncio
from random import Random

import pytest

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import AdminRefused, ControllerClient, ControllerUnavailable
from shardkv.wire.calls import Unreachable, ok_reply
from tests.doubles.dialling import Scripted
from tests.sim.loop import run
from tests.sim.world import in_world


@pytest.mark.parametrize("is_applied", [False, True])
@in_world(groups=(1,), shards=1, controllers=1, replicas=1)
async def test_a_request_that_a_later_one_overtakes_is_done_exactly_once(world, *, is_applied):
    overtaken, marks = asyncio.Event(), {}

    async def script(address, method, payload):
        request = pb.AdminRequest.FromString(payload)
        marks[request.seq] = request.acked_below
        if request.seq == 2 and not overtaken.is_set():
            if is_applied:
                await world._dialer.call(address, method, payload, 5)
            await overtaken.wait()
            raise Unreachable("the connection broke", was_sent=is_applied)

    client = ControllerClient(world.controllers, Scripted(script, world._dialer), Random(1))
    (shard,) = (await world.config()).by_id

    def split(key):
        return client.admin(pb.AdminRequest(split=pb.SplitShard(shard=shard, key=key)), 30)

    first = await split(b"z")
    slow = asyncio.create_task(split(b"m"))
    await asyncio.sleep(0.2)
    await client.admin(pb.AdminRequest(set_auto=pb.SetAuto(mode="off")), 30)
    overtaken.set()
    assert await slow == first + 1
    assert await split(b"a") == first + 2 and marks == {1: 1, 2: 2, 3: 2, 4: 4}


def test_a_request_that_keeps_expiring_backs_off_and_reports_the_rejection():
    async def expired(*call):
        await asyncio.sleep(0.001)
        return ok_reply(pb.AdminReply(refusal="SessionExpired", clock_ms=1 << 40).SerializeToString())

    async def send():
        await ControllerClient(["c:1"], dialer, Random(1)).admin(pb.AdminRequest(rebalance=pb.Rebalance()), 2)

    dialer = Scripted(expired)
    with pytest.raises(AdminRefused) as refused:
        run(send())
    assert refused.value.kind == "SessionExpired"
    assert 2 < len(dialer.asked) < 20


def test_only_the_first_expired_request_is_repeated_at_once():
    times = []

    def script(*call):
        times.append(asyncio.get_running_loop().time())
        return ok_reply(pb.AdminReply(refusal="SessionExpired" * (len(times) < 3)).SerializeToString())

    async def send():
        await ControllerClient(["c:1"], Scripted(script), Random(1)).admin(pb.AdminRequest(), 2)

    run(send())
    assert times[0] == times[1] < times[2]


def test_a_request_that_has_timed_out_is_acknowledged_by_the_next():
    marks = {}

    def unreachable(address, method, payload):
        request = pb.AdminRequest.FromString(payload)
        marks[request.seq] = request.acked_below
        raise Unreachable("connection refused", was_sent=False)

    async def send():
        client = ControllerClient(["c:1"], Scripted(unreachable), Random(1))
        for _ in range(2):
            with pytest.raises(ControllerUnavailable):
                await client.admin(pb.AdminRequest(rebalance=pb.Rebalance()), 2)

    run(send())
    assert marks == {1: 1, 2: 2}
