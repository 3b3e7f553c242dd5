"""Many clerks with one caller each, which call at the same moments, so that the servers merge their frames.

Each caller raises a number under a key of its own, and reads its neighbour's. The numbers of different callers
are far apart. So a result that reaches the wrong caller, a write that is lost or repeated, and a stale read all
show at once, without a search for a linearization.
"""

import asyncio
from dataclasses import dataclass

from shardkv.client import AsyncShardClerk
from shardkv.client.errors import ShardKVError
from tests.sim.loop import world_time
from tests.sim.world import World


@dataclass
class Caller:
    key: bytes
    step: int  # Its number is this multiple of its writes.
    attempted: int = 0
    acknowledged: int = 0  # The key's number counts at least this many writes, and at most `attempted`.

    def check(self, value: bytes | int | None, at_least: int) -> int:
        writes, remainder = divmod(int(value or 0), self.step)
        assert not remainder and at_least <= writes <= self.attempted, f"{value!r} after {at_least}: {self}"
        return writes


class Crowd:
    def __init__(self, world: World, size: int, period: float) -> None:
        """Start `size` callers, each of which writes and reads once in every `period`."""
        self._period, self._stop = period, False
        # The keys lie in two places, just before keys of `Workload`, which deletes what lies after its own.
        keys = [bytes([0x21 + 45 * (n % 4 // 2)]) + b"/a-crowd-%d" % n for n in range(size)]
        self._callers = [Caller(key, 1_000_003 + n) for n, key in enumerate(keys)]
        self._tasks = []
        for number in range(size):
            clerk = world.clerk(2.0 if number % 3 else 60.0)
            context = world.host_of(clerk).context
            self._tasks.append(
                asyncio.get_running_loop().create_task(self._run(clerk, number), context=context)
            )

    async def stop(self) -> None:
        self._stop = True
        await asyncio.gather(*self._tasks)

    async def verify(self, clerk: AsyncShardClerk) -> int:
        """Read every key once more. Returns the number of writes."""
        return sum([each.check(await clerk.get(each.key), each.acknowledged) for each in self._callers])

    async def _run(self, clerk: AsyncShardClerk, number: int) -> None:
        own, neighbour = self._callers[number], self._callers[number - 1]
        while not self._stop:
            await asyncio.sleep(self._period - world_time() % self._period)
            own.attempted += 1
            try:
                if number % 2:
                    own.acknowledged = own.check(await clerk.incr(own.key, own.step), own.acknowledged + 1)
                else:
                    await clerk.put(own.key, b"%d" % (own.attempted * own.step))
                    own.acknowledged = own.attempted
                at_least = neighbour.acknowledged
                value = await clerk.get(neighbour.key, consistency="any" if number % 3 else "leader")
                neighbour.check(value, at_least)
            except ShardKVError:
                continue
