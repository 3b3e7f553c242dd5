"""The writers of `backup_soak.py`, and the model with which it compares each restore.

Every write has keys of its own, so a restored state shows exactly which writes it contains. The rules are:

1. A restore has each write that was acknowledged before its time.
2. It has no write that began after its time.
3. It has each transaction fully or not at all.
4. It has no write twice, and no key that nobody wrote.
"""

import asyncio
import math
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from random import Random

from shardkv.client import AsyncShardClerk, ShardKVError
from tests.sim.loop import world_time
from tests.sim.world import START_MS, World

VALUE = b"x"
# Each transaction adds 1 to one of these keys, so they are overwritten while their shards move.
COUNTERS = (b"\x10count", b"count", b"\xf0count")
WRITE_TIMEOUT_SECONDS = 20.0


def true_ms() -> int:
    """The time that a perfect wall clock shows."""
    return START_MS + int(world_time() * 1000)


def seconds(time_ms: float) -> str:
    return f"{(time_ms - START_MS) / 1000:.3f} s"


@dataclass
class Write:
    keys: list[bytes]
    counter: bytes | None  # Only a transaction has one.
    began_ms: int
    acknowledged_ms: float = math.inf

    def __str__(self) -> str:
        return f"the write of {self.keys} from {seconds(self.began_ms)} to {seconds(self.acknowledged_ms)}"


class Model:
    def __init__(self, world: World, rng: Random) -> None:
        self.world, self.rng = world, rng
        self.writes: list[Write] = []

    async def keep_writing(self, mean_pause: float, is_active: asyncio.Event) -> None:
        clerk = self.world.clerk(WRITE_TIMEOUT_SECONDS)
        # A new clerk has seen no group's time, so it does not make a lagging group catch up.
        is_short_lived = self.rng.random() < 0.3
        while True:
            await asyncio.sleep(self.rng.expovariate(1 / mean_pause))
            await is_active.wait()
            if is_short_lived:
                await clerk.close()
                clerk = self.world.clerk(WRITE_TIMEOUT_SECONDS)
            await self.write(clerk)

    async def write(self, clerk: AsyncShardClerk, transaction_share: float = 0.5) -> Write:
        """Append to one new key, or write two in a transaction."""
        rng = self.rng
        is_transaction = rng.random() < transaction_share
        keys = [b"%c/%d/%d" % (rng.randrange(1, 255), len(self.writes), n) for n in range(1 + is_transaction)]
        write = Write(keys, rng.choice(COUNTERS) if is_transaction else None, true_ms())
        self.writes.append(write)
        with suppress(ShardKVError):
            if is_transaction:
                assert await clerk.atomic().put(keys[0], VALUE).put(keys[1], VALUE).add(write.counter).commit()
            else:
                await clerk.append(keys[0], VALUE)
            write.acknowledged_ms = true_ms()
        return write

    def check(self, pairs: list[tuple[bytes, bytes]], at_ms: int, slack_ms: int) -> None:
        """Check a restored state, in which each key may show any time within `slack_ms` of `at_ms`."""
        state = dict(pairs)
        assert pairs == sorted(state.items()), "keys are repeated or out of order"
        expected = Counter[bytes]()
        for write in self.writes:
            values = {state.pop(key, None) for key in write.keys}
            assert len(values) == 1, f"half of a transaction is restored: {write}"
            if values == {None}:
                assert write.acknowledged_ms >= at_ms - slack_ms, f"an earlier write is missing: {write}"
                continue
            assert values == {VALUE}, f"{write} has left {values}"
            assert write.began_ms <= at_ms + slack_ms, f"a later write is restored: {write}"
            if write.counter:
                expected[write.counter] += 1
        counted = Counter({key: int(state.pop(key, 0)) for key in COUNTERS})
        assert counted == expected, f"half of a transaction is restored: {counted} instead of {expected}"
        assert not state, f"nobody has written {state}"
