"""`bench --compare` shows saved runs side by side, and warns if they are not comparable."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from shardkv_addons.benchmark.comparison import SavedRun
from shardkv_addons.benchmark.comparison_plot import draw_comparison
from shardkv_ops.cli.main import main
from tests.helpers.refusals import assert_refused

# The fields of release 0.18 that a comparison reads.
OLD_RUN = {
    **{"ops_per_s": 1000.0, "p50_ms": 2.0, "p99_ms": 8.0, "p999_ms": 9.0, "max_ms": 10.0},
    **{"errors": 0, "misses": 0, "interrupted": False, "by_group": {"1": {"ops_per_s": 1000.0}}},
    "timeline": [{"seconds": 0.0, "ops_per_s": 1000.0}],
}
BEFORE = OLD_RUN | {"settings": {"keys": 10, "value_size": 256}}
GROUP = {"ops_per_s": 950.0, "p99_ms": 4.0}
AFTER = BEFORE | {"ops_per_s": 1900.0, "p99_ms": 4.0, "by_group": {"1": GROUP, "2": GROUP}}


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def compare(*runs, options=()):
    names = [f"{letter}.json" for letter in "abc"[: len(runs)]]
    for name, run in zip(names, runs, strict=True):
        Path(name).write_text(run if isinstance(run, str) else json.dumps(run))
    return CliRunner().invoke(main, ["bench", "--compare", *names, *options], catch_exceptions=False)


def test_the_table_has_each_run_with_its_ratios_to_the_first():
    result = compare(BEFORE, AFTER, BEFORE)
    assert (result.exit_code, result.stderr) == (0, "")
    assert {
        "figure a.json b.json ratio c.json ratio",
        "groups 1 2 2.00 1 1.00",
        "ops/s 1,000 1,900 1.90 1,000 1.00",
        "p99 ms 8.00 4.00 0.50 8.00 1.00",
        "errors 0 0 - 0 -",
        "group 2 ops/s - 950 - - -",
    } <= {" ".join(line.split()) for line in result.stdout.splitlines()}


def test_a_group_that_served_nothing_has_no_latency():
    idle = AFTER | {"by_group": {"1": {"ops_per_s": 0.0, "p99_ms": 0.0}, "2": GROUP}}
    assert "group 1 p99 ms 4.00 - -" in " ".join(compare(AFTER, idle).stdout.split())


def test_differing_settings_and_an_interruption_cause_warnings():
    other = AFTER | {"settings": {"keys": 10, "value_size": 1000}, "interrupted": True}
    result = compare(BEFORE, other, options=("-o", "json"))
    assert result.stderr.splitlines() == [
        "shardkv: the runs differ in --value-size: 256 in a.json, 1000 in b.json",
        "shardkv: the run of b.json was interrupted",
    ]
    document = json.loads(result.stdout)
    assert document["differing_settings"] == {"value_size": [256, 1000]}
    assert [run["ratios"]["ops_per_s"] for run in document["runs"]] == [1.0, 1.9]


def test_a_run_of_release_0_18_is_compared_with_a_warning():
    result = compare(OLD_RUN, AFTER)
    assert result.exit_code == 0 and "1.90" in result.stdout
    assert result.stderr == "shardkv: a.json does not record its settings, so check that they were the same\n"


@pytest.mark.parametrize(
    "content",
    [
        "",
        "workload  clients",
        [],
        {"error": "no reply"},
        AFTER | {"p50_ms": "2"},
        AFTER | {"max_ms": float("nan")},
        AFTER | {"by_group": 1},
    ],
)
def test_a_file_that_is_no_run_is_rejected(content):
    assert_refused(compare(BEFORE, content), 1, "b.json is not the output of a run")


def test_wrong_arguments_are_rejected():
    assert_refused(compare(BEFORE), 2, "at least two files")
    assert_refused(compare(BEFORE, options=("missing.json",)), 1, "cannot read missing.json")
    assert_refused(compare(BEFORE, AFTER, options=("--clean", "a")), 2, "cannot be combined with --clean")
    assert_refused(CliRunner().invoke(main, ["bench", "a.json"]), 2, "only for --compare")
    assert "--keys is ignored with --compare" in compare(BEFORE, AFTER, options=("--keys", "5")).stderr


@pytest.mark.processes  # matplotlib runs a program to find its fonts.
def test_the_chart_has_the_ratios_and_the_warnings():
    runs = [SavedRun.parse("$^$.json", json.dumps(run).encode()) for run in (BEFORE, AFTER)]
    figure = draw_comparison(runs, ["they differ"])
    figure.draw_without_rendering()
    assert [text.get_text() for text in figure.axes[0].texts] == ["1,000", "1,900\n1.90x"]
    assert figure.subfigs[1].get_supxlabel() == "Warning: they differ"
