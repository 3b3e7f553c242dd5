"""An interleaved A/B benchmark of two revisions: `python -m bench.pairs BEFORE [AFTER] [--rounds N]`.

BEFORE and AFTER are Git revisions; AFTER defaults to the working tree. Each runs a group of three replicas with
the same shards. Rates and times drift with the machine, by a fifth and more from one minute to the next. So
both clusters and both clerks stay up, and a round takes a fraction of a second. Each round runs a load on both,
in alternating order, and ratios are taken within a round. The servers' CPU per operation drifts least. Other
work on the machine only ever adds to it, so its 20th percentile over the rounds is the most reliable figure.
`--guard PERCENT` fails if that has grown by more for any load.
"""

import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bench.command import WORKING_TREE, Command, positive, revision, some_of

ROOT = Path(__file__).resolve().parent.parent
SHARDKV = ["-m", "shardkv"]
LOAD = [str(ROOT / "bench" / "pair_load.py")]
SHARDS = 8
COMMAND_SECONDS = 300.0


@dataclass(frozen=True, slots=True)
class Load:
    workload: str
    callers: int
    operations: int

    @property
    def name(self) -> str:
        return f"{self.workload}-{self.callers}"


LOADS = (  # Each load is run as one block per round.
    Load("put", 1, 150),
    Load("put", 64, 4_000),
    Load("put", 1_000, 15_000),
    Load("get", 1, 300),
    Load("get", 64, 8_000),
    Load("get", 1_000, 25_000),
)


@dataclass(frozen=True, slots=True)
class Figures:
    """The results of one load on one revision."""

    per_second: float
    p50_ms: float
    server_cpu_us: float  # Per operation, of all replicas together.
    clerk_cpu_us: float  # Per operation, including the load generator.


Rounds = list[tuple[Figures, Figures]]  # Each pair is (before, after).


@contextmanager
def code_of(revision: str | None) -> Iterator[Path]:
    """A directory with the code of `revision`, or the working tree if it is None."""
    if revision is None:
        yield ROOT
        return
    with tempfile.TemporaryDirectory(prefix="shardkv-pairs-") as directory:
        archive = subprocess.run(
            ["git", "archive", revision], cwd=ROOT, stdout=subprocess.PIPE, check=True, timeout=60
        ).stdout
        subprocess.run(["tar", "-x"], cwd=directory, input=archive, check=True, timeout=60)
        # The benchmarks import these packages, whose folders the last release has in `shardkv`. Delete in 0.20.
        for part in (Path(directory, "shardkv_ops"), Path(directory, "shardkv_addons")):
            if not part.exists():
                part.symlink_to("shardkv")
        yield Path(directory)


@contextmanager
def code_with_benchmarks(revision: str) -> Iterator[Path]:
    """Like `code_of`, but with the working tree's benchmarks, so that every revision gets the same load."""
    with code_of(None if revision == WORKING_TREE else revision) as code:
        if code != ROOT:
            shutil.copytree(ROOT / "bench", code / "bench", dirs_exist_ok=True)
        yield code


def environment(code: Path) -> dict[str, str]:
    """The environment for a revision. It enables the bytecode cache, or each process would compile all of the
    code.
    """
    path = os.pathsep.join(filter(None, (str(code), os.environ.get("PYTHONPATH"))))
    return os.environ | {"PYTHONPATH": path, "PYTHONDONTWRITEBYTECODE": ""}


def run(code: Path, *arguments: str) -> str:
    """Run `python ARGUMENTS` with the code in `code`. Raises CalledProcessError."""
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=code,
        env=environment(code),
        stdout=subprocess.PIPE,
        text=True,
        check=True,
        timeout=COMMAND_SECONDS,
    )
    return done.stdout


@contextmanager
def cluster_of(
    code: Path, *more_options: str, groups: int = 1, shards: int = SHARDS
) -> Iterator[dict[str, Any]]:
    """A fresh cluster with groups of three, which runs the code in `code`. Yields its cluster.json."""
    with tempfile.TemporaryDirectory(prefix="shardkv-pairs-") as directory:
        data = Path(directory) / "data"
        options = [f"--groups={groups}", f"--shards={shards}", "--replicas=3", "--controllers=1", "--port=0"]
        if "--auto" in run(code, *SHARDKV, "up", "--help"):  # Release 0.1 has no automatic balancing.
            options += ["--auto", "off"]
        try:
            run(code, *SHARDKV, "up", "--data", str(data), "--detach", *options, *more_options)
            yield json.loads((data / "cluster.json").read_text())
        finally:
            run(code, *SHARDKV, "down", "--data", str(data))


