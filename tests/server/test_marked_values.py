"""The rise to the minimum level changes no value, not even one that looks as if it had a header."""

import asyncio
import tempfile
from contextlib import closing
from pathlib import Path
from random import Random
from unittest import mock

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.server import marked_values
from shardkv.server.group import GroupServer
from shardkv.state.values import HEADER, MARKER
from shardkv.wire.calls import Code, parse_reply
from shardkv.wire.kv.features import MIN_LEVEL
from shardkv.wire.status import ReplicaStatus
from shardkv_addons.backup.creation.create import Backup
from shardkv_addons.backup.restoring.restore import Restore
from tests.addons.backup.in_memory import InMemory
from tests.doubles import inline
from tests.server.feature_levels import settled_levels, supporting
from tests.sim.world import in_world

PAIRS = {
    b"ordinary": b"value",
    b"only the marker": MARKER,
    b"header": HEADER.pack(MARKER, 0),
    b"short": MARKER + b"\1",
    b"two headers": HEADER.pack(MARKER, 0) * 2 + b"value",
    b"version": HEADER.pack(MARKER, 7) + b"value",
    b"beyond all versions": HEADER.pack(MARKER, 1 << 63) + b"value",
}
in_empty_world = in_world(groups=(), controllers=1, shards=1)


async def fill_old_group(world):
    with supporting(4):
        await world.join(1)
        clerk = world.clerk()
        for key, value in PAIRS.items():
            await clerk.put(key, value, ttl=3600)
        assert await settled_levels(world) == {4}
    return clerk


async def upgrade(world):
    await world.crash_all()
    await world.start_all()


async def obstacles(world):
    return "; ".join((await world.leader(1)).group.status().floor_obstacles)


@in_empty_world
async def test_values_and_ttls_outlast_the_rise_a_restart_and_a_move(world):
    clerk = await fill_old_group(world)
    with mock.patch.object(marked_values, "PAGE_BYTES", 1):
        await upgrade(world)
        assert await settled_levels(world) == {MIN_LEVEL}
    assert await clerk.multi_get(PAIRS) == PAIRS

    await upgrade(world)
    await world.join(2)
    await world.move(1, 2)
    await world.settle()
    assert {key: value async for key, value in clerk.scan()} == PAIRS
    entry = await clerk.get_entry(b"version")
    assert 3000 < entry.ttl < 3600 and await clerk.put_if(b"version", b"new", entry.version)


@in_empty_world
async def test_an_older_member_holds_up_that_rise_and_the_status_names_the_keys(world):
    clerk, status = await fill_old_group(world), GroupServer.status
    with mock.patch.object(GroupServer, "status", lambda *args: status(*args) | ReplicaStatus(knows_level=13)):
        await upgrade(world)
        assert await settled_levels(world) == {4}
        assert "the values of 'header', 'short', 'two headers', 'version' begin" in await obstacles(world)
        assert "runs an older version" in await obstacles(world)
        assert await clerk.multi_get(PAIRS) == PAIRS
        for process in world.of(1):  # A target at the minimum level would misread the values.
            reply = await process.group.handle("shard.pull", pb.PullRequest(shard=1, gid=1).SerializeToString())
            assert parse_reply(reply)[0] is not Code.OK
    assert await settled_levels(world) == {MIN_LEVEL}
    assert await clerk.multi_get(PAIRS) == PAIRS


@mock.patch.object(asyncio, "to_thread", inline)
@in_empty_world
async def test_a_backup_from_before_the_rise_restores_the_same_values(world):
    clerk, store = await fill_old_group(world), InMemory()
    manifest = await Backup(world.controller, world._dialer, store, Random(1)).create()
    await upgrade(world)
    await clerk.delete_range(b"a", b"z")
    with tempfile.TemporaryDirectory() as directory, closing(Restore(store, Path(directory))) as restore:
        ranges = await restore.rebuild(manifest, None)
        written = await restore.write(world.controller, world._dialer, ranges, "backup")
    assert await clerk.multi_get(PAIRS) == PAIRS
    assert written == (len(PAIRS), sum(len(key + value) for key, value in PAIRS.items()))


@pytest.mark.parametrize("limit", ["MAX_KEY_BYTES", "MAX_VALUE_BYTES"])
def test_too_many_such_values_stay_readable_at_the_former_level(limit):
    @in_empty_world
    async def run(world):
        clerk = await fill_old_group(world)
        await upgrade(world)
        assert await settled_levels(world) == {4}
        assert "'header'" in await obstacles(world) and "too many to protect" in await obstacles(world)
        assert await clerk.multi_get(PAIRS) == PAIRS

    with mock.patch.object(marked_values, limit, 10):
        run()


@in_empty_world
async def test_the_leader_of_an_old_group_advises_a_check_and_that_of_a_new_one_does_not(world, *, caplog):
    await fill_old_group(world)
    assert "admin check" not in caplog.text
    await upgrade(world)
    await asyncio.sleep(15)
    assert caplog.text.count("run `shardkv admin check`") == 1
