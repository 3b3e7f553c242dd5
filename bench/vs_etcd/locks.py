"""Compares shardkv's lock with etcd's: workers loop on one lock, and hold it for 5 ms each time.

Both stores run with three replicas, and are measured in turns. Every worker is a thread with a client of its
own. etcd's clients call the lock service of its leader, each with its own lease.
"""

import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from statistics import median

from bench.command import Command, positive, seconds
from bench.live import LiveCluster
from bench.vs_etcd.etcd_client import EtcdClient
from bench.vs_etcd.stores import Etcd
from bench.vs_etcd.table import format_number, format_ratio, markdown

NAME = b"bench/lock"
HOLD_SECONDS = 0.005
LEASE_MARGIN_SECONDS = 300  # An etcd lease outlasts the run by this long, so that it needs no renewal.
NewLock = Callable[[], AbstractContextManager[object]]


@dataclass(frozen=True)
class Figures:
    changes_per_second: float
    min_turns: int
    max_turns: int
    longest_wait: float


def measure(workers: Sequence[NewLock], duration: float) -> Figures:
    """Run the loops. Raises AssertionError if two workers hold the lock at once."""
    for new_lock in workers:
        with new_lock():  # This opens the worker's connections.
            pass
    turns, waits, began = list[int](), list[float](), time.monotonic()

    def work(number: int) -> None:
        while (asked_at := time.monotonic()) < began + duration:
            with workers[number]():
                waits.append(time.monotonic() - asked_at)
                turns.append(number)
                time.sleep(HOLD_SECONDS)
                assert turns[-1] == number, "two workers hold the lock"

    with ThreadPoolExecutor(len(workers)) as threads:
        list(threads.map(work, range(len(workers))))
    changes = sum(first != second for first, second in pairwise(turns))
    counts = [Counter(turns)[number] for number in range(len(workers))]
    return Figures(changes / (time.monotonic() - began), min(counts), max(counts), max(waits))


def compare(workers: int, rounds: int, duration: float) -> tuple[list[Figures], list[Figures]]:
    """Return the figures of each round, for etcd and for shardkv."""
    with Etcd() as etcd, LiveCluster(groups=1, shards=1) as live, ExitStack() as stack:
        clients = [EtcdClient.of_leader(etcd.addresses, None) for _ in range(workers)]
        ttl = int(2 * rounds * duration) + LEASE_MARGIN_SECONDS
        etcd_locks = [partial(client.lock, NAME, client.grant_lease(ttl)) for client in clients]
        our_locks = [partial(stack.enter_context(live.clerk()).lock, NAME) for _ in range(workers)]
        pairs = [(measure(etcd_locks, duration), measure(our_locks, duration)) for _ in range(rounds)]
    return [first for first, _ in pairs], [second for _, second in pairs]


def table(etcd: Sequence[Figures], ours: Sequence[Figures]) -> list[str]:
    """Format the median rates and the worst fairness."""
    lines = [("", "holder changes per second", "times etcd", "turns per worker", "longest wait, s")]
    etcd_rates = [figures.changes_per_second for figures in etcd]
    for name, rounds in (("etcd", etcd), ("shardkv", ours)):
        rates = [figures.changes_per_second for figures in rounds]
        worst = min(rounds, key=lambda figures: figures.min_turns / figures.max_turns)
        lines.append(
            (
                name,
                format_number(median(rates)),
                format_ratio(rates, etcd_rates),
                f"{worst.min_turns} to {worst.max_turns}",
                f"{max(figures.longest_wait for figures in rounds):.2f}",
            )
        )
    return markdown(lines)


def main() -> None:
    parser = Command(__doc__)
    parser.add_argument("--rounds", type=positive, default=5)
    parser.add_argument("--seconds", type=seconds, default=2.0, help="the duration of each run")
    parser.add_argument("--workers", type=positive, default=20)
    options = parser.parse()
    if options.workers < 2:
        parser.error("--workers: a lock changes its holder only among 2 or more workers")
    if "etcd" in Etcd.missing():
        parser.exit(1, f"{parser.prog}: etcd is not installed. On Debian: apt-get install etcd-server\n")
    print("\n".join(table(*compare(options.workers, options.rounds, options.seconds))))


if __name__ == "__main__":
    main()
