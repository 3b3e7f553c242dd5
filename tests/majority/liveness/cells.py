"""Chosen combinations of operations and faults. Each replaces the random part of a seed.

Without nodes, group 1 begins with the shards 1 and 2, group 2 with shard 3, and group 3 with shard 4.
"""

import asyncio

from shardkv.raft.protocol.space import Space
from shardkv.state.ownership import State
from tests.helpers.waiting import eventually
from tests.majority.liveness.operations import Operation
from tests.majority.liveness.situation import CLIENT, OPERATOR, Situation
from tests.majority.liveness.soak import GRACE_SECONDS, LivenessRun, Unavailability
from tests.sim.processes import CONTROLLER

ELECTION_SECONDS = 3.0  # By then, a group has a new leader, or has noticed that its disks are full.


async def admin(run: LivenessRun, line: str) -> None:
    """Run a command that must be accepted."""
    await run.operate(Operation("chosen", ["admin", *line.split()], []))
    assert not run.counts["chosen: failed"], line


async def strike(run: LivenessRun, kind: str, victims: str, gid: int, other_gid: int = CONTROLLER) -> None:
    run.faults.apply(kind, victims, gid, other_gid)
    await asyncio.sleep(ELECTION_SECONDS)


def cut(run: LivenessRun, addresses: list[str], others: list[str]) -> None:
    run.faults.block(addresses, others)
    run.faults.block(others, addresses)


async def leader_and_followers(run: LivenessRun, gid: int) -> list[str]:
    leader = await run.world.leader(gid)
    return [leader.address, *(each.address for each in run.world.of(gid) if each is not leader)]


# ---- Moves


async def target_without_a_majority(run: LivenessRun) -> None:
    await strike(run, "dead", "majority", 2)
    await admin(run, "move 1 2")


async def second_move_of_a_stalled_shard(run: LivenessRun) -> None:
    await strike(run, "dead", "whole group", 2)
    await admin(run, "move 1 2")
    await asyncio.sleep(1)
    await admin(run, "move 1 3")
    await asyncio.sleep(GRACE_SECONDS)
    if not Situation(run.world).has_arrived(b"1"):
        raise Unavailability("the second move waits for the first target")


async def two_leaves_before_the_second_group_fails(run: LivenessRun) -> None:
    """A shard cannot return to group 1, so its moves are chained through group 2."""
    await admin(run, "move-rate 0.1")
    await admin(run, "leave 1")
    await admin(run, "leave 2")
    await strike(run, "dead", "majority", 2)


async def leave_of_every_group(run: LivenessRun) -> None:
    """The moves must still end, and the next group must get all data."""
    for gid in sorted((await run.world.config()).groups):
        await admin(run, f"leave {gid} --force")


async def leave_of_every_group_before_the_controllers_die(run: LivenessRun) -> None:
    await leave_of_every_group(run)
    await strike(run, "dead", "whole group", CONTROLLER)


async def move_that_ends_without_controllers(run: LivenessRun) -> None:
    await admin(run, "move 1 2")
    await run.world.settle()
    await strike(run, "dead", "whole group", CONTROLLER)


async def broken_link_between_two_leaders(run: LivenessRun) -> None:
    cut(run, [(await run.world.leader(1)).address], [(await run.world.leader(2)).address])
    await admin(run, "move 1 2")


async def leave_of_a_full_group(run: LivenessRun) -> None:
    """`status` must count the shard that a group outside the map serves."""
    await strike(run, "full", "whole group", 1)
    await admin(run, "leave 1")


async def two_moves_from_a_dead_source(run: LivenessRun) -> None:
    """`status` must not advise to undo them, because that would not help."""
    await strike(run, "dead", "whole group", 1)
    await admin(run, "move 2 2")
    await asyncio.sleep(1)
    await admin(run, "move 2 3")


