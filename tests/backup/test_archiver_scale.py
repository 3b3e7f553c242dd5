"""The archiver with many groups and shards: the cost of a round, and groups that are slow or unreachable."""

from __future__ import annotations

import asyncio
import json
import tracemalloc
from collections import Counter, defaultdict
from contextlib import asynccontextmanager
from itertools import pairwise
from random import Random
from types import SimpleNamespace
from unittest import mock

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.admin.archiving import ArchiveRunner
from shardkv.backup.archiving.archiver import MAX_TRANSFERS, Archiver
from shardkv.backup.history.account_records import AccountRecorder
from shardkv.backup.history.archive import READ_AHEAD_OBJECTS, ArchivedGroup
from shardkv.backup.manifest import BackupError
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.client import ControllerClient, ControllerUnavailable
from shardkv.shardctrler.codec import config_to_pb
from shardkv.shardctrler.shard_map import Config, Group, Shard
from shardkv.wire.calls import Unreachable, ok_reply
from shardkv.wire.util.tasks import cancel_and_wait
from tests.backup.archived_logs import CLUSTER, START
from tests.backup.in_memory import InMemory
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.world import in_world

INTERVAL = 3.0
STORE_SECONDS = 0.1


@pytest.fixture(autouse=True)
def without_threads_and_accounts(monkeypatch):
    async def inline(work, *arguments):
        return work(*arguments)

    monkeypatch.setattr(asyncio, "to_thread", inline)
    monkeypatch.setattr(AccountRecorder, "poll", mock.AsyncMock())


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


class LargeCluster:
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


# ---- Costs


@pytest.mark.costly
@pytest.mark.parametrize(("groups", "age"), [(15, 1), (150, 1), (15, 10)])
@in_virtual_time
async def test_a_round_costs_the_same_per_group_whatever_their_number_and_the_age_of_the_archive(groups, age):
    cluster = LargeCluster(groups)
    archiver = await cluster.archiver()
    for last in range(1, age + 2):
        cluster.last = dict.fromkeys(cluster.last, last)
        cluster.calls, cluster.store.requests, began = 0, Counter(), now()
        assert archiver.is_complete(await archiver.run_round())
    assert cluster.store.requests == {"put": 2 * groups} and cluster.calls == 1 + 3 * groups
    assert cluster.store.max_running == min(groups, MAX_TRANSFERS)
    assert now() - began < 2 * STORE_SECONDS * (groups / MAX_TRANSFERS + 1)


@in_virtual_time
async def test_ten_times_as_many_shards_cost_the_controllers_no_further_byte():
    sizes = []
    for shards in 400, 4000:
        cluster = LargeCluster(2, shards)
        async with cluster.archiving():
            await asyncio.sleep(2.5 * INTERVAL)
        assert len(cluster.reports) == 3
        sizes.append(cluster.controller_bytes)
    assert sizes[0] == sizes[1] < 1000


@pytest.mark.costly
@in_virtual_time
async def test_ten_times_as_many_groups_need_about_the_same_memory():
    peaks = []
    for groups in 15, 150:
        cluster = LargeCluster(groups, entry_bytes=200_000)
        cluster.store.keeps_data = False
        archiver = await cluster.archiver()
        tracemalloc.start()
        try:
            await archiver.run_round()
            peaks.append(tracemalloc.get_traced_memory()[1])
        finally:
            tracemalloc.stop()
    assert peaks[1] < 1.5 * peaks[0]


@in_virtual_time
async def test_a_restart_reads_the_ends_of_several_groups_at_a_time():
    cluster = LargeCluster(20)
    await (await cluster.archiver()).run_round()
    cluster.store.max_running = 0
    restarted = await cluster.archiver()
    assert cluster.store.max_running == READ_AHEAD_OBJECTS
    assert [result.entries for result in await restarted.run_round()] == [0] * 20


@in_virtual_time
async def test_controllers_that_always_send_the_shards_are_understood():
    cluster = LargeCluster(2, shards=5)
    cluster.is_controller_old = True
    assert len(await (await cluster.archiver()).run_round()) == 2


