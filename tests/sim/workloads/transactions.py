"""A workload of cross-shard transactions and single calls on the same keys, checked for strict serializability.

This is a list-append workload, as in Jepsen's Elle. Each key holds a list, and every write appends a unique
token to one. So the final values give the order of the writes, and each read shows a prefix of that order
(`check.serializability.check_appends`).
"""

import asyncio
import contextvars
from collections import Counter
from math import inf
from random import Random

from shardkv.client import AsyncShardClerk
from shardkv.client.errors import (
    Busy,
    ClerkClosed,
    DeadlineExceeded,
    OutcomeUnknown,
    OutOfSpace,
    TransactionConflict,
    Unavailable,
)
from tests.check.serializability import Appended, Outcome, check_appends
from tests.sim.loop import Host, world_time
from tests.sim.workloads.refusals import raise_unexpected_busy

Reads = dict[bytes, bytes | None]


class Transacting:
    def __init__(self, seed: int, letters: int = 6) -> None:
        self._rng = Random(seed)
        # The keys share the first letters of `Workload`'s keys and sort before them, since it deletes what lies
        # after them.
        firsts = [bytes([0x21 + 90 * n // letters]) for n in range(letters)]
        self.keys = [first + name for first in firsts for name in (b"/a-list", b"/b-list")]
        self.history: list[Appended] = []
        self.counts: Counter[str] = Counter()
        self.pause_factor = 1.0  # This factor scales the pauses between calls.
        self._stop = False
        self._tasks: dict[asyncio.Task[None], AsyncShardClerk] = {}

    def start(self, clerk: AsyncShardClerk, host: Host | None = None) -> None:
        number = len(self._tasks)
        context = contextvars.copy_context() if host is None else host.context
        self._tasks[asyncio.get_running_loop().create_task(self._run(clerk, number), context=context)] = clerk

    async def abandon(self, clerk: AsyncShardClerk) -> None:
        """End the callers of a closed clerk. The outcome of their transactions is unknown."""
        tasks = [task for task, of in self._tasks.items() if of is clerk]
        await asyncio.gather(*tasks)

    async def stop(self) -> None:
        self._stop = True
        await asyncio.gather(*self._tasks)

    async def verify(self, clerk: AsyncShardClerk) -> Counter[str]:
        """Check all transactions, and return their number by outcome. Raises NotSerializable."""
        self.counts["calls checked together"] = check_appends(self.history, await clerk.multi_get(self.keys))
        return self.counts

    async def _run(self, clerk: AsyncShardClerk, number: int) -> None:
        turn = 0
        while not self._stop and await self._one(clerk, f"{number}.{turn}"):
            turn += 1
            await asyncio.sleep(self._rng.uniform(0, 0.05) * self.pause_factor)

    async def _one(self, clerk: AsyncShardClerk, name: str) -> bool:
        """Do one transaction. Returns whether the clerk accepts more."""
        rng, reads, appends = self._rng, Reads(), dict[bytes, bytes]()
        token, kind = f"{name};".encode(), rng.choices(["transaction", "append", "get"], [6, 1, 1])[0]
        outcome, called = Outcome.DONE, world_time()
        try:
            if kind == "transaction":
                called = await self._transact(clerk, token, reads, appends)
            elif kind == "append":
                key = rng.choice(self.keys)
                appends[key] = token
                await clerk.append(key, token)
            else:
                key = rng.choice(self.keys)
                reads[key] = await clerk.get(key, consistency=rng.choice(["leader", "any"]))
        except OutcomeUnknown:
            outcome = Outcome.UNKNOWN
        except ClerkClosed:
            return False
        except (Busy, DeadlineExceeded, Unavailable, OutOfSpace) as error:
            raise_unexpected_busy(error)
            outcome = Outcome.NOT_DONE
        except Changed:
            outcome = Outcome.NOT_DONE
            self.counts["transactions in conflict"] += 1
        else:
            self.counts["transactions done"] += kind == "transaction"
        returned = inf if outcome is Outcome.UNKNOWN else world_time()
        if outcome is Outcome.UNKNOWN:
            reads = {}  # The expected values count as reads only if the transaction committed.
        self.history.append(Appended(name, called, returned, outcome, reads, appends))
        return True

    async def _transact(
        self, clerk: AsyncShardClerk, token: bytes, reads: Reads, appends: dict[bytes, bytes]
    ) -> float:
        """Expect the values of some keys, and append to some. Returns the time of the commit."""
        rng = self._rng
        first, width = rng.randrange(len(self.keys)), rng.choice([2, 4, 4, len(self.keys)])
        # Prefer neighbouring keys, which are likely to be in one group.
        near = self.keys[first : first + width]
        chosen = rng.sample(near, min(len(near), rng.choice([1, 2, 2, 3, 8])))
        expected, written = chosen[: rng.randrange(len(chosen) + 1)], chosen[rng.randrange(len(chosen)) :]
        if expected and token[-2:-1] in b"37":
            written = []  # This transaction is read-only.
        timeout = rng.choice([None, None, 0.3])
        appends |= dict.fromkeys(written, token)
        if rng.random() < 0.5:
            return await self._in_a_block(clerk, timeout, expected, reads, appends)
        found = await clerk.multi_get(expected)
        called, steps = world_time(), clerk.atomic()
        for key, value in found.items():
            if value is None:
                steps.expect_absent(key)
            else:
                steps.expect(key, value)
        for key in written:
            steps.append(key, token)
        reads |= found
        if not await steps.commit(timeout=timeout):
            raise Changed
        return called

    async def _in_a_block(
        self,
        clerk: AsyncShardClerk,
        timeout: float | None,
        keys: list[bytes],
        reads: Reads,
        appends: dict[bytes, bytes],
    ) -> float:
        """Do the same with a body, which may also scan all keys with the same first letter, including absent
        ones.
        """
        called = world_time()
        try:
            async with clerk.transaction(timeout=timeout) as tx:
                if self._rng.random() < 0.3:
                    letter = self._rng.choice(self.keys)[:2]
                    pairs = dict(await tx.scan(letter, letter + b"c"))
                    reads |= {key: pairs.get(key) for key in self.keys if key.startswith(letter)}
                reads |= await tx.get_many(keys)
                for key, token in appends.items():
                    tx.append(key, token)
                if appends:
                    called = world_time()  # Otherwise it may have taken effect when it read.
        except TransactionConflict:
            raise Changed from None
        return called


class Changed(Exception):
    """A transaction found other values than it expected, and did nothing."""
