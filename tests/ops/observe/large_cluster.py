"""A double of a large cluster of nodes. It is a `Dialer` that serves the calls of an overview."""

from collections import Counter
from random import Random

from shardkv.shardctrler import nodes_pb2
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import ControllerClient
from shardkv.shardctrler.codec import change_to_pb, config_to_pb, group_to_pb
from shardkv.shardctrler.shard_map import Config, Group, Shard
from shardkv.wire.brief_status import abbreviate
from shardkv.wire.calls import BRIEF, Code, Unreachable, ok_reply, reject
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.status import Members, NodeReport, ReplicaStatus, ShardStatus
from shardkv.wire.util.address import host_of
from shardkv_ops.observe.collecting.controller_view import ControllerView
from shardkv_ops.observe.collecting.overview import fetch_overview
from tests.sim import loop


class LargeCluster(Dialer):
    def __init__(self, groups, shards, machines=3, port=7400):
        self.hosts = [f"127.0.1.{number + 1}" for number in range(machines)]
        self.nodes = [f"{host}:{port}" for host in self.hosts]
        self.members = {
            gid: tuple(f"{self.hosts[(gid + n) % machines]}:{port + 10 + gid}" for n in range(3))
            for gid in range(groups + 1)
        }
        self.gid_at = {address: gid for gid, addresses in self.members.items() for address in addresses}
        keys = [b"", *(b"user/%06d" % n for n in range(1, shards)), b""]
        owners = [1 + n % groups for n in range(shards)]
        self.config = Config.of(
            5,
            [Shard(n + 1, keys[n], keys[n + 1], gid, 1, gid) for n, gid in enumerate(owners)],
            [Group(gid, addresses) for gid, addresses in self.members.items() if gid],
        )
        self.rows = {gid: {} for gid in self.members}
        for id, gid in enumerate(owners, 1):
            self.rows[gid][id] = ShardStatus(
                state="SERVING", epoch=1, waiting=0, writes=id, reads=id, bytes=250_000_000 + id, keys=1234
            )
        self.dead = set()  # This has hosts and addresses.
        self.extra = {}  # Further fields of the statuses, by host or group.
        self.changes = []
        self.sent_bytes = Counter()

    def start_move(self, shard, source):
        """Let a shard be on its way from `source` to its owner."""
        target = self.config.by_id[shard].gid
        self.rows[source][shard] = self.rows[target][shard] | ShardStatus(state="LENDING", peer=target)
        self.rows[target][shard] = ShardStatus(
            state="PULLING",
            epoch=1,
            peer=source,
            copying="data",
            copied_bytes=10**8,
            bytes_per_second=6_000_000,
        )

    def client(self):
        return ControllerClient(self.members[0], self, Random(0))

    def view(self, local_map=None):
        return ControllerView(self.client(), self, lambda: local_map or self.config, lambda: self.members[0])

    def overview(self, local_map=None):
        """The overview that a controller collects."""

        async def fetch():
            return await self.view(local_map).overview()

        return loop.run(fetch())

    async def full_overview(self):
        return await fetch_overview(self.client(), self, self.members[0], 2.0)

    def is_up(self, address):
        return self.dead.isdisjoint((address, host_of(address)))

    async def call(self, address, method, payload, timeout):
        if not self.is_up(address):
            raise Unreachable(f"{address}: connection refused", was_sent=False)
        if address in self.nodes and method != "node.status":
            return reject(Code.NOT_LEADER, self.members[0][0])
        body = self._reply(address, method, payload)
        self.sent_bytes[method] += len(body)
        return ok_reply(body)

    def _reply(self, address, method, payload):
        match method:
            case "ctl.query" if pb.QueryRequest.FromString(payload).without_shards:
                groups = map(group_to_pb, self.config.groups.values())
                return pb.Config(num=self.config.num, groups=groups).SerializeToString()
            case "ctl.query":
                return config_to_pb(self.config).SerializeToString()
            case "ctl.changes":
                return pb.ChangesReply(changes=map(change_to_pb, self.changes)).SerializeToString()
            case "ctl.nodes":
                return self._node_list().SerializeToString()
            case "node.status":
                return ReplicaStatus(node=NodeReport(address=address, is_member=True)).encode()
        status = self.status(address)
        if payload.endswith(BRIEF):
            status = abbreviate(status)
        return status.encode()

    def status(self, address):
        gid = self.gid_at[address]
        numbers = {each: 3 * gid + n for n, each in enumerate(self.members[gid], 1)}
        alive = list(filter(self.is_up, numbers))
        leader = alive[0] if len(alive) > 1 else ""
        return ReplicaStatus(
            gid=gid,
            replica=numbers[address],
            role="leader" if address == leader else "follower",
            leader=leader,
            leader_seconds=600,
            members=Members(voters={str(number): each for each, number in numbers.items()}),
            silent_followers=[number for each, number in numbers.items() if each not in alive],
            config_num=self.config.num,
            has_nodes=not gid,
            shards=self.rows[gid],
            total_reads=sum(row.reads for row in self.rows[gid].values()),
            total_writes=sum(row.writes for row in self.rows[gid].values()),
        ) | ReplicaStatus(**self.extra.get(host_of(address), {}), **self.extra.get(gid, {}))

    def _node_list(self):
        listed = nodes_pb2.NodeList()
        by_host = {}
        for id, address in enumerate(self.nodes, 1):
            is_up = self.is_up(address)
            node = nodes_pb2.Node(id=id, address=address, slots=32)
            by_host[host_of(address)] = listed.nodes.add(
                node=node, is_reachable=is_up, silent_ms=0 if is_up else 90_000, spare_bytes=10**12
            )
        for number, (address, gid) in enumerate(self.gid_at.items(), 1):
            by_host[host_of(address)].replicas.add(gid=gid, replica=number, address=address)
            if gid and not self.is_up(address):
                listed.waits.append(f"replica {number} of group {gid} is down, and is replaced in 1710 s")
                listed.wait_fields.add(gids=[gid])
        return listed
