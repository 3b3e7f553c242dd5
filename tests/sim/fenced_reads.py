"""Read fences in the simulator: `python -m tests.sim.fenced_reads --seeds 500`, or `--seed N --trace`.

This is the scenario of `snapshotting.py`, with its moves, new leaders, dead clerks and uneven delays. But its
readers call `read_atomic`, and run transactions that only read. Their holds are often too short, so that the
closing check has to notice a write. The lists of that workload never expire, so two further keys check expiry.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from random import Random
from unittest import mock

from shardkv.client import AsyncShardClerk, AsyncTransaction
from shardkv.client.errors import ShardKVError, TransactionConflict
from shardkv.client.txn.read_fences import ReadFence
from shardkv.server.contention import fence_holds
from tests.check.serializability import Appended
from tests.sim import snapshotting
from tests.sim.loop import Host, world_time
from tests.sim.workloads.transactions import Reads

# The second key gets the number of the first once that has expired, so no instant has that number in both.
EXPIRING, AFTER_EXPIRY = b"!/expiring", b"\xf0/after expiry"


class FencedReading(snapshotting.Snapshotting):
    """Callers that read several keys of `transacting` at one instant."""

    def start(self, clerk: AsyncShardClerk, host: Host) -> None:
        if not self._tasks:
            self._tasks.append(asyncio.create_task(self._let_expire(self.new_clerk())))
        for _ in range(2):  # The callers of one clerk share their read fences.
            super().start(clerk, host)

    async def _let_expire(self, clerk: AsyncShardClerk) -> None:
        for number in count():
            with suppress(ShardKVError):
                await clerk.put(EXPIRING, str(number), ttl=0.1)
                while await clerk.get(EXPIRING) is not None:
                    await asyncio.sleep(0.01)
                await clerk.put(AFTER_EXPIRY, str(number))
            if self._stop:
                return

    async def take_one(self, clerk: AsyncShardClerk, name: str, timeout: float) -> None:
        rng, called = self._rng, world_time()
        keys = rng.sample(self._transacting.keys, rng.choice([2, 3, 8]))
        kind = rng.choice(["keys", "keys", "function", "expiry"])

        async def read_range_and_key(tx: AsyncTransaction) -> Reads:
            start, end = sorted(keys[:2])
            pairs = dict(await tx.scan(start, end))
            in_range = {key: pairs.get(key) for key in self._transacting.keys if start <= key < end}
            return in_range | {end: await tx.get(end)}

        with suppress(TransactionConflict):
            if kind == "expiry":
                expiring, after = (await clerk.read_atomic([EXPIRING, AFTER_EXPIRY], timeout=timeout)).values()
                assert expiring is None or expiring != after, f"{name} saw a key after its expiry"
                return
            if kind == "keys":
                reads = await clerk.read_atomic(keys, timeout=timeout)
            else:
                reads = await clerk.transactional(timeout=timeout)(read_range_and_key)()
            self._transacting.history.append(Appended(name, called, world_time(), reads=reads))


def run_seed(seed: int, printing: Callable[[str], None] | None = None) -> Counter[str]:
    rng, closes, close = Random(f"read fences {seed}"), Counter[str](), ReadFence.close

    async def count_close(fence: ReadFence, deadline: float) -> bool:
        is_confirmed = await close(fence, deadline)
        closes["read fences confirmed" if is_confirmed else "read fences failed"] += 1
        return is_confirmed

    # A generous budget gives many attempts per seed.
    options = fence_holds.HoldOptions(share=rng.choice([0.25, 0.9]), probation_factor=1.0)
    with (
        mock.patch.object(fence_holds, "OPTIONS", options),
        mock.patch.object(fence_holds, "MAX_HOLD_SECONDS", rng.choice([0.005, 0.05, 1.0])),
        mock.patch("shardkv.server.reads.read_fences.MAX_READ_BYTES", rng.choice([100, 1 << 20, 1 << 20])),
        mock.patch("shardkv.client.txn.read_fences.SUSPENSION_SECONDS", 0.05),
        mock.patch.object(ReadFence, "close", count_close),
    ):
        return snapshotting.run_seed(seed, printing, FencedReading) + closes


if __name__ == "__main__":
    snapshotting.main(run_seed)
