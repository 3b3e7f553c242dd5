"""The proxy decides by the reason that a clerk's error carries, and not by the text of the error."""

import asyncio
from unittest import mock

import pytest

from shardkv.client.errors import PermissionDenied, reason_of
from shardkv.raft.protocol.space import Space
from shardkv.wire.calls import WRONG_LOGIN, Code, Reason, reject
from shardkv_addons.resp.commands import keyspace
from tests.addons.resp.simulated import SimulatedProxy
from tests.sim.world import World, in_world


@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_a_wrong_login_is_distinguished_from_a_denied_key(world: World) -> None:
    warm = world.clerk()
    await warm.put("key", "value")
    for text, expected in ((WRONG_LOGIN, Reason.WRONG_LOGIN), ("this user may not read", Reason.OTHER)):

        async def deny(*_: object, text: str = text) -> bytes:
            await asyncio.sleep(0.001)
            return reject(Code.DENIED, text)

        # The first clerk is denied by the group, and the second by the controllers, while it loads the map.
        for clerk in (warm, world.clerk()):
            with (
                mock.patch.object(clerk._core._dialer, "call", deny),
                pytest.raises(PermissionDenied) as raised,
            ):
                await clerk.get(WRONG_LOGIN)
            assert reason_of(raised.value) is expected


@pytest.mark.costly
@in_world(replicas=1, controllers=1, shards=1)
async def test_a_flushdb_that_fails_says_whether_it_has_deleted_keys(world: World) -> None:
    await world.split(1, b"0/a")
    await world.move(2, 2)
    await world.settle()
    client = SimulatedProxy(world).connect()
    client.proxy.clerk.timeout = 4.0
    low_key = bytes(4)  # It sorts before the proxy's own keys, which FLUSHDB skips.
    await client.pipeline([["SET", low_key, 1], ["SET", "z", 1]])
    world.kill(world.of(2)[0], power=False)
    await asyncio.sleep(5)  # The proxy notices that its connection is closed.
    assert (await client("FLUSHDB")).startswith("-UNKNOWN")
    assert await client("GET", low_key) is None
    assert (await client("FLUSHDB")).startswith("-UNAVAILABLE")


@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_a_scan_continues_on_a_low_disk(world: World) -> None:
    client = SimulatedProxy(world).connect()
    await client("MSET", "a", 1, "b", 2, "c", 3)
    world.set_space(world.of(1)[0], Space.LOW)
    await asyncio.sleep(5)  # The replica measures its disk.
    assert (await client("SET", "d", 4)).startswith("-OOM")
    with mock.patch.object(keyspace, "SCAN_PAGE_KEYS", 2):
        cursor, first_page = await client("SCAN", 0)
        assert (first_page, await client("SCAN", cursor)) == ([b"a", b"b"], [b"0", [b"c"]])
