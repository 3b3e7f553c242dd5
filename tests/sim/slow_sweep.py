"""Sweeps over ordered pairs of slow parts, and over bulk transfers: `python -m tests.sim.slow_sweep`.

In a pair, the first fault heals before the second one strikes the leader. So a cell shows whether what the
replicas remember of the past keeps them from handling the present. In a bulk transfer, all machines are healthy
and have equal uplinks, so the leader should stay. `tests/cluster/test_slow_parts.py` runs a few of the cells.
"""

import argparse
import asyncio
from functools import partial
from itertools import product
from math import inf
from random import Random
from typing import NamedTuple

from shardkv_addons.backup.creation.create import Backup
from tests.addons.backup.busy_cluster import simulated_backups
from tests.addons.backup.in_memory import InMemory
from tests.sim import loop
from tests.sim.environment.uplinks import Uplink
from tests.sim.loop import world_time
from tests.sim.scenarios.slow_group import simulate
from tests.sim.workloads.console import Console

# ---- Pairs of faults

PAIRED_FAULTS = (
    "hung syncs",
    "a hung read",
    "syncs of 0.5 s",
    "syncs of 3 s",
    "an uplink with 0.2 s more",
    "a narrow uplink of 0.1 Mbit/s",
    "pauses of 0.2 s",
)
# The first fault strikes the leader, or it and then its successor, or all replicas at once.
PLACES = ("leader", "two leaders", "all")
FAULT_SECONDS = 16.0  # Every fault above makes a leader give way within this time.
NORMAL_SECONDS = 0.1  # A call that takes longer is slow.
CALM_SECONDS = 3.0  # Latency is normal again once no call has been slow for this long.


class Outcome(NamedTuple):
    """What clients have seen since the second fault began."""

    slow_seconds: float  # The last slow call ended after this time. It is infinite if calls stayed slow.
    elections: int  # This includes the elections during the first fault.


async def _suffer_first_fault(group, name, place):
    for _ in range(2 if place == "two leaders" else 1):
        victims = group.replicas if place == "all" else [await group.world.leader(1)]
        fault = group.inject(name, *victims)
        elections = group.elections
        ends_at = world_time() + FAULT_SECONDS
        while world_time() < ends_at and (place == "all" or group.elections == elections):
            await asyncio.sleep(0.5)
        await group.heal(fault)


async def _seconds_until_calm(group):
    began = world_time()
    while world_time() < began + FAULT_SECONDS + CALM_SECONDS:
        await asyncio.sleep(0.5)
        now = world_time()
        spans = [(times[0], times[1] if len(times) > 1 else now) for times in group.calls]
        slow_until = max([began, *(end for start, end in spans if end - start > NORMAL_SECONDS)])
        if now >= slow_until + CALM_SECONDS:
            return slow_until - began
    return inf


def run_pair(first, place, second, gap_seconds=0.0, **settings):
    """Without a gap, a disk that hangs in both faults never returns in between."""

    async def scenario(group):
        group.load(pause_seconds=0.4)
        await _suffer_first_fault(group, first, place)
        await asyncio.sleep(gap_seconds)
        group.inject(second, await group.world.leader(1))
        return Outcome(await _seconds_until_calm(group), group.elections)

    return simulate(scenario, **settings)


# ---- Bulk transfers

TRANSFER_SECONDS = 20  # The data takes this long to cross an uplink once.
VALUE_BYTES = 100_000
DISK_BYTES = 10**10


async def _load(group, values):
    """Write as `shardkv load` does, in batches of 4 MB."""
    clerk = group.world.clerk(600.0)
    value = Random(0).randbytes(VALUE_BYTES)
    for first in range(0, values, 40):
        batch = clerk.batch()
        for number in range(first, min(first + 40, values)):
            batch.put(f"bulk{number:05}", value)
        await batch.execute()


async def _add_replica(group):
    world = group.world
    learner = world.add_member(1)
    learner.disk_bytes = DISK_BYTES
    await world.start(learner)
    command = "admin", "member", "add", "1", f"{learner.replica}={learner.address}", "--timeout", "150"
    result = await Console(world).type(*command)
    assert result.exit_code == 0, result.output


async def _move(group):
    await group.world.move(1, 2)
    await group.world.settle(150.0)


async def _back_up(group):
    world = group.world
    # A backup reads from the nearest replica, which here is the leader.
    distant = {("admin:1", follower.address) for follower in group.followers}
    world.network.distance = lambda source, target: 0.01 if (source, target) in distant else 0.0
    with simulated_backups():
        await Backup(world.controller, world._dialer, InMemory(), Random(0)).create()


TRANSFERS = {"snapshot": _add_replica, "move": _move, "backup": _back_up, "load": _load}


async def prepare_transfer(group, name, megabits):
    """Store the data, and give each replica an uplink. Returns the transfer, which has not begun yet."""
    world = group.world
    values = round(TRANSFER_SECONDS * megabits * 1e6 / 8 / VALUE_BYTES)
    if name == "move":
        await world.join(2)
        await world.settle()
    if name != "load":
        await _load(group, values)
    for address, process in world.processes.items():
        process.disk_bytes = DISK_BYTES
        world.network.uplinks[address] = Uplink(megabits)
    await asyncio.sleep(20)  # The replicas notice their free space, and forget the data that they have sent.
    group.load(pause_seconds=0.4)
    return _load(group, values) if name == "load" else TRANSFERS[name](group)


# The log is compacted early, so that a new replica needs a snapshot, whose chunks have their real size.
simulate_transfer = partial(simulate, compact_bytes=1 << 20, segment_bytes=1 << 20, chunk_bytes=1 << 20)


def run_transfer(name, megabits, **settings):
    """Return how long the transfer takes, and the number of elections that it causes in all groups."""

    def sum_of_terms(world):
        gids = {process.gid for process in world.processes.values()}
        return sum(max(process.raft.term for process in world.of(gid)) for gid in gids)

    async def scenario(group):
        transfer = await prepare_transfer(group, name, megabits)
        began, terms = world_time(), sum_of_terms(group.world)
        await transfer
        return world_time() - began, sum_of_terms(group.world) - terms

    return simulate_transfer(scenario, **settings)


# ---- The command


def print_pairs(gap_seconds, seed):
    print("Each cell has the seconds until calls are fast again, and the number of elections. The columns are:")
    print(", ".join(PAIRED_FAULTS))
    for first, place in product(PAIRED_FAULTS, PLACES):
        outcomes = [run_pair(first, place, second, gap_seconds, seed=seed) for second in PAIRED_FAULTS]
        cells = "".join(f"{seconds:7.1f} {elections:2}" for seconds, elections in outcomes)
        print(f"{first:30} {place:11}{cells}", flush=True)


def print_transfers(seed):
    for name, megabits in product(TRANSFERS, (1, 3, 10)):
        seconds, elections = run_transfer(name, megabits, seed=seed)
        print(f"{name:9} {megabits:2} Mbit/s {seconds:6.1f} s, elections: {elections}", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=["pairs", "transfers"], help="Print only this table.")
    parser.add_argument("--gap", type=float, default=0.0, help="The seconds between the two faults of a pair.")
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    with loop.logging_disabled():
        if arguments.only != "transfers":
            print_pairs(arguments.gap, arguments.seed)
        if arguments.only != "pairs":
            print_transfers(arguments.seed)


if __name__ == "__main__":
    main()
