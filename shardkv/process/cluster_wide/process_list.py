"""Lists the processes that enforce the users and the revocations, as far as a controller knows them."""

from __future__ import annotations

from dataclasses import dataclass

from shardkv.raft.replica import all_addresses
from shardkv.shardctrler.nodes.state import RUNNING
from shardkv.shardctrler.nodes_pb2 import Node
from shardkv.shardctrler.server import ControllerServer


@dataclass(frozen=True, slots=True)
class Processes:
    """The addresses of the processes that the controllers know of."""

    controllers: set[str]
    supervisors: set[str]  # Only a cluster of nodes has any.
    needed: set[str]  # These must reply.
    # Departed groups, new replicas and dead nodes may be gone for good, so they count only if they reply.
    others: set[str]


def list_processes(server: ControllerServer) -> Processes:
    machine = server.machine
    controllers = set(all_addresses(server.replica))
    nodes = [each for each in server.nodes.node_list().nodes if each.node.state != Node.REMOVED]
    supervisors = {each.node.address for each in nodes}
    live_supervisors = {each.node.address for each in nodes if each.node.state != Node.DEAD}
    in_map = {address for group in machine.config.groups.values() for address in group.addresses}
    ever_joined = {address for group in machine.known_groups.values() for address in group.addresses}
    assigned = {replica.address for each in nodes for replica in each.replicas if replica.state in RUNNING}
    return Processes(
        controllers,
        supervisors,
        needed=controllers | in_map | live_supervisors,
        others=ever_joined | supervisors | assigned,
    )
