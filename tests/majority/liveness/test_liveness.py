"""The chosen cells and a few seeds of the liveness mode. `make sim-soak` runs further seeds."""

import pytest

from shardkv.raft.integrity.corruption import SUSPECT_DISK_WINDOW_MS
from shardkv.raft.leadership.preference import MAX_BACKOFF_SECONDS
from shardkv.shardctrler.balance import options as balance_options
from shardkv_ops.planning.options import REPLACE_AFTER_SECONDS
from tests.majority.liveness import cells, long_cells, soak
from tests.majority.liveness.timers import DEFAULT_TIMERS, SHORT_TIMERS

pytestmark = pytest.mark.costly


@pytest.mark.parametrize("cell", cells.BY_HAND + cells.ON_NODES, ids=lambda cell: cell.__name__)
def test_a_cluster_stays_live_under_each_chosen_combination_of_faults(cell):
    assert soak.run_seed(0, cell, has_nodes=cell in cells.ON_NODES)["probes"] > 0


@pytest.mark.parametrize(
    ("cell", "has_nodes"),
    [
        (cells.leave_of_every_group, False),
        (cells.leave_of_every_group, True),
        (cells.leave_of_every_group_before_the_controllers_die, False),
    ],
)
def test_no_call_must_work_after_the_last_leave_until_a_group_joins(cell, has_nodes):
    counts = soak.run_seed(0, cell, has_nodes=has_nodes)
    assert not counts["probes"] and counts["add a group: accepted" if has_nodes else "join: accepted"] == 1


@pytest.mark.timeout(600)
@pytest.mark.parametrize("cell", long_cells.ROWS, ids=lambda cell: cell.__name__)
@pytest.mark.parametrize("timers", [SHORT_TIMERS, DEFAULT_TIMERS], ids=["short", "default"])
def test_the_rows_hold_for_longer_than_the_timers(timers, cell):
    counts = soak.run_seed(0, cell, outlast=timers)
    assert counts["reads of an idle cluster"] and counts["probes"]


@pytest.mark.timeout(300)
def test_full_groups_serve_reads_for_longer_than_the_default_timers():
    assert soak.run_seed(0, long_cells.full_disks_at_rest, outlast=DEFAULT_TIMERS)["reads of an idle cluster"]


def test_the_default_run_also_outlasts_the_other_timers_of_replicas():
    balancer_ms = [value for name, value in vars(balance_options.OPTIONS).items() if name.endswith("_ms")]
    longest_ms = max(SUSPECT_DISK_WINDOW_MS, *balancer_ms)
    assert DEFAULT_TIMERS.run_seconds > max(longest_ms / 1000, MAX_BACKOFF_SECONDS, REPLACE_AFTER_SECONDS)


@pytest.mark.parametrize("seed", range(8))
def test_a_seed(seed):
    assert soak.run_seed(seed)["faults"] > 0
