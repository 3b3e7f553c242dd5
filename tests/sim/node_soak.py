"""Random histories of a cluster of nodes, under a checked workload and with faults at the planner's steps.

Operators add, decommission and lose machines, disks and directories. Meanwhile nodes and processes crash, the
network is partitioned, and the controllers' leader dies right after it has committed a step. At the end the
faults stop, and the cluster must settle at full strength, without moving replicas back and forth.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import time
import traceback
from collections import Counter
from contextlib import suppress
from random import Random

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.client import AdminRefused
from tests.sim import loop
from tests.sim.loop import world_time
from tests.sim.network import NetworkFaults
from tests.sim.node_world import REPLACE_AFTER, NodeWorld
from tests.sim.processes import CONTROLLER, Settings
from tests.sim.workload import Workload

LIMIT_SECONDS = 1000.0
OPERATIONS = 3
STEP_FAULTS = 0.25  # The probability of a fault at each step of the planner.


class History:
    """The operations and faults of one seed."""

    def __init__(self, world: NodeWorld, rng: Random) -> None:
        self.world, self.rng, self.counts = world, rng, Counter()
        self.has_faults = True
        self._zones = rng.choice(("", "", "abc"))
        self._slots = rng.choice(((1,), (1, 1, 2), (1, 2, 2)))
        self._retired = set()  # These machines were decommissioned.
        world.on_step = self._on_step

    def _members(self):
        return [node for node in self.world.nodes if not node.is_gone and node not in self._retired]

    def new_node(self, zone=None):
        count = len(self.world.nodes)
        zone = self._zones[count % 3 : count % 3 + 1] if zone is None else zone
        node = self.world.add_node(self.rng.choice(self._slots), zone)
        node.disk.faults.crash = 0.01 * self.has_faults
        return node

    # ---- Transient faults

    def _on_step(self, leader):
        if self.has_faults and self.rng.random() < STEP_FAULTS:
            self.fault(leader)

    def fault(self, leader=None):
        world, rng = self.world, self.rng
        node, kind = rng.choice(world.nodes), rng.choice(("leader", "leader", "node", "process", "partition"))
        self.counts[f"fault: {kind}"] += 1
        if kind == "leader" and leader is not None:
            world.kill(leader)
        elif kind == "node":
            world.restart_node(node, rng.choice((0.1, 0.5, 2.0, 2.0, 1.5 * REPLACE_AFTER)))
        elif kind == "partition" and not world.network.blocked_links:
            world.isolate_node(node)
            seconds = rng.choice((0.5, 2.0, 2.0, 1.5 * REPLACE_AFTER))
            asyncio.get_running_loop().call_later(seconds, world.network.heal, context=world.network.context)
        elif world.processes:
            world.kill(rng.choice(list(world.processes.values())))

    # ---- Operations

    async def _until_redundant(self):
        """Wait until one more disk can be lost without the loss of a majority."""
        world = self.world

        def is_redundant():
            replicas = world.running()
            counts = Counter(each.gid for each in replicas if each.state == pb.Assignment.MEMBER)
            is_whole = all(count >= 3 for count in counts.values()) and len(counts) > 1
            return is_whole and all(world.is_intact(each) and each.incarnation for each in replicas)

        await world.until(is_redundant)

    async def add(self):
        self.new_node()

    async def add_full(self):
        self.world.fill_disk(self.new_node(), rejects_writes=False)
        self._retired.add(self.world.nodes[-1])

    async def decommission(self):
        node = self.rng.choice(self._members())
        await self._until_redundant()
        spare = self.new_node(node.zone)
        await self.world.until(
            lambda: any(each.address == spare.address for each in self.world.table.nodes.values())
        )
        if await self.world.try_admin(decommission=node.address):
            self._retired.add(node)
            if self.rng.random() < 0.3:
                await asyncio.sleep(self.rng.uniform(0, 1.5))
                self.counts["cancelled"] += await self.world.try_admin(cancel=node.address)

    async def kill(self):
        await self._until_redundant()
        node = self.rng.choice([each for each in self._members() if each is not self.world.nodes[0]])
        controllers = [each for each in self.world.running(CONTROLLER) if self.world.node_of(each) is node]
        self.world.lose_node(node)
        if self.rng.random() < 0.5:
            for address in (node.address, *(each.address for each in controllers)):
                self.world.pose_as_other_cluster(address)
        self.new_node(node.zone)

    async def wipe(self):
        await self._until_redundant()
        node = self.rng.choice(self._members())
        old = self.world.wipe_node(node)
        if self.rng.random() < 0.3:  # The disk had only failed to mount.
            await asyncio.sleep(self.rng.uniform(0, REPLACE_AFTER / 3))
            self.world.crash_node(node)
            self.world.mount(node, old)
            self.world.start_node(node)
        elif self.rng.random() < 0.3 and not any(each.is_gone for each in self.world.nodes):
            await self.world.init()

    async def lose_directory(self):
        await self._until_redundant()
        replica = self.rng.choice(self.world.running())
        self.world.lose_directory(self.world.node_of(replica), replica.replica)

    async def break_process(self):
        await self._until_redundant()
        replica = self.rng.choice(self.world.running())
        node = self.world.node_of(replica)
        node.broken.add(replica.replica)
        if replica.replica in node.children:
            self.world.kill(node.children[replica.replica])

    async def leave(self):
        with suppress(AdminRefused):
            await self.world.leave(self.rng.choice(sorted((await self.world.config()).groups)))

    async def lose_controllers(self):
        # Without any copy of its number, a group that has joined unnoticed could not be told from a lost one.
        self.has_faults = False
        await self.world.rest(1.0)
        await self.world.settle()
        self.has_faults = True
        self.world.lose_controllers()
        self.world.restart_node(self.rng.choice(self._members()), 0.1)
        await asyncio.sleep(self.rng.uniform(0, 4))
        await self.world.recover_controllers()
        await asyncio.sleep(1.0)
        await self.world.resume()

    async def operate(self):
        weights = {
            self.add: 2,
            self.add_full: 0.5,
            self.decommission: 3,
            self.kill: 2,
            self.wipe: 2,
            self.lose_directory: 1,
            self.break_process: 0.5,
            self.leave: 1,
            self.lose_controllers: 0.4,
        }
        operation = self.rng.choices(list(weights), list(weights.values()))[0]
        self.counts[operation.__name__] += 1
        self.world.note(f"operator: {operation.__name__}")
        await operation()


def check_no_oscillation(moves, since):
    """After the last fault, no replica may return to a node that the planner has just moved it away from."""
    left = set()
    for at, gid, source, target, reason in moves:
        if at >= since and ("slot" in reason or "room" in reason):
            assert (gid, target) not in left, f"group {gid} moves back and forth: {moves}"
            left.add((gid, source))


async def scenario(seed: int, printing=None) -> Counter:
    rng = Random(seed)
    faults = NetworkFaults(loss=rng.choice((0.0, 0.0, 0.005)), repeat=0.01, long_delay=0.02)
    world = NodeWorld(seed, Settings(network_faults=faults, compact_bytes=rng.choice((2000, 1 << 20))))
    if printing is not None:
        world.note = lambda text: printing(f"{world_time():8.3f} {text}")
    history, workload = History(world, rng), Workload(seed)
    try:
        for _ in range(3):
            history.new_node()
        await asyncio.gather(world.init(), world.init())
        await world.until(lambda: world.rules.table.founding and len(world.running()) > 3)
        workload.pause_factor = 25.0
        workload.start(world.clerk(timeout=300.0), 2)
        for _ in range(OPERATIONS):
            await world.until(lambda: world.invariants.have_joined)
            await history.operate()
            await asyncio.sleep(rng.uniform(0, 2))
            history.fault()
        history.has_faults = False
        for node in world.nodes:
            node.disk.faults.crash = 0.0
            world.start_node(node)
        world.network.heal()
        calm_at = world_time()
        await world.rest()
        check_no_oscillation(world.rules.moves, calm_at)
        await workload.stop()
        await world.settle()
        await workload.read_all(world.clerk())
    finally:
        await world.close()
    rules = world.rules
    totals = {"operations checked": workload.verify(), "moves": len(rules.moves), "deletions": rules.deletions}
    totals |= {"foreign orders": rules.foreign_orders, "virtual seconds": round(world_time())}
    return history.counts + Counter(totals)


def run_seed(seed: int, printing=None) -> Counter:
    with loop.logging_disabled():
        return loop.run(scenario(seed, printing), LIMIT_SECONDS)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=500)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--seed", type=int, help="run only this seed, and print its faults and steps")
    options = parser.parse_args()
    seeds = range(options.first, options.first + options.seeds) if options.seed is None else [options.seed]
    totals, failed, began = Counter(), [], time.process_time()
    for seed in seeds:
        try:
            totals += run_seed(seed, None if options.seed is None else print)
        except Exception:
            failed.append(seed)
            print(f"seed {seed} fails:\n{traceback.format_exc(-3)}", flush=True)
        if seed % 5 == 4:
            print(
                f"up to seed {seed}: {len(failed)} failures, {time.process_time() - began:.0f} s of CPU",
                flush=True,
            )
    print(f"{len(seeds)} seeds, {len(failed)} failures {failed}, {time.process_time() - began:.0f} s of CPU")
    for name, number in totals.most_common():
        print(f"{number:>10,}  {name}")
    sys.exit(bool(failed))


if __name__ == "__main__":
    main()
