"""Keys that two groups serve are reported, and healthy moves are not."""

import asyncio
from dataclasses import replace

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.shardctrler import server
from shardkv.wire.status import ShardStatus
from shardkv_ops.observe.collecting.double_owners import APPLY_SECONDS, add_double_owners
from shardkv_ops.observe.diagnosing.diagnosis import problems
from shardkv_ops.observe.exporting.metrics import problem_metrics
from shardkv_ops.observe.live.document import page_json
from tests.check.procedures import Procedure
from tests.gateway.grpc_world import FrontEnd, service_at
from tests.ops.observe.large_cluster import LargeCluster
from tests.ops.observe.stale_owner import INTACT, leave_a_stale_owner
from tests.sim import loop
from tests.sim.environment.network import SimDialer
from tests.sim.workloads.console import Console
from tests.sim.world import in_world

SHARD = 7
any_size = pytest.mark.parametrize("shards", [30, 1200], ids=["full", "brief"])


class Overlapping(LargeCluster):
    """A cluster in which another group than its owner reports a shard as served."""

    def __init__(self, shards, **fields):
        super().__init__(groups=3, shards=shards)
        self.shard = self.config.by_id[SHARD]
        self.stale = self.shard.gid % 3 + 1
        self.gids = tuple(sorted((self.stale, self.shard.gid)))
        span = {"start": self.shard.start.hex(), "end": self.shard.end.hex()}
        self.rows[self.stale][SHARD] = ShardStatus(**{"state": "LENDING", "epoch": 1} | span | fields)

    def checked(self):
        async def fetch():
            return await self.view().checked_overview()

        return loop.run(fetch())


@any_size
@pytest.mark.parametrize("state", ["LENDING", "SERVING"])
def test_the_page_and_the_metric_report_a_second_owner(shards, state):
    cluster = Overlapping(shards, state=state)
    overview = cluster.checked()
    assert overview.double_owners[cluster.gids].spans == ((cluster.shard.start, cluster.shard.end),)
    health = page_json("name", overview, 0.0, {})["health"]
    assert health["verdict"] == "critical" and health["problems"][0]["kind"] == "two_owners"
    counts = {sample.labels["kind"]: sample.value for sample in next(problem_metrics(health)).samples}
    assert counts["two_owners"] == 1


@any_size
def test_a_copy_from_before_splits_overlaps_the_shards_of_several_groups(shards):
    cluster = Overlapping(shards, end="")
    found = cluster.checked().double_owners
    for shard in cluster.config.in_order:
        is_reported = any(keys.covers(shard.start, shard.end) for keys in found.values())
        assert is_reported == (shard.start >= cluster.shard.start and shard.gid != cluster.stale)


def test_a_server_that_reports_no_boundaries_is_compared_by_shard():
    cluster = Overlapping(30)
    cluster.rows[cluster.stale][SHARD] = ShardStatus(state="SERVING")
    assert list(cluster.checked().double_owners) == [cluster.gids]


@any_size
@pytest.mark.parametrize("change", [{"state": "FROZEN"}, {"epoch": 3}], ids=["it ends", "another begins"])
def test_a_move_that_advances_between_the_rounds_is_not_reported(shards, change):
    cluster = Overlapping(shards)
    rows = cluster.rows[cluster.stale]

    async def check():
        changed = {SHARD: rows[SHARD] | ShardStatus(**change)}
        asyncio.get_running_loop().call_later(APPLY_SECONDS / 2, rows.update, changed)
        return await cluster.view().checked_overview()

    assert not loop.run(check()).double_owners


@in_world(controllers=1, replicas=1)
async def test_statuses_from_before_and_after_a_real_move_are_not_reported(world):
    before = await world.overview()
    await world.move(next(iter(before.shards(1))), 2)
    await world.settle()
    overview = await world.overview()
    overview.groups[1] = before.groups[1]
    assert overview.shards(1).keys() & overview.shards(2).keys()
    await add_double_owners(overview, SimDialer(world.network, "console:1"))
    assert not overview.double_owners


def test_a_new_leader_that_has_yet_to_apply_its_log_is_not_reported():
    cluster = Overlapping(30)
    cluster.extra[cluster.stale] = {"last_index": 9, "applied_index": 8}
    assert not cluster.checked().double_owners


def test_a_deposed_leader_is_not_reported():
    cluster = Overlapping(30)
    original = cluster.status

    def status(address):
        reply = original(address)
        reply.term = int(address in cluster.members[cluster.stale][1:])
        return reply

    cluster.status = status
    assert not cluster.checked().double_owners


@any_size
def test_a_healthy_move_costs_no_call(shards):
    cluster = Overlapping(shards)
    cluster.start_move(SHARD, cluster.stale)
    overview = cluster.overview()
    cluster.sent_bytes.clear()
    loop.run(add_double_owners(overview, cluster))
    assert not cluster.sent_bytes and not overview.double_owners


def test_a_recovering_shard_is_neither_served_nor_moving():
    cluster = Overlapping(30, state="RECOVERING")
    overview = cluster.checked()
    assert not any(problem.kind == "two_owners" for problem in problems(overview))
    assert page_json("name", overview, 0.0, {})["moves"] == []


@pytest.mark.costly
def test_the_copy_of_a_group_that_left_long_ago_is_reported_and_can_be_saved(monkeypatch):
    monkeypatch.setattr(server, "OPTIONS", replace(server.OPTIONS, recently_departed_ms=0))
    procedure = Procedure("Two groups serve the same keys", "docs/operations/disaster-recovery.md")

    @in_world(groups=(1, 2, 3), controllers=1, replicas=1, shards=3, compact_bytes=1 << 26)
    async def run(world):
        owner, console = await leave_a_stale_owner(world), Console(world)
        symptom = f"! groups 1 and {owner} {procedure.symptom('BOTH serve')}"
        (stale,) = world.of(1)
        for view in (["status"], ["top", "--count", "1"]):
            shown = (await console.type(*view)).output
            assert symptom in shown and stale.address in shown, shown
        assert "Group 1 DELETES its copy" in (await console.type(*procedure.arguments(2))).output

        grpc, saved = FrontEnd(service_at(world, stale.group, stale.address)), {}
        page, end = pb.ScanReply(more=True), (await world.config()).by_id[1].end
        while page.more:
            page = await grpc.call("Scan", pb.ScanRequest(start=page.next, end=end), 10)
            saved |= {item.key: item.value for item in page.items}
        assert saved == INTACT

        assert (await console.type(*procedure.arguments(4))).exit_code == 0
        await world.settle()
        assert symptom not in (await console.type("status")).output

        stale.host.pause()
        await asyncio.sleep(server.OPTIONS.running_seconds)
        began = loop.world_time()
        await console.type("status")
        assert loop.world_time() - began < 0.5, "nobody waits for a departed group that has stopped calling"
        stale.host.resume()

    run()
