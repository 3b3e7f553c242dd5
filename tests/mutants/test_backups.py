"""`tests/sim/soaks/backup_soak.py` finds each bug in `backups.py`."""

import pytest

from tests.mutants import backups
from tests.mutants.planting import find
from tests.sim.soaks import backup_soak

pytestmark = pytest.mark.soak

# Each mutant has the first seed to try. The next ones have the same set of faults.
MUTANTS = [
    (backups.entries_are_dated_by_wall_clocks, 9),
    (backups.entries_are_dated_by_the_groups_time, 19),
    (backups.a_restore_ignores_the_readings, 9),
    (backups.the_watermark_claims_a_later_time, 0),
    (backups.a_restore_cuts_each_log_by_its_own_clock, 314),
    (backups.a_restore_aborts_prepared_transactions, 30),
    (backups.a_restore_knows_only_recent_commits, 11),
    (backups.a_restore_never_goes_back, 0),
    (backups.a_restore_ignores_the_log_in_the_backup, 6),
    (backups.one_failed_call_ends_the_archive_of_a_leaving_group, 4),
    (backups.a_drained_group_is_archived_for_as_long_as_it_runs, 23),
    (backups.only_groups_in_the_map_are_admitted, 52),
    (backups.a_new_group_has_no_watermark_until_it_is_read, 47),
    (backups.log_aging_ignores_the_archiver, 25),
]
MAX_SEEDS = 40
VIOLATION = r"^(restore of|the archive has stopped advancing|a window went back)"


@pytest.mark.timeout(300)
@pytest.mark.parametrize(("mutant", "first"), MUTANTS, ids=[mutant.__name__ for mutant, _ in MUTANTS])
def test_the_bug_is_found(mutant, first) -> None:
    seeds = [first + number * len(backup_soak.PROFILES) for number in range(MAX_SEEDS)]
    find(mutant, backup_soak.run_seed, seeds, pytest.RaisesExc(AssertionError, match=VIOLATION))
