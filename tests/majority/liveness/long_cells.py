"""The rows of the availability table, for runs in which the faults outlast every timer of a replica.

Such a run is costly, so each cell has all rows with one kind of fault, at different groups. Group 1 begins with
the shards 1 and 2, group 2 with shard 3, and group 3 with shard 4.
"""

import asyncio

from shardkv.state.ownership import State
from tests.helpers.waiting import eventually
from tests.majority.liveness import probes
from tests.majority.liveness.archiving import RunningArchiver
from tests.majority.liveness.cells import admin, cut, leader_and_followers, strike
from tests.majority.liveness.situation import CLIENT, Situation
from tests.majority.liveness.soak import LivenessRun
from tests.sim.processes import CONTROLLER

COLLECTION_SECONDS = 70.0  # By then, the groups have deleted the participants of the probes' transactions.
TTL_SECONDS = 100.0  # A key comes due after its group's disks have filled up.


async def full_disks_at_rest(run: LivenessRun) -> None:
    """Only six replicas run, and they are quiescent. So CI can afford the default timers for this cell."""
    await asyncio.sleep(COLLECTION_SECONDS)
    for gid in (2, 3):
        await strike(run, "dead", "whole group", gid)
    for gid in (1, CONTROLLER):
        await strike(run, "full", "whole group", gid)


async def minorities_and_a_new_archiver(run: LivenessRun) -> None:
    """The archiver needs entries that only the faulty replicas may still have."""
    for process in run.world.processes.values():
        await process.raft.compactor._flush_and_compact()
        assert process.raft.core.log.base_index
    for gid, kind in ((1, "dead"), (2, "full"), (3, "frozen"), (CONTROLLER, "dead")):
        await strike(run, kind, "leader", gid)
    run.archiver = RunningArchiver(run.world)
    await admin(run, "move 1 2")
    await admin(run, "move 3 3")
    await admin(run, "move 4 1")


async def full_disks(run: LivenessRun) -> None:
    """The targets run out of space during the copies."""
    await probes.new_clerk(run.world).put("S/expiring", "", ttl=TTL_SECONDS)
    await admin(run, "move-rate 0.1")
    await admin(run, "move 1 2")
    await admin(run, "move 2 3")
    run.faults.apply("full", "majority", 2)
    await strike(run, "low", "majority", 3)
    await strike(run, "full", "leader", 1)
    await strike(run, "full", "majority", CONTROLLER)
    assert not any(map(Situation(run.world).has_arrived, (b"1", b"A")))


async def broken_links(run: LivenessRun) -> None:
    source, target, third, controllers = [await leader_and_followers(run, gid) for gid in (1, 2, 3, CONTROLLER)]
    cut(run, source, target)
    await admin(run, "move 1 2")
    cut(run, target, controllers)
    cut(run, source[:1], source[1:2])
    cut(run, target[2:], [CLIENT, *target, *third])
    cut(run, [CLIENT], [third[0], controllers[0]])


async def dead_replicas(run: LivenessRun) -> None:
    await strike(run, "dead", "leader", 3)
    await strike(run, "dead", "leader", CONTROLLER)
    await strike(run, "dead", "leader", 1)
    source = (await run.world.leader(1)).group.machine.ownership.descriptors
    await admin(run, "move-rate 0.1")
    await admin(run, "move 2 2")
    await eventually(lambda: source[2].state is State.FROZEN)
    await strike(run, "dead", "majority", 2)
    await admin(run, "move 1 2")


async def hung_replicas(run: LivenessRun) -> None:
    for gid in (1, 2, 3):
        await strike(run, "frozen", "leader", gid)
    await strike(run, "frozen", "majority", CONTROLLER)


# Each cell, with the rows that it has.
ROWS = {
    minorities_and_a_new_archiver: ["A minority of each group is dead, hung, cut off or out of space."],
    full_disks: [
        "A majority of the key's group is LOW on space.",
        "A majority of the key's group is FULL.",
        "A majority of the target is LOW or FULL.",
        "A majority of the controllers is FULL.",
    ],
    broken_links: [
        "A link between two replicas is broken.",
        "The clerk cannot reach the leader of the key's group.",
        "The clerk cannot reach the controllers' leader.",
        "The key's group cannot reach the target at all.",
        "The key's group or the target cannot reach the controllers at all.",
    ],
    dead_replicas: [
        "The key's group has no majority.",
        "The target has no majority.",
        "The target loses its majority while the shard is frozen for the end of the move.",
    ],
    hung_replicas: ["The controllers have no majority."],
}
