"""What `bench` shows while it runs: its progress, and a live table or a line for each interval."""

from collections.abc import Iterable, Sequence
from datetime import UTC, datetime

from rich.live import Live
from rich.table import Table

from shardkv_addons.benchmark.results import INTERVAL_SECONDS, Interval, RunResults, SeenConfig, config_at
from shardkv_ops.cli.shared.output import console, print_line
from shardkv_ops.cli.shared.progress import Progress

# The largest width of the live view, including its bars, in characters.
LIVE_COLUMNS = 80
LIVE_ROWS = 11
# The headers and widths of the columns of --interval. The widths are fixed, because later lines are unknown.
LINE_COLUMNS = {
    "time (UTC)": 10,
    "second": 6,
    "ops": 7,
    "ops/s": 7,
    "p50 ms": 8,
    "p99 ms": 8,
    "max ms": 8,
    "errors": 6,
    "config": 6,
    "group:ops/s": 0,
}


class IntervalLines:
    """Prints a line for every `seconds` of a run. Each operation is in the line of the time when it ended."""

    def __init__(
        self,
        seconds: float,
        run_seconds: float | None,
        groups: Iterable[int],
        configs: Sequence[SeenConfig],
        err: bool,
    ) -> None:
        """`configs` grows during the run. With `err`, the lines go to standard error."""
        self._seconds, self._run_seconds = seconds, run_seconds
        self._groups, self._configs, self._err = set(groups), configs, err
        self._pending, self._last_index = Interval(), -1
        self._printed_seconds = 0.0

    def add(self, index: int, interval: Interval) -> None:
        self._pending.merge(interval)
        self._last_index = index
        if interval.end_seconds == self._run_seconds:
            return  # The operations that are still under way would get a tiny line, with a meaningless rate.
        if self._pending.end_seconds >= self._printed_seconds + self._seconds:
            self._print_pending()

    def finish(self, results: RunResults) -> None:
        """Print the last, shorter line. After Ctrl-C, it includes what only some workers have reported."""
        for index, interval in results.intervals.items():
            if index > self._last_index:
                self._pending.merge(interval)
        if self._pending.end_seconds > self._printed_seconds:
            self._print_pending()

    def _print_pending(self) -> None:
        interval, self._pending = self._pending, Interval()
        if not self._printed_seconds:
            self._print_row(LINE_COLUMNS)
        rate = interval.operations / (interval.end_seconds - self._printed_seconds)
        self._printed_seconds = interval.end_seconds
        self._groups.update(interval.by_group)
        rate_per_reply = rate / (interval.by_group.total() or 1)
        latencies = interval.all()
        percentiles = [f"{latencies.percentile(share) * 1000:.2f}" for share in (0.5, 0.99, 1.0)]
        self._print_row(
            (
                f"{datetime.fromtimestamp(interval.ended_at, UTC):%H:%M:%S.%f}"[:-5],
                f"{interval.end_seconds:.1f}",
                f"{interval.operations:,}",
                f"{rate:,.0f}",
                *(percentiles if interval.operations else "---"),
                f"{interval.errors:,}",
                str(config_at(self._configs, interval.ended_at)),
                " ".join(
                    f"{gid}:{interval.by_group[gid] * rate_per_reply:,.0f}" for gid in sorted(self._groups)
                ),
            )
        )

    def _print_row(self, cells: Iterable[str]) -> None:
        print_line("  ".join(map(str.rjust, cells, LINE_COLUMNS.values())), err=self._err)


class LiveView:
    """Shows the progress of loading the keys. On a terminal, it then shows the last five seconds of the run."""

    def __init__(
        self, keys: int, output: str, first_line: str = "", lines: IntervalLines | None = None
    ) -> None:
        """`keys` is the number of keys that are loaded before the measurement. `lines` replaces the table."""
        self._keys, self._loaded = keys, 0
        self._first_line, self._lines = first_line, lines
        self.has_begun = False  # Whether the cluster has replied, and so may have keys of this run.
        self._results = RunResults()
        self._progress = Progress(output)
        shown = output == "table" and console().is_terminal and lines is None
        self._live = Live(console=console(), transient=True, auto_refresh=False) if shown else None

    def __enter__(self) -> LiveView:
        return self

    def __exit__(self, *_: object) -> None:
        self._progress.close()
        if self._live is not None and self._live.is_started:
            self._live.stop()

    def loaded(self, count: int) -> None:
        if self._first_line and not self.has_begun:
            print_line(self._first_line, err=True)
        self.has_begun = True
        if self._loaded < self._keys:
            self._loaded += count
            self._progress.show(f"loading: {self._loaded:,} of {self._keys:,} keys", self._loaded, self._keys)

    def interval(self, index: int, interval: Interval) -> None:
        self._progress.close()
        if self._lines is not None:
            self._lines.add(index, interval)
        if self._live is None:
            return
        self._live.start()
        self._results.add(index, interval)
        self._results.intervals.pop(index - LIVE_ROWS, None)
        self._live.update(live_table(self._results, self._live.console.width), refresh=True)


def live_table(results: RunResults, width: int) -> Table:
    """Tabulate the latest intervals. The bars use the part of `width` that the numbers leave free."""
    headers = ("second", "ops/s", "p50 ms", "p99 ms", "max ms", "errors")
    shown = sorted(results.intervals.items())[-LIVE_ROWS:]
    rows = [
        (
            f"{number * INTERVAL_SECONDS:.1f}",
            f"{sample.operations / INTERVAL_SECONDS:,.0f}",
            *(f"{sample.all().percentile(share) * 1000:.2f}" for share in (0.5, 0.99, 1.0)),
            str(sample.errors),
        )
        for number, sample in shown
    ]
    # Two spaces follow each column.
    used = sum(max(map(len, column)) + 2 for column in zip(headers, *rows, strict=True))
    longest = max(0, min(width, LIVE_COLUMNS) - used)
    peak = max(sample.operations for _, sample in shown) or 1
    table = Table(box=None, header_style="bold", pad_edge=False)
    for header in headers:
        table.add_column(header, justify="right", no_wrap=True)
    for row, (_, sample) in zip(rows, shown, strict=True):
        bar = ["#" * (longest * sample.operations // peak)] if longest else []
        table.add_row(*row, *bar)
    return table
