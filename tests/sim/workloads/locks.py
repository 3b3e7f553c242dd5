"""A workload of callers that acquire locks during faults.

It checks that no two callers have a valid lease on the same lock at once, that fencing tokens only grow, and
that every lock is free in the end. A holder that is connected all the time must keep its lock
(`checks/connected_holders.py`). Every third clerk ignores the locks' queues, as gRPC clients do.
"""

import asyncio
import contextvars
from random import Random

from shardkv.client import AsyncShardClerk, LockLost
from shardkv.client.coordination.locks import AsyncLock
from shardkv.client.errors import ShardKVError
from tests.sim.checks.connected_holders import ConnectedHolders
from tests.sim.loop import Host
from tests.sim.workloads.legacy_locks import with_legacy_locks

LATE_SECONDS = 60.0  # After all faults have ended, every lock must be free within this time.


class Holding:
    def __init__(self, seed: int, holders: ConnectedHolders, letters: int = 6) -> None:
        self._rng, self._holders = Random(seed), holders
        # The keys share the first letters of `Workload`'s keys and sort before them, since it deletes what lies
        # after them.
        self._names = [bytes([0x21 + 90 * n // letters]) + b"/a-lock" for n in range(letters)]
        self._fences = dict.fromkeys(self._names, 0)
        self._inside: dict[bytes, tuple[AsyncLock, contextvars.Context]] = {}
        self.pause_factor = 1.0  # This factor scales the pauses between calls.
        self.held = self.lost = 0
        self._stop = False
        self._tasks: list[asyncio.Task[None]] = []

    def start(self, clerk: AsyncShardClerk, host: Host) -> None:
        if len(self._tasks) % 3 == 2:
            with_legacy_locks(clerk)
        self._holders.add(host)
        self._tasks.append(asyncio.create_task(self._run(clerk, host), context=host.context))

    async def stop(self) -> None:
        self._stop = True
        await asyncio.gather(*self._tasks)

    async def verify(self, clerk: AsyncShardClerk) -> int:
        """Wait until every lock is free. Returns how often one was held."""
        for name in self._names:
            async with asyncio.timeout(LATE_SECONDS), clerk.lock(name) as lock:
                self._enter(name, lock, contextvars.copy_context())
        return self.held

    async def _run(self, clerk: AsyncShardClerk, host: Host) -> None:
        rng = self._rng
        while not self._stop:
            name = rng.choice(self._names)
            try:
                # The short timeout cancels some calls at arbitrary points.
                async with asyncio.timeout(rng.choice([0.3, 30.0])):
                    async with clerk.lock(name, ttl=rng.choice([2, 4, 8]), wait=rng.choice([0, 5])) as lock:
                        await self._hold(name, lock, host)
            except LockLost:
                self.lost += 1
            except ShardKVError, TimeoutError:
                pass  # The caller did not get the lock.
            await asyncio.sleep(rng.uniform(0, 0.5) * self.pause_factor)

    async def _hold(self, name: bytes, lock: AsyncLock, host: Host) -> None:
        self._enter(name, lock, host.context)
        tenure = self._holders.begin(f"the lock {name!r}", host, [name], lambda: lock.held)
        try:
            await asyncio.sleep(self._rng.uniform(0, self._rng.choice([0.1, 6.0])))
        finally:
            tenure.end()
        assert not lock.held or self._inside[name][0] is lock, f"{name!r} has another holder"

    def _enter(self, name: bytes, lock: AsyncLock, context: contextvars.Context) -> None:
        assert lock.fence > self._fences[name], f"the fence of {name!r} falls"
        self._fences[name] = lock.fence
        if name in self._inside:
            other, its_context = self._inside[name]
            is_valid = its_context.copy().run(_has_valid_lease, other)
            assert not is_valid or not lock.held, f"two callers have a valid lease on {name!r}"
        self._inside[name] = lock, context
        self.held += 1


def _has_valid_lease(lock: AsyncLock) -> bool:
    """Return whether the lock's lease is valid by the clock of its process."""
    return lock.held
