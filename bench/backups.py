"""The rates and the CPU of a full backup, an unchanged one and a restore: `python -m bench.backups`.

The cluster has one group of three replicas, and the store is a local directory. The values are text that
compresses to 40 %. Sizes count keys and values. The start of a command does not grow with the data, so it is
measured with `backup list`, and subtracted.

With `--before REVISION`, each round also runs that revision's commands, in alternating order, and ratios are
taken within a round. The servers always run the working tree's code.
"""

from __future__ import annotations

import resource
import statistics
import string
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from random import Random

from bench.command import ROOT, Command, positive, revision, some_of
from bench.cpu import cpu_seconds
from bench.live import LiveCluster
from bench.pairs import SHARDKV, code_of, environment

MEGABYTES = {"50": 40, "1000": 300}  # The default amount of data for each size of values.
KEY_FORMAT = b"user/%011d"
BATCH_KEYS = 2000


@dataclass(frozen=True, slots=True)
class Cost:
    """What one command took."""

    seconds: float
    command_cpu_seconds: float
    replicas_cpu_seconds: float

    def without(self, start: Cost) -> Cost:
        command_cpu_seconds = self.command_cpu_seconds - start.command_cpu_seconds
        return Cost(self.seconds - start.seconds, command_cpu_seconds, self.replicas_cpu_seconds)


Round = dict[str, Cost]  # The cost of each operation.


def new_cluster() -> LiveCluster:
    return LiveCluster(groups=1, shards=1, controllers=1)


def sample_text(rng: Random) -> bytes:
    """Several megabytes of random words, whose frequencies follow Zipf's law, as in a natural language."""
    ranks = range(1, 5000)
    words = ["".join(rng.choices(string.ascii_lowercase, k=rng.randint(2, 9))) for _ in ranks]
    return " ".join(rng.choices(words, [1 / rank for rank in ranks], k=1_000_000)).encode()


def fill(cluster: LiveCluster, value_bytes: int, megabytes: int) -> None:
    rng = Random(1)
    text = sample_text(rng)
    keys = megabytes * 1_000_000 // (len(KEY_FORMAT % 0) + value_bytes)
    with cluster.clerk() as clerk:
        for first in range(0, keys, BATCH_KEYS):
            with clerk.batch() as batch:
                for number in range(first, min(first + BATCH_KEYS, keys)):
                    start = rng.randrange(len(text) - value_bytes)
                    batch.put(KEY_FORMAT % number, text[start : start + value_bytes])


def children_cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def measure(code: Path, cluster: LiveCluster, *arguments: str) -> Cost:
    """Run a `shardkv` command with the code in `code`. Raises CalledProcessError."""
    replicas = [process.pid for process in cluster.cluster().processes if process.role == "group"]
    replicas_before = sum(map(cpu_seconds, replicas))
    command_before = children_cpu_seconds()
    began = time.perf_counter()
    subprocess.run(
        [sys.executable, *SHARDKV, *arguments, "-o", "json"],
        cwd=code,
        env=environment(code) | cluster.environment,
        stdout=subprocess.DEVNULL,
        check=True,
    )
    return Cost(
        time.perf_counter() - began,
        children_cpu_seconds() - command_before,
        sum(map(cpu_seconds, replicas)) - replicas_before,
    )


def run_round(code: Path, source: LiveCluster) -> Round:
    with tempfile.TemporaryDirectory(prefix="shardkv-backups-") as store:
        measure(code, source, "backup", "list", store)  # This compiles the code.
        start = measure(code, source, "backup", "list", store)
        costs: Round = {}
        for operation in "full backup", "unchanged backup":
            costs[operation] = measure(code, source, "backup", "create", store)
        with new_cluster() as target:
            costs["restore"] = measure(code, target, "restore", store)
    return {operation: cost.without(start) for operation, cost in costs.items()}


def show(rounds: list[Round], rounds_before: list[Round], megabytes: int) -> None:
    """Print the medians of the rounds, and the ratio of each pair of rounds."""
    gigabytes = megabytes / 1000
    for operation in rounds[0]:
        costs = [each[operation] for each in rounds]
        rate = megabytes / statistics.median(cost.seconds for cost in costs)
        command = statistics.median(cost.command_cpu_seconds for cost in costs) / gigabytes
        replicas = statistics.median(cost.replicas_cpu_seconds for cost in costs) / gigabytes
        line = f"  {operation:<17}{rate:6.1f} MB/s; CPU s/GB: command {command:5.1f}, replicas {replicas:5.1f}"
        if rounds_before:
            pairs = zip(costs, rounds_before, strict=True)
            ratios = [now.command_cpu_seconds / before[operation].command_cpu_seconds for now, before in pairs]
            line += "; command's CPU after/before: " + " ".join(f"{ratio:.2f}" for ratio in ratios)
        print(line, flush=True)


def main() -> None:
    command = Command(__doc__)
    command.add_argument("--values", type=some_of(MEGABYTES), default=tuple(MEGABYTES), help="sizes in bytes")
    command.add_argument("--megabytes", type=positive, help="the amount of data")
    command.add_argument("--rounds", type=positive, default=1)
    command.add_argument("--before", type=revision, metavar="REVISION", help="compare with this revision")
    options = command.parse()
    for value_bytes in options.values:
        megabytes = options.megabytes or MEGABYTES[value_bytes]
        print(f"{megabytes} MB with values of {value_bytes} bytes", flush=True)
        rounds: list[Round] = []
        rounds_before: list[Round] = []
        with ExitStack() as stack:
            sides = [(ROOT, rounds)]
            if options.before:
                sides.append((stack.enter_context(code_of(options.before)), rounds_before))
            source = stack.enter_context(new_cluster())
            fill(source, int(value_bytes), megabytes)
            for _ in range(options.rounds):
                for code, results in sides:
                    results.append(run_round(code, source))
                sides.reverse()
        show(rounds, rounds_before, megabytes)


if __name__ == "__main__":
    main()
