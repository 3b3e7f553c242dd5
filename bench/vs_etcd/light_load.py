"""Compares shardkv with etcd under a light load: the servers' CPU, and the latency of one caller.

Both stores run with three replicas, and are measured in turns. shardkv's CPU includes that of its three
controllers. The caller uses `ShardClerk`, or calls etcd's leader through grpcio. Gets are linearizable.
"""

import time
from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil
from random import Random
from statistics import median

from bench.command import Command, positive, seconds
from bench.cpu import cpu_seconds
from bench.live import LiveCluster
from bench.vs_etcd.etcd_client import EtcdClient
from bench.vs_etcd.processes import VALUE
from bench.vs_etcd.python_clients import server_pids
from bench.vs_etcd.stores import Etcd
from bench.vs_etcd.table import format_ratio, format_spread, markdown
from shardkv import ShardClerk
from shardkv.server.reports.sizes import IDLE_SECONDS

CALLS_PER_SECOND = 200  # Puts and gets alternate.
KEYS = [b"bench/%d" % number for number in range(1000)]
QUIESCE_SECONDS = 2.0  # A group becomes quiescent within this time after its last call.

Figures = dict[str, float]  # The figures of one store in one round, by their titles.
Round = tuple[Figures, Figures]  # The first are etcd's, and the second shardkv's.


@dataclass(frozen=True)
class Store:
    client: EtcdClient | ShardClerk
    pids: Sequence[int]

    def cpu_seconds(self) -> float:
        return sum(map(cpu_seconds, self.pids))


def measure_idle(store: Store, duration: float) -> Figures:
    before = store.cpu_seconds()
    time.sleep(duration)
    return {"no calls: servers' CPU, % of a core": 100 * (store.cpu_seconds() - before) / duration}


def measure_paced(store: Store, duration: float) -> Figures:
    """Start calls on a fixed schedule. A store that falls behind still does all, and so saves no CPU."""
    calls = 2 * ceil(duration * CALLS_PER_SECOND / 2)
    keys = Random(1).choices(KEYS, k=calls)
    latencies = []
    before = store.cpu_seconds()
    start = time.monotonic()
    for number, key in enumerate(keys):
        time.sleep(max(0.0, start + number / CALLS_PER_SECOND - time.monotonic()))
        began = time.monotonic()
        if number % 2 == 0:
            store.client.put(key, VALUE)
        else:
            assert store.client.get(key) == VALUE
        latencies.append(time.monotonic() - began)
    seconds_per_call = (store.cpu_seconds() - before) / calls
    load = f"{CALLS_PER_SECOND} calls/s"
    return {
        f"{load}: servers' CPU, % of a core": 100 * seconds_per_call * CALLS_PER_SECOND,
        f"{load}: put, p50 in ms": 1e3 * median(latencies[::2]),
        f"{load}: get, p50 in ms": 1e3 * median(latencies[1::2]),
    }


def measure_lone_puts(store: Store, duration: float) -> Figures:
    latencies: list[float] = []
    end = time.monotonic() + duration
    while not latencies or time.monotonic() < end:
        began = time.monotonic()
        store.client.put(KEYS[len(latencies) % len(KEYS)], VALUE)
        latencies.append(time.monotonic() - began)
    return {"one put after another, p50 in ms": 1e3 * median(latencies)}


def run_round(etcd: Store, ours: Store, duration: float) -> Round:
    etcd_figures: Figures = {}
    our_figures: Figures = {}
    time.sleep(QUIESCE_SECONDS)
    for measure in (measure_idle, measure_paced, measure_lone_puts):
        etcd_figures |= measure(etcd, duration)
        our_figures |= measure(ours, duration)
    return etcd_figures, our_figures


def compare(rounds: int, duration: float) -> list[Round]:
    with Etcd() as cluster, LiveCluster(groups=1, shards=1) as live, live.clerk() as clerk:
        # The start has requested the group's status, so its leader measures sizes for a while.
        settled_at = time.monotonic() + IDLE_SECONDS
        etcd = Store(EtcdClient.of_leader(cluster.addresses, None), cluster.pids)
        ours = Store(clerk, server_pids(live))
        for store in (etcd, ours):
            for key in KEYS:
                store.client.put(key, VALUE)
        time.sleep(max(0.0, settled_at - time.monotonic()))
        return [run_round(etcd, ours, duration) for _ in range(rounds)]


def table(rounds: Sequence[Round]) -> list[str]:
    """Format the medians with their ranges."""
    rows = [("load", "etcd", "shardkv", "times etcd")]
    titles, _ = rounds[0]
    for title in titles:
        etcd = [figures[title] for figures, _ in rounds]
        ours = [figures[title] for _, figures in rounds]
        rows.append((title, format_spread(etcd), format_spread(ours), format_ratio(ours, etcd)))
    return markdown(rows)


def main() -> None:
    parser = Command(__doc__)
    parser.add_argument("--rounds", type=positive, default=7)
    parser.add_argument("--seconds", type=seconds, default=2.0, help="the duration of each run")
    options = parser.parse()
    if "etcd" in Etcd.missing():
        parser.exit(1, f"{parser.prog}: etcd is not installed. On Debian: apt-get install etcd-server\n")
    print(f"comparing with etcd {Etcd.version()}\n")
    print("\n".join(table(compare(options.rounds, options.seconds))))


if __name__ == "__main__":
    main()
