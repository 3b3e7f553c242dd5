"""Times each feature through each interface, with one caller: `python -m bench.wide [REVISION…]`.

A REVISION is a Git revision, or `.` for the working tree. Each runs its own clerk, commands, proxies and groups
of three replicas. In each round of a job, they take turns with each other and with the job's baseline. That is
etcd if it has the job, and `etcd` and `etcdctl` are on the PATH.

A time is the median of the rounds' medians. A speed is the baseline's time divided by the revision's, with its
range over the rounds. The exit status is 1 if a job of the last revision fails. `--guard` also fails if one
takes over 1.5 times as long as in the revision before it. docs/guide/performance.md describes the jobs.
"""

import argparse
import shutil
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from itertools import count, groupby
from pathlib import Path

from bench.command import Command, add_revisions, check_revisions, positive, seconds, some_of
from bench.pairs import code_with_benchmarks
from bench.wide import report
from bench.wide.data import SIZES
from bench.wide.report import Result, Times
from bench.wide.rows import ETCD, ETCDCTL, EVERYDAY, INTERFACES, JOBS, Row, baseline_of, select_rows
from bench.wide.stores import Settings, Store, open_cluster, open_etcd

MAX_GROUPS = 16

Measurement = tuple[Store, Row]


def parse_options() -> tuple[argparse.Namespace, list[Row]]:
    parser = Command(__doc__)
    add_revisions(parser)
    parser.add_argument("--everyday", action="store_true", help="only the everyday jobs, beside etcd")
    for option, known in {"--jobs": JOBS, "--interfaces": INTERFACES, "--sizes": SIZES}.items():
        parser.add_argument(option, type=some_of(known), default=tuple(known), help=f"of {', '.join(known)}")
    parser.add_argument(
        "--groups",
        type=lambda text: [positive(number) for number in text.split(",")],
        default="1,4",
        help="by default %(default)s",
    )
    parser.add_argument("--rounds", type=positive, default=3, help="by default %(default)s")
    parser.add_argument("--seconds", type=seconds, default=0.1, help="repeat a job for so long in each round")
    parser.add_argument("--seed", type=int, default=0, help="of the keys and sizes; 0 gives round sizes")
    parser.add_argument("--no-etcd", action="store_true", help="do not measure etcd, even if it is installed")
    parser.add_argument("--guard", action="store_true", help="fail on a regression")
    options, _ = parser.parse_known_args()
    check_revisions(parser, options)
    if max(options.groups) > MAX_GROUPS:
        parser.error(f"--groups: at most {MAX_GROUPS}")
    rows = select_rows(options.jobs, options.interfaces, options.sizes, options.groups)
    rows = [row for row in rows if row in EVERYDAY or not options.everyday]
    if not rows:
        parser.error("no row has these jobs, interfaces, sizes and groups")
    has_etcd = not options.no_etcd and all(map(shutil.which, (ETCD, ETCDCTL)))
    if options.everyday and not has_etcd and not options.no_etcd:
        parser.error("--everyday needs etcd and etcdctl on the PATH, or --no-etcd")
    options = parser.parse()
    options.has_etcd = has_etcd
    return options, rows


class Table:
    """Measures rows, and prints each as soon as its job has ended."""

    def __init__(self, options: argparse.Namespace, codes: Sequence[Path]) -> None:
        self._options, self._codes = options, codes
        self._round_numbers = count()
        self.results: dict[Row, Result] = {}
        self.faults: list[str] = []

    def add(self, rows: Sequence[Row]) -> None:
        """Measure rows of one size and one number of groups, on new clusters."""
        options = self._options
        settings = Settings(rows[0].size, options.seed, options.seconds)
        with ExitStack() as stack:
            stores = [stack.enter_context(open_cluster(code, rows[0].groups, settings)) for code in self._codes]
            needs_etcd = options.has_etcd and any(JOBS[row.job].etcd_interfaces for row in rows)
            etcd = stack.enter_context(open_etcd(settings)) if needs_etcd else None
            for _, same_job in groupby(rows, lambda row: row.job):
                self._add_job(list(same_job), stores, etcd)

    def _add_job(self, rows: Sequence[Row], stores: Sequence[Store], etcd: Store | None) -> None:
        baselines = {row: baseline_of(row, has_etcd=etcd is not None) for row in rows}
        references = {
            row: (etcd if etcd and baseline.is_etcd else stores[-1], baseline.row)
            for row, baseline in baselines.items()
            if baseline
        }
        times = self._measure([*references.values(), *((store, row) for row in rows for store in stores)])
        for row, baseline in baselines.items():
            result = Result([times[store, row] for store in stores], baseline)
            if baseline and (reference := times[references[row]]):
                result = result._replace(baseline_times=[baseline.multiple * each for each in reference])
            self.results[row] = result
            print(report.format_row(row, result, self._options.seed), flush=True)
            if result.times[-1] is None:
                self.faults.append(f"failure of {row}")
            elif self._options.guard:
                measure_again = partial(self._measure_pair, row, stores[-2:])
                if report.is_regression(*result.times[-2:], measure_again):
                    self.faults.append(f"regression of {row}")

    def _measure_pair(self, row: Row, stores: Sequence[Store]) -> list[Times]:
        times = self._measure([(store, row) for store in stores])
        return [times[store, row] for store in stores]

    def _measure(self, measurements: Sequence[Measurement]) -> dict[Measurement, Times]:
        samples: dict[Measurement, list[float | None]] = {each: [] for each in measurements}
        for store, row in samples:
            store.prepare(row)
        for _ in range(self._options.rounds):
            number = next(self._round_numbers)
            # The order alternates, so that a machine that keeps slowing down does not decide.
            for store, row in reversed(samples) if number % 2 else samples:
                samples[store, row].append(store.measure(row, str(number)))
        return {each: None if None in rounds else rounds for each, rounds in samples.items()}


def main() -> None:
    options, rows = parse_options()
    with ExitStack() as stack:
        table = Table(options, [stack.enter_context(code_with_benchmarks(name)) for name in options.revisions])
        print(report.format_header(options.revisions), flush=True)
        for _, same_clusters in groupby(rows, lambda row: (row.groups, row.size)):
            table.add(list(same_clusters))
    print()
    for line in (
        *report.format_means(table.results, options.revisions),
        *report.format_growth(table.results, options.seed),
    ):
        print(line)
    if table.faults:
        raise SystemExit("\n".join(table.faults))
    if options.guard:
        print("no row has a regression")


if __name__ == "__main__":
    main()
