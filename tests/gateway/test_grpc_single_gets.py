"""A differential test: `CallExecutor.get` ends as `CallExecutor.read` does, at a leader and at a follower."""

import asyncio
from unittest import mock

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.gateway import executor as executor_module
from shardkv.gateway.errors import CallFailed, ErrorCode
from shardkv.gateway.executor import Call, KeyOperation
from shardkv.gateway.principal import Principal
from shardkv.raft.errors import Stopped
from shardkv.wire.kv.frames import GET, Status
from tests.gateway.grpc_world import HERE, THERE, Context, follower, leader, lock_keys, service_at
from tests.sim.world import in_world

pytestmark = pytest.mark.costly


async def outcome(executor, key, seconds=5.0, principal=None):
    """Read a key on both paths at once, and return the value or the error that they agree on."""

    async def on_path(is_fast):
        call, get = Call.begin(principal or Principal(), seconds), KeyOperation(GET, key)
        try:
            await (executor.get(call, get) if is_fast else executor.read(call, [get]))
            assert get.check().is_done
        except CallFailed as error:
            return error.code, str(error)
        return get.status, get.result

    fast, general = await asyncio.gather(on_path(is_fast=True), on_path(is_fast=False))
    assert fast == general
    return fast


def executors(world):
    return [service_at(world, server)._executor for server in (leader(world, 1), follower(world, 1))]


@in_world()
async def test_a_get_of_a_served_key_needs_no_execution_but_a_stale_one_does(world):
    await world.clerk().put(HERE, "here")
    for server in (leader(world, 1), follower(world, 1)):
        service = service_at(world, server)
        with mock.patch.object(executor_module, "_Execution", wraps=executor_module._Execution) as execution:
            for is_stale in (False, True):
                assert (await service.Get(pb.GetRequest(key=HERE, stale=is_stale), Context())).value == b"here"
                assert execution.called == is_stale


@in_world()
async def test_both_paths_have_the_same_results_and_rejections(world):
    def deny():
        raise CallFailed(ErrorCode.DENIED, "the permission was revoked")

    await world.clerk().atomic().put(HERE, "here").put(THERE, "there").commit()
    for executor in executors(world):
        assert await outcome(executor, HERE) == (Status.OK, b"here")
        assert await outcome(executor, THERE) == (Status.OK, b"there")
        assert await outcome(executor, HERE + b"absent") == (Status.NOT_FOUND, b"")
        for key in (b"", HERE * 5000):
            await outcome(executor, key)
        assert (await outcome(executor, HERE, principal=Principal(recheck=deny)))[0] is ErrorCode.DENIED
        executor.admits_clients = lambda: False
        with mock.patch.object(executor.server, "start_call") as start_call:
            await outcome(executor, HERE)
        start_call.assert_not_called()


@in_world()
async def test_both_paths_wait_for_a_locked_key(world):
    await lock_keys(world, HERE, THERE)
    found = await asyncio.gather(*(outcome(each, HERE, seconds=60) for each in executors(world)))
    assert found == [(Status.OK, b"1")] * 2


@in_world()
async def test_both_paths_end_at_the_deadline_if_the_replica_does_not_reply(world):
    for executor in executors(world):
        with mock.patch.object(executor.server.batched_gets, "submit", return_value=True):
            code, text = await outcome(executor, HERE, seconds=1)
        assert code is ErrorCode.NOT_REACHABLE and text.endswith(executor_module.NO_QUORUM)


@in_world()
async def test_both_paths_continue_at_another_replica_if_this_one_stops(world):
    await world.clerk().put(HERE, "here")
    server = follower(world, 1)
    executor = service_at(world, server)._executor
    with mock.patch.object(server.replica, "read_barrier", side_effect=Stopped()):
        assert await outcome(executor, HERE) == (Status.OK, b"here")
