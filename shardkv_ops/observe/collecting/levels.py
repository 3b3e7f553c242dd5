"""Finds the feature levels in an overview, and adds the other processes that a rise of the levels concerns."""

import asyncio

from shardkv.shardctrler.features import LEVEL as CONTROLLER_LEVEL
from shardkv.shardctrler.nodes_pb2 import Node
from shardkv.shardctrler.shard_map import Gid
from shardkv.wire.calls import BRIEF, WITHOUT_SIZES
from shardkv.wire.kv.features import LEVEL
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.status import fetch_status
from shardkv.wire.status import Statuses, reachable
from shardkv_ops.observe.collecting.fan_out import FanOut
from shardkv_ops.observe.collecting.overview import STATUS_TIMEOUT_SECONDS, Overview


def newest_level(gid: Gid) -> int:
    """The highest level that this release supports. Group 0 stands for the controllers."""
    return LEVEL if gid else CONTROLLER_LEVEL


def levels_in(overview: Overview) -> dict[Gid, int]:
    """The levels of the controllers and of the groups that hold data, as far as any replica has replied."""
    replies = {gid: reachable(overview.replicas(gid)) for gid in (0, *sorted(overview.groups))}
    return {gid: max(status.level for status in each.values()) for gid, each in replies.items() if each}


def lagging_groups(overview: Overview) -> list[Gid]:
    """The groups that are known to be below the newest level."""
    levels = levels_in(overview)
    return [gid for gid in levels if levels[gid] < newest_level(gid) and not _is_joining(overview, gid)]


def _is_joining(overview: Overview, gid: Gid) -> bool:
    """A new group adopts the cluster's level before it learns of its first join."""
    group = overview.config.groups.get(gid)
    statuses = reachable(overview.replicas(gid)).values()
    return group is not None and all(not each.joined and each.config_num < group.joined for each in statuses)


async def add_bystanders(overview: Overview, dialer: Dialer, timeout: float = STATUS_TIMEOUT_SECONDS) -> None:
    """If a level has yet to rise, fill in `learners` and `supervisors`, which serve no client."""
    if not lagging_groups(overview):
        return
    fan_out = FanOut(dialer)

    async def fetch(statuses: Statuses, address: str, method: str, payload: bytes) -> None:
        async with fan_out.admit([address]):
            statuses[address] = await fetch_status(dialer, address, method, timeout, payload)

    # A dead node does not count by itself. Its replicas do, until they are replaced.
    nodes = [each.node for each in overview.nodes.nodes if each.node.state in (Node.ACTIVE, Node.DRAINING)]
    calls = [fetch(overview.supervisors, node.address, "node.status", b"") for node in nodes]
    for gid, leader in overview.leaders().items():
        learners = overview.learners[gid] = {}
        unasked = {address for _, address in leader.members.everyone()} - {"", *overview.groups[gid]}
        calls += [fetch(learners, address, "kv.status", WITHOUT_SIZES + BRIEF) for address in sorted(unasked)]
    await asyncio.gather(*calls)
