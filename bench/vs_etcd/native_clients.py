"""Compares shardkv's gRPC, HTTP and Redis proxy with etcd's gRPC and JSON gateway, under native clients.

Python's gRPC client costs so much CPU that it hides the difference between the servers. Here h2load, or
redis-benchmark for the Redis proxy, keeps 32 connections busy on 32 keys, without pipelining. Each round starts
both stores with three replicas and without TLS. Both sync each put on a majority, and gets are linearizable.
All requests go to the leader, except for those to shardkv's proxies, whose CPU counts as the servers'.
"""

import json
import shutil
from base64 import b64encode
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from statistics import median

from bench.command import Command, positive, seconds, some_of
from bench.live import LiveCluster, free_port_base
from bench.vs_etcd import h2load, redis_load
from bench.vs_etcd.cluster import HOST
from bench.vs_etcd.etcd_client import EtcdClient, message_classes
from bench.vs_etcd.h2load import GRPC, Request
from bench.vs_etcd.python_clients import Round, server_pids
from bench.vs_etcd.stores import Etcd
from bench.vs_etcd.table import format_number, format_ratio, markdown
from shardkv import shardkv_pb2

CONNECTIONS = 32
KEYS = [f"bench-{number:02}" for number in range(CONNECTIONS)]
VALUE = b"x" * 256
# etcd's replies have its revision as a varint, which grows by a byte at 2⁷, 2¹⁴ and 2²¹ puts.
MAX_REPETITIONS = 3
OPERATIONS = ("put", "get")
PARTS = ("grpc", "http", "redis")
TITLES = {
    "etcd grpc": "etcd, gRPC",
    "etcd json": "etcd, JSON gateway",
    "grpc": "shardkv, gRPC",
    "http": "shardkv, plain HTTP routes",
    "redis": "shardkv, Redis proxy",
}
BASELINES = {"etcd grpc": "times etcd's gRPC", "etcd json": "times etcd's JSON", "grpc": "times our gRPC"}

# An interface makes the request for an operation and a key.
Interface = Callable[[str, str], Request]


def our_grpc(address: str, operation: str, key: str) -> Request:
    if operation == "put":
        body = shardkv_pb2.PutRequest(key=key.encode(), value=VALUE).SerializeToString()
    else:
        body = shardkv_pb2.GetRequest(key=key.encode()).SerializeToString()
    return Request(address, "POST", f"/shardkv.shardkv.KV/{operation.title()}", GRPC, body)


def our_http(address: str, operation: str, key: str) -> Request:
    body = VALUE if operation == "put" else b""
    return Request(address, operation.upper(), f"/v1/kv/{key}", "application/octet-stream", body)


def etcd_call(operation: str, key: str) -> tuple[str, dict[str, bytes]]:
    """The name of etcd's method, and the fields of its request."""
    if operation == "put":
        return "Put", {"key": key.encode(), "value": VALUE}
    return "Range", {"key": key.encode()}


def etcd_grpc(address: str, operation: str, key: str) -> Request:
    method, fields = etcd_call(operation, key)
    body = message_classes()[f"{method}Request"](**fields).SerializeToString()
    return Request(address, "POST", f"/etcdserverpb.KV/{method}", GRPC, body)


def etcd_json(address: str, operation: str, key: str) -> Request:
    method, fields = etcd_call(operation, key)
    body = json.dumps({name: b64encode(data).decode() for name, data in fields.items()}).encode()
    return Request(address, "POST", f"/v3/kv/{method.lower()}", "application/json", body)


def measure(name: str, interface: Interface, pids: Sequence[int], duration: float) -> Round:
    """Run the puts and then the gets of one interface."""
    puts, gets = ([interface(operation, key) for key in KEYS] for operation in OPERATIONS)
    figures = {f"{name} put": measure_load(puts, pids, duration)}
    for request in gets:  # A get of an absent key may succeed too, and would be cheaper.
        reply = request.send()
        if VALUE not in reply and b64encode(VALUE) not in reply:
            raise h2load.LoadFailed(f"{TITLES[name]}: a get has not returned the value of the puts: {reply!r}")
    return figures | {f"{name} get": measure_load(gets, pids, duration)}


