"""One simulated group under a light load, for scenarios with the faults of `faults/slow_parts.py`."""

import asyncio
from collections import Counter
from dataclasses import replace
from functools import partial
from itertools import count

from shardkv.raft.monitoring.status import pace_status
from tests.sim import loop
from tests.sim.environment.network import three_sites
from tests.sim.faults import slow_parts as parts
from tests.sim.loop import world_time
from tests.sim.processes import Settings
from tests.sim.world import World

SETTINGS = Settings(controllers=1, shards=1, compact_bytes=64 << 20, segment_bytes=32 << 20)
COLD_KEYS = 100
RECOVERY_SECONDS = 15


async def stuttering_syncs(world, process):
    while True:
        await parts.for_seconds(0.7, parts.hung_syncs, world, process)
        await asyncio.sleep(1.3)


async def saturated_cpu(world, process):
    """The process computes all the time, in turns of 0.2 s."""
    while True:
        process.host.work(0.2)
        await asyncio.sleep(0.201)


# This maps each fault's name to the fault, and to the reason that a leader must give for its handover.
FAULTS = {
    "syncs of 0.5 s": (partial(parts.slow_syncs, 0.5), "sync"),
    "a hung read": (parts.hung_read, "apply"),
    "an uplink with 0.2 s more": (partial(parts.delayed_uplink, 0.2), "link"),
    "pauses of 0.2 s": (partial(parts.starved_cpu, 0.2), "cpu"),
    "hung syncs": (parts.hung_syncs, "sync"),
    "syncs of 0.1 s": (partial(parts.slow_syncs, 0.1), "sync"),
    "syncs of 0.8 s": (partial(parts.slow_syncs, 0.8), "sync"),
    "syncs of 3 s": (partial(parts.slow_syncs, 3), "sync"),
    "stuttering syncs": (stuttering_syncs, "sync"),
    "a narrow uplink of 0.3 Mbit/s": (partial(parts.narrow_uplink, 0.3), "link"),
    "a narrow uplink of 0.1 Mbit/s": (partial(parts.narrow_uplink, 0.1), "link"),
    "a narrow uplink of 0.03 Mbit/s": (partial(parts.narrow_uplink, 0.03), "link"),
    "pauses of 0.5 s": (partial(parts.starved_cpu, 0.5), "cpu"),
    # With these, the rule may act late or not at all, or an election timeout comes first.
    "reads of 0.2 s": (partial(parts.slow_reads, 0.2), None),
    "an uplink with 1 s more": (partial(parts.delayed_uplink, 1.0), None),
}


class Group:
    """One simulated group, whose clients' latencies are recorded."""

    def __init__(self, world):
        self.world = world
        self.calls = []  # Each has its start and, once it has ended, its end.
        self.tasks = []

    async def start(self, gid=1):
        world = self.world
        world.network.on_messages = lambda *_: None  # The soaks check durability, which is costly here.
        await world.start_all()
        await world.join(1)
        await world.settle()
        self.clerk = world.clerk(600.0)
        await asyncio.gather(*(self.clerk.put(f"cold{number}", "x") for number in range(COLD_KEYS)))
        await asyncio.sleep(1)
        self.first = await world.leader(gid)
        self.first_term = self.first.raft.term
        self.replicas = world.of(gid)
        self.followers = [process for process in self.replicas if process is not self.first]

    def spawn(self, work):
        self.tasks.append(asyncio.ensure_future(work))
        return self.tasks[-1]

    def repeat(self, call, pause_seconds=0.2):
        async def run():
            for number in count():
                times = [world_time()]
                self.calls.append(times)
                try:
                    await call(f"cold{number % COLD_KEYS}")
                finally:
                    times.append(world_time())
                await asyncio.sleep(pause_seconds * self.world.rng.uniform(0.5, 1.5))

        return self.spawn(run())

    def load(self, pause_seconds=0.2):
        self.repeat(lambda key: self.clerk.append(key, "x"), pause_seconds)
        self.repeat(self.world.clerk(600.0).get, pause_seconds)

    def inject(self, name, *processes):
        """Start a fault, and return its tasks. A narrow link comes with a load that exceeds it."""
        tasks = [self.spawn(FAULTS[name][0](self.world, process)) for process in processes]
        if "narrow" in name:
            writer = self.world.clerk(600.0)
            tasks.append(self.repeat(lambda key: writer.put("large", bytes(30_000)), 1.0))
        return tasks

    async def heal(self, tasks):
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)

    async def longest_call(self, seconds):
        """Wait, and return the longest latency among the calls that were in progress meanwhile."""
        began = world_time()
        await asyncio.sleep(seconds)
        spans = [(times[0], times[1] if len(times) > 1 else world_time()) for times in self.calls]
        return max(end - start for start, end in spans if end >= began)

    async def check_recovery(self, normal_seconds=0.05):
        await asyncio.sleep(RECOVERY_SECONDS)
        assert await self.longest_call(5) < normal_seconds

    @property
    def elections(self):
        return max(process.raft.term for process in self.replicas if process.server) - self.first_term

    @property
    def handovers(self):
        statuses = [pace_status(process.raft) for process in self.replicas if process.server]
        return sum((Counter(status.handovers) for status in statuses), Counter())


def simulate(scenario, gid=1, one_way_seconds=0.0, seed=1, **settings):
    """Run `scenario` with a started group, and return its result."""

    async def main():
        group = Group(World(seed, replace(SETTINGS, **settings)))
        if one_way_seconds:
            group.world.network.distance = three_sites(one_way_seconds)
        await group.start(gid)
        result = await scenario(group)
        group.world.check_failures()
        for task in group.tasks:
            if task.done() and not task.cancelled():
                task.result()
        return result

    return loop.run(main())
