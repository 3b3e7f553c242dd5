"""The proxy decides by the reason that a clerk's error carries, and not by the text of the error."""

from __future__ import annotations

import asyncio
from unittest import mock

import pytest

from shardkv.client.errors import DeadlineExceeded, PermissionDenied, reason_of
from shardkv.raft.protocol.space import Space
from shardkv.resp.commands import keyspace
from shardkv.server.writes.path import FRAME_VERSIONS
from shardkv.wire.calls import WRONG_LOGIN, Code, Reason, reject
from tests.resp.simulated import SimulatedProxy
from tests.sim.world import World, in_world


def frames_of_level_0():
    """Make the groups admit only the operations of feature level 0, as they do beside a replica of 0.2."""
    return mock.patch("shardkv.server.writes.path.FRAME_VERSIONS", [FRAME_VERSIONS[0]] * len(FRAME_VERSIONS))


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


@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_a_write_that_waits_for_an_upgrade_times_out_with_that_reason(world: World) -> None:
    clerk = world.clerk(timeout=1.0)
    await clerk.put("key", "value")
    with frames_of_level_0(), pytest.raises(DeadlineExceeded) as raised:
        await clerk.put("key", "value", ttl=5)
    assert reason_of(raised.value) is Reason.FEATURE_NOT_ENABLED


@pytest.mark.costly
@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_a_delete_of_several_keys_works_at_a_group_that_cannot_return_results(world: World) -> None:
    client = SimulatedProxy(world).connect()
    await client.pipeline([["SET", "a", 1], ["SET", "b", 2]])
    with frames_of_level_0():
        assert await client("DEL", "a", "b", "c") == 2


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
