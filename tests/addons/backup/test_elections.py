"""A read of a group's log waits for an election, but not for a group that cannot hold one."""

import asyncio

import pytest

from shardkv.wire.calls import Code, Unreachable
from shardkv_addons.backup.source import LEADER_WAIT_SECONDS, MAX_INDEX, RETRY_SECONDS, SourceLost, read_log
from tests.doubles import dialer_double
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import world_time
from tests.sim.world import in_world


@in_world(groups=(1,), controllers=1)
async def test_a_read_succeeds_at_any_moment_of_an_election(world):
    addresses = [process.address for process in world.of(1)]

    async def read_after(seconds):
        await asyncio.sleep(seconds)
        return await read_log(world._dialer, addresses, MAX_INDEX, 0.0, barrier=True)

    await world.clerk().put("k", "v")
    acknowledged = (await read_after(0)).applied_index
    world.kill(await world.leader(1))
    replies = await asyncio.gather(*(read_after(step / 20) for step in range(40)))
    assert min(reply.applied_index for reply in replies) >= acknowledged


@pytest.mark.parametrize(
    ("running", "replicas", "seconds"), [(1, 3, 0), (2, 4, 0), (2, 3, LEADER_WAIT_SECONDS)]
)
@in_virtual_time
async def test_the_wait_is_bounded_and_needs_a_majority(running, replicas, seconds):
    addresses = [f"replica-{number}:1" for number in range(replicas)]

    def reply(address, *_):
        if address not in addresses[:running]:
            raise Unreachable(f"{address} is down")
        return bytes([Code.NOT_LEADER])

    with pytest.raises(SourceLost):
        await read_log(dialer_double(reply), addresses, 0, 0.0, barrier=True)
    assert world_time() == pytest.approx(seconds, abs=2 * RETRY_SECONDS)


@in_virtual_time
async def test_a_malformed_reply_is_no_sign_of_an_election():
    dialer = dialer_double(lambda *_: bytes([Code.OK]) + b"\xff")
    with pytest.raises(SourceLost):
        await read_log(dialer, ["replica:1"], 0, 0.0, barrier=True)
    assert world_time() < RETRY_SECONDS
