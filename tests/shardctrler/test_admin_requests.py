"""Tests the leader's checks of admin requests, without a cluster."""

import asyncio
from contextlib import nullcontext

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.admin_requests import AdminRequests
from shardkv.shardctrler.host import ControllerHost
from shardkv.shardctrler.locating.redistribution import Redistributor
from shardkv.shardctrler.locating.split_merge_gate import SplitMergeGate
from shardkv.shardctrler.machine import ControllerMachine
from shardkv.shardctrler.rejections import AdminRejection, RejectionCode
from shardkv.shardctrler.upgrades.feature_levels import LevelUpgrader
from tests.doubles import double_of, replica_double
from tests.sim.environment.virtual_time import in_virtual_time


class Leader:
    """An `AdminRequests` whose proposals are only recorded."""

    def __init__(self, preflight=lambda request: ""):
        self.proposals = []
        replica = replica_double(check_leader=lambda: None, now_ms=lambda: 0, propose=self._propose)
        upgrader = double_of(LevelUpgrader, check_min_level=lambda: None)
        redistributor = double_of(Redistributor, add_placement=lambda request: None)
        host = double_of(ControllerHost, preflight=preflight, keeping_connected=nullcontext)
        gate = double_of(
            SplitMergeGate, propose=lambda request, timeout: self._propose(request.SerializeToString())
        )
        self.requests = AdminRequests(replica, ControllerMachine(None), host, upgrader, gate, redistributor)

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
