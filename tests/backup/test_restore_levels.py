"""A backup with versions needs groups with versions. A restore waits only for a group that is still new."""

from __future__ import annotations

import itertools
from math import inf
from unittest import mock

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.backup.manifest import BackupError
from shardkv.backup.restoring.cluster_writer import OPTIONS, locked_cluster
from shardkv.shardctrler.shard_map import Config
from shardkv.wire.calls import Code, ok_reply, parse_reply
from tests.sim.loop import world_time
from tests.sim.world import in_world

with_one_group = in_world(groups=(1,), replicas=1, controllers=1, shards=1)


def report_level(world, level, seconds=inf):
    """For a while, the group reports this level, or none as in an old release. Returns the calls' times."""
    call, until, times = world.network.call, world_time() + seconds, []

    async def call_with_level(source, address, method, payload, timeout):
        code, body = parse_reply(sent := await call(source, address, method, payload, timeout))
        if method != "kv.restore" or code is not Code.OK or world_time() >= until:
            return sent
        times.append(world_time())
        reply = pb.RestoreReply.FromString(body)
        reply.ClearField("level")
        reply.MergeFrom(pb.RestoreReply(level=level))
        return ok_reply(reply.SerializeToString())

    world.network.call = call_with_level
    return times


@with_one_group
async def test_a_restore_waits_for_a_new_group_to_reach_its_level(world):
    await world.wait_for_levels()
    times = report_level(world, 0, seconds=1)
    async with locked_cluster(world.controller, world._dialer, "backup", needs_versions=True) as run:
        assert len(run.shards) == 1
    assert 1 < len(times) <= 1 + 1 / OPTIONS.retry_seconds


@pytest.mark.costly
@pytest.mark.parametrize(("level", "seconds"), [(None, 0), (5, 0), (0, OPTIONS.migration_timeout_seconds)])
def test_a_restore_fails_at_once_at_an_old_group_and_in_the_end_at_a_new_one(level, seconds):
    @with_one_group
    async def scenario(world):
        report_level(world, level, seconds + 5)
        began = world_time()
        with pytest.raises(BackupError, match="cannot be restored to group 1: versions of keys need"):
            async with locked_cluster(world.controller, world._dialer, "backup", needs_versions=True):
                pass
        assert seconds < world_time() - began < seconds + 1

    scenario()


@with_one_group
async def test_a_group_that_joins_while_a_restore_begins_needs_versions_too(world):
    report_level(world, 5)
    maps = itertools.chain([Config()], itertools.repeat(await world.config()))
    with (
        mock.patch.object(world.controller, "query", mock.AsyncMock(side_effect=maps)),
        pytest.raises(BackupError, match="cannot be restored to group 1"),
    ):
        async with locked_cluster(world.controller, world._dialer, "backup", needs_versions=True):
            pass
