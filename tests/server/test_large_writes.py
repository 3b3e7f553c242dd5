"""Tests that large writes cross the narrow links of a group once."""

from __future__ import annotations

import asyncio

import pytest

from tests.sim.world import World, in_world

RATE = 125_000  # This is 1 Mbit/s.


async def narrow_links(world: World, gid: int = 1) -> None:
    world.network.narrow([process.address for process in world.of(gid)], RATE)


@in_world(groups=(1,), replicas=3, controllers=1, shards=1)
async def test_a_write_that_is_resent_while_it_commits_enters_the_log_once(world: World) -> None:
    clerk = world.clerk(timeout=100.0)
    await clerk.put("k", "small")
    await narrow_links(world)
    leader, sent = await world.leader(1), world.network.sent["bytes"]
    put = asyncio.ensure_future(clerk.append("k", bytes(1_000_000)))
    await asyncio.sleep(0.1)
    world.network.blocked_links.add((leader.address, "clerk-0:1"))
    await asyncio.sleep(2.5)  # The clerk's connection breaks.
    world.network.heal()
    await put
    await clerk.put("after", "v")
    assert world.network.sent["bytes"] - sent < 2 * 1_200_000
    assert len(await clerk.get("k")) == len("small") + 1_000_000


@pytest.mark.parametrize(
    ("narrow", "other_key"),
    [({"group", "clerk"}, b"\x01"), ({"clerk"}, b"\x01"), ({"group"}, b"\xfe")],
    ids=["all links", "the clerk's link", "one of two groups"],
)
def test_a_transaction_of_large_parts_is_not_mistaken_for_an_abandoned_one(
    narrow: set[str], other_key: bytes
) -> None:
    @in_world(groups=(1, 2), replicas=3, controllers=1, shards=2)
    async def scenario(world: World) -> None:
        clerk = world.clerk(timeout=100.0)
        for key in (b"\x01", other_key):
            await clerk.put(key, "small")
        gid = (await world.config()).lookup(b"\x01").gid
        leader, sent = await world.leader(gid), world.network.sent["bytes"]
        if "group" in narrow:
            await narrow_links(world, gid)
        if "clerk" in narrow:
            world.network.bytes_per_second["clerk-0:1", leader.address] = RATE
        async with clerk.transaction() as tx:
            tx.put(other_key, "new")
            for number in range(4):
                tx.put(b"\x01%d" % number, bytes(600_000))
        assert world.network.sent["bytes"] - sent < 2 * 1.2 * 4 * 600_000

    scenario()