async def source_that_loses_its_majority_during_the_copy(run: LivenessRun) -> None:
    """The healthy target keeps redirecting the calls, which must still time out."""
    await admin(run, "move-rate 0.1")
    await admin(run, "move 1 2")
    await asyncio.sleep(0.5)
    await strike(run, "dead", "majority", 1)


async def groups_that_part_before_the_release(run: LivenessRun) -> None:
    """`status` must not advise to undo a move whose target already serves the shard."""
    await admin(run, "move-rate 0.1")
    await admin(run, "move 1 2")
    target = (await run.world.leader(2)).group.machine.ownership.descriptors
    await eventually(lambda: 1 in target and target[1].state is State.SERVING, poll_seconds=0.0005)
    cut(run, await leader_and_followers(run, 1), await leader_and_followers(run, 2))
    assert Situation(run.world).descriptors(b"1")[1].state is State.FROZEN


async def abandoned_transaction_on_a_stalled_shard(run: LivenessRun) -> None:
    """The other participant must find the source, although the map names the target."""
    await strike(run, "dead", "whole group", 3)
    await admin(run, "move 2 3")
    await run.abandon_transactions(0.0)
    clerk = run.world.clerk()
    await clerk.multi_get([b"Atx", b"Wtx"])
    commit = asyncio.create_task(clerk.atomic().append("Atx", "x").append("Wtx", "x").commit())
    await eventually(lambda: len(run.world.undecided()) >= 2, poll_seconds=0.0005)
    commit.cancel()
    await run.world.kill_clerk(clerk)


# ---- Full disks


async def new_leader_among_full_disks(run: LivenessRun) -> None:
    await strike(run, "full", "whole group", 1)
    await strike(run, "dead", "leader", 1)


async def undo_of_a_move_whose_source_cannot_commit_the_freeze(run: LivenessRun) -> None:
    await admin(run, "move-rate 0.1")
    await admin(run, "move 1 2")
    await strike(run, "full", "whole group", 1)
    await asyncio.sleep(40)
    assert 2 in Situation(run.world).descriptors(b"1")
    await admin(run, "move 1 1")
    await eventually(lambda: 2 not in Situation(run.world).descriptors(b"1"), 5.0)


# ---- Splits and merges that a clerk or a group cannot learn


async def split_of_a_full_group(run: LivenessRun) -> None:
    await strike(run, "full", "majority", 1)
    await admin(run, "split 1 3")


async def merge_that_the_group_cannot_learn(run: LivenessRun) -> None:
    await strike(run, "cut from a group", "whole group", 1)
    await admin(run, "merge 1")


async def split_and_move_before_the_controllers_die(run: LivenessRun) -> None:
    await admin(run, "split 1 3")
    await admin(run, "move 5 3")
    await run.world.settle()
    await strike(run, "dead", "majority", CONTROLLER)


async def merge_before_the_controllers_die(run: LivenessRun) -> None:
    await admin(run, "merge 1")
    await run.world.settle()
    await strike(run, "frozen", "majority", CONTROLLER)


async def forced_split_of_a_stalled_shard(run: LivenessRun) -> None:
    await target_without_a_majority(run)
    await admin(run, "split 1 3 --force")


async def forced_merge_whose_halves_stay_apart(run: LivenessRun) -> None:
    """The FULL group cannot learn the merge, and serves one half. The map routes both to the dead group."""
    await strike(run, "deaf", "machine", 2)
    await strike(run, "full", "majority", 2)
    await admin(run, "move 4 2")
    await admin(run, "merge 3 --force")
    await asyncio.sleep(2)
    await strike(run, "mute", "majority", 3)
    await admin(run, "move 3 3")


# ---- Callers that reach only some replicas


async def gateway_cut_from_the_leaders(run: LivenessRun) -> None:
    leaders = [(await run.world.leader(gid)).address for gid in (1, 2, 3) if gid != run.gateway.gid]
    cut(run, [run.gateway.address], leaders)