@in_world(groups=(1, 2), controllers=1, replicas=1)
async def test_the_controllers_omit_only_the_shards(world):
    await world.clerk().put("k", "v")
    request = ctl.QueryRequest(latest=True, without_shards=True)
    assert not ctl.Config.FromString(await world.controller.call("ctl.query", request, 5)).shards
    whole, part = await world.controller.query(None, 5), await world.controller.query_groups(5)
    assert whole.claims and (part.num, part.groups, part.claims) == (whole.num, whole.groups, whole.claims)


# ---- Slow and unreachable groups


@pytest.mark.costly
@pytest.mark.parametrize("is_service", [False, True])
@in_virtual_time
async def test_silent_groups_do_not_delay_another_but_end_the_reports_until_they_return(is_service):
    healthy = MAX_TRANSFERS + 1
    cluster = LargeCluster(healthy)
    cluster.silent = set(range(1, healthy))
    async with cluster.archiving(is_service):
        await asyncio.sleep(5.5 * INTERVAL)
        assert cluster.periods(healthy) == pytest.approx([INTERVAL] * 5, abs=2 * STORE_SECONDS)
        assert not cluster.reports
        cluster.silent.clear()
        await asyncio.sleep(5 * INTERVAL)
        assert cluster.reports


@in_virtual_time
async def test_groups_whose_every_read_is_slow_do_not_delay_another():
    healthy = MAX_TRANSFERS + 1
    cluster = LargeCluster(healthy)
    cluster.slow = set(range(1, healthy))
    async with cluster.archiving():
        await asyncio.sleep(5.9 * INTERVAL)
    assert cluster.periods(healthy) == pytest.approx([INTERVAL] * 5, abs=2 * STORE_SECONDS)
    assert len(cluster.reports) == 1


@pytest.mark.costly
@in_virtual_time
async def test_long_backlogs_do_not_delay_another_group_and_are_copied_once():
    idle = MAX_TRANSFERS + 1
    cluster = LargeCluster(idle)
    cluster.last |= dict.fromkeys(range(1, idle), 70)
    async with cluster.archiving():
        began_ms = now() * 1000
        await asyncio.sleep(2.9 * INTERVAL)
    assert cluster.periods(idle) == pytest.approx([INTERVAL] * 2, abs=3 * STORE_SECONDS)
    watermarks = sum(map(len, cluster.store.watermark_times.values()))
    assert cluster.store.requests["put"] == sum(cluster.last.values()) + watermarks
    assert cluster.reports == [pytest.approx(began_ms, abs=100)], "the slowest group dates the report"


@in_virtual_time
async def test_a_failure_of_the_store_between_two_rounds_fails_only_the_next_one():
    cluster = LargeCluster(3)
    archiver = await cluster.archiver()
    cluster.store.is_full = True
    assert await archiver.run_round(STORE_SECONDS / 2) == []
    await asyncio.sleep(1)
    cluster.store.is_full = False
    with pytest.raises(BackupError, match="full"):
        await archiver.run_round()
    assert archiver.is_complete(await archiver.run_round())


@pytest.mark.parametrize("is_round_cancelled", [False, True])
@in_virtual_time
async def test_nothing_is_written_after_the_archiver_has_stopped(is_round_cancelled):
    cluster = LargeCluster(3)
    archiver = await cluster.archiver()
    if is_round_cancelled:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(archiver.run_round(), STORE_SECONDS / 2)
    else:
        async with archiver.retaining_logs():
            await archiver.run_round(STORE_SECONDS / 2)
    await asyncio.sleep(1)
    assert not cluster.store.watermark_times


@pytest.mark.costly
@in_virtual_time
async def test_without_controllers_the_service_continues_for_as_long_as_a_slow_group_replies():
    cluster = LargeCluster(1)
    async with cluster.archiving() as service:
        await asyncio.sleep(1)
        cluster.is_controller_down, cluster.last[1] = True, 70
        await asyncio.sleep(60)
        assert not service.done() and cluster.periods(1)
        cluster.silent = {1}
        await asyncio.wait([service], timeout=120)
        assert service.exception().subgroup(ControllerUnavailable)
