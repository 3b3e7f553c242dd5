"""The loss of a majority of machines, its recovery, and the return of the old machines.

While they return, new clerks that know only their addresses write. Each acknowledged write must be in the
recovered cluster, because the two sides can reach each other. `rules.py` checks that nothing else stops.
"""

import asyncio
from collections import Counter
from contextlib import suppress
from random import Random
from typing import NamedTuple

from shardkv.client import AsyncShardClerk
from shardkv.client.errors import ShardKVError
from shardkv.shardctrler.shard_map import Config
from tests.check.linearizability import READS, Operation
from tests.sim.environment.network import SimDialer
from tests.sim.loop import world_time
from tests.sim.nodes.node_world import NodeWorld
from tests.sim.processes import CONTROLLER
from tests.sim.workloads.mixed import Workload

WRITE_SECONDS = 6.0  # This is enough for old controllers and groups to elect leaders.
# The workload scans all keys, and ignores those that are not its own. Its deletions end below this prefix.
PREFIX = b"~old/"


def choose_majority(world: NodeWorld, rng: Random):
    """Two nodes with voters of one group. New nodes need the first --join node, so that one stays."""
    gid = rng.choice([CONTROLLER, *sorted(world.rules.joined)])
    nodes = [world.node_of(each) for each in world.running(gid)]
    candidates = [node for node in nodes if node.address != world.join_addresses[0]]
    return rng.sample(candidates, 2) if len(nodes) == 3 else []


class Lag(NamedTuple):
    """The recovered groups, and the period whose writes their survivors lack."""

    gids: set[int]
    since: float
    until: float


async def lose_and_recover(world: NodeWorld, lost, lag_seconds: float = 0.0) -> Lag:
    """Cut the power `lag_seconds` after the survivors have stopped, and recover as the manual says.

    They stop at a moment when they have all writes, so that it is known which ones they lack.
    """
    lost_voters = Counter(each.gid for each in world.running() if world.node_of(each) in lost)
    survivors = [each for each in world.running() if lost_voters[each.gid] == 2]
    survivors = [each for each in survivors if world.node_of(each) not in lost]
    restarted = list(dict.fromkeys(map(world.node_of, survivors)))
    previous = None

    def crash_when_idle():
        nonlocal previous
        processes = [process for each in survivors for process in world.of(each.gid)]
        ends = {(each.gid, each.server and each.raft.core.log.last_index) for each in processes}
        is_idle = ends == previous and len(ends) == len(survivors)
        previous = ends
        if is_idle:
            for node in () if lag_seconds else lost:
                world.lose_node(node)
            for node in restarted:
                world.crash_node(node, power=False)
        return is_idle

    await world.until(crash_when_idle)
    lag = Lag({each.gid for each in survivors}, world_time(), world_time() + lag_seconds)
    if lag_seconds:
        await asyncio.sleep(lag_seconds)
        for node in lost:
            world.lose_node(node)
        for node in restarted:  # The end of an earlier fault may have started it.
            world.crash_node(node, power=False)
    for survivor in survivors:
        await world.force_single_voter(survivor)
    for node in restarted:
        world.start_node(node)
    if lost_voters[CONTROLLER] == 2:
        world.rules.may_plan = False
        await world.until(lambda: world.table.is_recovering)
        recovered_at = world_time()
        await asyncio.sleep(3.0)
        # An operator waits until the preview of `rebuild-map` shows a reply from each running node.
        running = [node.address for node in world.nodes if not node.is_gone]
        await world.until(lambda: all(world.rules.ordered_at[each] > recovered_at for each in running))
        await world.rebuild_map()
        await world.resume()
    return lag


def excuse_lag(workload: Workload, config: Config, lag: Lag) -> None:
    """Give the writes that the survivors lacked an unknown outcome, and drop the reads that may show them."""
    history = []
    for each in workload.history:
        is_in_period = lag.since <= each.returned and each.called <= lag.until
        if not is_in_period or config.lookup(each.key).gid not in lag.gids:
            history.append(each)
        elif each.kind not in READS:
            history.append(Operation(each.kind, each.key, each.argument, None, each.called))
    workload.history = history


async def bring_back(world: NodeWorld, lost, rng: Random) -> int:
    """Start the old machines together or one by one. Returns the number of writes that were checked."""
    for node in lost:
        node.is_gone = False
        world.restart_node(node, rng.choice((0.0, 0.0, 0.3, 2.0)))
    real = world.clerk()
    acknowledged = []
    end = world_time() + WRITE_SECONDS
    while world_time() < end:
        key = PREFIX + b"%f" % world_time()
        dialer = SimDialer(world.network, "late-clerk:1")
        clerk = AsyncShardClerk([node.address for node in lost], 1.0, dialer=dialer, rng=Random(rng.random()))
        with suppress(ShardKVError):
            await clerk.put(key, b"1")
            acknowledged.append(key)
        await clerk.close()
        await asyncio.sleep(0.3)
    for key in acknowledged:
        assert await real.get(key) == b"1", f"a second cluster has acknowledged the write of {key!r}"
    return len(acknowledged)
