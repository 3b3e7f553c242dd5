"""The calls with which `load` and `dump` overlap their work with the servers'."""

import asyncio
from unittest.mock import patch

import pytest

from shardkv.client import ClerkClosed, ShardKVError, SnapshotExpired
from shardkv.client._async.snapshots import export_entries
from shardkv.client.core import requests
from shardkv.client.core.pipelining import execute_batch
from shardkv.wire.kv.frames import INCR, PUT, pack_delta
from tests.sim.world import in_world

small = in_world(controllers=1, replicas=1)
KEYS = [b"A", b"B", b"C", b"z"]


def puts(value):
    return [(PUT, key, value) for key in KEYS]


@small
async def test_batches_keep_their_order_during_a_move(world):
    clerk = world.clerk()
    shard = (await world.config()).in_order[-1]
    await world.move(shard.id, 3 - shard.gid)
    errors = await asyncio.gather(*(execute_batch(clerk._core, puts(b"%d" % n), 10) for n in range(5)))
    assert errors == [None] * 5
    assert await world.clerk().multi_get(KEYS) == dict.fromkeys(KEYS, b"4")


@small
async def test_a_batch_ends_with_its_error_once_all_writes_have_ended(world):
    clerk = world.clerk()
    core = clerk._core
    error = await execute_batch(core, [*puts(b"text"), (INCR, b"A", pack_delta(1)), *puts(b"last")], 10)
    assert isinstance(error, ShardKVError) and not core.operations.outstanding
    assert await clerk.multi_get(KEYS) == dict.fromkeys(KEYS, b"last")
    await clerk.close()
    assert isinstance(await execute_batch(core, puts(b""), 10), ClerkClosed)


@small
@patch.object(requests, "SCAN_PAGE_PAIRS", 1)
async def test_an_export_reads_one_page_ahead_and_raises_an_error_at_its_page(world):
    clerk = world.clerk()
    await execute_batch(clerk._core, puts(b"v"), 10)
    async with clerk.snapshot() as snapshot:
        assert [key async for key, _ in await export_entries(snapshot)] == KEYS
        keys = (key async for key, _ in await export_entries(snapshot))
        assert await anext(keys) == b"A"
        await asyncio.sleep(3 * clerk.timeout)
        await clerk._core.snapshots.release(snapshot._handle)
        assert await anext(keys) == b"B"
        with pytest.raises(SnapshotExpired):
            await anext(keys)
