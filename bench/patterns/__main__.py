"""Measures the patterns of applications on real processes: `python -m bench.patterns [REVISION…]`.

A REVISION is a Git revision, or `.` for the working tree. Each runs its own clerk, Redis proxy and group of
three replicas. They take turns in each row of the table, which is printed as it grows.

`--guard` fails if the last revision has under half of the rate of the one before it, or under half of its own
rate with fewer callers. docs/guide/performance.md describes the patterns.
"""

import argparse
import resource
import shutil
from collections.abc import Mapping, Sequence
from contextlib import ExitStack

from bench.command import Command, add_revisions, check_revisions, positive, seconds, some_of
from bench.patterns.cells import CLERK, KEY_COUNTS, PATTERNS, REDIS, Cell, Result, select_cells
from bench.patterns.stores import Redis, Revision, Settings, open_redis, open_revision
from bench.patterns.verdict import Measurement, Results, find_faults

REDIS_SERVER = "redis-server"
SATURATED_CORES = 0.9
LEGEND = (
    "Each cell has the completed operations per second, the failures, and the longest call in ms.\n"
    "A * means that the load process has used a whole core, so the servers may be able to do more.\n"
)


def parse_options() -> argparse.Namespace:
    parser = Command(__doc__)
    add_revisions(parser)
    for option, known in {"--patterns": PATTERNS, "--front-ends": (CLERK, REDIS), "--keys": KEY_COUNTS}.items():
        parser.add_argument(option, type=some_of(known), default=tuple(known), help=f"of {','.join(known)}")
    parser.add_argument(
        "--callers",
        type=lambda text: [positive(number) for number in text.split(",")],
        default="1,30,3000",
        help="by default %(default)s",
    )
    parser.add_argument("--seconds", type=seconds, default=1.0, help="count each cell for at least so long")
    parser.add_argument(
        "--timeout", type=seconds, default=4.0, help="of the clerks; by default that of the proxy, %(default)s"
    )
    parser.add_argument("--watchers", type=positive, default=1000, help="idle ones, in the pattern `watched`")
    parser.add_argument("--redis", action="store_true", help="also run the Redis cells on a redis-server")
    parser.add_argument("--guard", action="store_true", help="fail on a regression or a collapse")
    options, _ = parser.parse_known_args()
    check_revisions(parser, options)
    if options.redis and shutil.which(REDIS_SERVER) is None:
        parser.error(f"--redis needs {REDIS_SERVER}, which is not installed")
    if not select_cells(options.patterns, options.front_ends, options.keys, options.callers):
        parser.error("the Redis proxy has none of these patterns")
    return parser.parse()


def format_result(result: Result | None) -> str:
    if result is None:
        return "no result"
    mark = "*" if result.load_cores > SATURATED_CORES else " "
    return f"{result.per_second:>7,.0f}{mark} {result.failures:>5,} {result.longest_seconds * 1000:>6,.0f}"


def print_row(pattern: str, front_end: str, keys: str, callers: str, columns: Sequence[str]) -> None:
    figures = " | ".join(f"{column:>21}" for column in columns)
    print(f"| {pattern:11} | {front_end:5} | {keys:4} | {callers:>7} | {figures} |", flush=True)


def measure_table(stores: Mapping[str, Revision | Redis], cells: Sequence[Cell]) -> Results:
    print(LEGEND)
    print_row("pattern", "via", "keys", "callers", list(stores))
    print_row("---", "---", "---", "---", ["---"] * len(stores))
    results: dict[Measurement, Result | None] = {}
    for number, cell in enumerate(cells):
        names = [name for name in stores if name != REDIS_SERVER or cell.front_end == REDIS]
        row = {name: stores[name].measure(cell) for name in (names if number % 2 == 0 else reversed(names))}
        columns = [format_result(row[name]) if name in row else "" for name in stores]
        print_row(cell.pattern, cell.front_end, cell.keys, f"{cell.callers:,}", columns)
        results |= {Measurement(name, cell): result for name, result in row.items()}
    return results


def guard(stores: Mapping[str, Revision | Redis], results: Results, store: str, baseline: str) -> None:
    def measure_again(measurement: Measurement) -> Result | None:
        result = stores[measurement.store].measure(measurement.cell)
        print(f"again in {measurement.store}: {measurement.cell}: {format_result(result)}", flush=True)
        return result

    print()
    if faults := list(find_faults(results, store, baseline, measure_again)):
        raise SystemExit("\n".join(faults))
    print("no pattern has a regression or a collapse")


def main() -> None:
    options = parse_options()
    cells = select_cells(options.patterns, options.front_ends, options.keys, options.callers)
    settings = Settings(options.seconds, options.timeout, options.watchers)
    # The load process and the servers inherit this limit, and need a file descriptor for each caller.
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
    with ExitStack() as stack:
        stores: dict[str, Revision | Redis] = {
            name: stack.enter_context(open_revision(name, settings)) for name in options.revisions
        }
        if options.redis:
            stores[REDIS_SERVER] = stack.enter_context(open_redis(settings))
        results = measure_table(stores, cells)
        if options.guard:
            guard(stores, results, store=options.revisions[-1], baseline=options.revisions[-2])


if __name__ == "__main__":
    main()
