"""Concurrent cross-group transactions whose keys and ranges a split can divide, and witnesses of their locks.

The transactions of `transactions.py` conflict so often that few are prepared at once. Here each caller writes
mostly keys of its own, which alternate with those of the others. So all callers can be prepared together, with
keys on both sides of one boundary. Each of two first letters has these keys:

    d0/CALLER, d1/CALLER   A transaction appends to both.
    e0, e1                 A transaction reads both, one by one or as a range. Only a witness appends to them.

A *witness* appends to each of its keys. Then, for each running transaction that has read the key, it reads a
key which that transaction writes. Suppose that such a transaction has lost its lock on the witness's key. It
precedes the append, which it has not read. But it follows the witness's read, if it prepares its writes only
after that. This cycle fails the check for strict serializability.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from itertools import count
from math import inf

from shardkv.client import AsyncShardClerk
from shardkv.client.errors import (
    Busy,
    DeadlineExceeded,
    OutcomeUnknown,
    OutOfSpace,
    SessionExpired,
    TransactionConflict,
    Unavailable,
)
from tests.check.serializability import Appended, Outcome
from tests.sim.loop import Host, world_time
from tests.sim.workloads.refusals import raise_unexpected_busy
from tests.sim.workloads.transactions import Reads, Transacting

LETTERS = (b"0", b"]")  # `Workload` has keys with these letters too.
CALLERS = 5
CONFLICT_RATE = 0.1  # This share of the transactions writes the keys of any caller.
PAUSE_SECONDS = 0.6  # The longest pause between two calls.
READ_SECONDS = 0.2  # A witness does not wait longer for a locked key.
TTL_SECONDS = 1e8  # No key expires, even if a clock is wrong by a year.

Appends = dict[bytes, bytes]


def _own_keys(letter: bytes, caller: int) -> list[bytes]:
    return [letter + b"/d%d/%d" % (side, caller) for side in range(2)]


def _witnessed_keys(letter: bytes) -> list[bytes]:
    return [letter + b"/e0", letter + b"/e1"]


class Spanning(Transacting):
    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        own = [key for letter in LETTERS for caller in range(CALLERS) for key in _own_keys(letter, caller)]
        self.keys = sorted(own + [key for letter in LETTERS for key in _witnessed_keys(letter)])
        self._running: dict[str, tuple[Reads, Appends]] = {}  # The calls in progress, by name.

    def start_all(self, clerks: Sequence[AsyncShardClerk], host_of: Callable[[AsyncShardClerk], Host]) -> None:
        """Distribute the callers and the witnesses over the clerks."""
        callers = [(self._transact_once, caller) for caller in range(CALLERS)]
        witnesses = [(self._witness_once, letter) for letter in LETTERS]
        for number, (turn, role) in enumerate(callers + witnesses):
            clerk = clerks[number % len(clerks)]
            work = self._repeat(turn, clerk, role, number)
            self._tasks[asyncio.create_task(work, context=host_of(clerk).context)] = clerk

    async def _repeat(self, turn, clerk: AsyncShardClerk, role: int | bytes, number: int) -> None:
        for turn_number in count():
            await asyncio.sleep(self._rng.uniform(0, PAUSE_SECONDS) * self.pause_factor)
            if self._stop:
                return
            await turn(clerk, role, f"{number}.{turn_number}")

    async def _transact_once(self, clerk: AsyncShardClerk, caller: int, name: str) -> None:
        """Write at one letter, and read, write or do both at the other."""
        rng, token, reads = self._rng, f"{name};".encode(), Reads()
        letter, other_letter = rng.sample(LETTERS, 2)
        (reading,) = rng.choices(["nothing", "the keys", "the range"], [2, 1, 5])
        owner = rng.randrange(CALLERS) if rng.random() < CONFLICT_RATE else caller
        written = _own_keys(letter, owner)
        if reading == "nothing" or rng.random() < 0.5:
            written += _own_keys(other_letter, owner)

        async def transact() -> None:
            async with clerk.transaction() as tx:
                if reading == "the range":
                    pairs = dict(await tx.scan(prefix=other_letter + b"/e"))
                    reads.update({key: pairs.get(key) for key in _witnessed_keys(other_letter)})
                elif reading == "the keys":
                    reads.update(await tx.get_many(_witnessed_keys(other_letter)))
                if rng.random() < 0.3:  # Only participants that compare and put take the fast path.
                    reads.update(await tx.get_many(written))
                    for key in written:
                        tx.put(key, (reads[key] or b"") + token)
                else:
                    for key in written:
                        tx.append(key, token)
                if rng.random() < 0.2:  # Participants with TTLs have their own format and rules.
                    tx.expire(rng.choice(written), rng.choice([TTL_SECONDS, None]))

        if await self._record(name, transact(), reads, dict.fromkeys(written, token)):
            self.counts["spanning transactions done"] += 1

    async def _witness_once(self, clerk: AsyncShardClerk, letter: bytes, name: str) -> None:
        keys = enumerate(_witnessed_keys(letter))
        await asyncio.gather(*(self._witness(clerk, key, f"{name}.{side}") for side, key in keys))

    async def _witness(self, clerk: AsyncShardClerk, key: bytes, name: str) -> None:
        token = f"{name};".encode()
        if await self._record(name, clerk.append(key, token), {}, {key: token}):
            await asyncio.sleep(0.001)  # For the checker, a call overlaps one that returns at the same time.
            keys = {min(appends) for reads, appends in self._running.values() if key in reads and appends}
            await asyncio.gather(*(self._read(clerk, key, name) for key in sorted(keys)))

    async def _read(self, clerk: AsyncShardClerk, key: bytes, name: str) -> None:
        reads = Reads()

        async def read() -> None:
            reads[key] = await clerk.get(key, timeout=READ_SECONDS)

        await self._record(f"the read of {key!r} after {name}", read(), reads, {})

    async def _record(self, name: str, call: Awaitable[object], reads: Reads, appends: Appends) -> bool:
        """Make a call, which fills `reads`, and add it to the history. Returns whether it was done."""
        called = world_time()
        self._running[name] = reads, appends
        try:
            await call
        except OutcomeUnknown, SessionExpired:
            # If its appends exist in the end, it has committed, and so its reads count too.
            self.history.append(Appended(name, called, inf, Outcome.UNKNOWN, reads, appends))
            return False
        except (Busy, DeadlineExceeded, OutOfSpace, TransactionConflict, Unavailable) as error:
            raise_unexpected_busy(error)
            self.history.append(Appended(name, called, world_time(), Outcome.NOT_DONE, reads, appends))
            return False
        finally:
            del self._running[name]
        self.history.append(Appended(name, called, world_time(), Outcome.DONE, reads, appends))
        return True