@contextmanager
def side_of(code: Path, retained: str | None = None) -> Iterator[subprocess.Popen[str]]:
    """A fresh cluster, and the process that loads it (`pair_load.py`)."""
    with cluster_of(code) as manifest:
        replicas = [each["pid"] for each in manifest["processes"] if each["role"] == "group"]
        if retained is not None:
            controllers = ",".join(manifest["controllers"])
            run(code, *SHARDKV, "admin", "retain", "--for=24h", "--controllers", controllers, retained)
        load = subprocess.Popen(
            [sys.executable, *LOAD, json.dumps([manifest["controllers"], replicas])],
            cwd=code,
            env=environment(code),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        try:
            yield load
        finally:
            load.kill()
            load.communicate()


def measure(side: subprocess.Popen[str], load: Load) -> Figures:
    """Run one block. Raises ValueError if the load process has failed; its error is on standard error."""
    assert side.stdin is not None and side.stdout is not None
    side.stdin.write(json.dumps([load.workload, load.callers, load.operations]) + "\n")
    side.stdin.flush()
    return Figures(*json.loads(side.stdout.readline()))


def percentile_20(values: Sequence[float]) -> float:
    """The 20th percentile."""
    return sorted(values)[len(values) // 5]


def show(pairs: dict[Load, Rounds]) -> float:
    """Print the figures and their ratios. Returns the largest growth of server CPU among the loads, in
    percent.
    """
    worst = float("-inf")
    print(
        "medians of ops/s, of their ratios within a round, and of p50; CPU in µs for an operation: of the "
        "fastest fifth, and the median of the ratios"
    )
    print(
        f"{'load':>14} {'ops/s':>17} {'ratio':>6} {'p50 ms':>13} {'clerk':>14} {'servers':>17} {'ratio':>6} "
        f"{'median':>7}"
    )
    for load, rounds in pairs.items():

        def both(name: str, of: Callable[[list[float]], float], rounds: Rounds = rounds) -> tuple[float, float]:
            return of([getattr(one, name) for one, _ in rounds]), of([getattr(two, name) for _, two in rounds])

        rate, p50 = both("per_second", statistics.median), both("p50_ms", statistics.median)
        clerk, servers = both("clerk_cpu_us", percentile_20), both("server_cpu_us", percentile_20)
        ratio = servers[1] / servers[0]
        median_ratio = statistics.median(two.server_cpu_us / one.server_cpu_us for one, two in rounds)
        rate_ratio = statistics.median(two.per_second / one.per_second for one, two in rounds)
        worst = max(worst, (ratio - 1) * 100)
        print(
            f"{load.name:>14} {rate[0]:>7,.0f} → {rate[1]:>7,.0f} {rate_ratio:>6.3f} {p50[0]:>5.2f} → "
            f"{p50[1]:>5.2f} {clerk[0]:>5.1f} → {clerk[1]:>6.1f} {servers[0]:>7.1f} → {servers[1]:>7.1f} "
            f"{ratio:>6.3f} {median_ratio:>7.3f}",
            flush=True,
        )
    return worst


def main() -> None:
    parser, names = Command(__doc__), [each.name for each in LOADS]
    parser.add_argument("before", type=revision, help="a revision")
    parser.add_argument("after", nargs="?", type=revision, help="a revision; by default the working tree")
    parser.add_argument("--rounds", type=positive, default=30)
    parser.add_argument(
        "--loads",
        type=some_of(names),
        default=names,
        help=f"with commas between them; by default all: {','.join(names)}",
    )
    parser.add_argument("--seconds", type=float, default=120.0, help="begin no round after so long")
    parser.add_argument("--guard", type=float, metavar="PERCENT", help="fail when CPU has grown by more")
    parser.add_argument("--retain", metavar="PREFIX", help="AFTER retains this prefix; '' covers the load")
    options = parser.parse()
    loads = [load for load in LOADS if load.name in options.loads]
    pairs: dict[Load, Rounds] = {load: [] for load in loads}
    with ExitStack() as both:
        codes = [both.enter_context(code_of(revision)) for revision in (options.before, options.after)]
        sides = [both.enter_context(side_of(codes[0])), both.enter_context(side_of(codes[1], options.retain))]
        until = time.monotonic() + options.seconds
        for number in range(options.rounds):
            if number and time.monotonic() > until:
                break
            for load in loads:
                order = (0, 1) if number % 2 == 0 else (1, 0)
                found = {side: measure(sides[side], load) for side in order}
                pairs[load].append((found[0], found[1]))
    worst = show(pairs)
    if options.guard is not None and worst > options.guard:
        raise SystemExit(
            f"the servers' CPU for an operation has grown by {worst:.0f} %, more than {options.guard:g} %"
        )


if __name__ == "__main__":
    main()
