"""Compares the clerk's CPU per put between two revisions: `python -m bench.clerks BEFORE [AFTER] [--rounds N]`.

It works like `bench/pairs.py`, which measures the servers. BEFORE and AFTER are Git revisions, measured
alternately. The 20th percentile of their rounds is compared, because a busy machine only adds to the cost. Each
revision's clerk talks to a cluster of the same revision. `--guard PERCENT` fails if the CPU for any load has
grown by more than that, both by this percentile and by the median of the rounds' ratios.
"""

import json
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from typing import Any

from bench.command import Command, positive, revision
from bench.cpu import cpu_seconds
from bench.pairs import cluster_of, code_of, percentile_20, run

LOADS = (("tasks", 1, 1_500), ("tasks", 1000, 60_000), ("threads", 64, 15_000))
PROGRAM = Path(__file__).with_name("clerk_load.py")


class Side:
    """One revision's code, and a cluster that runs it with one group of three replicas."""

    def __init__(self, code: Path, manifest: dict[str, Any]) -> None:
        self.code = code
        self.controllers = ",".join(manifest["controllers"])
        self.replicas = [each["pid"] for each in manifest["processes"] if each["role"] == "group"]

    def measure(self, kind: str, callers: int, operations: int) -> dict[str, float]:
        before = sum(map(cpu_seconds, self.replicas))
        output = run(self.code, str(PROGRAM), self.controllers, kind, str(callers), str(operations))
        figures: dict[str, float] = json.loads(output)
        warm_up = max(callers, operations // 10)
        spent = sum(map(cpu_seconds, self.replicas)) - before
        return figures | {"server_cpu_us": spent / (operations + warm_up) * 1e6}


@contextmanager
def side(revision: str | None) -> Iterator[Side]:
    """Start a cluster of a revision, and remove it at the end."""
    with code_of(revision) as code, cluster_of(code) as manifest:
        yield Side(code, manifest)


def main() -> None:
    parser = Command(__doc__)
    parser.add_argument("before", type=revision, help="a revision")
    parser.add_argument("after", nargs="?", type=revision, help="a revision; by default the working tree")
    parser.add_argument("--rounds", type=positive, default=10)
    parser.add_argument("--guard", type=float, metavar="PERCENT", help="fail when CPU has grown by more")
    options = parser.parse()
    worst = float("-inf")
    with ExitStack() as stack:
        sides = [stack.enter_context(side(revision)) for revision in (options.before, options.after)]
        print("CPU is the 20th percentile of the rounds, and 'median' is the median of their ratios:")
        print(f"{'puts by':14}{'clerk µs/op':>16}{'ratio':>8}{'median':>8}{'servers µs/op':>21}{'p50 ms':>18}")
        for load in LOADS:
            found: tuple[list[dict[str, float]], list[dict[str, float]]] = [], []
            for round_number in range(options.rounds):
                for which in (0, 1) if round_number % 2 == 0 else (1, 0):
                    found[which].append(sides[which].measure(*load))
            clerk, servers, p50 = (
                [percentile_20([each[name] for each in figures]) for figures in found]
                for name in ("clerk_cpu_us", "server_cpu_us", "p50_ms")
            )
            ratio = clerk[1] / clerk[0]
            median_ratio = median(
                two["clerk_cpu_us"] / one["clerk_cpu_us"] for one, two in zip(*found, strict=True)
            )
            worst = max(worst, (min(ratio, median_ratio) - 1) * 100)
            cells = (
                f"{clerk[0]:>7.1f} → {clerk[1]:>6.1f}{ratio:>8.2f}{median_ratio:>8.2f}{servers[0]:>12.1f} → "
                f"{servers[1]:>6.1f}"
            )
            print(f"{load[1]:>5} {load[0]:8}{cells}{p50[0]:>10.2f} → {p50[1]:>5.2f}", flush=True)
    if options.guard is not None and worst > options.guard:
        raise SystemExit(
            f"the clerk's CPU for an operation has grown by {worst:.0f} %, more than {options.guard:g} %"
        )


if __name__ == "__main__":
    main()
