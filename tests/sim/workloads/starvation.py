"""A workload in which a loop of cross-group transactions locks keys that other clients need."""

import asyncio
from collections.abc import Awaitable, Callable, Container
from random import Random

from shardkv.client import AsyncShardClerk
from tests.sim.loop import world_time

LOW, HIGH = b"\x01contended", b"\xfecontended"  # These keys lie in the first shard and in the last one.
MAX_COMMITS = 12  # An operation is served before the loop has committed this many more transactions.

Call = Callable[[AsyncShardClerk], Awaitable[object]]


async def _collect(items) -> list:
    return [item async for item in items]


async def _compare(clerk: AsyncShardClerk) -> bool:
    return await clerk.atomic().expect(HIGH, "never").commit()


# None of these calls changes a counter.
BLOCKED_CALLS: dict[str, Call] = {
    "get": lambda clerk: clerk.get(HIGH),
    "get from any replica": lambda clerk: clerk.get(LOW, consistency="any"),
    "multi_get": lambda clerk: clerk.multi_get([LOW, HIGH]),
    "get_entry": lambda clerk: clerk.get_entry(HIGH),
    "ttl": lambda clerk: clerk.ttl(LOW),
    "scan": lambda clerk: _collect(clerk.scan(prefix=HIGH[:4])),
    "reverse scan": lambda clerk: _collect(clerk.scan(prefix=HIGH[:4], reverse=True)),
    "count": lambda clerk: clerk.count(prefix=LOW[:4]),
    "comparison": _compare,
    "incr": lambda clerk: clerk.incr(HIGH, 0),
    "cas": lambda clerk: clerk.cas(LOW, "never", "0"),
    "expire": lambda clerk: clerk.expire(HIGH, None),
    "transaction in one group": lambda clerk: clerk.atomic().add(HIGH, 0).put(HIGH + b"/note", "x").commit(),
}
LEADER_CALLS = {"incr", "cas", "expire", "transaction in one group"}
READS = BLOCKED_CALLS.keys() - LEADER_CALLS
FOLLOWER_READS = {"get from any replica"}


class TransactionLoop:
    """Tasks of one clerk move units from one counter to the other until the `async with` block ends."""

    def __init__(self, clerk: AsyncShardClerk, tasks: int = 4) -> None:
        self._clerk, self._count, self._is_running = clerk, tasks, True
        self.commits = 0

    async def __aenter__(self) -> TransactionLoop:
        self._tasks = [asyncio.ensure_future(self._run()) for _ in range(self._count)]
        await self.wait_for_commits(3)
        return self

    async def __aexit__(self, *exception: object) -> None:
        self._is_running = False
        await asyncio.gather(*self._tasks)

    async def _run(self) -> None:
        while self._is_running:
            assert await self._clerk.atomic().add(LOW, -1).add(HIGH, 1).commit()
            self.commits += 1

    async def wait_for_commits(self, count: int, seconds: float = 30.0) -> None:
        wanted, deadline = self.commits + count, world_time() + seconds
        while self.commits < wanted:
            assert world_time() < deadline, "the transactions starve"
            await asyncio.sleep(0.005)

    async def commits_during(self, call: Awaitable[object], is_bounded: bool = True) -> int:
        """How many transactions commit while the call runs. Fails early if the call starves."""
        before, task = self.commits, asyncio.ensure_future(call)
        while not task.done():
            assert not is_bounded or self.commits - before <= 10 * MAX_COMMITS, "the call starves"
            await asyncio.wait([task], timeout=0.1)
        task.result()
        return self.commits - before

    async def check_counters(self, clerk: AsyncShardClerk) -> None:
        """Call this after the block: every transaction took effect exactly once."""
        assert await clerk.multi_get([LOW, HIGH]) == {LOW: b"%d" % -self.commits, HIGH: b"%d" % self.commits}


async def check_no_starvation(
    looping: AsyncShardClerk, other: AsyncShardClerk, rng: Random, lagging: Container[str] = ()
) -> int:
    """For the soak: a few random calls are served beside the loop. Returns their number.

    The bound on commits is looser than `MAX_COMMITS`, because the clerk may be far away. The calls in
    `lagging` may wait for a follower's log and not for a lock, so they only have to succeed beside the loop.
    """
    names = rng.sample(sorted(BLOCKED_CALLS), 3)
    for key in (LOW, HIGH):  # Find the leaders, and let the groups enable TTLs, before commits are counted.
        await other.expire(key, None)
        await other.get(key)
    async with TransactionLoop(looping, tasks=2) as loop:
        for name in names:
            await loop.commits_during(BLOCKED_CALLS[name](other), is_bounded=name not in lagging)
        await loop.wait_for_commits(1)
    await loop.check_counters(other)
    return len(names)
