"""Closed-loop load on a Redis port from redis-benchmark, the native benchmark client of Redis.

One process has all connections, and each has one command in flight. Each command draws one of the keys.
"""

import csv
import subprocess
from collections.abc import Sequence

from bench.cpu import cpu_seconds
from bench.vs_etcd.cluster import HOST
from bench.vs_etcd.h2load import LoadFailed

PROGRAM, PACKAGE = "redis-benchmark", "redis-tools"
RANDOM_NUMBER = "__rand_int__"  # redis-benchmark replaces this with a number of 12 digits.
KEY = f"bench-{RANDOM_NUMBER}"
WARM_UP_COMMANDS_PER_CONNECTION = 100
TIMEOUT_SECONDS = 600


def measure(
    port: int, command: Sequence[str], connections: int, server_pids: Sequence[int], seconds: float
) -> dict[str, float]:
    """Repeat a command on as many keys as connections. Returns the rate, the latency and each command's CPU.

    redis-benchmark has no time limit, so the rate of a warm-up decides the number of commands.
    """
    warm_up = _run(port, command, connections, WARM_UP_COMMANDS_PER_CONNECTION * connections)
    count = max(connections, round(warm_up["ops_per_s"] * seconds))
    cpu_before = sum(map(cpu_seconds, server_pids))
    figures = _run(port, command, connections, count)
    cpu_after = sum(map(cpu_seconds, server_pids))
    return figures | {"server_cpu_us": 1e6 * (cpu_after - cpu_before) / count}


def values(port: int, connections: int) -> list[str]:
    """The values of the keys that `measure` uses. An absent key has an empty one."""
    keys = [KEY.replace(RANDOM_NUMBER, f"{number:012}") for number in range(connections)]
    return _output_of(["redis-cli", "-h", HOST, "-p", str(port), "MGET", *keys]).splitlines()


def _run(port: int, command: Sequence[str], connections: int, count: int) -> dict[str, float]:
    options = ["-h", HOST, "-p", str(port), "-c", str(connections), "-r", str(connections), "-n", str(count)]
    output = _output_of([PROGRAM, "--csv", *options, *command])  # It fails at the first error reply.
    summary = next(csv.DictReader(output.splitlines()))
    return {"ops_per_s": float(summary["rps"]), "p50_ms": float(summary["p50_latency_ms"])}


def _output_of(arguments: Sequence[str]) -> str:
    client = subprocess.run(arguments, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False)
    if client.returncode != 0:
        raise LoadFailed(f"{arguments[0]} has failed: {client.stderr}")
    return client.stdout
