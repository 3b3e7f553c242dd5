"""The scale-out benchmark finds a cgroup of either version, and counts only runs that saturate a replica."""

import pytest

from bench import cpu
from bench.scale_out import Run, run_round, table


def test_with_cgroups_v1_the_limit_is_a_quota_and_a_period(tmp_path):
    (tmp_path / "cpu").mkdir()
    (tmp_path / "cpu/cpu.cfs_quota_us").write_text("-1\n")
    parent = cpu.find_cgroup(tmp_path)
    assert parent == tmp_path / "cpu"
    assert cpu.limit_files(parent, 8) == {"cpu.cfs_period_us": "12500", "cpu.cfs_quota_us": "1000"}


def test_with_cgroups_v2_the_limit_is_cpu_max(tmp_path):
    (tmp_path / "cgroup.subtree_control").write_text("cpuset cpu memory\n")
    assert cpu.limit_files(cpu.find_cgroup(tmp_path), 8) == {"cpu.max": "1000 12500"}


def test_without_a_cpu_controller_the_error_says_what_to_do(tmp_path):
    (tmp_path / "cgroup.subtree_control").write_text("cpuset memory\n")
    with pytest.raises(cpu.CgroupUnavailable, match=r"no writable cgroup.*--cgroup"):
        cpu.find_cgroup(tmp_path)


def test_a_v2_cgroup_with_processes_of_its_own_is_rejected(tmp_path):
    (tmp_path / "cgroup.subtree_control").write_text("cpu\n")
    (tmp_path / "cgroup.type").write_text("domain threaded\n")
    with pytest.raises(cpu.CgroupUnavailable, match="no processes of its own"):
        cpu.find_cgroup(tmp_path)
    (tmp_path / "cgroup.type").write_text("domain\n")
    assert cpu.find_cgroup(tmp_path) == tmp_path


def test_one_slow_run_of_a_single_group_does_not_make_growth_look_more_than_linear():
    rates = {1: 600, 2: 1100, 3: 1100, 4: 1200}
    runs = run_round(lambda gids: Run(sum(rates[gid] for gid in gids), 8.0, 5), [1, 2, 3, 4], 8)
    assert list(runs) == [1, 2, 3, 4]
    assert table([runs], 8)[-1].startswith("| 4 | 4,000 | 4.00 |")


def test_the_baseline_leaves_out_runs_that_do_not_count():
    runs = run_round(lambda gids: Run(100, 2.0, 5) if gids == [1] else Run(1000, 8.0, 5), [1, 2], 8)
    assert runs[1] == Run(1000, 8.0, 5)
    assert table([run_round(lambda gids: Run(100, 2.0, 5), [1], 8)], 8)[-1].endswith("| 0 of 1 |")


def test_a_run_whose_replicas_had_cpu_left_does_not_count():
    saturated = {1: Run(1000, 8.0, 5), 2: Run(1900, 7.9, 9)}
    limited_by_the_client = {1: Run(1000, 8.0, 5), 2: Run(1100, 5.0, 100)}
    assert table([saturated, limited_by_the_client], 8)[-1].startswith("| 2 | 1,900 | 1.90 | 7.9 %")
    assert table([limited_by_the_client], 8)[-1] == "| 2 | - | - | - | - | 0 of 1 |"
