"""The state that a cluster of nodes must reach once the faults have stopped, although some of them last.

The goals are judged by the simulator's own knowledge, and share no logic with the planner. They assume that the
operator has added a usable node for each one that is lost, full or closed.
"""

from collections import Counter

from shardkv.raft.protocol.space import Space
from shardkv.shardctrler import nodes_pb2 as pb
from tests.sim.loop import world_time
from tests.sim.nodes.machine import host_of
from tests.sim.nodes.node_world import OPTIONS
from tests.sim.processes import CONTROLLER

VOTERS = 3


def defect_of(world, replica: pb.Assignment) -> str:
    """Why a replica cannot work even after a restart of its node, or an empty string."""
    node = world.node_of(replica)
    if not world.is_intact(replica) or node.volume is not node.locked:
        return "is lost"
    if node.volume.space is Space.FULL:
        return "stays on a full disk"
    if node.closed_ports:
        return "stays behind closed ports"
    return "is too old for its group" if node.level < world.rules.levels[replica.gid] else ""


def _free_domains(world) -> set[str]:
    """The zones or hosts that have a usable node with a free slot."""
    load = Counter(world.node_of(each) for each in world.running() if each.gid != CONTROLLER)
    return {_domain(node) for node in _usable_nodes(world) if load[node] < node.slots}


def _domains_with_room(world) -> set[str]:
    """The free domains, except those whose free slots only make up for their overcommitted nodes."""
    load = Counter(world.node_of(each) for each in world.running() if each.gid != CONTROLLER)
    room = Counter()
    for node in _usable_nodes(world):
        room[_domain(node)] += node.slots - load[node]
    return {domain for domain, slots in room.items() if slots > 0}


def _domain(node) -> str:
    return node.zone or host_of(node.address)


def _usable_nodes(world):
    active = [world.node_of(each) for each in world.table.nodes.values() if each.state == pb.Node.ACTIVE]
    return [node for node in active if node.is_usable]


def expected_to_work(world) -> list[pb.Assignment]:
    """The running replicas, without the new groups that must wait for a firewall to open or for a free slot."""
    replicas, waiting = world.running(), set()
    for gid in {each.gid for each in replicas} - {CONTROLLER, *world.rules.have_joined}:
        nodes = [world.node_of(each) for each in replicas if each.gid == gid]
        domains = _free_domains(world) | {_domain(node) for node in nodes if not node.closed_ports}
        if any(node.closed_ports for node in nodes) and len(domains) < VOTERS:
            waiting.add(gid)
    return [each for each in replicas if each.gid not in waiting]


def unmet_goals(world, may_grow: bool) -> list[str]:
    """What the cluster has yet to achieve. With `may_grow`, the number of groups follows the slots."""
    table, rules, replicas = world.table, world.rules, expected_to_work(world)
    unmet = [
        f"node {node.address} does not find the cluster"
        for node in world.nodes
        if not node.is_gone and world_time() - rules.ordered_at[node.address] > OPTIONS.unreachable_seconds
    ]
    unmet += [
        f"the decommission of {each.address} does not end"
        for each in table.nodes.values()
        if each.state == pb.Node.DRAINING
    ]
    for each in replicas:
        is_voting = each.state == pb.Assignment.MEMBER and rules.is_working(each.replica)
        if defect := defect_of(world, each) or ("" if is_voting else "is no working voter"):
            unmet.append(f"replica {each.replica} of group {each.gid} at {each.address} {defect}")
    has_three_hosts = len({host_of(node.address) for node in _usable_nodes(world)}) >= VOTERS
    for gid in sorted({CONTROLLER, *rules.joined, *(each.gid for each in replicas)}):
        hosts = Counter(host_of(each.address) for each in replicas if each.gid == gid)
        if gid != CONTROLLER and gid not in rules.joined:
            unmet.append(f"group {gid} runs, but is not in the map")
        elif hosts.total() != (VOTERS if gid else table.settings.controllers):
            unmet.append(f"group {gid} has {hosts.total()} replicas")
        elif has_three_hosts and 2 * max(hosts.values()) > hosts.total():
            unmet.append(f"a host keeps a majority of group {gid}")
    if may_grow and len(free := _domains_with_room(world)) >= VOTERS:
        unmet.append(f"no group is created in the free slots of {', '.join(sorted(free))}")
    return unmet


def check_no_oscillation(moves, since):
    """After the last fault, voluntary moves may not return a replica to a node that they have taken it from."""
    left = set()
    for at, gid, source, target, reason in moves:
        is_voluntary = "slot" in reason or "room" in reason
        if not is_voluntary:
            left.clear()  # A repair may overcommit its target, and so changes which placement is even.
        elif at >= since:
            assert (gid, target) not in left, f"group {gid} moves back and forth: {moves}"
            left.add((gid, source))


async def reach_goals(world, may_grow: bool, seconds=2.0):
    """Wait until all goals have been met for some time, in which the planner has changed nothing."""
    began = busy_at = world_time()
    version = world.table.version

    def has_settled():
        nonlocal busy_at, version
        if version != world.table.version or unmet_goals(world, may_grow):
            busy_at, version = world_time(), world.table.version
        return world_time() - busy_at >= seconds

    await world.until(has_settled, explain=lambda: unmet_goals(world, may_grow))
    check_no_oscillation(world.rules.moves, began)
