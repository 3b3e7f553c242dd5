"""Servers up to 0.7 reject a whole frame if it has a condition on a version. Other writes must not suffer."""

from __future__ import annotations

import asyncio

import pytest

from shardkv.client.errors import BadRequest
from shardkv.state import commands
from shardkv.wire.calls import Code, reject
from shardkv.wire.kv.features import Feature
from shardkv.wire.kv.frames import IF_VERSION, PUT
from tests.client.one_clerk import against_one_group
from tests.client.one_group import operations
from tests.sim.world import in_world

REJECTION = reject(
    Code.BAD_REQUEST, "malformed request: the frame has version 6, and this server reads up to 5"
)


def is_too_new(method, payload):
    if method != "kv.write":
        return False
    return any(kind == IF_VERSION for kind, *_ in operations(payload))


@against_one_group
async def test_conditions_get_frames_of_their_own_until_a_server_has_accepted_one(group, clerk):
    call, sent, is_upgraded = group.call, [], False

    async def call_old_server(address, method, payload, timeout):
        if method == "kv.write":
            sent.append([kind for kind, *_ in operations(payload)])
        return (
            REJECTION
            if is_too_new(method, payload) and not is_upgraded
            else await call(address, method, payload, timeout)
        )

    async def write_both(key):
        """Return the kinds in each frame that this takes."""
        sent.clear()
        conditional, plain = await asyncio.gather(
            clerk.put_if(key + "?", "1", 0), clerk.put(key, "1"), return_exceptions=True
        )
        assert plain is None and group.value(key.encode()) == b"1"
        if is_upgraded:
            assert conditional > 0
        else:
            assert isinstance(conditional, BadRequest) and "need feature level 6" in str(conditional)
        return sent

    group.call = call_old_server
    assert await write_both("a") == [[IF_VERSION, PUT], [PUT]]
    assert await write_both("b") == [[IF_VERSION], [PUT]]
    is_upgraded = True
    group._log(commands.raise_level(Feature.VERSIONS.level))
    assert await write_both("c") == [[IF_VERSION], [PUT]]
    assert await write_both("d") == [[IF_VERSION, PUT]]


@in_world(groups=(1, 2), replicas=1, controllers=1, shards=1)
async def test_a_clerk_finds_out_that_its_shard_has_moved_away_from_an_old_server(world):
    clerk, shard, call = world.clerk(), (await world.config()).lookup(b"k"), world.network.call
    (old,) = world.of(shard.gid)
    await clerk.put("k", "1")
    await world.move(shard.id, 3 - shard.gid)
    await world.settle()

    async def call_with_old_server(source, address, method, payload, timeout):
        if address == old.address and is_too_new(method, payload):
            return REJECTION
        return await call(source, address, method, payload, timeout)

    world.network.call = call_with_old_server
    with pytest.raises(BadRequest, match="need feature level 6"):
        await clerk.put_if("new", "1", 0)
    await asyncio.sleep(0.5)
    assert await clerk.put_if("new", "1", 0)
