"""Random histories of a cluster of nodes, under a checked workload and with faults at the planner's steps.

Operators add, decommission and lose machines, disks and directories. Disks fill up, and mounts come late or are
lost. Nodes share hosts, have closed ports, run an older release or start slowly (`nodes/history.py`).
A majority is lost and recovered, and its machines return, revoked or not (`nodes/old_machines.py`).
Meanwhile nodes and processes crash, the network is partitioned, and the controllers' leader dies right after it
has committed a step. At the end these faults stop, and the cluster must reach the goals of `nodes/goals.py`.
"""

import asyncio
import shlex
import sys
from collections import Counter
from functools import partial
from random import Random

from shardkv.wire.util.tasks import cancel
from tests.sim import loop
from tests.sim.environment.network import NetworkFaults
from tests.sim.loop import world_time
from tests.sim.nodes.goals import reach_goals
from tests.sim.nodes.history import OPERATIONS, History
from tests.sim.nodes.node_world import NodeWorld
from tests.sim.processes import Settings
from tests.sim.seeds import (
    run_seeds,
    seed_parser,
    seed_range,
)
from tests.sim.workloads.mixed import Workload
from tests.sim.workloads.timeouts import checking_timeouts

LIMIT_SECONDS = 1000.0
OPERATIONS_PER_SEED = 3


@checking_timeouts()
async def scenario(seed: int, printing, operations, has_probes=False) -> Counter:
    rng = Random(seed)
    faults = NetworkFaults(loss=rng.choice((0.0, 0.0, 0.005)), repeat=0.01, long_delay=0.02)
    compact_bytes = rng.choice((2000, 1 << 20))
    world = NodeWorld(
        seed, Settings(network_faults=faults, compact_bytes=compact_bytes, preflight=True, twins=True)
    )
    if printing is not None:
        world.note = lambda text: printing(f"{world_time():8.3f} {text}")
    workload = Workload(seed)
    history = History(world, workload, rng, operations)
    # The probes' messages change the course of a seed, so they are optional.
    probes = asyncio.create_task(world.probe_readiness()) if has_probes else None
    try:
        history.start_founders()
        await asyncio.gather(world.init(), world.init())
        await world.until(lambda: world.rules.table.founding and len(world.running()) > 3)
        workload.pause_factor = 25.0
        workload.start(world.clerk(timeout=300.0), 2)
        for _ in range(OPERATIONS_PER_SEED):
            await world.until(lambda: world.invariants.have_joined)
            await history.operate()
            await asyncio.sleep(rng.uniform(0, 2))
            history.fault()
        await history.end_faults()
        await reach_goals(world, history.may_grow)
        await workload.stop()
        await world.settle()
        await workload.read_all(world.clerk())
        if probes is not None and probes.done():
            probes.result()
    finally:
        cancel(probes)
        await world.close()
    rules = world.rules
    totals = {"operations checked": workload.verify(), "moves": len(rules.moves), "deletions": rules.deletions}
    totals |= {"foreign orders": rules.foreign_orders, "virtual seconds": round(world_time())}
    totals["times that all nodes were ready"] = world.all_ready_count
    return history.counts + world.twins.counts + Counter(totals)


def run_seed(seed: int, printing=None, operations=OPERATIONS, has_probes=False) -> Counter:
    with loop.logging_disabled():
        return loop.run(scenario(seed, printing, operations, has_probes), LIMIT_SECONDS, seed=seed)


def main() -> None:
    parser = seed_parser(default_seeds=500)
    parser.add_argument("--seed", type=int, help="run only this seed, and print its faults and steps")
    parser.add_argument("--only", nargs="+", choices=OPERATIONS, help="use only these operations")
    parser.add_argument("--probes", action="store_true", help="check that a node may stop if all are ready")
    options = parser.parse_args()
    operations = {name: OPERATIONS[name] for name in options.only or OPERATIONS}
    replay = "--seed {seed}"
    if options.only:
        replay += f" --only {shlex.join(options.only)}"
    if options.probes:
        replay += " --probes"
    seeds, printing = (seed_range(options), None) if options.seed is None else ([options.seed], print)
    run = partial(run_seed, printing=printing, operations=operations, has_probes=options.probes)
    sys.exit(run_seeds(run, seeds, replay=replay))


if __name__ == "__main__":
    main()
