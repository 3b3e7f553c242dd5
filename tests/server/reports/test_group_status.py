"""Which details a replica reports in its status and its holdings, and when."""

import asyncio
import json
from types import SimpleNamespace
from unittest import mock

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.raft.protocol.space import Space
from shardkv.server.peers import CALL_SECONDS
from shardkv.server.reports import shard_status
from shardkv.server.reports.shard_status import shard_statuses
from shardkv.server.reports.sizes import ShardSize
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.queries.visibility import ALL_KEYS, KeyVisibility
from shardkv.state import change_buffer
from shardkv.state.ownership import RestoreLock, ShardDescriptor, State
from shardkv.wire.calls import BRIEF, WITHOUT_SIZES, parse_reply
from shardkv.wire.status import ReplicaStatus, ShardStatus
from tests.helpers.waiting import eventually
from tests.server.one_replica import OneReplica
from tests.server.retained_changes import retain
from tests.sim.loop import world_time
from tests.sim.workloads.console import Console
from tests.sim.world import in_world
from tests.state.one_machine import TWO

SERVING = ShardDescriptor(1, State.SERVING)


@pytest.mark.parametrize(
    ("descriptor", "size", "details"),
    [
        (SERVING, ShardSize(9, 1), {}),
        (SERVING, ShardSize(9, 1, is_partial=True), {"partial": True}),
        (SERVING, ShardSize(9, 1, is_estimate=True), {"estimated": True}),
        (ShardDescriptor(1, State.LENDING, peer=TWO), None, {"peer": 2}),
        (ShardDescriptor(1, State.PULLING, peer=TWO), None, {"peer": 2, "copying": "exactly-once records"}),
        (
            ShardDescriptor(1, State.SERVING, restore_lock=RestoreLock("run", "b1", 1)),
            None,
            {"restoring": "b1"},
        ),
    ],
)
def test_the_status_of_a_shard_has_only_the_details_that_apply(descriptor, size, details):
    machine, tasks = OneReplica().machine, SimpleNamespace(status=lambda descriptor: ShardStatus())
    machine.ownership.descriptors[1] = descriptor
    status = shard_statuses(machine, tasks, {1: size} if size else {}, ALL_KEYS)[1]
    names = ("partial", "estimated", "peer", "copying", "restoring")
    assert {name: getattr(status, name) for name in names if getattr(status, name)} == details


@in_world(groups=(1,), replicas=2, controllers=1, shards=1)
async def test_each_replica_reports_boundaries_but_only_up_to_a_limit(world):
    await world.split(1, b"middle")
    await world.settle()
    await world.converge(10.0)
    leader = await world.leader(1)
    (follower,) = (process for process in world.of(1) if process is not leader)

    def spans(process):
        return [row.span for row in process.group.status().shards.values()]

    with mock.patch.object(shard_status, "MAX_BOUNDARY_BYTES", 2 * len(b"middle")):
        assert spans(leader) == spans(follower) == [(b"", b"middle"), (b"middle", b"")]
    with mock.patch.object(shard_status, "MAX_BOUNDARY_BYTES", 2 * len(b"middle") - 1):
        assert spans(leader) == [None, None]


@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_the_map_is_overdue_only_if_a_long_poll_cannot_explain_the_wait(world):
    leader = await world.leader(1)
    tasks = leader.group.leader_tasks
    limit = tasks._options.config_poll_seconds + CALL_SECONDS
    for _ in range(int(2 * limit)):
        await asyncio.sleep(1.0)
        assert not leader.group.status().map_overdue_seconds

    await world.split(1, b"middle")  # The leader learns this at once, and begins its next poll.
    await eventually(lambda: len(leader.group.status().shards) == 2, poll_seconds=0.01)
    await asyncio.sleep(0.05)
    world.network.isolate(leader.address, world.controllers)
    await asyncio.sleep(limit - 0.5)
    assert not leader.group.status().map_overdue_seconds
    await asyncio.sleep(1.0)
    assert limit < leader.group.status().map_overdue_seconds < limit + 1.0
    world.network.heal()
    await eventually(lambda: not leader.group.status().map_overdue_seconds, 2 * limit, poll_seconds=0.5)


