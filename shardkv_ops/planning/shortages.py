"""Finds the groups that have fewer voters than they should, as after a recovery."""

import asyncio
from collections import defaultdict
from dataclasses import dataclass

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.state import RUNNING, name_of
from shardkv.shardctrler.shard_map import Gid
from shardkv.wire.calls import WITHOUT_SIZES
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.status import fetch_status
from shardkv.wire.util.text import plural
from shardkv_ops.planning.options import REPLICAS


@dataclass(frozen=True, slots=True)
class Shortage:
    """A group, or the controllers, with too few voters."""

    gid: Gid
    voters: int
    wanted: int
    nodes: frozenset[int]  # The ids of the nodes that have its voters.
    has_learner: bool  # The planner is adding a replica.

    def __str__(self) -> str:
        return f"{name_of(self.gid)} has only {plural(self.voters, 'voter')} instead of {self.wanted}"


async def find_shortages(listed: pb.NodeList, dialer: Dialer, timeout: float) -> list[Shortage]:
    """The shortages, by group. This calls only those groups that have too few assignments."""
    groups: dict[Gid, list[pb.Assignment]] = defaultdict(list)
    for status in listed.nodes:
        for replica in status.replicas:
            if replica.state in RUNNING:
                groups[replica.gid].append(replica)

    async def find(gid: Gid) -> Shortage | None:
        wanted = REPLICAS if gid else listed.settings.controllers
        # After a recovery of the controllers, the voters are UNDECIDED for a while.
        assigned = [replica for replica in groups[gid] if replica.state != pb.Assignment.JOINING]
        if not 0 < len(assigned) < wanted:
            return None
        # A voter that an operator has started by hand has no assignment, so the group has the last word.
        method, payload = ("kv.status", WITHOUT_SIZES) if gid else ("ctl.status", b"")
        status = await fetch_status(dialer, assigned[0].address, method, timeout, payload)
        # During joint consensus, the old voters are still needed.
        voters = len(status.members.outgoing or status.members.voters) if status else len(assigned)
        if voters >= wanted:
            return None
        nodes = frozenset(replica.node for replica in assigned)
        return Shortage(gid, voters, wanted, nodes, has_learner=len(groups[gid]) > len(assigned))

    found = await asyncio.gather(*map(find, sorted(groups)))
    return [shortage for shortage in found if shortage is not None]
