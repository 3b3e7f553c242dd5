"""A workload of processes that register themselves during faults. Each has a key of its own. The checks are:

1. While its process is connected (`checks/connected_holders.py`), the key has the value that was last set.
2. Once the faults have ended, a registration that was lost returns.
3. No key outlasts its registration by more than its TTL.
"""

import asyncio
from collections import Counter
from contextlib import suppress
from itertools import count
from random import Random

from shardkv.client import AsyncShardClerk, ShardKVError
from shardkv.client.coordination.locks import AsyncLock
from tests.sim.checks.connected_holders import ConnectedHolders
from tests.sim.loop import Host

TTL = 2.0
LATE_SECONDS = 15.0  # Without faults, a key must return or disappear within this time.


async def wait_for_value(clerk: AsyncShardClerk, key: bytes, value: bytes | None, violation: str) -> None:
    deadline = asyncio.get_running_loop().time() + LATE_SECONDS
    while await clerk.get(key) != value:
        assert asyncio.get_running_loop().time() < deadline, f"{key!r} {violation}"
        await asyncio.sleep(0.5)


class Registering:
    def __init__(self, seed: int, holders: ConnectedHolders) -> None:
        self._rng, self._holders, self.counts = Random(seed), holders, Counter[str]()
        self._values = (b"%d" % number for number in count())
        self._stop = False
        self._tasks: dict[bytes, asyncio.Task[None]] = {}

    def start(self, clerk: AsyncShardClerk, host: Host) -> None:
        self._holders.add(host)
        key = self._rng.choice([b"1", b"z"]) + f"/service/{host.name}".encode()
        self._tasks[key] = asyncio.create_task(self._run(clerk, host, key), context=host.context)

    async def stop(self) -> None:
        self._stop = True
        await asyncio.gather(*self._tasks.values())

    async def verify(self, clerk: AsyncShardClerk) -> None:
        for key in self._tasks:
            await wait_for_value(clerk, key, None, "outlasts its registration")

    async def _run(self, clerk: AsyncShardClerk, host: Host, key: bytes) -> None:
        while not self._stop:
            value = next(self._values)
            with suppress(ShardKVError):
                async with clerk.register(key, value, ttl=TTL) as registration:
                    self.counts["registrations"] += 1
                    await self._stay(clerk, host, key, value, registration)
            await asyncio.sleep(self._rng.uniform(0, 0.5))

    async def _stay(
        self, clerk: AsyncShardClerk, host: Host, key: bytes, value: bytes, registration: AsyncLock
    ) -> None:
        def is_held() -> bool:
            return registration.held and not registration.lost.is_set()

        tenure = self._holders.begin(f"the registration {key!r}", host, [key], is_held)
        try:
            for _ in range(self._rng.randint(1, 4)):
                if self._rng.random() < 0.3:
                    value = next(self._values)
                    await registration.update(value)
                await asyncio.sleep(self._rng.uniform(0, 2 * TTL))
                tenure.check(await clerk.get(key) == value)
        finally:
            tenure.end()
        self.counts["registrations lost"] += registration.lost.is_set()
        if self._stop:
            await wait_for_value(clerk, key, value, "is not registered again")
