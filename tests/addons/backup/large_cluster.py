"""Stand-ins for a cluster with many groups, and for a distant store, against which an archiver runs."""

import asyncio
import json
from collections import Counter, defaultdict
from contextlib import asynccontextmanager
from itertools import pairwise
from random import Random
from types import SimpleNamespace

from shardkv import shardkv_pb2 as pb
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.client import ControllerClient
from shardkv.shardctrler.codec import config_to_pb
from shardkv.shardctrler.shard_map import Config, Group, Shard
from shardkv.wire.calls import Unreachable, ok_reply
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.util.tasks import cancel_and_wait
from shardkv_addons.backup.admin.archiving import ArchiveRunner
from shardkv_addons.backup.archiving.archiver import Archiver
from shardkv_addons.backup.history.archive import ArchivedGroup
from shardkv_addons.backup.manifest import BackupError
from tests.addons.backup.archived_logs import CLUSTER, START
from tests.addons.backup.in_memory import InMemory

INTERVAL = 3.0
STORE_SECONDS = 0.1


def now():
    return asyncio.get_running_loop().time()


class DistantStore(InMemory):
    def __init__(self):
        super().__init__()
        self.requests = Counter()
        self.running = self.max_running = 0
        self.watermark_times = defaultdict(list)
        self.is_full, self.keeps_data = False, True

    async def _request(self, kind):
        self.requests[kind] += 1
        self.running += 1
        self.max_running = max(self.max_running, self.running)
        try:
            await asyncio.sleep(STORE_SECONDS)
        finally:
            self.running -= 1

    async def put(self, name, data):
        await self._request("put")
        if self.is_full:
            raise BackupError("the store is full")
        if name.endswith("watermark"):
            self.watermark_times[ArchivedGroup.parse(name.split("/")[2]).gid].append(now())
        if self.keeps_data:
            await super().put(name, data)

    async def get(self, name):
        await self._request("get")
        return await super().get(name)

    def list(self, prefix):
        self.requests["list"] += 1
        return super().list(prefix)


class LargeCluster(Dialer):
    """A dialer that replies for a controller, and for one replica of each group. A reply has one entry."""

    def __init__(self, groups, shards=1, entry_bytes=20):
        bounds = [b"", *(b"%08d" % number for number in range(1, shards)), b""]
        ranges = [Shard(id, start, end, 1, 1, 1) for id, (start, end) in enumerate(pairwise(bounds), 1)]
        self.config = Config.of(1, ranges, [Group(gid, (f"group:{gid}",), 1) for gid in range(1, groups + 1)])
        self.last = dict.fromkeys(self.config.groups, 1)
        self.data = Random(1).randbytes(entry_bytes)
        self.silent, self.slow, self.reports = set(), set(), []
        self.is_controller_old = self.is_controller_down = False
        self.calls = self.controller_bytes = 0
        self.store = DistantStore()
        self.controller = ControllerClient(["controller:1"], self, Random(1))

    async def call(self, address, method, payload, timeout):
        self.calls += 1
        if method != "kv.log":
            body = self._controller_reply(method, payload)
            self.controller_bytes += len(body)
            return ok_reply(body)
        gid = int(address.split(":")[1])
        if gid in self.silent:
            await asyncio.sleep(timeout)
            raise Unreachable(f"{address}: no reply")
        request = pb.LogRequest.FromString(payload)
        if gid in self.slow and request.barrier:
            await asyncio.sleep(8)
        after = request.after
        reply = pb.LogReply(applied_index=self.last[gid], incarnation=gid, claimed=True, now_ms=START)
        if after < self.last[gid]:
            reply.entries.add(index=after + 1, term=1, data=self.data)
        return ok_reply(reply.SerializeToString())

    def _controller_reply(self, method, payload):
        if self.is_controller_down:
            raise Unreachable("connection refused")
        if method == "ctl.changes":
            return ctl.ChangesReply(cluster=CLUSTER).SerializeToString()
        if method == "ctl.query":
            without_shards = ctl.QueryRequest.FromString(payload).without_shards and not self.is_controller_old
            message = config_to_pb(self.config, without_shards)
            message.claims.extend(ctl.Claim(gid=gid, incarnation=gid) for gid in self.last)
            return message.SerializeToString()
        if method == "ctl.backed_up" and "archive" in json.loads(payload):
            self.reports.append(json.loads(payload)["archive"])
        return b"{}"

    async def archiver(self):
        archiver = Archiver(self.controller, self, self.store)
        await archiver.start()
        return archiver

    @asynccontextmanager
    async def archiving(self, is_service=True):
        """Run rounds as `backup archive` does, with or without a schedule."""
        session = SimpleNamespace(controller=self.controller, dialer=self)
        runner = ArchiveRunner(session, self.store, INTERVAL, lambda: None, lambda results: None, print)
        runner.archiver._wall_ms = lambda: int(now() * 1000)
        if is_service:
            await runner.start_or_announce(3600)
            idle_schedule = SimpleNamespace(every=3600, run_once=asyncio.Event().wait)
            task = asyncio.create_task(runner.run_with_schedule(idle_schedule))
        else:
            task = asyncio.create_task(runner.run_until_failure())
        try:
            yield task
        finally:
            await cancel_and_wait(task)
        assert not runner.archiver.is_copying and not self.store.running

    def periods(self, gid):
        return [later - earlier for earlier, later in pairwise(self.store.watermark_times[gid])]
