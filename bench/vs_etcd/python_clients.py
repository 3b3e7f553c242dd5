"""Compares shardkv with etcd under load from 32 Python processes with one caller each.

Each round starts both stores with three replicas, once without TLS and once with it. With TLS, shardkv also
has access control, and its clients log in. gRPC clients of both stores call the leader.
"""

import os
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from unittest import mock

from bench.command import Command, positive, seconds, some_of
from bench.live import LiveCluster
from bench.vs_etcd.processes import Target, Workers
from bench.vs_etcd.stores import Etcd
from bench.vs_etcd.table import format_number, format_ratio, markdown
from shardkv import Login, Tls
from shardkv.wire.security.auth import NodeName
from shardkv_ops.process.certificates import Authority

# A round maps the name of a load, such as "clerk put", to its figures.
Round = dict[str, dict[str, float]]
PARTS = ("clerk", "grpc", "tls")


@dataclass(frozen=True)
class Row:
    """A load of shardkv, the load of etcd that it is compared with, and the figure that is compared."""

    title: str
    ours: str
    etcd: str
    target: str = ""
    figure: str = "ops_per_s"


ROWS = (
    Row("`ShardClerk`, puts/s", "clerk put", "etcd put", "≥ 4"),
    Row("`ShardClerk`, gets/s", "clerk get", "etcd get", "≥ 6"),
    Row("`ShardClerk` with TLS and access control, puts/s", "tls clerk put", "tls etcd put", "≥ 3"),
    Row("`ShardClerk` with TLS and access control, gets/s", "tls clerk get", "tls etcd get", "≥ 3"),
    Row("`ShardClerk`, a single caller's put, p50 in ms", "clerk lone", "etcd lone", "≤ 0.9", "p50_ms"),
    Row("gRPC, puts/s", "grpc put", "etcd put", "≥ 0.5"),
    Row("gRPC, gets/s", "grpc get", "etcd get", "≥ 0.5"),
    Row("gRPC in batches of 100, puts/s", "grpc put batch", "etcd put", "≥ 5"),
    Row("gRPC in batches of 100, gets/s", "grpc get batch", "etcd get", "≥ 5"),
)


def measure(target: Target, pids: Sequence[int], duration: float) -> Round:
    """Run all loads that the target's client has."""
    name = f"tls {target.client}" if target.tls else target.client
    with Workers(target, pids) as workers:
        figures = {f"{name} {call}": workers.measure(call, duration) for call in ("put", "get")}
        if target.client == "grpc":
            figures |= {
                f"{name} {call}": workers.measure(call, duration) for call in ("put batch", "get batch")
            }
        elif target.tls is None:
            figures[f"{name} lone"] = workers.measure("put", duration, processes=1)
    return figures


def measure_etcd(duration: float, tls: Tls | None = None) -> Round:
    with Etcd(tls=tls) as etcd:
        return measure(Target("etcd", etcd.addresses, tls), etcd.pids, duration)


def measure_shardkv(duration: float, parts: Sequence[str]) -> Round:
    figures: Round = {}
    with LiveCluster(groups=1, shards=1) as live:
        if "clerk" in parts:
            figures |= measure(Target("clerk", live.controllers), server_pids(live), duration)
        if "grpc" in parts:
            figures |= measure(Target("grpc", [live.leader(1).address]), server_pids(live), duration)
    return figures


def measure_with_tls(duration: float) -> Round:
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        authority = Authority(directory)
        authority.for_process(NodeName("shardkv", None, None), ["127.0.0.1"], directory / "node")
        authority.for_user("bench", directory / "bench")
        node, user = (
            Tls(directory / f"{each}.pem", directory / f"{each}.key", authority.certificate)
            for each in ("node", "bench")
        )
        variables = {f"SHARDKV_TLS_{kind.upper()}": path for kind, path in node.files().items()}
        figures = measure_etcd(duration, node)
        with mock.patch.dict(os.environ, variables), LiveCluster(groups=1, shards=1) as live:
            live.run("admin", "user", "add", "root", "--role", "admin")
            token = live.run("admin", "user", "add", "bench", "--role", "read-write", "--prefix", "bench/")
            live.run("admin", "access", "enable")
            target = Target("clerk", live.controllers, user, Login("bench", token.strip()))
            return figures | measure(target, server_pids(live), duration)


def server_pids(live: LiveCluster) -> list[int]:
    return [process.pid for process in live.cluster().processes]


def run_round(duration: float, parts: Sequence[str] = PARTS) -> Round:
    figures = measure_with_tls(duration) if "tls" in parts else {}
    if {"clerk", "grpc"} & set(parts):
        figures |= measure_etcd(duration) | measure_shardkv(duration, parts)
    return figures


def table(rounds: Sequence[Round]) -> list[str]:
    """Format the medians and their ratios."""

    def cpu(load: str) -> str:
        sides = ("server_cpu_us", "client_cpu_us")
        return " + ".join(format_number(median(figures[load][side] for figures in rounds)) for side in sides)

    cpu_titles = ("etcd's CPU, µs (servers + client)", "shardkv's CPU, µs")
    lines = [("32 processes", "etcd", "shardkv", "times etcd", "target", *cpu_titles)]
    for row in ROWS:
        if row.ours in rounds[0]:
            ours, etcd = ([figures[load][row.figure] for figures in rounds] for load in (row.ours, row.etcd))
            ratios = format_ratio(ours, etcd)
            medians = (format_number(median(etcd)), format_number(median(ours)))
            lines.append((row.title, *medians, ratios, row.target, cpu(row.etcd), cpu(row.ours)))
    return markdown(lines)


def main() -> None:
    parser = Command(__doc__)
    parser.add_argument("--rounds", type=positive, default=3)
    parser.add_argument("--seconds", type=seconds, default=2.0, help="the duration of each load")
    parser.add_argument("--parts", type=some_of(PARTS), default=PARTS, help=f"some of {','.join(PARTS)}")
    options = parser.parse()
    if "etcd" in Etcd.missing():
        parser.exit(1, f"{parser.prog}: etcd is not installed. On Debian: apt-get install etcd-server\n")
    print("\n".join(table([run_round(options.seconds, options.parts) for _ in range(options.rounds)])))


if __name__ == "__main__":
    main()
