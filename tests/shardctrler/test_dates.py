"""People see dates by the leader's wall clock, because the replicated clock stands still during a shutdown."""

import asyncio
import json
from random import Random

import pytest

from shardkv.raft.machine import STAMP
from shardkv.raft.protocol.messages import Entry, EntryKind
from shardkv.shardctrler import nodes_pb2
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.balance.modes import ON
from shardkv.shardctrler.features import PLACEMENT_LEVEL
from shardkv.shardctrler.machine import ControllerMachine
from tests.sim.environment.disk import SimDisk
from tests.sim.processes import CONTROLLER
from tests.sim.workloads.console import Console
from tests.sim.world import World, in_world

CLOCK_MS = 1_800_000_000_000
SHUTDOWN_MS = 30 * 60_000
WALL_MS = CLOCK_MS + SHUTDOWN_MS


@in_world(controllers=1, replicas=1, auto=ON)
async def test_changes_and_loads_after_a_shutdown_have_the_dates_of_the_wall_clock(world: World) -> None:
    await (await world.leader(CONTROLLER)).controller.machine.flush()  # A clean stop saves the clock.
    await world.crash_all()
    for process in world.processes.values():
        process.skew_ms += SHUTDOWN_MS
    await world.start_all()
    server = (await world.leader(CONTROLLER)).controller
    restarted_ms = server.replica.wall_ms()
    num = await world.split(1, b"\1", force=True)
    await world.settle()
    await server.replica.propose(
        pb.AdminRequest(
            session=b"s" * 16,
            issued_ms=server.replica.now_ms(),
            act=pb.Act(num=num, split=pb.SplitShard(shard=1, key=b"\0\1"), reason="why"),
        ).SerializeToString()
    )
    await asyncio.sleep(30)  # The groups report their loads.

    async def shown(command: str) -> dict:
        return json.loads((await Console(world).type("admin", command, "-o", "json")).stdout)

    dates = {
        "history": [each["at_ms"] for each in (await shown("history"))["changes"] if each["num"] >= num],
        "auto": [each.at_ms for each in server.status().auto.done],
        "heat": [each["at_ms"] for each in (await shown("heat"))["columns"]],
    }
    assert server.replica.wall_ahead_ms > 0.9 * SHUTDOWN_MS, "sessions still expire by the replicated clock"
    for name, found in dates.items():
        assert found and restarted_ms <= min(found) <= max(found) <= server.replica.wall_ms(), name
    for_groups = await world.controller.call("ctl.changes", pb.ChangesRequest(), 5)
    assert not any(each.at_ms or each.wall_ms for each in pb.ChangesReply.FromString(for_groups).changes)


@pytest.mark.parametrize(
    ("level", "is_dated", "date_ms"),
    [
        (PLACEMENT_LEVEL, True, WALL_MS),
        (PLACEMENT_LEVEL, False, CLOCK_MS),
        (PLACEMENT_LEVEL - 1, True, CLOCK_MS),
    ],
)
def test_only_an_entry_that_asks_for_it_at_its_level_is_dated_by_the_wall_clock(level, is_dated, date_ms):
    founding = nodes_pb2.Founding(id=1).SerializeToString()
    step = nodes_pb2.NodeChange(version=1, events=[nodes_pb2.NodeEvent(what="a step")]).SerializeToString()
    requests = [
        pb.AdminRequest(initialize=pb.Initialize(shards=1, auto=ON, level=level, founding=founding)),
        pb.AdminRequest(act=pb.Act(num=1, split=pb.SplitShard(shard=1, key=b"c"), reason="why")),
        pb.AdminRequest(nodes=step),
    ]
    machine, loaded = (ControllerMachine(SimDisk(Random(1)).open()) for _ in range(2))
    for index, request in enumerate(requests, 1):
        request.session, request.seq, request.issued_ms = b"s" * 16, index, CLOCK_MS
        request.dated_by_wall_clock = is_dated
        data = STAMP.pack(CLOCK_MS, WALL_MS) + request.SerializeToString()
        machine.apply([Entry(index, 1, EntryKind.COMMAND, data)])
    loaded.load(machine.dump())
    (change,) = loaded.changes_since(1, 9, for_people=True)
    (operation,) = loaded.auto.operations
    assert change.at_ms == operation.date_ms == loaded.nodes.events[-1].at_ms == date_ms
    assert operation.at_ms == CLOCK_MS, "cooldowns run by the replicated clock"
