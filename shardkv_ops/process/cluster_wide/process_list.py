"""Lists the processes of a cluster as far as a controller knows them, and takes a census of them."""

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from shardkv.shardctrler.nodes.state import RUNNING
from shardkv.shardctrler.nodes_pb2 import Node
from shardkv.shardctrler.server import ControllerServer
from shardkv.wire.calls import BRIEF, WITHOUT_SIZES, Rejection
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.status import fetch_status
from shardkv.wire.status import ReplicaStatus
from shardkv_ops.observe.collecting.fan_out import FanOut
from shardkv_ops.observe.collecting.group_statuses import gather_statuses
from shardkv_ops.observe.collecting.leaving_groups import possibly_running
from shardkv_ops.observe.collecting.overview import STATUS_TIMEOUT_SECONDS, GroupCollector, Overview


@dataclass(frozen=True, slots=True)
class Processes:
    """The addresses of the processes that the controllers know of."""

    controllers: set[str]
    supervisors: set[str]  # Only a cluster of nodes has any.
    needed: set[str]  # These must reply.
    # Departed groups, new replicas and dead nodes may be gone for good, so they count only if they reply.
    others: set[str]

    def status_call(self, address: str) -> tuple[str, bytes]:
        """The method and the payload that request a short status of this process."""
        if address in self.controllers:
            return "ctl.status", b""
        if address in self.supervisors:
            return "node.status", b""
        return "kv.status", WITHOUT_SIZES + BRIEF


def list_processes(server: ControllerServer) -> Processes:
    """Of the departed groups, this has only those that call this controller. `list_departed` finds the rest."""
    machine = server.machine
    controllers = set(server.replica.all_addresses())
    nodes = [each for each in server.nodes.node_list().nodes if each.node.state != Node.REMOVED]
    supervisors = {each.node.address for each in nodes}
    live_supervisors = {each.node.address for each in nodes if each.node.state != Node.DEAD}
    in_map = {address for group in machine.config.groups.values() for address in group.addresses}
    departed = _addresses_of(server, server.running_departed())
    assigned = {replica.address for each in nodes for replica in each.replicas if replica.state in RUNNING}
    return Processes(
        controllers,
        supervisors,
        needed=controllers | in_map | live_supervisors,
        others=departed | supervisors | assigned,
    )


class DepartedReplicas(NamedTuple):
    """The addresses of the replicas of groups that have left the map."""

    needed: set[str]  # Their groups still hold data, so they count like those of the map.
    others: set[str]  # These may still be running.


async def list_departed(
    server: ControllerServer, dialer: Dialer, timeout: float = STATUS_TIMEOUT_SECONDS
) -> DepartedReplicas:
    """Ask the groups and the other controllers. `timeout` is that of each request."""
    machine = server.machine
    if machine.known_groups.keys() <= machine.config.groups.keys():
        return DepartedReplicas(set(), set())
    overview = Overview(machine.config.copy())
    collector = GroupCollector(overview, dialer, FanOut(dialer), timeout, WITHOUT_SIZES + BRIEF)
    fetch_controller = partial(fetch_status, dialer, method="ctl.status", timeout=timeout)
    overview.controllers, _ = await asyncio.gather(
        gather_statuses(server.replica.all_addresses(), fetch_controller), collector.add_groups_of_map()
    )
    overview.controllers[""] = server.status()  # This one counts even if all calls have failed.
    await collector.add_leaving_groups()
    needed = {address for gid in overview.leaving for address in overview.groups[gid]}
    finished = possibly_running(overview.controllers) - overview.leaving
    return DepartedReplicas(needed, _addresses_of(server, finished))


class Census(NamedTuple):
    """What all processes have replied to a request for their status."""

    processes: Processes
    statuses: dict[str, ReplicaStatus]  # Those of the processes that have replied, in the order of addresses.
    rejections: dict[str, Rejection]
    members: set[str]  # The members that the groups' replicas name. Unlike the map, they include the learners.

    @property
    def silent(self) -> list[str]:
        """The needed processes that have sent no status."""
        return sorted(self.processes.needed - self.statuses.keys())


async def take_census(server: ControllerServer, dialer: Dialer, timeout: float) -> Census:
    """Ask every process that a change of the secret, the logins or the certificates could lock out.

    That includes all departed groups, because a replica whose group has no leader runs without calling us.
    `timeout` is that of each request.
    """
    processes = list_processes(server)
    processes.needed.update((await list_departed(server, dialer)).needed)
    processes.others.update(_addresses_of(server, server.machine.known_groups))
    statuses: dict[str, ReplicaStatus] = {}
    rejections: dict[str, Rejection] = {}
    fetch = partial(fetch_status, dialer, timeout=timeout, rejections=rejections)

    async def ask(address: str) -> None:
        method, payload = processes.status_call(address)
        status = await fetch(address, method, payload=payload)
        if status is not None:
            statuses[address] = status

    known = processes.needed | processes.others
    await asyncio.gather(*map(ask, sorted(known)))
    # This controller knows its own peers. Another one may lag, and name a member that is gone.
    of_groups = [status for address, status in statuses.items() if address not in processes.controllers]
    members = {address for status in of_groups for _, address in status.members.everyone() if address}
    await asyncio.gather(*map(ask, sorted(members - known)))
    return Census(processes, dict(sorted(statuses.items())), rejections, members)


def _addresses_of(server: ControllerServer, departed: Iterable[int]) -> set[str]:
    groups = map(server.machine.departed_group, departed)
    return {address for group in groups if group is not None for address in group.addresses}
