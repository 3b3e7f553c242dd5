"""Tables are as large as their group can commit in a short time, in migrations and in restores."""

import asyncio
from dataclasses import replace
from random import Random

import pytest

from shardkv.state.table_sizing import COMMIT_SECONDS, TableSizer
from shardkv.storage import sst
from shardkv_addons.backup.restoring import cluster_writer
from tests.addons.backup.restoring import KEYS, everything, restore
from tests.sim import loop
from tests.sim.cluster.engine import SimTableWriter
from tests.sim.table_moves import SHARD, SMALL_TABLES, owner
from tests.sim.world import in_world
from tests.state.ingested_tables import accept_tables

MAX_PAGES = 8


async def sizes_on_link(pages_per_second, rtt, in_flight):
    """The sizes of the tables on a link that has these rates in turn, each for 30 tables."""
    sizer, link, sizes = TableSizer(), asyncio.Lock(), []

    async def send():
        while len(sizes) < 30 * len(pages_per_second):
            pages = min(sizer.pages, MAX_PAGES)
            seconds = pages / pages_per_second[len(sizes) // 30]
            sizes.append(pages)

            async def commit(seconds=seconds):
                async with link:
                    await asyncio.sleep(seconds)
                await asyncio.sleep(rtt)

            await sizer.measure(pages, commit)

    await asyncio.gather(*(send() for _ in range(in_flight)))
    return sizes


@pytest.mark.parametrize("in_flight", [1, 4])
def test_tables_start_small_and_follow_the_rate_of_commits(in_flight):
    sizes = loop.run(sizes_on_link([2.4, 200, 9, 1], 0.001, in_flight))
    assert set(sizes[:30]) == {1} and set(sizes[45:60]) == {MAX_PAGES}
    assert set(sizes[75:90]) == {4} and set(sizes[105:]) == {1}


def test_a_long_round_trip_does_not_keep_tables_small():
    assert set(loop.run(sizes_on_link([200], 0.3, 4))[15:]) == {MAX_PAGES}


def narrow_links(world, gid, bytes_per_second):
    addresses = [process.address for process in world.of(gid)]
    world.network.bytes_per_second |= {(a, b): bytes_per_second for a in addresses for b in addresses}


PAGE_BYTES = 10_000
SPEEDS = pytest.mark.parametrize(("pages_per_commit", "largest"), [(1.2, 1), (100, MAX_PAGES)])


@pytest.mark.costly
@SPEEDS
def test_a_move_sizes_its_tables_by_the_links_within_the_target(monkeypatch, pages_per_commit, largest):
    finish, sizes = SimTableWriter.finish, []
    monkeypatch.setattr(SimTableWriter, "finish", lambda self: sizes.append(len(self._pairs)) or finish(self))
    options = replace(SMALL_TABLES, chunk_bytes=PAGE_BYTES, table_pages=MAX_PAGES)

    @in_world(controllers=1, shards=1, migration=options)
    async def scenario(world):
        clerk, target = world.clerk(), 3 - await owner(world)
        await asyncio.gather(*(clerk.put(key, Random(key).randbytes(PAGE_BYTES)) for key in KEYS[:40]))
        narrow_links(world, target, pages_per_commit * PAGE_BYTES / COMMIT_SECONDS)
        term = (await world.leader(target)).raft.term
        await world.move(SHARD, target)
        await world.settle()
        assert (await world.leader(target)).raft.term == term, "a move is no fault of the leader's link"

    scenario()
    assert sizes[0] == 1 and max(sizes) == largest


@pytest.mark.costly
@SPEEDS
def test_a_restore_sizes_its_tables_by_the_links_within_the_group(monkeypatch, pages_per_commit, largest):
    monkeypatch.setitem(vars(cluster_writer.OPTIONS), "chunk_bytes", PAGE_BYTES)
    monkeypatch.setitem(vars(cluster_writer.OPTIONS), "table_bytes", MAX_PAGES * PAGE_BYTES)
    pairs = [(key, Random(key).randbytes(PAGE_BYTES)) for key in KEYS[:40]]

    @in_world(groups=(1,), controllers=1, shards=1)
    async def scenario(world):
        ingested = accept_tables(world)
        narrow_links(world, 1, pages_per_commit * PAGE_BYTES / COMMIT_SECONDS)
        await restore(world, pairs=pairs)
        sizes = [len(list(sst.read_pairs(table))) for table in ingested]
        assert sizes[0] == 1 and max(sizes) == largest
        assert await everything(world) == dict(pairs)

    scenario()