def measure_load(requests: Sequence[Request], pids: Sequence[int], duration: float) -> dict[str, float]:
    """Run one load, and repeat it if its replies cannot be checked."""
    for _ in range(MAX_REPETITIONS):
        with suppress(h2load.ReplySizeChanged):
            return h2load.measure(requests, pids, duration)
    return h2load.measure(requests, pids, duration)


def measure_redis_proxy(port: int, pids: Sequence[int], duration: float) -> Round:
    """Run the puts and then the gets of the Redis proxy."""
    value = VALUE.decode()
    puts = redis_load.measure(port, ["SET", redis_load.KEY, value], CONNECTIONS, pids, duration)
    if redis_load.values(port, CONNECTIONS) != [value] * CONNECTIONS:
        raise h2load.LoadFailed(f"{TITLES['redis']}: a get has not returned the value of the puts")
    gets = redis_load.measure(port, ["GET", redis_load.KEY], CONNECTIONS, pids, duration)
    return {"redis put": puts, "redis get": gets}


def measure_etcd(duration: float) -> Round:
    with Etcd() as etcd:
        leader = EtcdClient.of_leader(etcd.addresses, None).address
        figures = measure("etcd grpc", partial(etcd_grpc, leader), etcd.pids, duration)
        return figures | measure("etcd json", partial(etcd_json, leader), etcd.pids, duration)


def measure_shardkv(duration: float, parts: Sequence[str]) -> Round:
    figures: Round = {}
    first_port = free_port_base(2)
    ports = {"http": first_port, "redis": first_port + 1}
    options = {f"{part}_port": port for part, port in ports.items() if part in parts}
    with LiveCluster(groups=1, shards=1, **options) as live:
        pids = server_pids(live)
        if "grpc" in parts:
            figures |= measure("grpc", partial(our_grpc, live.leader(1).address), pids, duration)
        if "http" in parts:
            figures |= measure("http", partial(our_http, f"{HOST}:{ports['http']}"), pids, duration)
        if "redis" in parts:
            figures |= measure_redis_proxy(ports["redis"], pids, duration)
    return figures


def run_round(duration: float, parts: Sequence[str] = PARTS) -> Round:
    return measure_etcd(duration) | measure_shardkv(duration, parts)


def table(rounds: Sequence[Round]) -> list[str]:
    """Format the medians and their ratios."""

    def figures_of(load: str, figure: str) -> list[float]:
        return [figures[load][figure] for figures in rounds]

    def ratios(load: str, baseline: str) -> str:
        return format_ratio(figures_of(load, "ops_per_s"), figures_of(baseline, "ops_per_s"))

    names = [name for name in TITLES if f"{name} put" in rounds[0]]
    baselines = [name for name in BASELINES if name in names]
    figure_titles = {"ops_per_s": "ops/s", "p50_ms": "p50, ms", "server_cpu_us": "servers' CPU, µs"}
    title = f"{CONNECTIONS} connections of a native client"
    lines = [(title, *figure_titles.values(), *(BASELINES[name] for name in baselines))]
    for operation in OPERATIONS:
        for name in names:
            load = f"{name} {operation}"
            cells = [format_number(median(figures_of(load, figure))) for figure in figure_titles]
            for baseline in baselines:
                is_compared = name in PARTS and name != baseline
                cells.append(ratios(load, f"{baseline} {operation}") if is_compared else "")
            lines.append((f"{TITLES[name]}, {operation}s", *cells))
    return markdown(lines)


def missing_packages(parts: Sequence[str] = PARTS) -> list[str]:
    """The Debian packages of the required programs that are not installed."""
    packages = {"etcd": "etcd-server", h2load.PROGRAM: h2load.PACKAGE}
    if "redis" in parts:
        packages[redis_load.PROGRAM] = redis_load.PACKAGE
    return [package for program, package in packages.items() if shutil.which(program) is None]


def main() -> None:
    parser = Command(__doc__)
    parser.add_argument("--rounds", type=positive, default=3)
    parser.add_argument("--seconds", type=seconds, default=2.0, help="the duration of each load")
    parser.add_argument("--parts", type=some_of(PARTS), default=PARTS, help=f"some of {','.join(PARTS)}")
    options = parser.parse()
    if missing := " ".join(missing_packages(options.parts)):
        parser.exit(1, f"{parser.prog}: a program is not installed. On Debian: apt-get install {missing}\n")
    print("\n".join(table([run_round(options.seconds, options.parts) for _ in range(options.rounds)])))


if __name__ == "__main__":
    main()
