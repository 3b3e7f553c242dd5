"""Tests the leader's checks of admin requests, without a cluster."""

import asyncio
from unittest import mock

import pytest

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.admin_requests import AdminRequests
from shardkv.shardctrler.host import ControllerHost
from shardkv.shardctrler.locating.redistribution import Redistributor
from shardkv.shardctrler.locating.split_merge_gate import SplitMergeGate
from shardkv.shardctrler.machine import MOVE_RATE_LEVEL, POLICY_LEVEL, ControllerMachine
from shardkv.shardctrler.rejections import AdminRejection, RejectionCode
from shardkv.shardctrler.upgrades.feature_levels import LevelUpgrader
from tests.doubles import double_of, replica_double
from tests.sim.environment.virtual_time import in_virtual_time


class Leader:
    """An `AdminRequests` whose proposals are only recorded."""

    def __init__(self, preflight=lambda request: "", obstacles=()):
        self.proposals = []
        replica = replica_double(check_leader=lambda: None, now_ms=lambda: 0, propose=self._propose)
        upgrader = double_of(
            LevelUpgrader, assumed_level=0, poll=lambda: {"a:1": 0}, obstacles=lambda *_: obstacles
        )
        redistributor = double_of(
            Redistributor,
            add_placement=lambda request: None,
            propose=lambda request, _: self._propose(request.SerializeToString()),
        )
        host = double_of(ControllerHost, preflight=preflight)
        gate = double_of(SplitMergeGate, propose=mock.Mock())
        self.requests = AdminRequests(
            replica, ControllerMachine(None), host, upgrader, gate, redistributor, None
        )

    def _propose(self, command):
        self.proposals.append(pb.AdminRequest.FromString(command))
        return pb.AdminReply(num=7).SerializeToString()

    async def execute(self, **operation):
        request = pb.AdminRequest(session=bytes(range(16)), **operation)
        return pb.AdminReply.FromString(await self.requests.execute(request))


SPLIT = pb.SplitShard(shard=1, key=b"m")


@in_virtual_time
async def test_concurrent_retries_share_one_attempt_and_its_warning():
    leader = Leader(preflight=lambda request: "a warning")
    replies = await asyncio.gather(leader.execute(split=SPLIT), leader.execute(split=SPLIT))
    assert replies == [pb.AdminReply(num=7, message="a warning")] * 2
    assert len(leader.proposals) == 1
    await leader.execute(split=SPLIT)
    assert len(leader.proposals) == 2


@in_virtual_time
async def test_a_request_that_fails_a_check_is_not_proposed():
    leader = Leader(preflight=AdminRejection(RejectionCode.UNSAFE, "it would lose data"))
    reply = await leader.execute(split=SPLIT)
    assert (reply.refusal, reply.message, leader.proposals) == (RejectionCode.UNSAFE, "it would lose data", [])


@in_virtual_time
async def test_removing_a_limit_that_was_never_set_does_not_raise_the_level():
    leader = Leader()
    reply = await leader.execute(set_move_rate={"bytes_per_second": 0})
    assert not reply.refusal and not leader.proposals


@pytest.mark.parametrize(("bytes_per_second", "levels"), [(1, []), (100 << 20, [MOVE_RATE_LEVEL, 0])])
@in_virtual_time
async def test_only_a_valid_limit_raises_the_level_before_it_is_proposed(bytes_per_second, levels):
    leader = Leader()
    reply = await leader.execute(set_move_rate={"bytes_per_second": bytes_per_second})
    assert [proposal.level for proposal in leader.proposals] == levels
    assert bool(reply.refusal) == (not levels)


@in_virtual_time
async def test_a_feature_raises_the_level_only_if_all_controllers_support_it():
    upgraded, mixed = Leader(), Leader(obstacles=["a:1 is older"])
    await upgraded.requests.require_level(POLICY_LEVEL, "a feature")
    with pytest.raises(AdminRejection, match="a:1 is older"):
        await mixed.requests.require_level(POLICY_LEVEL, "a feature")
    assert (upgraded.proposals, mixed.proposals) == ([pb.AdminRequest(level=POLICY_LEVEL)], [])
