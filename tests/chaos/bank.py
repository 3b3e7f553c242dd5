"""The bank workload, as in Jepsen, on a real cluster: under any fault, every consistent read must find the
initial total.

1,000 accounts are spread over the key space, so most transfers span groups. Transfers stay within a *circle* of
ten accounts, whose sum can be read while other transfers run. Periodically the transfers pause, and all
accounts are read at once.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Sequence
from random import Random

from shardkv.client import AsyncShardClerk
from shardkv.client._async.transactions import AsyncTransaction
from shardkv.client.errors import (
    Busy,
    DeadlineExceeded,
    OutcomeUnknown,
    OutOfSpace,
    TransactionConflict,
    TransactionTooLarge,
    Unavailable,
)

ACCOUNTS = 1000
CIRCLES = 100
CALLERS = 200
BALANCE = 100  # The initial balance of each account.
PAUSE_SECONDS = 0.5  # The maximum pause between two calls of a caller.
OPEN_SECONDS = 10.0  # The interval between two reads of all accounts.
REFUSED = (Busy, DeadlineExceeded, Unavailable, OutOfSpace)


def account(number: int) -> bytes:
    return bytes([0x21 + 90 * number // ACCOUNTS]) + b"/account-%d" % number


def circle(number: int) -> list[bytes]:
    return [account(each) for each in range(number, ACCOUNTS, CIRCLES)]


class Bank:
    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._counts: Counter[str] = Counter()
        self._wrong: list[str] = []
        self._ends = False
        self._is_open = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []

    async def begin(
        self, clerks: Sequence[AsyncShardClerk], replicas: Sequence[str], http_proxies: Sequence[str]
    ) -> None:
        await asyncio.gather(*(clerks[-1].put(account(n), str(BALANCE)) for n in range(ACCOUNTS)))
        self._is_open.set()
        for number in range(CALLERS):
            self._tasks.append(asyncio.create_task(self._call(clerks[number % len(clerks)])))
        self._tasks.append(asyncio.create_task(self._audit_periodically(clerks[-1])))

    def answered(self) -> int:
        return self._counts["transfers"] + self._counts["sums of a circle"]

    def progress(self) -> str:
        return f"{self._counts['transfers']:,} transfers, {self._counts['sums of a circle']:,} sums"

    async def end(self) -> None:
        self._ends = True
        await asyncio.gather(*self._tasks)

    async def read_all(self, clerk: AsyncShardClerk) -> None:
        await self._sum_up(clerk)

    def verify(self) -> bool:
        for name, number in self._counts.most_common():
            print(f"{number:>8,}  {name}")
        for line in self._wrong:
            print(f"MONEY LOST OR MADE: {line}")
        if not self._counts["sums of all accounts"]:
            print("NOT JUDGED: all accounts were never read at one moment")
            return False
        if not self._wrong:
            print(
                f"verdict: at every consistent read the sum was what it had been ({ACCOUNTS * BALANCE:,} in "
                "all)"
            )
        return not self._wrong

    # ---- Helpers

    async def _call(self, clerk: AsyncShardClerk) -> None:
        while not self._ends:
            await self._is_open.wait()
            number = self._rng.randrange(CIRCLES)
            await self._try(
                self._read(clerk, number) if self._rng.random() < 0.3 else self._transfer(clerk, number)
            )
            await asyncio.sleep(self._rng.uniform(0, PAUSE_SECONDS))

    async def _try(self, work: Awaitable[str]) -> None:
        try:
            self._counts[await work] += 1
        except OutcomeUnknown:
            self._counts["… of unknown outcome"] += 1
        except TransactionConflict:
            self._counts["… given up, since others were in the way"] += 1
        except TransactionTooLarge:
            self._counts["… over too many shards"] += 1
        except REFUSED:
            self._counts["… not done in time"] += 1

    async def _transfer(self, clerk: AsyncShardClerk, number: int) -> str:
        payer, payee = self._rng.sample(circle(number), 2)
        amount, reads = self._rng.randint(1, BALANCE), self._rng.random() < 0.5

        @clerk.transactional()
        async def transfer(tx: AsyncTransaction) -> None:
            if not reads:
                tx.add(payer, -amount)
                tx.add(payee, amount)
                return
            balances = await tx.get_many([payer, payee])
            given = min(amount, max(0, int(balances[payer] or 0)))
            tx.put(payer, str(int(balances[payer] or 0) - given))
            tx.put(payee, str(int(balances[payee] or 0) + given))

        await transfer()
        return "transfers"

    async def _read(self, clerk: AsyncShardClerk, number: int) -> str:
        found = await clerk.read_atomic(circle(number))
        total = sum(int(value or 0) for value in found.values())
        if total != BALANCE * len(found):
            self._wrong.append(f"the accounts of circle {number} have {total}: {found}")
        return "sums of a circle"

    async def _audit_periodically(self, clerk: AsyncShardClerk) -> None:
        while not self._ends:
            await asyncio.sleep(OPEN_SECONDS)
            self._is_open.clear()
            # Let the running transfers finish, since they would conflict with the read.
            await asyncio.sleep(PAUSE_SECONDS)
            await self._try(self._sum_up(clerk))
            self._is_open.set()

    async def _sum_up(self, clerk: AsyncShardClerk) -> str:
        @clerk.transactional()
        async def read(tx: AsyncTransaction) -> dict[bytes, bytes]:
            return dict(await tx.scan())

        found = await read()
        total = sum(map(int, found.values()))
        if total != ACCOUNTS * BALANCE or len(found) != ACCOUNTS:
            self._wrong.append(f"{len(found)} accounts have {total}")
        return "sums of all accounts"
