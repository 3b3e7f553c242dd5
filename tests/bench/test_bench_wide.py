"""The benchmark of every feature runs all of its rows, and its figures and its guard follow from the times."""

import subprocess
import sys

import pytest

from bench.wide import jobs, report
from bench.wide.data import LARGE, SIZES, SMALL, Data, Sizes
from bench.wide.report import Result
from bench.wide.rows import (
    CLERK,
    CLI,
    EVERYDAY,
    GRPC,
    INTERFACES,
    JOBS,
    OUTSIDE_OF_MEAN,
    Row,
    baseline_of,
    select_rows,
)
from tests.check.sources import ROOT

# ---- Rows and inputs


def test_every_row_has_a_job_and_a_baseline_and_every_everyday_row_exists():
    rows = select_rows(JOBS, INTERFACES, SIZES, (1, 4))
    assert all(callable(getattr(jobs, row.job)) and baseline_of(row, has_etcd=True) for row in rows)
    assert all(row in rows and baseline_of(row, has_etcd=True).is_etcd for row in EVERYDAY)


@pytest.mark.parametrize(
    ("job", "interface", "with_etcd", "without"),
    [
        ("put", CLERK, "etcd", "None"),
        ("put", CLI, "etcdctl", "clerk put"),
        ("queue", CLERK, "3 × clerk put", "3 × clerk put"),
        ("restore", CLI, "cli backup", "cli backup"),
    ],
)
def test_the_baseline_is_etcd_or_a_stated_job_or_the_clerk(job, interface, with_etcd, without):
    row = Row(job, SMALL, interface)
    assert [str(baseline_of(row, has_etcd)) for has_etcd in (True, False)] == [with_etcd, without]


def test_a_seed_decides_the_sizes_and_the_keys():
    assert Sizes.draw(LARGE, 0).table_keys == 200_000 and round(Sizes.draw(LARGE, 0).stored_bytes, -7) == 90e6
    assert Sizes.draw(SMALL, 1) != Sizes.draw(SMALL, 2)
    assert Sizes.draw(LARGE, 1).scan_keys == 10 * Sizes.draw(SMALL, 1).scan_keys
    first, second = Data(SMALL, 1), Data(SMALL, 1)
    second.pairs(5)  # A faster store has drawn more.
    assert first.blobs == second.blobs
    assert len(first.value()) == first.sizes.value_bytes


# ---- The report


def beside_etcd(row, *times):
    return Result([[each] for each in times], baseline_of(row, has_etcd=True), [1.0])


def test_the_mean_has_only_everyday_rows_and_leaves_out_the_exempt_ones():
    times = {Row("put", SMALL, CLERK): (2, 1 / 8), Row("get", SMALL, CLERK): (2, 2), OUTSIDE_OF_MEAN[0]: (2, 4)}
    times[Row("put", SMALL, GRPC)] = (100, 100)
    old, new = report.format_means(
        {row: beside_etcd(row, *each) for row, each in times.items()}, ["old", "new"]
    )
    assert old.startswith("old: 0.50 times") and "2 everyday rows, of which 2 are slower; 0.50" in old
    assert new.startswith("new: 2.00 times") and "2 everyday rows, of which 1 are slower; 1.00" in new


@pytest.mark.parametrize(("large_seconds", "lines"), [(10.0, 0), (15.0, 1)])
def test_a_row_is_named_if_a_key_costs_more_with_the_large_input(large_seconds, lines):
    results = {Row("scan", SMALL, CLERK): Result([[1.0]]), Row("scan", LARGE, CLERK): Result([[large_seconds]])}
    assert ["1.50 times" in line for line in report.format_growth(results, seed=0)] == [True] * lines


@pytest.mark.parametrize(
    ("times", "expected"), [([1.5], False), ([2, 1], False), ([2, 2, 1], False), ([1.6, 1.6, 1.6], True)]
)
def test_a_slowdown_is_a_regression_only_if_it_recurs_each_time(times, expected):
    first, *later = times
    assert report.is_regression([1.0], [first], lambda: ([1.0], [later.pop(0)])) == expected
    assert not later


def test_a_job_that_the_older_revision_lacks_is_no_regression():
    assert not report.is_regression(None, [1.0], pytest.fail)


# ---- Real processes


@pytest.mark.processes
def test_every_job_runs_through_each_of_its_interfaces():
    options = ["--sizes", SMALL, "--groups", "1", "--rounds", "1", "--seconds", "0.001", "--seed", "1"]
    command = [sys.executable, "-m", "bench.wide", *options, "--no-etcd"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0 and not done.stderr, done.stderr
    _, _, *rows = [line.strip("|").split("|") for line in done.stdout.splitlines() if line.startswith("|")]
    expected = select_rows(JOBS, INTERFACES, [SMALL], [1])
    assert [(row[0].strip(), row[2].strip()) for row in rows] == [(row.job, row.interface) for row in expected]
    assert "failed" not in done.stdout
