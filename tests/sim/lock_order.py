"""Checks the order and the mutual exclusion of locks and semaphores: `python -m tests.sim.lock_order --seeds
N`.

Callers line up for a lock that is held, one after the other. Some are tasks of one clerk. Some
give up, die or freeze. Clerks that ignore the queue may compete for the lock all the time. The leader changes
or the shard migrates, either before the lock is released or while the waiters are being served.
"""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack, suppress
from random import Random

from shardkv.client import AsyncShardClerk, ClerkClosed
from shardkv.client.coordination.locks import AsyncLock
from shardkv.shardctrler.client import AdminRefused
from tests.sim import loop
from tests.sim.loop import world_time
from tests.sim.processes import Settings
from tests.sim.seeds import (
    run_command,
)
from tests.sim.workloads.legacy_locks import with_legacy_locks
from tests.sim.world import World

ARRIVAL_SECONDS = 0.05  # A caller has its ticket this long after its call, unless the sites are far apart.
HOLD_SECONDS = 0.03
TURN_SECONDS = 0.08  # The longest time from one holder to the next, without faults.
LOST_WAITER_SECONDS = 1.1  # The delay that a dead or frozen waiter may cause.
FAULT_SECONDS = 5.0  # The delay that a fault may cause.
FAULTS = ("none", "crash", "transfer", "move", "split")


