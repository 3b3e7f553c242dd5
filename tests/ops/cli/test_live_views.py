"""What people look at in a terminal: the bars and the plot of `bench`, and the keyboard in `top`."""

import io
import os
import pty
import re
import socket
import subprocess
import termios

import pytest
from rich.console import Console

from bench.live import SHARDKV
from shardkv_addons.benchmark.cli.bench_view import live_table
from shardkv_addons.benchmark.plot import draw, throughput
from shardkv_addons.benchmark.results import Interval, RunResults


def run_of(counts: list[int], seconds: float, latency: float = 0.002) -> RunResults:
    """The results of a run with these numbers of operations in its intervals."""
    results = RunResults(seconds=seconds)
    for index, count in enumerate(counts):
        interval = Interval()
        interval.by_kind[0].add_all([latency] * count)
        results.add(index, interval)
    return results


@pytest.mark.parametrize("width", [70, 80, 200])
@pytest.mark.parametrize("latency", [0.002, 25.0])
def test_the_bars_of_bench_fit_the_terminal_and_keep_their_proportions(width: int, latency: float) -> None:
    screen = io.StringIO()
    Console(file=screen, width=width).print(live_table(run_of([6000, 3000], 1.0, latency), width))
    header, full, half = screen.getvalue().splitlines()
    assert header.split()[:2] == ["second", "ops/s"] and "…" not in screen.getvalue()
    assert len(full) == min(width, 80) and full.endswith("#") and "12,000" in full
    assert half.count("#") == full.count("#") // 2


def test_the_plot_shows_an_outage_but_no_dip_at_the_end() -> None:
    assert throughput(run_of([50, 0, 50, 3], 1.9)) == [(0.25, 100), (0.75, 0), (1.25, 100)]
    assert throughput(run_of([50], 0.2)) == [(0.1, 250)]
    interrupted = run_of([50, 50, 25], 0.0)
    interrupted.interrupt()
    assert [rate for _, rate in throughput(interrupted)] == [100, 100]


@pytest.mark.processes
@pytest.mark.parametrize(("counts", "seconds"), [([900, 0, 800, 3], 1.6), ([0], 0.3), ([], 0.0)])
@pytest.mark.costly
def test_the_plot_has_a_title_and_axes_with_plain_numbers(counts: list[int], seconds: float) -> None:
    figure = draw(run_of(counts, seconds), "A title")
    figure.draw_without_rendering()
    assert [text.get_text() for text in figure.texts] == ["A title"]
    for axes in figure.axes:
        low, high = axes.get_ylim()
        labels = [
            label.get_text() for label in axes.get_yticklabels() if low <= label.get_position()[1] <= high
        ]
        assert len(labels) >= 2 and all(re.fullmatch(r"[\d,.]+", label) for label in labels), labels


@pytest.mark.processes
def test_q_leaves_top_even_while_it_waits_and_restores_the_terminal() -> None:
    ours, its = pty.openpty()
    before = termios.tcgetattr(its)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        command = [*SHARDKV, "top", "--timeout", "600", "--controllers", f"127.0.0.1:{silent.getsockname()[1]}"]
        top = subprocess.Popen(command, stdin=its, stdout=its, env=os.environ | {"TERM": "xterm"})
        try:
            shown = b""
            while b"\x1b[?1049h" not in shown:  # This switches to the alternate screen.
                shown += os.read(ours, 4096)
            os.write(ours, b"xq")
            assert top.wait(60) == 0
            while b"\x1b[?1049l" not in shown:
                shown += os.read(ours, 4096)
            assert termios.tcgetattr(its) == before
        finally:
            top.kill()
            top.wait()
            os.close(ours)
            os.close(its)
