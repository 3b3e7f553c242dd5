"""A workload of keys with TTLs. Each caller has its own keys, so their expected state is known.

It checks that no key expires early, that none comes back, and that in the end all keys that should expire are
gone.
"""

import asyncio
import contextvars
from dataclasses import dataclass
from math import inf
from random import Random

from shardkv.client import AsyncShardClerk
from shardkv.client.errors import (
    Busy,
    DeadlineExceeded,
    OutcomeUnknown,
    OutOfSpace,
    SessionExpired,
    Unavailable,
)
from tests.sim.loop import Host, world_time
from tests.sim.workloads.refusals import raise_unexpected_busy

TTLS = (0.001, 0.05, 0.3, 1.0, 2.0, 3.0, 8.0)
FAST = 0.95  # TTLs are scaled by this, since a leader's clock may run faster than the world's.
LATE_SECONDS = 30.0  # After all faults have ended, every due key must expire within this time.
KINDS = {
    "put": 3,
    "put for ever": 1,
    "expire": 3,
    "keep": 1,
    "delete": 1,
    "incr": 2,
    "new": 1,
    "get": 6,
    "ttl": 1,
}


@dataclass(frozen=True)
class ExpectedKey:
    """The expected state of a key."""

    value: bytes | None = None
    until: float = inf  # The key must stay at least until this time.
    is_sure: bool = True  # A write with an unknown outcome clears this flag.


class Expiring:
    def __init__(self, seed: int, letters: int = 6) -> None:
        self._rng = Random(seed)
        # The keys share the first letters of `Workload`'s keys and sort before them, since it deletes what lies
        # after them.
        self._letters = [bytes([0x21 + 90 * n // letters]) for n in range(letters)]
        self._known: dict[bytes, ExpectedKey] = {}
        self.pause_factor = 1.0  # This factor scales the pauses between calls.
        self.expired = 0
        self._stop = False
        self._tasks: list[asyncio.Task[None]] = []

    def start(self, clerk: AsyncShardClerk, host: Host | None = None) -> None:
        context = contextvars.copy_context() if host is None else host.context
        letters, number = self._rng.sample(self._letters, 3), len(self._tasks)
        keys = [letter + b"/a-ttl/%d.%d" % (number, n) for letter in letters for n in range(3)]
        self._known |= {key: ExpectedKey() for key in keys}
        self._tasks.append(asyncio.get_running_loop().create_task(self._run(clerk, keys), context=context))

    async def stop(self) -> None:
        self._stop = True
        await asyncio.gather(*self._tasks)

    async def verify(self, clerk: AsyncShardClerk) -> int:
        """Wait until all keys that were to expire are gone. Returns how many were seen to expire."""
        for key in self._known:
            async with asyncio.timeout(LATE_SECONDS):
                while await self._get(clerk, key) is not None and self._known[key].until < inf:
                    await asyncio.sleep(0.2)
        return self.expired

    async def _run(self, clerk: AsyncShardClerk, keys: list[bytes]) -> None:
        while not self._stop:
            key = self._rng.choice(keys)
            try:
                await self._one(clerk, key)
            except OutcomeUnknown, SessionExpired:
                self._known[key] = ExpectedKey(is_sure=False)
            except (Busy, DeadlineExceeded, Unavailable, OutOfSpace) as error:
                # The operation was certainly not executed.
                raise_unexpected_busy(error)
            await asyncio.sleep(self._rng.uniform(0, 0.3) * self.pause_factor)

    async def _one(self, clerk: AsyncShardClerk, key: bytes) -> None:
        rng, ttl = self._rng, self._rng.choice(TTLS)
        value, until = b"%d" % rng.randrange(1000, 1 << 30), world_time() + FAST * ttl
        match rng.choices(list(KINDS), list(KINDS.values()))[0]:
            case "put":
                await clerk.put(key, value, ttl=ttl)
                self._known[key] = ExpectedKey(value, until)
            case "put for ever":
                await clerk.put(key, value)
                self._known[key] = ExpectedKey(value)
            case "delete":
                self._saw(key, await clerk.delete(key))
                self._known[key] = ExpectedKey()
            case "new":
                was_set = await clerk.put_if_absent(key, value, ttl=ttl)
                self._saw(key, not was_set)
                if was_set:
                    self._known[key] = ExpectedKey(value, until)
            case "expire":
                self._saw(key, await clerk.expire(key, ttl))
                self._lasts(key, self._known[key].value, until)
            case "keep":
                self._saw(key, await clerk.expire(key, None))
                self._lasts(key, self._known[key].value, inf)
            case "incr":
                number = await clerk.incr(key, ttl=ttl)
                self._saw(key, number > 1)
                if number == 1:
                    self._known[key] = ExpectedKey(b"1", until)
                self._lasts(key, b"%d" % number, self._known[key].until)
            case "ttl":
                left = await clerk.ttl(key)
                self._saw(key, left is not None)
                assert left in (None, inf) or left <= 2 * TTLS[-1], f"{key!r} stays for {left} s"
            case _:
                await self._get(clerk, key)

    async def _get(self, clerk: AsyncShardClerk, key: bytes) -> bytes | None:
        found = await clerk.get(key, consistency=self._rng.choice(["leader", "any"]))
        self._saw(key, found is not None)
        known = self._known[key]
        assert found == known.value or not known.is_sure, f"{key!r} is {found!r}, not {known.value!r}"
        return found

    def _lasts(self, key: bytes, value: bytes | None, until: float) -> None:
        """Record that the key, if it exists, must stay until `until`."""
        if self._known[key].is_sure and self._known[key].value is not None:
            self._known[key] = ExpectedKey(value, until)

    def _saw(self, key: bytes, is_there: bool) -> None:
        """Check an observation: the key existed, or did not, at some point during a call that has just
        returned.
        """
        known = self._known[key]
        if not known.is_sure or is_there == (known.value is not None):
            return
        assert not is_there, f"{key!r} has come back"
        early = known.until - world_time()
        assert early <= 0, f"{key!r} has expired {early:.3f} s early"
        self._known[key] = ExpectedKey()
        self.expired += 1
