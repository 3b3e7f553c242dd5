"""Measures the cost of transactions, and of etcd's in the same run: `python -m bench.transactions`.

A transaction compares two values of 256 B and writes two. With one group, all four keys lie there, as in etcd;
with two groups, half of them lie in each.
"""

import asyncio
import json
import os
import subprocess
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from random import Random
from statistics import median

from bench.command import Command, absolute_path, seconds
from bench.live import KEEP_KEYS, LiveCluster
from bench.vs_etcd.cluster import GO, GO_CODE
from bench.vs_etcd.stores import Etcd
from shardkv.client import AsyncShardClerk
from shardkv.shardctrler.client import ControllerClient
from shardkv.wire.rpc.dialer import TcpDialer
from shardkv.wire.util.text import plural
from shardkv_addons.benchmark.workload import bench_key

KEYS, VALUE_BYTES = 20_000, 256
LONE_ROUNDS = 500
TICKS = os.sysconf("SC_CLK_TCK")


class EtcdTransactions(Etcd):
    @classmethod
    def build_client(cls, directory: Path) -> Path:
        program, here = directory / "etcd-transactions", Path(__file__).parent / "vs_etcd"
        environment = {"GO111MODULE": "off", "GOPATH": str(GO_CODE), "PATH": "/usr/bin:/bin:/usr/local/bin"}
        environment |= {"HOME": str(directory), "GOCACHE": str(directory / "go-cache")}
        sources = [str(here / "load.go"), str(here / "etcd_transactions.go")]
        subprocess.run(["go", "build", "-o", program, *sources], env=environment, check=True, timeout=600)
        return program


def measure_etcd(seconds: float, client: Path | None) -> dict[str, float]:
    with tempfile.TemporaryDirectory() as scratch:
        client = client or EtcdTransactions.build_client(Path(scratch))
        with EtcdTransactions(client) as cluster:
            keys = {"keys": KEYS, "value_size": VALUE_BYTES}
            cluster.load("load", 64, **keys)
            return cluster.load("put", 1000, seconds=seconds, warm_up=0.5, **keys)


def cpu_seconds(live: LiveCluster) -> float:
    """The CPU seconds of all servers since they started."""
    ticks = 0
    for process in live.cluster().processes:
        fields = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()
        ticks += int(fields[11]) + int(fields[12])
    return ticks / TICKS


def measure_shardkv(live: LiveCluster, workload: str, callers: int, seconds: float) -> dict[str, float]:
    before = cpu_seconds(live)
    figures = live.json(
        *(
            "bench",
            *KEEP_KEYS,
            "--keys",
            str(KEYS),
            "--value-size",
            str(VALUE_BYTES),
            "--no-load",
        ),
        *("--workload", workload, "--clients", str(callers), "--seconds", str(seconds)),
    )
    assert not figures["errors"], figures
    cpu_us = (cpu_seconds(live) - before) / figures["ops"] * 1e6
    return {name: figures[name] for name in ("ops_per_s", "p50_ms", "p99_ms")} | {
        "server_cpu_us": round(cpu_us, 1)
    }


async def a_key_of_each_group(live: LiveCluster) -> list[bytes]:
    dialer = TcpDialer(login=live.operator)
    config = await ControllerClient(live.controllers, dialer, Random()).query(None, 10.0)
    await dialer.close()
    return list({config.lookup(key).gid: key for key in map(bench_key, range(KEYS))}.values())


async def single_caller_latencies(live: LiveCluster, sleep_seconds: float) -> dict[str, float]:
    """Median latencies in ms for a single caller: a put, parallel puts to two groups, and a transaction on both
    keys.

    Two parallel puts are the lower bound for any commit over two groups on this machine. After a commit, the
    clerk still sends the decision to the groups, so without a sleep each commit also waits for the tail of the
    previous one.
    """
    here, there = await a_key_of_each_group(live)
    async with AsyncShardClerk(live.controllers) as clerk:
        value = bytes(VALUE_BYTES)
        calls: dict[str, Callable[[], Awaitable[object]]] = {
            "put": lambda: clerk.put(here, value),
            "two puts": lambda: asyncio.gather(clerk.put(here, value), clerk.put(there, value)),
            "commit": lambda: clerk.atomic().put(here, value).put(there, value).commit(),
        }
        times: dict[str, list[float]] = {name: [] for name in calls}
        for _ in range(LONE_ROUNDS):
            for name, call in calls.items():
                began = time.perf_counter()
                await call()
                times[name].append(time.perf_counter() - began)
                await asyncio.sleep(sleep_seconds)
    return {name: round(median(taken) * 1000, 2) for name, taken in times.items()}


def main() -> None:
    parser = Command(__doc__)
    parser.add_argument("--seconds", type=seconds, default=3.0, help="for each load")
    parser.add_argument("--without-etcd", action="store_true")
    parser.add_argument(
        "--etcd-client", type=absolute_path, help="the program of etcd_transactions.go, else it is built"
    )
    options = parser.parse()
    missing = [] if options.without_etcd else EtcdTransactions.missing()
    if missing and options.etcd_client is None:
        parser.error(
            f"{', '.join(missing)} missing: install {' '.join((GO, *Etcd.packages))}, or use --without-etcd"
        )
    found = dict[str, object]()
    if not options.without_etcd:
        found["etcd, 1,000 callers"] = measure_etcd(options.seconds, options.etcd_client)
    for groups, loads in (
        (1, (("tx", 1000), ("put", 1000))),
        (2, (("tx-across", 1000), ("tx-across", 1), ("put", 1))),
    ):
        with LiveCluster(groups=groups) as live:
            live.json(
                "bench",
                *KEEP_KEYS,
                "--keys",
                str(KEYS),
                "--workload",
                "tx",
                "--load",
                "--ops",
                "1",
            )
            for workload, callers in loads:
                name = f"{plural(groups, 'group')}, {workload}, {callers:,} callers"
                found[name] = measure_shardkv(live, workload, callers, options.seconds)
            if groups == 2:
                for sleep_seconds in (0.0, 0.01):
                    found[f"alone, {sleep_seconds * 1000:.0f} ms apart"] = asyncio.run(
                        single_caller_latencies(live, sleep_seconds)
                    )
    print(json.dumps(found, indent=1))


if __name__ == "__main__":
    main()
