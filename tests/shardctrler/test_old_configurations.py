"""Tests that an old configuration is reconstructed once, in small steps, while the controllers serve other
requests.
"""

import asyncio
from random import Random

import pytest

from shardkv.shardctrler import planner
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.codec import MOVES_PER_STEP, config_to_pb
from shardkv.shardctrler.machine import ControllerMachine
from shardkv.shardctrler.shard_map import Group
from shardkv.wire.calls import Code, parse_reply
from tests.sim.environment.disk import SimDisk
from tests.sim.world import World, in_world


def test_a_large_change_is_replayed_in_small_steps() -> None:
    machine = ControllerMachine(SimDisk(Random(1)).open())
    machine._append_change(planner.initialize(machine.config, 1024))  # type: ignore[arg-type]
    machine._append_change(planner.join(machine.config, [Group(1, ("a:1",)), Group(2, ("b:1",))]))
    encoded = config_to_pb(machine.config)
    machine._append_change(planner.leave(machine.config, [1]))
    steps = list(machine.replay(2))
    assert len(steps) > 1024 / MOVES_PER_STEP
    assert config_to_pb(steps[-1]) == encoded


@pytest.mark.costly
@in_world(controllers=1)
async def test_a_caller_that_gives_up_finds_the_result_with_its_next_attempt(world: World) -> None:
    server = world.of(0)[0].controller
    for _ in range(5):
        await world.join(3)
        await world.leave(3)
    replays, replay = [], server.machine.replay
    server.machine.replay = lambda num: replays.append(num) or replay(num)  # type: ignore[method-assign]
    request = pb.QueryRequest(num=4).SerializeToString()
    first = asyncio.create_task(server.handle("ctl.query", request))
    await asyncio.sleep(0)
    first.cancel()
    answers = await asyncio.gather(*(server.handle("ctl.query", request) for _ in range(3)))
    assert {parse_reply(answer)[0] for answer in answers} == {Code.OK}
    assert pb.Config.FromString(parse_reply(answers[0])[1]).num == 4
    assert replays == [4]
    assert (await world.config(5)).num == 5
