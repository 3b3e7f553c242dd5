"""While compactions lag, bulk writers wait, so that RocksDB need not block the event loop."""

import asyncio
from contextlib import closing

import pytest

from shardkv.server.throttle import MAX_WAIT_SECONDS
from shardkv.storage.database import STALL_TABLES
from shardkv.storage.rocks import RocksEngine
from tests.sim.world import World, in_world
from tests.storage.rocks_files import META

VALUE = bytes(256 << 10)
in_one_group = in_world(groups=(1,), controllers=1, replicas=1, shards=1)


async def duration_of(*calls):
    clock = asyncio.get_running_loop().time
    began = clock()
    await asyncio.gather(*calls)
    return clock() - began


async def set_tables(world, tables):
    (await world.leader(1)).group.machine.engine.uncompacted_tables = lambda: tables


@pytest.mark.costly
@in_one_group
async def test_the_hold_of_a_reply_grows_with_level_0_up_to_a_limit(world: World):
    clerk = world.clerk()
    await clerk.put("key", VALUE)

    async def mean_seconds():
        return sum([await duration_of(clerk.put("key", VALUE)) for _ in range(10)]) / 10

    usual = await mean_seconds()
    for tables, held in (19, 0), (20, 1 / 64), (24, 1 / 32), (36, 1 / 4):
        await set_tables(world, tables)
        assert await mean_seconds() - usual == pytest.approx(held, abs=0.006)
    await set_tables(world, 56)
    assert MAX_WAIT_SECONDS <= await duration_of(clerk.put("key", VALUE)) < MAX_WAIT_SECONDS + 0.1


@pytest.mark.costly
@in_one_group
async def test_many_writers_share_the_rate_and_other_calls_do_not_wait(world: World):
    clerk = world.clerk()
    await clerk.put("key", "small")
    await set_tables(world, 36)
    puts = [world.clerk().put("bulk", VALUE) for _ in range(12)]
    bulk = asyncio.ensure_future(duration_of(*puts))
    await asyncio.sleep(0.3)
    for call in clerk.get("key"), clerk.put("key", bytes(4000)), clerk.atomic().put("c", VALUE, ttl=9).commit():
        assert await duration_of(call) < 0.1
    bulk_seconds = await bulk
    assert 2.5 < bulk_seconds < 6, "3 MiB are admitted at 1 MiB/s"


@pytest.mark.costly
def test_rocksdb_does_not_stall_before_the_throttle_has_acted(tmp_path):
    with closing(RocksEngine(tmp_path)) as engine:
        engine._db.set_options({"level0_file_num_compaction_trigger": str(STALL_TABLES)})
        for tables in range(1, STALL_TABLES):
            engine.write([], {b"key": b"value"}, META)
            asyncio.run(engine.flush())
            assert engine.uncompacted_tables() == tables
            assert engine.property("actual-delayed-write-rate") == 0
