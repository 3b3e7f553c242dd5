"""Which calls take a route around a broken link."""

import asyncio
from contextlib import suppress

import pytest

from shardkv.raft.relay.dialer import GRACE_SECONDS
from shardkv.wire.calls import Unreachable
from shardkv.wire.rpc.relayed_calls import RELAY
from tests.sim.world import in_world


@pytest.mark.parametrize(("method", "is_relayed"), [("shard.serves", True), ("kv.status", False)])
@in_world(groups=(1, 2), replicas=2, controllers=1, shards=2)
async def test_only_the_listed_methods_take_a_route(world, *, method, is_relayed):
    await world.settle()
    caller, callee, relayed = world.of(1)[0], world.of(2)[0], []
    world.network.isolate(caller.address, [callee.address])
    world.network.on_arrival = lambda name, source, target, payload: relayed.append(name == RELAY)
    is_answered = False
    with suppress(Unreachable):
        await caller.group.outward_dialer.call(callee.address, method, b"", 10 * GRACE_SECONDS)
        is_answered = True
    await asyncio.sleep(2 * GRACE_SECONDS)
    assert is_answered == any(relayed) == is_relayed
