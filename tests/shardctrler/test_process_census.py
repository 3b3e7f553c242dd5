"""The census that precedes a change that could lock a process out covers the members that the map lacks."""

import asyncio

import pytest

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.rejections import AdminRejection
from shardkv.wire.calls import Code, Unreachable, ok_reply, reject
from shardkv.wire.status import Members, ReplicaStatus
from shardkv_ops.process.cluster_wide.preflight import PreflightChecks
from shardkv_ops.process.cluster_wide.process_list import take_census
from shardkv_ops.process.cluster_wide.secret_renewal import UNREACHABLE_SECONDS, _all_process_addresses
from tests.doubles import dialer_double
from tests.sim.processes import CONTROLLER
from tests.sim.world import in_world

LEARNER, GONE = "learner:1", "gone:1"
ENABLE = pb.AdminRequest(access_control=pb.SetAccessControl(enabled=True))


def dialer_with(learner):
    """The group names a learner, which has this status or is down. The controller names a former member."""

    async def call(address, method, *_):
        named = GONE if method == "ctl.status" else LEARNER
        status = ReplicaStatus(knows_processes=True, members=Members(learners={"9": named}))
        if address == LEARNER and learner is None:
            raise Unreachable("it is down", was_sent=False)
        return ok_reply((learner if address == LEARNER else status).encode())

    return dialer_double(call)


@in_world(groups=(1,), controllers=1, replicas=1)
async def test_access_control_is_rejected_if_a_learner_could_not_log_in(world):
    server = (await world.leader(CONTROLLER)).controller
    for learner in (None, ReplicaStatus(knows_processes=True)):
        assert await PreflightChecks(server, dialer_with(learner), None).check(ENABLE) == ""
    with pytest.raises(AdminRejection, match=f"{LEARNER} could not show that it belongs to the cluster"):
        await PreflightChecks(server, dialer_with(ReplicaStatus()), None).check(ENABLE)


@in_world(groups=(1,), controllers=1, replicas=1)
async def test_a_member_that_only_a_learner_or_a_controller_names_does_not_count(world):
    """A replica that lags behind may still name a member that was removed long ago."""
    server = (await world.leader(CONTROLLER)).controller
    census = await take_census(server, dialer_with(ReplicaStatus(members=Members(voters={"1": GONE}))), 1.0)
    assert census.members == {LEARNER}
    assert LEARNER in census.statuses and GONE not in census.statuses


@in_world(groups=(1,), controllers=1, replicas=1)
async def test_a_renewal_repeats_a_rejected_call_even_if_the_census_is_slow(world):
    """Right after a rotation, a process rejects the first call on an old connection."""
    (replica,) = world.of(1)
    rejections = [reject(Code.DENIED, "the secret has changed")]

    async def call(address, method, *_):
        if method == "ctl.status":
            await asyncio.sleep(UNREACHABLE_SECONDS + 1)
        elif rejections:
            return rejections.pop()
        return ok_reply(ReplicaStatus().encode())

    server = (await world.leader(CONTROLLER)).controller
    assert replica.address in await _all_process_addresses(server, dialer_double(call))
