"""Measures read snapshots on real processes: `python -m bench.snapshots`.

Accounts in two groups exchange money at a fixed rate, while a shard moves back and forth. Each snapshot reads
all accounts, and must find the initial total. The duration of the write barriers comes from the leaders'
histograms, so a percentile is the upper bound of its bucket. The exit status is 1 if a total is wrong, a
snapshot or a transfer fails, or the p99 of the barriers exceeds its target.
"""

import asyncio
import json
import multiprocessing
import re
import sys
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from math import inf
from random import Random
from statistics import median
from threading import Event
from urllib.request import urlopen

from bench.command import Command, positive
from bench.live import LiveCluster, free_port_base
from shardkv.client import AsyncShardClerk, ShardClerk
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import ControllerClient
from shardkv.wire.rpc.dialer import TcpDialer

SHARDS, BALANCE = 8, 100
MOVE_SECONDS = 2.0  # The interval between two moves. It lets one finish before the next begins.
TARGET_P99_MS = 20.0
BARRIER_BUCKET = re.compile(r'^shardkv_write_barrier_seconds_bucket\{le="(.+)"\} (\S+)$', re.MULTILINE)
BARRIER_SUM = re.compile(r"^shardkv_write_barrier_seconds_sum (\S+)$", re.MULTILINE)


def account(number: int) -> bytes:
    """The key of an account. The first byte spreads the accounts over the shards."""
    return bytes([0x21 + number % 90]) + b"/account/%d" % number


class Disturbance:
    """Transfers and moves, which run until `is_over` is set.

    They get a process of their own, as writers and reports do in production. On a thread, the reader would hold
    the interpreter's lock while a barrier waits for a transfer to finish.
    """

    def __init__(self, live: LiveCluster, accounts: int, rate: int, has_moves: bool, is_over: Event) -> None:
        self._controllers, self._operator = live.controllers, live.operator
        self._accounts, self._rate, self._has_moves, self._is_over = accounts, rate, has_moves, is_over
        self.transfers = self.moves = 0

    def run(self) -> dict[str, int]:
        async def both() -> None:
            await asyncio.gather(self._transfer(), self._move())

        asyncio.run(both())
        return {"transfers": self.transfers, "moves": self.moves}

    async def _transfer(self) -> None:
        """Start transfers on a fixed schedule, however long the earlier ones take."""
        rng, next_at = Random(1), time.monotonic()
        async with AsyncShardClerk(self._controllers) as clerk, asyncio.TaskGroup() as transfers:
            while not self._is_over.is_set():
                source, target = map(account, rng.sample(range(self._accounts), 2))
                transfers.create_task(clerk.atomic().add(source, -1).add(target, 1).commit())
                self.transfers, next_at = self.transfers + 1, next_at + 1 / self._rate
                await asyncio.sleep(next_at - time.monotonic())

    async def _move(self) -> None:
        dialer = TcpDialer(login=self._operator)
        controller = ControllerClient(self._controllers, dialer, Random())
        try:
            while self._has_moves and not self._is_over.is_set():
                shard = (await controller.query(None, 10.0)).lookup(account(0))
                await controller.admin(
                    pb.AdminRequest(move=pb.MoveShard(shard=shard.id, gid=3 - shard.gid)), 10.0
                )
                self.moves += 1
                await asyncio.sleep(MOVE_SECONDS)
        finally:
            await dialer.close()


def barrier_figures(live: LiveCluster, seconds: float) -> dict[str, float]:
    """The durations of the write barriers, and the share of a group's time that they took on average."""
    cumulative, total_seconds = Counter[float](), 0.0
    for process in live.cluster().processes:
        with urlopen(f"http://{process.metrics}/metrics", timeout=10) as page:
            text = page.read().decode()
        for bound, below in BARRIER_BUCKET.findall(text):
            cumulative[float(bound)] += int(float(below))
        total_seconds += sum(map(float, BARRIER_SUM.findall(text)))
    count = cumulative[inf]

    def percentile_ms(fraction: float) -> float:
        return 1000 * min(bound for bound, below in cumulative.items() if below >= fraction * count)

    return {
        "barriers": count,
        "barrier_mean_ms": round(1000 * total_seconds / max(count, 1), 1),
        "barrier_p50_at_most_ms": percentile_ms(0.5),
        "barrier_p99_at_most_ms": percentile_ms(0.99),
        "barrier_share_percent": round(100 * total_seconds / 2 / seconds, 2),
    }


def take_snapshots(clerk: ShardClerk, snapshots: int, accounts: int) -> dict[str, float]:
    correct, take_seconds, read_seconds = 0, list[float](), list[float]()
    for _ in range(snapshots):
        began = time.monotonic()
        with clerk.snapshot() as snapshot:
            taken = time.monotonic()
            balances = [int(value) for _, value in snapshot.scan()]
        take_seconds.append(taken - began)
        read_seconds.append(time.monotonic() - taken)
        correct += (len(balances), sum(balances)) == (accounts, accounts * BALANCE)
    return {
        "snapshots": snapshots,
        "correct": correct,
        "take_p50_ms": round(1000 * median(take_seconds), 1),
        "take_max_ms": round(1000 * max(take_seconds), 1),
        "read_p50_ms": round(1000 * median(read_seconds), 1),
    }


def main() -> None:
    parser = Command(__doc__)
    parser.add_argument("--snapshots", type=positive, default=100)
    parser.add_argument("--accounts", type=positive, default=100_000)
    parser.add_argument("--rate", type=positive, default=100, help="transfers per second")
    parser.add_argument("--no-moves", action="store_true", help="leave the shards where they are")
    options = parser.parse()
    if options.accounts < 2:
        parser.error("a transfer needs at least 2 accounts")
    with LiveCluster(shards=SHARDS, metrics_port=free_port_base(9)) as live, live.clerk() as clerk:
        with clerk.batch() as batch:
            for number in range(options.accounts):
                batch.put(account(number), str(BALANCE))
        context = multiprocessing.get_context("spawn")
        with context.Manager() as manager, ProcessPoolExecutor(1, context) as pool:
            is_over = manager.Event()
            disturbance = Disturbance(live, options.accounts, options.rate, not options.no_moves, is_over)
            pool.submit(account, 0).result()  # The process has started before the first snapshot.
            counts, began = pool.submit(disturbance.run), time.monotonic()
            try:
                figures = take_snapshots(clerk, options.snapshots, options.accounts)
                seconds = time.monotonic() - began
            finally:
                is_over.set()
            figures |= {**counts.result(), "seconds": round(seconds, 1)}
        figures |= barrier_figures(live, seconds)
    print(json.dumps(figures, indent=1))
    sys.exit(figures["correct"] < options.snapshots or figures["barrier_p99_at_most_ms"] > TARGET_P99_MS)


if __name__ == "__main__":
    main()
