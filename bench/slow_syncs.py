"""Slows the syncs of real shardkv and etcd processes, and measures puts: `python -m bench.slow_syncs`.

Each case gets a new cluster of three replicas with default settings. strace then delays every fsync and
fdatasync of the chosen replicas, while one caller puts. The table shows the median and the longest put after
the first 15 s, and when the last put of over 50 ms ended. It needs etcd, strace and permission to trace.
"""

import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from statistics import median

import grpc

from bench.command import Command, positive
from bench.live import LiveCluster
from bench.vs_etcd.etcd_client import EtcdClient
from bench.vs_etcd.stores import Etcd
from shardkv import ShardKVError

SETTLE_SECONDS = 15.0  # A store has this long to react to the fault, before its puts are measured.
SLOW_PUT_SECONDS = 0.05
PAUSE_SECONDS = 0.01  # The caller sleeps for this long after each put.
VALUE = bytes(256)
# Each case has a name, the positions of the slow replicas in `Store.pids`, and the delay of a sync.
CASES = [
    ("one follower", [1], 0.5),
    ("the leader", [0], 0.1),
    ("the leader", [0], 0.5),
    ("all three", [0, 1, 2], 1.0),
]


@dataclass(frozen=True)
class Store:
    """A running group of three replicas."""

    put: Callable[[bytes, bytes], object]
    pids: list[int]  # The leader's comes first.


@contextmanager
def start_shardkv() -> Iterator[Store]:
    with LiveCluster(groups=1, shards=1, controllers=1) as cluster, cluster.clerk() as clerk:
        clerk.put(b"key", VALUE)
        statuses = cluster.json("admin", "status")["groups"]["1"]
        replicas = [process for process in cluster.cluster().processes if process.role == "group"]
        replicas.sort(key=lambda process: statuses[process.address]["role"] != "leader")
        yield Store(clerk.put, [process.pid for process in replicas])


@contextmanager
def start_etcd() -> Iterator[Store]:
    with Etcd() as cluster:
        client = EtcdClient.of_leader(cluster.addresses, None)
        leader = cluster.pids[cluster.addresses.index(client.address)]
        yield Store(client.put, sorted(cluster.pids, key=lambda pid: pid != leader))


@contextmanager
def delayed_syncs(pids: Sequence[int], seconds: float) -> Iterator[None]:
    """Delay each sync of these processes within the block."""
    command = ["strace", "--follow-forks", "--quiet=all", "--output=/dev/null", "--trace=fsync,fdatasync"]
    command += [f"--inject=fsync,fdatasync:delay_enter={round(seconds * 1e6)}"]
    command += [f"--attach={pid}" for pid in pids]
    with subprocess.Popen(command) as tracer:
        try:
            yield
            if tracer.poll() is not None:
                sys.exit("strace could not trace the replicas: run this benchmark as root")
        finally:
            tracer.terminate()


def measure(store: Store, seconds: float) -> str:
    """Put for `SETTLE_SECONDS` and then for `seconds`, and return the figures of one row."""
    began = waiting_since = time.monotonic()
    latencies: list[float] = []
    slow_until = 0.0
    while time.monotonic() < began + SETTLE_SECONDS + seconds:
        # The time of a failed put counts towards the next one that succeeds.
        with suppress(ShardKVError, grpc.RpcError):
            store.put(b"key", VALUE)
            now = time.monotonic()
            latency = now - waiting_since
            if latency > SLOW_PUT_SECONDS:
                slow_until = now - began
            if now > began + SETTLE_SECONDS:
                latencies.append(latency)
            waiting_since = now + PAUSE_SECONDS
        time.sleep(PAUSE_SECONDS)
    if not latencies:
        return "no put succeeded"
    recovery = "the end" if median(latencies) > SLOW_PUT_SECONDS else f"{slow_until:.1f} s"
    return f"{1000 * median(latencies):7.1f} ms {1000 * max(latencies):7.1f} ms {recovery:>11}"


def main() -> None:
    command = Command(__doc__)
    command.add_argument("--seconds", type=positive, default=10, help="how long each case is measured")
    options = command.parse()
    for program in ("etcd", "strace"):
        if shutil.which(program) is None:
            sys.exit(f"this benchmark needs {program}: install it, and run the benchmark again")
    print(f"{'slow disks':13} {'sync':5} {'store':8} {'median':>10} {'longest':>10} {'slow until':>11}")
    for name, positions, delay in CASES:
        for label, start in (("etcd", start_etcd), ("shardkv", start_shardkv)):
            with start() as store, delayed_syncs([store.pids[at] for at in positions], delay):
                print(f"{name:13} {delay:.1f} s {label:8} {measure(store, options.seconds)}", flush=True)


if __name__ == "__main__":
    main()
