"""`load` beside plain batches, and `dump` beside a plain scan: `python -m bench.load_dump`.

The plain calls are those of an async clerk that has the data in memory, and keeps four batches in flight. Keys
are random and have 16 bytes, and values have 100. Each load gets a new cluster with two groups of three
replicas. The times of the commands include their start.

The order of the cases alternates between rounds, and ratios are taken within a round. With `--revision`, the
commands run that revision's code. The servers and the plain calls always run the working tree's.
"""

from __future__ import annotations

import asyncio
import json
import statistics
import tempfile
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from random import Random
from typing import NamedTuple

from bench.backups import Cost, measure
from bench.command import Command, positive, revision, some_of
from bench.cpu import cpu_seconds
from bench.live import LiveCluster
from bench.pairs import SHARDKV, code_of, run
from shardkv import AsyncShardClerk

BATCH_KEYS = 2000
BATCHES_IN_FLIGHT = 4

Pairs = list[tuple[str, str]]


class Form(NamedTuple):
    """One kind of file to load."""

    header: str
    line_of: Callable[[str, str], str]
    options: tuple[str, ...] = ()


def row_of(key: str, value: str) -> dict[str, str]:
    """A row of a table, which has 100 bytes as compact JSON."""
    return {"id": key, "name": value[:15], "email": value[15:35], "city": value[35:44]}


ROW_KEY = ("--row-key", "id")
FORMS = {
    "jsonl": Form("", lambda key, value: json.dumps({"key": key, "value": value})),
    "csv": Form("key,value\n", lambda key, value: f"{key},{value}"),
    "jsonl-rows": Form("", lambda key, value: json.dumps(row_of(key, value)), ROW_KEY),
    "csv-rows": Form("id,name,email,city\n", lambda key, value: ",".join(row_of(key, value).values()), ROW_KEY),
}


def random_pairs(count: int) -> Pairs:
    """The first letter of a key chooses one of the two groups."""
    rng = Random(1)
    return [(f"{rng.choice('Az')}{rng.getrandbits(60):015x}", rng.randbytes(50).hex()) for _ in range(count)]


def write_file(path: Path, form: Form, pairs: Pairs) -> None:
    with path.open("w") as file:
        file.write(form.header)
        file.writelines(form.line_of(key, value) + "\n" for key, value in pairs)


async def write_batches(pairs: Pairs, clerk: AsyncShardClerk) -> None:
    starts = iter(range(0, len(pairs), BATCH_KEYS))

    async def write() -> None:
        for start in starts:
            async with clerk.batch() as batch:
                for key, value in pairs[start : start + BATCH_KEYS]:
                    batch.put(key, value)

    await asyncio.gather(*(write() for _ in range(BATCHES_IN_FLIGHT)))


async def scan(clerk: AsyncShardClerk) -> None:
    async for _ in clerk.scan():
        pass


async def measure_calls(cluster: LiveCluster, work: Callable[[AsyncShardClerk], Awaitable[None]]) -> Cost:
    replicas = [process.pid for process in cluster.cluster().processes if process.role == "group"]
    async with AsyncShardClerk(cluster.controllers) as clerk:
        replicas_before = sum(map(cpu_seconds, replicas))
        clerk_before = time.process_time()
        began = time.perf_counter()
        await work(clerk)
        return Cost(
            time.perf_counter() - began,
            time.process_time() - clerk_before,
            sum(map(cpu_seconds, replicas)) - replicas_before,
        )


def run_case(case: str, code: Path, folder: Path, pairs: Pairs) -> dict[str, Cost]:
    """Fill a new cluster by batches or from a file. After the batches, also measure the scan and the dumps."""
    with LiveCluster(shards=2, controllers=1) as cluster:
        if case in FORMS:
            return {f"load {case}": measure(code, cluster, "load", str(folder / case), *FORMS[case].options)}
        costs = {"batches": asyncio.run(measure_calls(cluster, partial(write_batches, pairs)))}
        asyncio.run(measure_calls(cluster, scan))  # The first reader would pay for the aftermath of the load.
        costs["dump jsonl"] = measure(code, cluster, "dump", str(folder / "dump.jsonl"))
        costs["scan"] = asyncio.run(measure_calls(cluster, scan))
        costs["dump csv"] = measure(code, cluster, "dump", str(folder / "dump.csv"))
        return costs


def show(results: dict[str, list[Cost]], keys: int) -> None:
    """Print the medians of the rounds, and each round's ratio to the plain calls."""
    for name, costs in results.items():
        seconds = statistics.median(cost.seconds for cost in costs)
        client = statistics.median(cost.command_cpu_seconds for cost in costs) / keys * 1e6
        replicas = statistics.median(cost.replicas_cpu_seconds for cost in costs) / keys * 1e6
        line = f"{name:<16}{seconds:6.1f} s; CPU µs/key: client {client:5.1f}, replicas {replicas:5.1f}"
        plain = {"load": "batches", "dump": "scan"}.get(name.split()[0])
        if plain is not None:
            ratios = [own.seconds / other.seconds for own, other in zip(costs, results[plain], strict=True)]
            line += f"; time/{plain}: " + " ".join(f"{ratio:.2f}" for ratio in ratios)
        print(line, flush=True)


def main() -> None:
    command = Command(__doc__)
    command.add_argument("--keys", type=positive, default=1_000_000)
    command.add_argument("--forms", type=some_of(FORMS), default=tuple(FORMS), help="the files to load")
    command.add_argument("--rounds", type=positive, default=1)
    command.add_argument("--revision", type=revision, help="run the commands of this revision")
    options = command.parse()
    pairs = random_pairs(options.keys)
    cases = ["batches", *options.forms]
    results = defaultdict[str, list[Cost]](list)
    with code_of(options.revision) as code, tempfile.TemporaryDirectory(prefix="shardkv-load-") as folder:
        run(code, *SHARDKV, "load", "--help")  # This compiles the code.
        for name in options.forms:
            write_file(Path(folder, name), FORMS[name], pairs)
        for _ in range(options.rounds):
            for case in cases:
                for name, cost in run_case(case, code, Path(folder), pairs).items():
                    results[name].append(cost)
            cases.reverse()
    show(results, options.keys)


if __name__ == "__main__":
    main()
