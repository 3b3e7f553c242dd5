"""Compares the throughput of the Redis proxy and `redis-server`, with and without pipelines: `python -m
bench.redis_proxy`.

It needs `redis-server` and `redis-benchmark`. Every system syncs each write to disk before it replies.
"""

import csv
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from bench.command import Command, positive, seconds
from bench.live import LiveCluster, free_port_base

KEYS = 100_000
KEY = "key:__rand_int__"  # `redis-benchmark` replaces the suffix with a random number of 12 digits.
COMMANDS = {"SET": ["SET", KEY, "v" * 256], "GET": ["GET", KEY]}
DEPTHS = (1, 16)
WARM_UP_REQUESTS = 3200
MIXED_PAIRS = 20_000


@contextmanager
def proxy(groups: int) -> Iterator[int]:
    """Yields the port of a proxy whose keys are spread evenly over the groups, which have three replicas
    each.
    """
    port = free_port_base(1)
    with LiveCluster(groups, shards=1, redis_port=port) as cluster:
        for gid in range(2, groups + 1):
            cluster.run(
                "admin", "split", str(gid - 1), f"redis/0/key:{KEYS * (gid - 1) // groups:012}", "--wait"
            )
            cluster.run("admin", "move", str(gid), str(gid), "--wait")
        yield port


@contextmanager
def redis() -> Iterator[int]:
    with redis_process() as (port, _):
        yield port


@contextmanager
def redis_process() -> Iterator[tuple[int, int]]:
    """Yields the port and the process id of a server that syncs each write."""
    port = free_port_base(1)
    with tempfile.TemporaryDirectory() as folder:
        command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--dir", folder, "--save", ""]
        command += ["--appendonly", "yes", "--appendfsync", "always"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
            try:
                if not any("ready to accept" in line.lower() for line in server.stdout or ()):
                    raise SystemExit("redis-server did not start")
                yield port, server.pid
            finally:
                server.kill()


def measure(port: int, connections: int, depth: int, command: list[str], requests: int) -> float:
    """Commands per second. `redis-benchmark` fails on the first error reply."""
    options = {"-h": "127.0.0.1", "-p": port, "-c": connections, "-P": depth, "-n": requests, "-r": KEYS}
    arguments = [
        "redis-benchmark",
        "--csv",
        *(str(word) for pair in options.items() for word in pair),
        *command,
    ]
    output = subprocess.run(arguments, capture_output=True, text=True, timeout=600, check=True).stdout
    return float(next(csv.DictReader(output.splitlines()))["rps"])


def measure_mixed(port: int) -> float:
    """Commands per second of one pipeline of INCR and EXPIRE NX, whose keys alternate between the groups."""
    numbers = [pair + pair % 2 * KEYS // 2 for pair in range(MIXED_PAIRS)]
    keys = [b"key:%012d:hits" % number for number in numbers]
    data = b"".join(b"INCR %b\r\nEXPIRE %b 3600 NX\r\n" % (key, key) for key in keys)
    with socket.create_connection(("127.0.0.1", port), 60) as connection, connection.makefile("rb") as file:
        began = time.monotonic()
        connection.sendall(data)
        replies = {file.readline() for _ in range(2 * MIXED_PAIRS)}
        elapsed = time.monotonic() - began
    if replies != {b":1\r\n"}:
        raise SystemExit(f"the mixed pipeline has got unexpected replies: {replies}")
    return 2 * MIXED_PAIRS / elapsed


def main() -> None:
    parser = Command(__doc__)
    parser.add_argument("--connections", type=positive, default=50)
    parser.add_argument("--seconds", type=seconds, default=4.0, help="approximate duration of each measurement")
    options = parser.parse()
    for program in ("redis-server", "redis-benchmark"):
        if shutil.which(program) is None:
            parser.error(f"{program} is not installed")
    print("| | pipeline |", " | ".join(COMMANDS), "|\n|" + " --- |" * (2 + len(COMMANDS)))
    systems = {
        "proxy, one group": partial(proxy, 1),
        "proxy, two groups": partial(proxy, 2),
        "`redis-server --appendfsync always`": partial(redis),
    }
    mixed_rates = {}
    for name, start in systems.items():
        with start() as port:
            mixed_rates[name] = measure_mixed(port)
            for depth in DEPTHS:
                rates = []
                for command in COMMANDS.values():
                    run = partial(measure, port, options.connections, depth, command)
                    rates.append(run(max(WARM_UP_REQUESTS, int(run(WARM_UP_REQUESTS) * options.seconds))))
                print(
                    f"| {name} | {depth} |",
                    " | ".join(f"{round(rate, -2):,.0f}" for rate in rates),
                    "|",
                    flush=True,
                )
    print("\n| | one pipeline of INCR and EXPIRE NX |\n| --- | --- |")
    for name, rate in mixed_rates.items():
        print(f"| {name} | {round(rate, -2):,.0f} |")


if __name__ == "__main__":
    main()
