"""A model of a Raft group as the controllers see it: its members, its leader, and the copies to its learners.

It has no log. An election or a change of the members takes no time.
"""

import json

from shardkv.raft.protocol.membership import majority
from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.wire.calls import Code, ok_reply, reject
from shardkv.wire.kv.features import LEVEL
from shardkv.wire.rpc.relayed_calls import FORWARD, PROBE
from shardkv.wire.status import ReplicaStatus
from tests.sim.large.reports import Reporter

COPY_RATE = 32e6  # The bytes per second of one Raft snapshot.
CALL_SECONDS = 60.0


class ModelGroup:
    def __init__(self, cluster, gid, first_members):
        self._cluster, self._data, self.gid = cluster, cluster.data, gid
        self.voters: dict[int, str] = dict(sorted(first_members.items()))
        self.learners: dict[int, str] = {}
        self.bytes_left: dict[int, float] = {}  # What remains of each learner's snapshot.
        self.copied_bytes = 0.0
        self.leader = self.term = 0
        self.has_joined = False
        self.controller = cluster.new_client(f"group-{gid}:1")
        self._incarnations: dict[int, int] = {}
        self._running: set[int] = set()
        self._reporting = None

    @property
    def live_voters(self):
        return [number for number in self.voters if number in self._running]

    def on_start(self, replica: pb.Assignment):
        self._incarnations[replica.replica] = replica.incarnation
        self._running.add(replica.replica)
        self._elect_if_due()

    def on_stop(self, replica: pb.Assignment):
        self._running.remove(replica.replica)
        self._elect_if_due()

    async def register_join(self):
        await self.controller.register_join(self.gid, self.gid, 0, CALL_SECONDS)
        self.has_joined = True
        self._begin_term(self.leader)

    def _elect_if_due(self):
        live = self.live_voters
        if len(live) < majority(len(self.voters)):
            self._begin_term(0)
        elif self.leader not in live:
            self._begin_term(self._cluster.rng.choice(live))

    def _begin_term(self, leader):
        self.leader = leader
        self.term += 1
        # A new leader begins its snapshots anew.
        self.bytes_left |= {number: self._data.size_of(self.gid) for number in self._lagging()}
        if self._reporting is not None:
            self._reporting.cancel()
        if leader and self.has_joined:
            self._reporting = self._cluster.spawn(Reporter(self._cluster, self).report_forever())

    def _lagging(self):
        return [number for number, left in self.bytes_left.items() if left]

    def copy(self, seconds):
        for number in self._lagging():
            if self.leader and number in self._running:
                copied = min(self.bytes_left[number], COPY_RATE * seconds)
                self.bytes_left[number] -= copied
                self.copied_bytes += copied

    def bytes_at(self, number):
        """The size of a replica's directory."""
        if number not in self.voters and number not in self.learners:
            return 0
        return max(0, self._data.size_of(self.gid) - int(self.bytes_left.get(number, 0)))

    # ---- The calls of the controllers

    async def handle(self, number, method, payload):
        if method == "raft.report":
            return ok_reply(self._report(number).SerializeToString())
        if method == "kv.status":
            return ok_reply(ReplicaStatus(gid=self.gid, replica=number, knows_level=LEVEL).encode())
        if method in (FORWARD, PROBE):  # The controllers look for a route to a replica that was down.
            return reject(Code.RETRY, "no link of a modelled group is broken")
        if number != self.leader:
            return reject(Code.NOT_LEADER, self.voters.get(self.leader, ""))
        if method == "kv.transfer":
            self._begin_term(int(payload))
            self._elect_if_due()
        else:
            assert method == "raft.members", f"a modelled group does not serve {method}"
            self._change_members(json.loads(payload))
        return ok_reply(b"")

    def _report(self, number):
        report = pb.GroupReport(
            gid=self.gid,
            replica=number,
            incarnation=self._incarnations[number],
            leader=self.voters.get(self.leader, ""),
            level=LEVEL,
            config_num=self._data.num if self.has_joined else 0,
            partners=sorted(set.union(*self._data.peers_of(self.gid))),
            is_in_use=bool(self._data.held[self.gid]),
        )
        if number != self.leader:
            return report
        for member, address in (self.voters | self.learners).items():
            bytes_left = self.bytes_left.get(member)
            report.members.add(
                replica=member,
                address=address,
                incarnation=self._incarnations.get(member, 0),
                is_voter=member in self.voters,
                is_reached=member in self._running,
                is_caught_up=member in self._running and not bytes_left,
                replication={"snapshot_bytes_left": int(bytes_left)} if bytes_left else None,
            )
        return report

    def _change_members(self, request):
        voters = {int(number): address for number, address in request["voters"].items()}
        assert not voters.keys() & self._lagging(), f"group {self.gid} must promote a learner that lags"
        if voters != self.voters and self.has_joined:
            self._cluster.spawn(self._register_addresses())
        self.voters = voters
        self.learners = {int(number): address for number, address in request["learners"].items()}
        size = self._data.size_of(self.gid)
        self.bytes_left = {number: self.bytes_left.get(number, size) for number in self.learners}
        self._elect_if_due()

    async def _register_addresses(self):
        group = ctl.Group(gid=self.gid, addresses=self.voters.values())
        await self.controller.admin(ctl.AdminRequest(readdress=group), CALL_SECONDS)