@in_world(groups=(1,), replicas=2, controllers=1, shards=1)
async def test_only_the_leader_counts_locks_and_reports_that_writes_are_rejected(world):
    await world.clerk().lock("lock", ttl=60).acquire()
    await world.converge(10.0)
    leader = await world.leader(1)
    (follower,) = (process for process in world.of(1) if process is not leader)
    assert (leader.group.status().locks, follower.group.status().locks) == (1, 0)
    assert leader.group.status(with_sizes=False).locks == 0, "a quick status does not count them"
    assert not leader.group.status().read_only
    for process in (leader, follower):
        world.set_space(process, Space.LOW)
    while leader.raft.has_space or follower.raft.has_space:
        assert world_time() < 60
        await leader.raft.wait_for_ready()
    assert leader.group.status().read_only and not follower.group.status().read_only


@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_a_group_reports_its_retention_rule_for_a_rebuild_of_the_map(world):
    group = (await world.leader(1)).group

    async def reported():
        holdings = ctl.Holdings.FromString(parse_reply(await group.handle("kv.holdings", b""))[1])
        return list(holdings.retention.prefixes) if holdings.HasField("retention") else None

    assert await reported() is None and not group.status().change_log
    await retain(world, b"a/")
    assert await reported() == [b"a/"] and group.status().change_log


@in_world(replicas=1, controllers=1, shards=1)
async def test_a_departed_group_reports_how_far_an_archiver_has_read(world):
    group = (await world.leader(2)).group
    await world.leave(2)
    await world.settle()
    await world.converge(10.0)
    assert not group.status().archive
    lease = pb.ArchiverLease(incarnation=group.machine.incarnation, archived_index=2)
    await group.handle("kv.log", pb.LogRequest(after=2, lease=lease).SerializeToString())
    assert group.status().archive.archived_index == 2


@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_the_status_has_the_incarnation_and_a_watch_window_once_the_change_buffer_is_full(world):
    group = (await world.leader(1)).group
    await world.clerk().put("k", bytes(1000))
    assert int(group.status().incarnation, 16) == group.machine.incarnation
    assert group.status().watch_window_seconds is None
    with mock.patch.object(change_buffer, "MAX_BUFFER_BYTES", 1000):
        assert group.status().watch_window_seconds == 0


@in_world(groups=(1,), replicas=2, controllers=1, shards=5)
async def test_a_brief_status_has_sums_that_never_shrink_and_are_rounded_for_a_tenant(world):
    async def request(process, payload):
        _, body = parse_reply(await process.group._on_status(payload))
        return ReplicaStatus.parse(json.loads(body))

    clerk = world.clerk()
    await clerk.put("key", "value")
    await clerk.get("key")
    await clerk.get("key")
    await world.converge(10.0)
    leader = await world.leader(1)
    (follower,) = (process for process in world.of(1) if process is not leader)
    for process, payload, listed in (
        (leader, b"", 5),
        (leader, BRIEF, 3),
        (follower, WITHOUT_SIZES + BRIEF, 0),
    ):
        status = await request(process, payload)
        assert (len(status.shards), status.brief.omitted) == (listed, 5 - listed)

    leader.group.machine.loads.clear()  # This happens to the counters of a shard that has left.
    for prefixes, counts in (((), (2, 1)), ((b"app/",), (0, 0)), ((), (2, 1))):
        brief = await request(leader, BRIEF + KeyVisibility(prefixes).pack())
        assert (brief.total_reads, brief.total_writes) == counts


@pytest.mark.costly
@in_world(groups=(1,), replicas=2, controllers=1)
async def test_a_change_of_members_makes_no_leader_measure_its_shards(world):
    leader = await world.leader(1)
    sizes, console = leader.group._sizes, Console(world)
    (follower,) = {1, 2} - {leader.group.replica.core.id}
    requested_at = sizes._requested_at
    result = await console.type("admin", "member", "remove", "1", str(follower))
    assert result.exit_code == 0, result.output
    assert sizes._requested_at == requested_at
    await console.type("status")
    assert sizes._requested_at > requested_at
