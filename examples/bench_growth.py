"""Pre-splits a prefix, benchmarks it, adds a group, benchmarks it again, and compares both runs.

Run it in the directory of a local cluster. It needs the extra `plot`:

    shardkv up --detach --groups 1 --replicas 1 --auto off
    export SHARDKV_CONTROLLERS=127.0.0.1:7400
    python examples/bench_growth.py

Arguments replace the default options of `shardkv bench`. The figures and charts go into `bench-growth/`.
You can run it again: the boundaries then exist already, and the cluster gains one more group.
A new group raises the throughput only if each replica and the benchmark have a core of their own.
"""

import subprocess
import sys
from pathlib import Path

from shardkv import ShardAdmin

PREFIX, PREFIX_END = "growth/", "growth0"  # "0" follows "/".
# The benchmark continues the prefix with printable characters, which these keys divide into twelve pieces.
PIECES = [PREFIX, *(PREFIX + character for character in "(08@HPX`hpx")]
DEFAULT_OPTIONS = ["--clients", "500", "--seconds", "10"]
RESULTS = Path("bench-growth")
SHARDKV = [sys.executable, "-m", "shardkv"]


def benchmark(name: str, options: list[str]) -> Path:
    """Run the benchmark below the prefix, and return the file with its figures."""
    figures, chart = RESULTS / f"{name}.json", RESULTS / f"{name}.png"
    command = [*SHARDKV, "bench", "--prefix", PREFIX, *options]
    with figures.open("w") as file:
        subprocess.run([*command, "--plot", chart, "--output", "json"], stdout=file, check=True)
    return figures


def add_group(admin: ShardAdmin) -> None:
    """Start one more group, with as many replicas as the newest one."""
    groups = admin.query().groups
    newest = max(groups)
    size = ["--groups", str(newest + 1), "--replicas", str(len(groups[newest]))]
    subprocess.run([*SHARDKV, "up", "--detach", *size], stdout=subprocess.DEVNULL, check=True)


def main(options: list[str]) -> None:
    RESULTS.mkdir(exist_ok=True)
    with ShardAdmin.from_env() as admin:
        admin.split(PREFIX_END, wait=True)  # The last piece ends here, so `scatter` moves no other keys.
        admin.scatter(PIECES, wait=True)
        before = benchmark("before", options)
        add_group(admin)
        admin.scatter(PIECES, wait=True)  # A join evens out all shards, and not those of one prefix.
        after = benchmark("after", options)
    comparison = ["bench", "--compare", before, after, "--plot", RESULTS / "comparison.png"]
    subprocess.run([*SHARDKV, *comparison], check=True)


if __name__ == "__main__":
    main(sys.argv[1:] or DEFAULT_OPTIONS)
