"""The census of `tests/aging/` finds each bug that makes an old cluster costly.

`tests/aging/test_census.py` runs each of these scenarios without a bug, and no count may grow there.
"""

from contextvars import Context

import pytest

from tests.aging.census import find_growth
from tests.mutants import aging

# Each row has a bug, the scenario that finds it, and a count that then grows.
MUTANTS = [
    (aging.a_quiet_log_is_never_compacted, "idle with a TTL", "Log._entries"),
    (aging.a_quiet_state_is_never_flushed, "idle with a TTL", "entries to replay"),
    (aging.sessions_expire_only_under_load, "hourly job", "rows of s"),
    (aging.former_shards_stay_in_memory, "shards", "Ownership.descriptors"),
    (aging.a_source_remembers_all_pulls, "shards", "MigrationService._baselines"),
    (aging.a_clerk_keeps_all_sessions, "shards", "OperationTable._sessions"),
    (aging.the_archiver_visits_all_past_groups, "groups", "loop in Roster.at"),
    (aging.the_planner_visits_all_past_nodes, "nodes", "loop in make_sites"),
]


@pytest.mark.soak
@pytest.mark.parametrize(("mutant", "scenario", "count"), MUTANTS)
def test_the_growth_is_found(mutant, scenario, count, monkeypatch: pytest.MonkeyPatch) -> None:
    mutant(monkeypatch)
    # As in the run without a bug, the tasks must not inherit the context variables of earlier tests.
    assert count in Context().run(find_growth, scenario)
