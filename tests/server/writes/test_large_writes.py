"""Tests that large writes cross the narrow links of a group once, and delay recovery only while they arrive."""

import asyncio

import pytest

from shardkv.raft.protocol.pace import PaceOptions
from shardkv.server.writes.large_writes import LARGE_FRAME_BYTES
from shardkv.wire.kv import frames
from shardkv.wire.util.tasks import cancel_and_wait
from tests.sim.world import START_MS, World, in_world

RATE = 125_000  # This is 1 Mbit/s.
SESSION = b"s" * 16


async def narrow_links(world: World, gid: int = 1) -> None:
    world.network.narrow([process.address for process in world.of(gid)], RATE)


@pytest.mark.costly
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


@pytest.mark.costly
@pytest.mark.parametrize(
    ("narrow", "other_key"),
    [({"group", "clerk"}, b"\x01"), ({"clerk"}, b"\x01"), ({"group"}, b"\xfe")],
    ids=["all links", "the clerk's link", "one of two groups"],
)
@in_world(groups=(1, 2), replicas=3, controllers=1, shards=2)
async def test_a_transaction_of_large_parts_is_not_mistaken_for_an_abandoned_one(
    world: World, *, narrow: set[str], other_key: bytes
) -> None:
    clerk = world.clerk(timeout=100.0)
    for key in (b"\x01", other_key):
        await clerk.put(key, "small")
    gid = (await world.config()).lookup(b"\x01").gid
    leader, sent = await world.leader(gid), world.network.sent["bytes"]
    if "group" in narrow:
        await narrow_links(world, gid)
        # A leader that gave way would make the clerk resend too (`tests/cluster/test_slow_parts.py`).
        leader.raft.node.pace.options = PaceOptions(only_if_hung=True)
    if "clerk" in narrow:
        world.network.bytes_per_second["clerk-0:1", leader.address] = RATE
    async with clerk.transaction() as tx:
        tx.put(other_key, "new")
        for number in range(4):
            tx.put(b"\x01%d" % number, bytes(600_000))
    assert world.network.sent["bytes"] - sent < 2 * 1.2 * 4 * 600_000


def large_append(session: bytes, seq: int, byte: bytes) -> bytes:
    value = byte * LARGE_FRAME_BYTES
    section = frames.pack_section(1, session, 0, bytes([frames.APPEND]), [seq], [b"k"], [value])
    return frames.pack_frame(frames.WRITE, 0, START_MS, [section])


@pytest.mark.parametrize(
    ("session", "second", "applied"),
    [(SESSION, (1, b"a"), b"a"), (SESSION, (2, b"b"), b"ab"), (frames.NO_SESSION, (1, b"a"), b"aa")],
    ids=["resent", "another write of that size", "equal writes without a session"],
)
@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_only_a_resent_frame_shares_the_result_of_another(
    world: World, *, session: bytes, second: tuple[int, bytes], applied: bytes
) -> None:
    clerk = world.clerk()
    await clerk.put("k", "")
    write = (await world.leader(1)).group.write
    await asyncio.gather(write(large_append(session, 1, b"a")), write(large_append(session, *second)))
    assert (await clerk.get("k"))[::LARGE_FRAME_BYTES] == applied


@in_world(groups=(1, 2), replicas=1, controllers=1, shards=2)
async def test_the_transaction_of_a_dead_clerk_is_recovered_after_a_large_part(world: World) -> None:
    clerk, other = world.clerk(), world.clerk()
    await cut_off_transaction(world, clerk)
    await world.kill_clerk(clerk)
    await world.decide_all(3.0)
    assert await other.get(b"\x01") == b"old"


@in_world(groups=(1, 2, 3), replicas=1, controllers=1, shards=3)
async def test_later_large_transactions_of_its_clerk_do_not_keep_a_transaction_undecided(world: World) -> None:
    clerk, other = world.clerk(), world.clerk()
    await cut_off_transaction(world, clerk)

    async def keep_writing(suffix: bytes) -> None:
        while True:
            await clerk.atomic().put(b"\x02" + suffix, bytes(70_000)).put(b"\x80" + suffix, "v").commit()

    writers = [asyncio.ensure_future(keep_writing(suffix)) for suffix in (b"a", b"b")]
    try:
        assert await other.get(b"\x01", timeout=5.0) == b"old"
    finally:
        await cancel_and_wait(*writers)


async def cut_off_transaction(world: World, clerk) -> None:
    """Begin a transaction whose large part prepares at the key 01, and whose other part never arrives."""
    for key in (b"\x01", b"\xfe"):
        await clerk.put(key, "old")
    cut_off = await world.leader((await world.config()).lookup(b"\xfe").gid)
    world.network.blocked_links.add(("clerk-0:1", cut_off.address))
    committing = asyncio.ensure_future(clerk.atomic().put(b"\x01", bytes(100_000)).put(b"\xfe", "new").commit())
    committing.add_done_callback(lambda task: task.cancelled() or task.exception())
    while not world.undecided():
        await asyncio.sleep(0.001)