async def gateway_that_has_missed_a_move(run: LivenessRun) -> None:
    """It is cut off from its own leader, so its state still has the shard."""
    world, gateway = run.world, run.gateway
    if gateway.raft.is_leader:
        await admin(run, f"transfer-leader {gateway.gid}")
    cut(run, [gateway.address], [(await world.leader(gateway.gid)).address])
    shard = next(each for each in (await world.config()).in_order if each.gid == gateway.gid)
    await admin(run, f"move {shard.id} {gateway.gid % 3 + 1}")


async def clients_and_a_follower_cut_from_the_leader(run: LivenessRun) -> None:
    """Only the other follower can serve the reads."""
    for gid in (1, 2, 3):
        leader, follower, _ = await leader_and_followers(run, gid)
        cut(run, [leader], [CLIENT])
        run.faults.block([follower], [leader])  # It still gets heartbeats, and so keeps naming the leader.


async def clients_that_reach_only_full_followers(run: LivenessRun) -> None:
    """Those of group 1 and of the controllers miss a commit, so they can serve no reads."""
    for gid in (1, CONTROLLER):
        *others, follower = await leader_and_followers(run, gid)
        run.world.set_space(run.world.processes[follower], Space.FULL)
        cut(run, [CLIENT], others)
    await asyncio.sleep(ELECTION_SECONDS)
    await admin(run, "split 1 3")


async def split_that_only_followers_can_report(run: LivenessRun) -> None:
    await strike(run, "cut from a group", "whole group", 1)
    await admin(run, "split 1 3")
    await strike(run, "cut from the clients", "leader", 1)


async def operator_cut_from_a_majority(run: LivenessRun) -> None:
    """`status` must count the shards that the last follower serves."""
    cut(run, [OPERATOR], (await leader_and_followers(run, 1))[:2])


async def clients_that_reach_one_controller_among_nodes(run: LivenessRun) -> None:
    """Each node redirects to the controllers' leader."""
    cut(run, [CLIENT], (await leader_and_followers(run, CONTROLLER))[:2])


async def operator_cut_from_the_controllers_leader(run: LivenessRun) -> None:
    """`status` must not report an outage, although it cannot list the nodes."""
    cut(run, [OPERATOR], (await leader_and_followers(run, CONTROLLER))[:1])


async def dead_node_whose_only_spare_is_low(run: LivenessRun) -> None:
    """`status` must not advise a decommission that would be rejected."""
    world = run.world
    holders = [world.node_of(each) for each in world.of(CONTROLLER)]
    for node in world.nodes:
        if node not in holders:
            world.fill_disk(node, Space.LOW)
    await strike(run, "dead", "leader", CONTROLLER)


BY_HAND = [
    target_without_a_majority,
    second_move_of_a_stalled_shard,
    two_leaves_before_the_second_group_fails,
    move_that_ends_without_controllers,
    broken_link_between_two_leaders,
    leave_of_a_full_group,
    two_moves_from_a_dead_source,
    source_that_loses_its_majority_during_the_copy,
    groups_that_part_before_the_release,
    abandoned_transaction_on_a_stalled_shard,
    new_leader_among_full_disks,
    undo_of_a_move_whose_source_cannot_commit_the_freeze,
    split_of_a_full_group,
    merge_that_the_group_cannot_learn,
    split_and_move_before_the_controllers_die,
    merge_before_the_controllers_die,
    forced_split_of_a_stalled_shard,
    forced_merge_whose_halves_stay_apart,
    gateway_cut_from_the_leaders,
    gateway_that_has_missed_a_move,
    clients_and_a_follower_cut_from_the_leader,
    clients_that_reach_only_full_followers,
    split_that_only_followers_can_report,
    operator_cut_from_a_majority,
]
ON_NODES = [
    clients_that_reach_one_controller_among_nodes,
    operator_cut_from_the_controllers_leader,
    dead_node_whose_only_spare_is_low,
]
