"""One follower cannot make progress for a long time, and all of its clients must go to other replicas.

The faults of `schedule.py` end after seconds, so they cannot show a client that waits forever at such a
replica.
"""

import asyncio
from random import Random

from shardkv.client import AsyncShardClerk
from shardkv.client.core.operations import Consistency
from shardkv.client.errors import OutcomeUnknown, OutOfSpace, SessionExpired
from shardkv.client.watches.manager import Change
from shardkv.raft.protocol.space import Space
from tests.sim.faults.replacement import replace
from tests.sim.loop import world_time
from tests.sim.processes import Process
from tests.sim.workloads.mixed import Workload
from tests.sim.world import World

FAULTS = ("removed", "stopped", "cut off", "cannot send", "disk full", "disk hangs")
CLERKS = 6  # Each clerk watches at a random replica.
LEAVE_SECONDS = 15.0  # All clients have left the replica within this time.
QUICK_SECONDS = 0.5
IN_A_ROW = 12  # This many consecutive fast and current reads show that a clerk no longer uses the replica.


async def stall_a_follower(world: World, rng: Random, fault: str) -> None:
    """Stall a follower with `fault`, and check that its clients leave. Needs three or more replicas and a
    stable map.
    """
    # The workload deletes ranges of keys, but never between one of its letters and that letter with "/key".
    key = rng.choice(Workload(0).keys)[:1] + b"/a-stalled"
    gid = (await world.config()).lookup(key).gid
    clerks, seen = [world.clerk() for _ in range(CLERKS)], dict[int, bytes | None]()

    async def watch(number: int) -> None:
        async for event in clerks[number].watch(key):
            if isinstance(event, Change):
                seen[number] = event.value

    async def all_watchers_see(value: bytes) -> None:
        while list(seen.values()) != [value] * CLERKS:
            await asyncio.sleep(0.05)

    await _put(clerks[0], key, b"old")
    watchers = [asyncio.create_task(watch(number)) for number in range(CLERKS)]
    async with asyncio.timeout(60):
        await all_watchers_see(b"old")
    leader = await world.leader(gid)
    victim = rng.choice([each for each in world.of(gid) if each is not leader])
    await _begin(world, victim, fault)
    for value in (b"newer", b"new"):
        await _put(clerks[0], key, value)
    checks = {
        "watches": all_watchers_see(b"new"),
        "reads from any replica": _read_until_current(clerks[1], key, "any"),
        "stale reads": _read_until_current(clerks[2], key, "stale"),
    }
    tasks = {name: asyncio.create_task(check) for name, check in checks.items()}
    await asyncio.wait(tasks.values(), timeout=LEAVE_SECONDS)
    stuck = [name for name, task in tasks.items() if not task.done()]
    assert not stuck, f"{victim.address} is stalled ({fault}), and these clients stay there: {stuck}"
    await asyncio.gather(*tasks.values())
    _end(world, victim, fault)
    for watcher in watchers:
        watcher.cancel()
    for clerk in clerks:
        await clerk.close()


async def _put(clerk: AsyncShardClerk, key: bytes, value: bytes) -> None:
    while await clerk.get(key) != value:
        try:
            await clerk.put(key, value)
        except OutcomeUnknown, SessionExpired, OutOfSpace:
            # Sessions may live only for seconds, and a replica notices late that an earlier fault has ended.
            await asyncio.sleep(0.1)


async def _read_until_current(clerk: AsyncShardClerk, key: bytes, consistency: Consistency) -> None:
    good = 0
    while good < IN_A_ROW:
        began = world_time()
        value = await clerk.get(key, consistency=consistency)
        assert value == b"new" or consistency == "stale"
        good = good + 1 if value == b"new" and world_time() - began < QUICK_SECONDS else 0
        await asyncio.sleep(0.02)


async def _begin(world: World, victim: Process, fault: str) -> None:
    world.note(f"{victim.address} stalls: {fault}")
    peers = [each.address for each in world.of(victim.gid) if each is not victim]
    match fault:
        case "removed":
            await replace(world, victim)
        case "stopped":
            assert victim.host is not None
            victim.host.pause()
        case "cut off":
            world.network.isolate(victim.address, peers)
        case "cannot send":
            world.network.blocked_links |= {(victim.address, peer) for peer in peers}
        case "disk full":
            world.set_space(victim, Space.FULL)
            while victim.raft.node.disk_space.level is not Space.FULL:
                await asyncio.sleep(0.1)
        case "disk hangs":
            victim.disk.faults.hang = True
        case _:
            raise ValueError(fault)


def _end(world: World, victim: Process, fault: str) -> None:
    world.network.heal()
    world.set_space(victim, Space.ENOUGH)
    victim.disk.faults.hang = False
    if fault == "removed":
        world.kill(victim)
    elif victim.host is not None and victim.host.paused:
        victim.host.resume()
