"""The admin operations. Each is a line for the real command line, and passes the real preflight checks."""

from dataclasses import dataclass
from itertools import pairwise
from random import Random

from shardkv.shardctrler.shard_map import Config
from tests.sim.nodes.machine import host_of
from tests.sim.nodes.node_world import NodeWorld
from tests.sim.processes import CONTROLLER
from tests.sim.world import World

# The first byte of each area of keys. A new cluster has two areas in each of its four shards.
AREAS = [b"1", b"3", b"A", b"E", b"S", b"W", b"p", b"t"]
BY_HAND = ("move", "move", "move", "join", "leave", "leave", "split", "merge", "replace")
ON_NODES = ("move", "move", "add a group", "leave", "split", "merge", "decommission", "decommission")


@dataclass(frozen=True)
class Operation:
    kind: str
    arguments: list[str]
    gids: list[int]  # The groups that take part, except for the controllers.


async def choose_operation(world: World, config: Config, rng: Random, area: bytes) -> Operation:
    """Choose an operation that concerns the area's shard or group, and start the processes that it needs."""
    kind = rng.choice(ON_NODES if isinstance(world, NodeWorld) else BY_HAND)
    if not config.groups:  # The other operations need a group.
        kind = "add a group" if isinstance(world, NodeWorld) else "join"
    shard = config.lookup(area)
    gids = sorted(config.groups)
    force = rng.choice(("", "", "--force"))

    def operation(line: str, *groups: int) -> Operation:
        return Operation(kind, ["admin", *line.split()], list(groups))

    match kind:
        case "move":
            target = rng.choice([gid for gid in gids if gid != shard.gid] or gids)
            return operation(f"move {shard.id} {target}", shard.gid, target)
        case "join":
            departed = sorted({each.gid for each in world.processes.values()} - {CONTROLLER, *gids})
            if departed and rng.random() < 0.5:
                gid = rng.choice(departed)
                return operation(f"join {gid} {','.join(each.address for each in world.of(gid))}", gid, *gids)
            gid = 1 + max(each.gid for each in world.processes.values())
            return operation(f"join {gid} {','.join(await world.start_group(gid))}", gid, *gids)
        case "leave":
            return operation(f"leave {shard.gid} {force}", shard.gid, *gids)
        case "split":
            return operation(f"split {shard.id} {area.decode()} {force}", shard.gid)
        case "merge":
            # The shards of a merge must be in one group. Otherwise the command is rejected.
            pairs = [(left, right) for left, right in pairwise(config.in_order) if left.gid == right.gid]
            left = rng.choice(pairs)[0] if pairs else shard
            return operation(f"merge {left.id} {force}", left.gid)
        case "replace":
            gid = rng.choice((shard.gid, CONTROLLER))
            old = rng.choice(world.of(gid))
            new = world.add_member(gid)
            await world.start(new)
            return operation(
                f"member replace {gid} {old.replica} {new.replica}={new.address} --timeout 15", gid
            )
        case "add a group":
            return operation(f"node groups {len(gids) + 1}", *gids)
    address = rng.choice(config.groups[shard.gid].addresses)
    return operation(f"node decommission {host_of(address)}", *gids)
