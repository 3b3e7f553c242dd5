"""`bench` explains idle groups, and finds out before the run that it cannot plot."""

import sys

import pytest
from click.testing import CliRunner

from shardkv.shardctrler.shard_map import Config, Group, Shard
from shardkv_addons.benchmark.cli import bench
from shardkv_addons.benchmark.idle_groups import explain_idle_groups
from shardkv_addons.benchmark.results import Interval, RunResults
from shardkv_addons.benchmark.workload import WORKLOADS, Workload
from shardkv_ops.admin.api.calls import to_shard_map
from shardkv_ops.cli.main import main
from tests.helpers.refusals import assert_refused

# Group 3 has no printable keys, and group 4 has no shard.
SHARDS = [Shard(1, b"", b"O", 1, 1, 1), Shard(2, b"O", b"\x80", 2, 1, 2), Shard(3, b"\x80", b"", 3, 1, 3)]
SHARD_MAP = to_shard_map(Config.of(1, SHARDS, [Group(gid, (f"g{gid}:1",)) for gid in (1, 2, 3, 4)]))


@pytest.mark.parametrize(
    ("shape", "busy", "errors", "beginnings"),
    [
        ("user", [2], 0, ["groups 1, 3 served no operations: shards are ranges", "group 4 served no"]),
        ("user", [1, 2, 3, 4], 0, []),
        ("user", [], 1, []),
        ("spread", [1, 2, 3], 0, ["group 4 served no operations: no shard"]),
        ("spread", [1, 2, 4], 0, ["group 3 served no operations: no key of the run"]),
        ("spread", [2, 3, 4], 0, ["group 1 served no operations: the run was too short"]),
        ("spread", [2, 3, 4], 1, ["group 1 served no operations: operations have failed"]),
    ],
)
def test_each_idle_group_gets_its_reason(shape, busy, errors, beginnings):
    interval, results = Interval(errors=errors), RunResults(seconds=1.0, groups=set(SHARD_MAP.groups))
    interval.by_kind[0].add_all([0.001] * len(busy))
    interval.by_group.update(busy)
    results.add(0, interval)
    lines = explain_idle_groups(results, Workload(*WORKLOADS["put"], 100, 1, shape), SHARD_MAP)
    assert len(lines) == len(beginnings) and all(map(str.startswith, lines, beginnings)), lines


def run_with_plot(path, monkeypatch):
    monkeypatch.setattr(bench, "Job", lambda **_: pytest.fail("the run has begun"))
    return CliRunner().invoke(main, ["bench", "--plot", str(path)])


def test_a_missing_matplotlib_is_reported_before_the_run(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "matplotlib.figure", None)
    assert_refused(run_with_plot(tmp_path / "run.png", monkeypatch), 1, "--plot needs matplotlib")


@pytest.mark.parametrize("name", ["missing/run.png", "directory.png"])
def test_a_plot_that_cannot_be_written_is_reported_before_the_run(name, tmp_path, monkeypatch):
    monkeypatch.setattr(bench, "load_matplotlib", lambda: None)
    (tmp_path / "directory.png").mkdir()
    assert_refused(run_with_plot(tmp_path / name, monkeypatch), 1, "--plot cannot write")
