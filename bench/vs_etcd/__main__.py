"""`make bench-vs-etcd`: benchmarks etcd, ZooKeeper, NATS JetStream KV, Redis and shardkv in turn, on one
machine.

Each store has three nodes, which share their cores with the store's usual client. A round starts every store,
puts all keys once, and then runs the workloads. A store that is not installed is skipped with a note. Three
rounds of all stores take eight minutes. With `--results FILE`, the rounds that earlier runs wrote to that file
are included.

Three more tables compare shardkv with etcd: under load from many Python processes (`python_clients.py`), under
a light load (`light_load.py`), and over gRPC, HTTP and the Redis proxy (`native_clients.py`).
"""

import json
import shutil
import sys
import tempfile
from argparse import ArgumentTypeError
from collections.abc import Sequence
from pathlib import Path

from bench.command import Command, absolute_path, positive, seconds
from bench.live import KEEP_KEYS, LiveCluster
from bench.vs_etcd import light_load, native_clients, python_clients, table
from bench.vs_etcd.cluster import GO, Cluster
from bench.vs_etcd.stores import OTHERS, Etcd
from shardkv.wire.util.text import plural

KEYS, VALUE_BYTES, LOADERS = 20_000, 256, 64
WARM_UP_SECONDS = 0.5
# Each workload is an operation and a number of concurrent callers.
WORKLOADS = (("put", 1000), ("put", 64), ("put", 1), ("get", 1000))
Figures = dict[str, dict[str, float]]


def run_other_store(store: type[Cluster], client: Path, seconds: float) -> Figures:
    """Run one round of another store, and return the figures of each workload."""
    keys = {"keys": KEYS, "value_size": VALUE_BYTES}
    loads = (*WORKLOADS, ("stale", 1000)) if store.name == "etcd" else WORKLOADS
    with store(client) as cluster:
        cluster.load("load", LOADERS, **keys)
        return {
            f"{kind} {callers}": cluster.load(kind, callers, seconds=seconds, warm_up=WARM_UP_SECONDS, **keys)
            for kind, callers in loads
        }


def run_shardkv(seconds: float, groups: int) -> Figures:
    """Run one round of shardkv. The callers share one clerk in one process."""
    common = ("bench", *KEEP_KEYS, "--keys", str(KEYS), "--value-size", str(VALUE_BYTES))
    measured = ("--no-load", "--seconds", str(seconds), "--warm-up", str(WARM_UP_SECONDS))
    loads: dict[str, tuple[str, ...]]
    loads = {
        f"{kind} {callers}": ("--workload", kind, "--clients", str(callers)) for kind, callers in WORKLOADS
    }
    loads["any 1000"] = (*loads["get 1000"], "--consistency", "any")
    loads["threads 64"] = (*loads["put 64"], "--blocking")
    with LiveCluster(groups=groups, shards=groups) as live:  # `shardkv up` also creates one shard per group.
        live.json(*common, "--load", "--ops", "1")
        return {name: live.json(*common, *load, *measured) for name, load in loads.items()}


def store_of(name: str) -> type[Cluster]:
    """The store whose name begins with `name`."""
    for store in OTHERS:
        if name and store.name.lower().startswith(name.lower()):
            return store
    known = ", ".join(store.name.split()[0].lower() for store in OTHERS)
    raise ArgumentTypeError(f"there is no {name!r}: choose from {known}")


def installed(stores: Sequence[type[Cluster]]) -> list[type[Cluster]]:
    """The stores that can run on this machine. For each other one, print what is missing."""
    found = []
    for store in stores:
        if missing := ", ".join(store.missing()):
            packages = " ".join((GO, *store.packages))
            print(
                f"without {store.name}: {missing} missing. On Debian: apt-get install {packages}",
                file=sys.stderr,
            )
        else:
            found.append(store)
    return found


def compare_native_clients(rounds: int, seconds: float) -> None:
    """Print the table of the native clients, or what is missing for it."""
    if missing := " ".join(native_clients.missing_packages()):
        print(f"without the native client's table. On Debian: apt-get install {missing}", file=sys.stderr)
        return
    figures = [native_clients.run_round(seconds) for _ in range(rounds)]
    print("\n" + "\n".join(native_clients.table(figures)))


def main() -> None:
    parser = Command(__doc__)
    parser.add_argument("--rounds", type=positive, default=3)
    parser.add_argument("--seconds", type=seconds, default=2.0, help="duration of each workload")
    parser.add_argument(
        "--groups", type=positive, default=1, help="number of shardkv groups; the other stores have one"
    )
    parser.add_argument(
        "--stores",
        nargs="*",
        type=store_of,
        default=OTHERS,
        metavar="NAME",
        help="the other stores to run (default: all)",
    )
    parser.add_argument(
        "--results", type=absolute_path, help="append the rounds to this file, and show all rounds in it"
    )
    parser.add_argument(
        "--missing", action="store_true", help="only print the Debian packages that are missing"
    )
    options = parser.parse()
    if options.missing:
        packages = [package for store in OTHERS if store.missing() for package in (GO, *store.packages)]
        print(*dict.fromkeys(packages + native_clients.missing_packages()))
        return
    stores = installed(options.stores)
    if Etcd in stores:
        print(f"comparing with etcd {Etcd.version()}", file=sys.stderr)
    rounds: list[table.Round] = []
    if options.results is not None and options.results.exists():
        rounds = json.loads(options.results.read_text())
    scratch = Path(tempfile.mkdtemp(prefix="vs-etcd-"))
    try:
        clients = {store: store.build_client(scratch) for store in stores}
        for index in range(options.rounds):
            figures: table.Round = {}
            for store, client in clients.items():
                print(f"round {index + 1} of {options.rounds}: {store.name}", file=sys.stderr, flush=True)
                figures[store.name] = run_other_store(store, client, options.seconds)
            print(f"round {index + 1} of {options.rounds}: {table.SHARDKV}", file=sys.stderr, flush=True)
            figures[table.SHARDKV] = run_shardkv(options.seconds, options.groups)
            rounds.append(figures)
            if options.results is not None:
                options.results.write_text(json.dumps(rounds, indent=1))
    finally:
        shutil.rmtree(scratch)
    print(f"{plural(len(rounds), 'round')}, {KEYS:,} keys, values of {VALUE_BYTES} B, medians (min – max)\n")
    print("\n".join(table.stores_table(rounds)))
    if against_etcd := table.goals_table(rounds):
        print("\n" + "\n".join(against_etcd))
    if Etcd in stores:
        python_rounds = [python_clients.run_round(options.seconds) for _ in range(options.rounds)]
        print("\n" + "\n".join(python_clients.table(python_rounds)))
        light_rounds = light_load.compare(options.rounds, options.seconds)
        print("\n" + "\n".join(light_load.table(light_rounds)))
    if Etcd in options.stores:
        compare_native_clients(options.rounds, options.seconds)


if __name__ == "__main__":
    main()
