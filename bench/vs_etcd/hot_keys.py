"""Measures transfers between four hot accounts, beside etcd: `python -m bench.vs_etcd.hot_keys`.

Each worker has a client of its own, and transfers between two random accounts in a loop. It reads them one
after the other. shardkv's workers are tasks that call `transact`. etcd's are threads that compare revisions
in a `Txn`, and retry at once, as its STM library does. Every group has three replicas.
"""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from dataclasses import dataclass
from random import Random

from bench.command import Command, positive, seconds
from bench.live import LiveCluster
from bench.vs_etcd.etcd_client import EtcdClient
from bench.vs_etcd.stores import Etcd
from bench.vs_etcd.table import markdown
from shardkv.client import AsyncShardClerk, AsyncTransaction, TransactionConflict

WORKERS = 32
ONE_GROUP = [b"0/ada", b"0/bob", b"0/cyd", b"0/dee"]
TWO_GROUPS = [b"0/ada", b"0/bob", b"\xf0/cyd", b"\xf0/dee"]


@dataclass
class Tally:
    """The counts of one run."""

    ends_at: float
    commits: int = 0
    attempts: int = 0
    failures: int = 0
    max_commits_waited: int = 0
    rate: float = 0.0

    def is_running(self) -> bool:
        return time.monotonic() < self.ends_at

    def count_commit(self, commits_before: int) -> None:
        self.max_commits_waited = max(self.max_commits_waited, self.commits - commits_before)
        self.commits += 1

    def finish(self, duration: float) -> Tally:
        self.rate = self.commits / (duration + time.monotonic() - self.ends_at)
        return self


async def run_shardkv(controllers: list[str], accounts: list[bytes], workers: int, duration: float) -> Tally:
    async def transfer(tx: AsyncTransaction, source: bytes, target: bytes) -> None:
        tally.attempts += 1
        tx[source] = b"%d" % (int(await tx.get(source, b"0")) - 1)
        tx[target] = b"%d" % (int(await tx.get(target, b"0")) + 1)

    async def work(clerk: AsyncShardClerk, rng: Random) -> None:
        while tally.is_running():
            before = tally.commits
            try:
                await clerk.transact(transfer, *rng.sample(accounts, 2))
                tally.count_commit(before)
            except TransactionConflict:
                tally.failures += 1

    async with AsyncExitStack() as stack:
        clerks = [await stack.enter_async_context(AsyncShardClerk(controllers)) for _ in range(workers)]
        await asyncio.gather(*(clerk.multi_get(accounts) for clerk in clerks))
        tally = Tally(time.monotonic() + duration)
        await asyncio.gather(*(work(clerk, Random(number)) for number, clerk in enumerate(clerks)))
        return tally.finish(duration)


def run_etcd(addresses: list[str], workers: int, duration: float) -> Tally:
    def work(client: EtcdClient, rng: Random) -> None:
        while tally.is_running():
            before, (source, target) = tally.commits, rng.sample(ONE_GROUP, 2)
            tally.attempts += 1
            while not client.try_to_add({source: -1, target: 1}):
                tally.attempts += 1
            tally.count_commit(before)

    clients = [EtcdClient.of_leader(addresses, None) for _ in range(workers)]
    for account in ONE_GROUP:
        clients[0].put(account, b"0")
    tally = Tally(time.monotonic() + duration)
    with ThreadPoolExecutor(workers) as pool:
        list(pool.map(work, clients, map(Random, range(workers))))
    return tally.finish(duration)


def row(title: str, alone: Tally, crowd: Tally) -> tuple[str, ...]:
    return (
        title,
        f"{alone.rate:.0f}",
        f"{crowd.rate:.0f} ({crowd.rate / alone.rate:.0%})",
        f"{crowd.attempts / crowd.commits:.1f}",
        f"{crowd.max_commits_waited / WORKERS:.1f}",
        str(crowd.failures),
    )


def main() -> None:
    parser = Command(__doc__)
    parser.add_argument("--rounds", type=positive, default=3)
    parser.add_argument("--seconds", type=seconds, default=2.0, help="the duration of each load")
    options = parser.parse()
    if "etcd" in Etcd.missing():
        parser.exit(1, f"{parser.prog}: etcd is not installed. On Debian: apt-get install etcd-server\n")
    lines: list[tuple[str, ...]] = [
        (
            "",
            "commits/s, 1 worker",
            f"{WORKERS} workers",
            "attempts per commit",
            "overtaken, per worker",
            "failed",
        )
    ]
    with Etcd() as etcd, LiveCluster(groups=2, shards=2, controllers=1) as live:
        for _ in range(options.rounds):
            for title, accounts in (("shardkv, one group", ONE_GROUP), ("shardkv, two groups", TWO_GROUPS)):
                runs = (
                    run_shardkv(live.controllers, accounts, count, options.seconds) for count in (1, WORKERS)
                )
                lines.append(row(title, *map(asyncio.run, runs)))
            lines.append(
                row("etcd", *(run_etcd(etcd.addresses, count, options.seconds) for count in (1, WORKERS)))
            )
    print("\n".join(markdown(lines)))


if __name__ == "__main__":
    main()