class Round:
    """One queue of waiters, from their arrival until all are served."""

    def __init__(
        self, world: World, rng: Random, name: bytes, arrival_seconds: float = ARRIVAL_SECONDS
    ) -> None:
        self._world, self._rng, self._name, self._arrival_seconds = world, rng, name, arrival_seconds
        self._slots = rng.choice([0, 0, 3])
        self._capacity = self._slots or 1
        self._inside = 0
        self._fences: dict[bytes, int] = {}
        self._waiting: list[int] = []  # The callers that must still be served, in the order of their arrival.
        self._is_calm = True  # While it is, even a caller that has just arrived cannot overtake.
        self._is_over = False
        self.counts = Counter[str]()

    def _lock(self, clerk: AsyncShardClerk) -> AsyncLock:
        return clerk.semaphore(self._name, self._slots) if self._slots else clerk.lock(self._name)

    async def _hold(self, lock: AsyncLock) -> None:
        key, _ = lock.pair
        assert lock.fence > self._fences.get(key, 0), f"the fence of {key!r} falls"
        self._fences[key] = lock.fence
        self._inside += 1
        assert self._inside <= self._capacity, f"{self._name!r} has {self._inside} holders"
        await asyncio.sleep(self._rng.uniform(0, HOLD_SECONDS))
        self._inside -= 1

    async def _wait_in_line(self, number: int, clerk: AsyncShardClerk) -> None:
        async with self._lock(clerk) as lock:
            # Waiters that get turns for different slots at the same time may enter in any order.
            ahead = self._waiting[: self._waiting.index(number)]
            assert len(ahead) < self._capacity, f"waiter {number} overtakes {ahead}"
            self._waiting.remove(number)
            self.counts["waiters served in order"] += 1
            await self._hold(lock)
        async with self._lock(clerk) as lock:
            assert len(self._waiting) < self._capacity or not self._is_calm, (
                f"waiter {number} gets a second turn before {self._waiting}"
            )
            await self._hold(lock)

    async def _compete(self, clerk: AsyncShardClerk) -> None:
        """Try the lock again and again without a ticket."""
        while not self._is_over:
            with suppress(TimeoutError):
                lock = self._lock(clerk)
                async with asyncio.timeout(self._rng.choice([0.02, 0.02, 1.0])):
                    await lock.acquire()
                self.counts["locks held by old clients"] += 1
                await self._hold(lock)
                await lock.release()
            await asyncio.sleep(self._rng.uniform(0, 0.05))

    async def _vanish(self, clerk: AsyncShardClerk) -> None:
        with suppress(ClerkClosed):
            async with self._lock(clerk):
                raise AssertionError("a waiter that has gone gets the lock")

    async def _inject(self, fault: str) -> None:
        world = self._world
        shard = (await world.config()).lookup(self._name + b"/0" * bool(self._slots))
        leader = await world.leader(shard.gid)
        if fault == "crash":
            await world.restart(leader)
        elif fault == "transfer":
            leader.raft.node.transfer_leadership(leader.replica % world.settings.replicas + 1)
        elif fault == "move":
            await world.move(shard.id, 3 - shard.gid)
        elif fault == "split":  # A semaphore's slots end up in two groups.
            with suppress(AdminRefused):
                await world.split(shard.id, self._name + b"/1")
                await world.move((await world.config()).lookup(self._name + b"/1").id, 3 - shard.gid)
        self.counts[f"fault: {fault}"] += 1

    async def run(self, fault: str = "none") -> Counter[str]:
        world, rng = self._world, self._rng
        clerks = [world.clerk() for _ in range(rng.choice([1, 3, 5]))]
        victims = [world.clerk() for _ in range(rng.choice([0, 0, 1, 2]))]
        old_clerks = [with_legacy_locks(world.clerk()) for _ in range(rng.choice([0, 0, 2]))]
        await asyncio.gather(*[clerk.get(self._name) for clerk in (*clerks, *victims, *old_clerks)])
        arrivals = [rng.choice(clerks) for _ in range(rng.choice([4, 8, 14]))] + victims
        rng.shuffle(arrivals)
        waiters, vanishing, strikes_early = [], {}, rng.random() < 0.5
        async with AsyncExitStack() as first_holders:
            for _ in range(self._capacity):
                await first_holders.enter_async_context(self._lock(clerks[0]))
            self._inside = self._capacity
            competitors = [asyncio.create_task(self._compete(clerk)) for clerk in old_clerks]
            for number, clerk in enumerate(arrivals):
                if clerk in victims:
                    vanishing[world.host_of(clerk).context.run(asyncio.create_task, self._vanish(clerk))] = (
                        clerk
                    )
                else:
                    self._waiting.append(number)
                    waiters.append(asyncio.create_task(self._wait_in_line(number, clerk)))
                await asyncio.sleep(self._arrival_seconds)
            lost = sum([await self._remove(task, clerk) for task, clerk in vanishing.items()])
            if strikes_early and fault != "none":
                await self._inject(fault)
                await asyncio.sleep(rng.uniform(0, 2.0))
            self._is_calm, self._inside = fault == "none", 0
        released_at = world_time()
        if not strikes_early and fault != "none":
            await asyncio.sleep(rng.uniform(0, 0.1))
            await self._inject(fault)
        turns = 2 * len(waiters) * (3 if old_clerks else 1)
        limit = turns * TURN_SECONDS * self._arrival_seconds / ARRIVAL_SECONDS + lost * LOST_WAITER_SECONDS
        limit += FAULT_SECONDS * (fault != "none")
        done, late = await asyncio.wait(waiters, timeout=max(0.0, released_at + limit - world_time()))
        for task in waiters:
            if task in done:
                task.result()
        assert not late, f"{len(late)} waiters are not served after {limit:.1f} s"
        self._is_over = True
        for clerk in victims:
            await self._bury(clerk)
        await asyncio.gather(*competitors)
        await asyncio.gather(*[task for task in vanishing if not task.cancelled()])
        for clerk in (*clerks, *old_clerks):
            await clerk.close()
        return self.counts

    async def _remove(self, task: asyncio.Task[None], clerk: AsyncShardClerk) -> bool:
        """Make a waiter give up, freeze or die. Returns whether the leader is left uninformed."""
        how = self._rng.choice(["gives up", "freezes", "dies"])
        self.counts[f"a waiter {how}"] += 1
        if how == "gives up":
            task.cancel()
            await asyncio.wait([task])
        elif how == "freezes":
            self._world.host_of(clerk).pause()
        else:
            await self._world.kill_clerk(clerk)
        return how != "gives up"

    async def _bury(self, clerk: AsyncShardClerk) -> None:
        host = self._world.host_of(clerk)
        host.alive = False
        closing = asyncio.create_task(clerk.close())
        await asyncio.sleep(0)
        host.resume()
        await closing


async def scenario(seed: int) -> Counter[str]:
    rng = Random(seed)
    world = World(seed, Settings(controllers=1, shards=2))
    await world.start_all()
    await world.join(1, 2)
    await world.settle()
    counts = await Round(world, rng, rng.choice([b"a lock", b"\xf0 lock"])).run(rng.choice(FAULTS))
    await world.close()
    return counts


def run_seed(seed: int) -> Counter[str]:
    with loop.logging_disabled():
        return loop.run(scenario(seed), seed=seed)


if __name__ == "__main__":
    run_command(run_seed, default_seeds=300)
