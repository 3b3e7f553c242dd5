"""The comparison at each hand-over of a shard accepts correct migrations, and finds each kind of loss."""

import asyncio
from collections import Counter

import pytest

from shardkv.server.migration import source
from shardkv.server.migration.options import MigrationOptions
from shardkv.state.codec import items_of, put_items
from shardkv.state.values import HEADER, HEADER_BYTES, MARKER
from shardkv.wire.kv.features import LEVEL, MIN_LEVEL
from shardkv.wire.sessions import used_ms_of, with_used_ms
from tests.sim import loop
from tests.sim.checks.hand_overs import HandOvers
from tests.sim.faults.holds import Decisions, Place
from tests.sim.nodes.machine import older_release
from tests.sim.processes import Settings
from tests.sim.world import World

pytestmark = pytest.mark.costly

PAGES = MigrationOptions(chunk_items=2)
TABLES = MigrationOptions(chunk_items=2, min_bytes_for_tables=0, table_pages=2)


async def move_a_shard(migration: MigrationOptions) -> Counter[str]:
    """Move a shard with plain keys, a TTL, a lock, session entries and a prepared transaction."""
    world = World(0, Settings(controllers=1, replicas=1, shards=2, migration=migration))
    hand_overs = world.invariants.hand_overs = HandOvers()
    await world.start_all()
    await world.join(1, 2)
    await world.settle()
    await asyncio.sleep(1)
    clerk = world.clerk()
    await asyncio.gather(*(clerk.put(b"\x01%d" % n, b"value") for n in range(8)))
    await clerk.put(b"\x01ttl", b"value", ttl=1000)
    await clerk.lock(b"\x01lock").acquire()
    hold = Decisions(Place(world, b"\x01"), world.rng)
    world.network.hold_back = hold.take
    async with clerk.transaction() as tx:
        tx.put(b"\x01prepared", b"value")
        tx.put(b"\xffprepared", b"value")
    shard = (await world.config()).lookup(b"\x01")
    await world.move(shard.id, 3 - shard.gid)
    await asyncio.sleep(2)
    world.check_failures()
    world.network.hold_back = None
    hold.end()
    await world.close()
    return hand_overs.counts + world.tables


@pytest.mark.parametrize(("migration", "level"), [(TABLES, LEVEL), (PAGES, LEVEL), (PAGES, MIN_LEVEL)])
def test_a_correct_migration_is_compared_and_accepted(migration, level):
    with older_release(level):
        counts = loop.run(move_a_shard(migration))
    assert counts["hand-overs with participants"] == 1
    assert counts["hand-overs with TTLs"] == 1
    assert bool(counts["ingested tables"]) == (migration is TABLES)


def changing(prefix: bytes, change):
    """Alter the items of a chunk that have this prefix."""

    def alter(reply, level):
        items = {item: change(each) if item[:1] == prefix else each for item, each in items_of(reply).items()}
        reply.ClearField("gone")
        put_items(reply, items)

    return alter


def scaling(field: str, factor: int):
    def alter(reply, level):
        numbers = getattr(reply, field)
        numbers[:] = [number * factor for number in numbers]

    return alter


LOSSES = {
    "the value": changing(b"d", lambda stored: stored + b"!"),
    "the version": changing(b"d", lambda stored: HEADER.pack(MARKER, 1) + stored[HEADER_BYTES:]),
    "the TTL": scaling("left_ms", 2),
    "the fencing token": scaling("fences", 0),
    "the session entry .* None at the target": changing(b"s", lambda stored: None),
    "the session entry": changing(b"s", lambda stored: with_used_ms(stored, used_ms_of(stored) - 1000)),
    "the participant": changing(b"t", lambda stored: None),
}


@pytest.mark.parametrize("difference", LOSSES)
def test_a_chunk_that_loses_something_is_found(difference, monkeypatch):
    pull = source.pull

    def altered_pull(machine, request, *rest):
        reply = pull(machine, request, *rest)
        LOSSES[difference](reply, request.level)
        return reply

    monkeypatch.setattr(source, "pull", altered_pull)
    with pytest.raises(AssertionError, match=f"has frozen:\n{difference}"), loop.logging_disabled():
        loop.run(move_a_shard(PAGES))
