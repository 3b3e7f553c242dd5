"""Fail-slow faults: one part of a process is slow, and nothing reports an error.

Each fault is a coroutine that lasts until it is cancelled. A fault of one process takes the world and that
process as its last parameters.
"""

import asyncio
from functools import partial
from random import Random
from unittest import mock

from tests.sim.environment.slow_reads import ReadSpeed
from tests.sim.world import World


async def _until_cancelled():
    await asyncio.get_running_loop().create_future()


async def slow_syncs(seconds, world, process):
    with mock.patch.object(process.disk.faults, "sync_seconds", (0.9 * seconds, 1.1 * seconds)):
        await _until_cancelled()


async def hung_syncs(world, process):
    faults = process.disk.faults
    faults.hang = True
    try:
        await _until_cancelled()
    finally:
        faults.hang = False


async def slow_reads(seconds, world, process):
    with mock.patch.multiple(process.reads, seconds=seconds, cache_keys=10):
        await _until_cancelled()


async def hung_read(world, process):
    """The next committed entry waits for a read from the disk, while clients' reads are served."""
    if process.server is None:
        return
    read = asyncio.get_running_loop().create_future()
    try:
        with mock.patch.object(process.raft.applier, "prepare", return_value=(1, read)):
            await _until_cancelled()
    finally:
        if not read.done():  # A replica that stops cancels the read.
            read.set_result(None)


async def _set_uplinks(table, value, world, process):
    links = [(process.address, other.address) for other in world.of(process.gid) if other is not process]
    table.update(dict.fromkeys(links, value))
    try:
        await _until_cancelled()
    finally:
        for link in links:
            table.pop(link, None)


async def narrow_uplink(megabits, world, process):
    await _set_uplinks(world.network.bytes_per_second, megabits * 1e6 / 8, world, process)


async def delayed_uplink(seconds, world, process):
    await _set_uplinks(world.network.slow, seconds, world, process)


async def starved_cpu(seconds, world, process):
    """The process runs for 20 ms after each pause of about `seconds`."""
    while True:
        pause = seconds * world.rng.uniform(0.9, 1.1)
        if process.host is not None:
            process.host.block(pause)
        await asyncio.sleep(pause + 0.02)


async def for_seconds(seconds, fault, world, process):
    """Let another fault end by itself."""
    try:
        await asyncio.wait_for(fault(world, process), seconds)
    except TimeoutError:
        return


# The soaks draw from these faults. Each makes a leader give way, if it lasts.
SEVERE = {
    "slow syncs": partial(slow_syncs, 0.3),
    "very slow syncs": partial(slow_syncs, 1.0),
    "a hung read": hung_read,
    "a narrow uplink": partial(narrow_uplink, 0.1),
    "a delayed uplink": partial(delayed_uplink, 0.2),
    "a starved CPU": partial(starved_cpu, 0.2),
}


async def vary_read_speeds(world: World, rng: Random) -> None:
    """Make the reads of one process after another slow or fast, until this is cancelled."""
    changed = list[ReadSpeed]()
    try:
        while True:
            speed = rng.choice(list(world.processes.values())).reads
            changed.append(speed)
            speed.seconds, speed.cache_keys = rng.choice([0, 0.001, 0.001, 0.005]), rng.choice([1, 4, 30])
            longest = rng.choice([0, 0.05, 0.05, 1.5])
            speed.lateness = lambda longest=longest: longest * rng.random() ** 4
            await asyncio.sleep(rng.uniform(0, 0.5))
    finally:
        for speed in changed:
            speed.seconds, speed.lateness = 0.0, lambda: 0.0
