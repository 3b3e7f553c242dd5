"""The controllers' leader of a scene (`node_scenes.py`), with the real service for nodes."""

import asyncio

from shardkv.raft.errors import Stopped
from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.controller_pb2 import Claim
from shardkv.shardctrler.nodes.archiver import ArchiverRecord
from shardkv.shardctrler.nodes.interface import PlannerContext
from shardkv.wire.calls import ok_reply, parse_reply
from shardkv_ops.planning.service import NodeService
from tests.doubles.dialling import Scripted
from tests.sim.loop import run


class Leader:
    """The replica and the state machine of a controller that leads the cluster of a scene."""

    is_leader, term, leader_address, lost_groups, level = True, 1, "c:1", (), 0

    def __init__(self, scene):
        self.scene, self.nodes = scene, scene.table
        self.config, self.known_groups = scene.config, scene.known_groups
        self.join_records = lambda: [Claim(gid=gid) for gid in self.known_groups]
        self.proposals, self.rejections = 0, 0
        self.failures = []
        self.fail = self.failures.append
        self.on_call_back = lambda address: ok_reply(b"")
        self.dialer = Scripted(self._reply)
        self.service = NodeService(
            PlannerContext(
                replica=self,
                machine=self,
                cluster="test",
                dialer=self.dialer,
                propose_join=lambda request: self.propose(request.SerializeToString()),
                archiver_record=ArchiverRecord,
                on_event=lambda event: None,
            )
        )

    def voters(self):
        return (self.leader_address,)

    def check_leader(self): ...

    def check_running(self):
        raise Stopped("the controllers give no report of their own")

    async def read_barrier(self): ...

    async def propose(self, payload):
        self.proposals += 1
        if self.proposals <= self.rejections:
            return ctl.AdminReply(refusal="Outdated", message="another change came first").SerializeToString()
        self.nodes.apply(pb.NodeChange.FromString(ctl.AdminRequest.FromString(payload).nodes), 0)
        return b""

    def _reply(self, address, method, payload):
        if method == "raft.report":
            return ok_reply(self.scene.seen.reports[1].SerializeToString())
        return self.on_call_back(address)

    async def heartbeat(self, node, **fields):
        heartbeat = self.scene.seen.heartbeats[node]
        heartbeat.MergeFrom(pb.Heartbeat(founding=1, **fields))
        return pb.Orders.FromString(parse_reply(await self.service.heartbeat(heartbeat.SerializeToString()))[1])

    async def start(self):
        """Run the first round, after the heartbeats of all nodes that run."""
        for node in self.scene.seen.heartbeats:
            await self.heartbeat(node)
        self.service.executor.start_if_due()
        await asyncio.sleep(0.1)


def with_leader(scene, scenario):
    """Run `scenario(leader)` in virtual time, and return its result."""

    async def main():
        leader = Leader(scene)
        try:
            return await scenario(leader)
        finally:
            await leader.service.executor.stop()

    return run(main())
