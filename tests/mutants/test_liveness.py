"""The liveness mode finds each planted outage, in a cell that passes without it."""

from functools import partial

import pytest

from tests.majority.liveness import cells, long_cells, soak
from tests.majority.liveness.timers import DEFAULT_TIMERS
from tests.mutants import liveness
from tests.mutants.planting import find
from tests.sim.workloads.timeouts import LateCall

pytestmark = pytest.mark.costly

# Each mutant has its cell, and the message of the check that must find it.
MUTANTS = [
    (
        liveness.a_reply_without_a_leader_counts_as_a_working_group,
        cells.target_without_a_majority,
        "get by a new",
    ),
    (
        liveness.a_redirected_shard_does_not_return_to_its_source,
        cells.second_move_of_a_stalled_shard,
        "waits for the first target",
    ),
    (
        liveness.a_search_asks_only_the_last_source,
        cells.two_leaves_before_the_second_group_fails,
        "get by a new",
    ),
    (liveness.a_full_follower_drops_the_first_entry_of_a_leader, cells.new_leader_among_full_disks, "get by"),
    (
        liveness.only_the_controllers_know_where_a_shard_has_gone,
        cells.move_that_ends_without_controllers,
        "running",
    ),
    (liveness.no_call_is_relayed, cells.broken_link_between_two_leaders, "has not passed"),
    (liveness.a_clerk_ignores_the_boundaries_of_a_group, cells.split_of_a_full_group, "get by a new"),
    (
        liveness.reads_stay_with_a_follower_that_is_cut_off,
        cells.clients_and_a_follower_cut_from_the_leader,
        "by a",
    ),
    (
        liveness.a_client_knows_only_the_controller_that_nodes_name,
        cells.clients_that_reach_one_controller_among_nodes,
        "no controller replied",
    ),
    (
        liveness.a_transaction_is_resolved_only_at_the_owner,
        cells.abandoned_transaction_on_a_stalled_shard,
        "stay locked",
    ),
    (liveness.status_ignores_departed_groups, cells.leave_of_a_full_group, "available shards"),
]


@pytest.mark.parametrize(("mutant", "cell", "outage"), MUTANTS, ids=[each[0].__name__ for each in MUTANTS])
def test_the_outage_is_found(mutant, cell, outage) -> None:
    scenario = partial(soak.run_seed, disturb=cell, has_nodes=cell in cells.ON_NODES)
    find(mutant, scenario, violation=pytest.RaisesExc(soak.Unavailability, match=outage))


def test_the_load_that_never_times_out_is_found() -> None:
    scenario = partial(soak.run_seed, disturb=cells.source_that_loses_its_majority_during_the_copy)
    # In some seeds, a late redirect extends the deadline by more than the check's slack.
    violation = pytest.RaisesExc(LateCall, match="LoadWrite")
    find(liveness.a_redirect_counts_as_the_progress_of_a_load, scenario, range(1, 13), violation)


def test_the_timer_that_writes_to_a_full_disk_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """This run is long, and `tests/majority/liveness/test_liveness.py` makes the same one without the bug."""
    liveness.log_aging_flushes_to_a_full_disk(monkeypatch)
    with pytest.raises(soak.Unavailability, match="written to its FULL disk"):
        soak.run_seed(0, long_cells.full_disks_at_rest, outlast=DEFAULT_TIMERS)
