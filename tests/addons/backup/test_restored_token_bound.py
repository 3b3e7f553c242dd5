"""How far a restore skips the fencing tokens of the original cluster."""

import pytest

from shardkv.state.locks import MIN_SKIP, MIN_SKIP_WITH_VERSIONS, token_ceiling
from shardkv_addons.backup.restoring.restore import Restore
from tests.addons.backup.archived_logs import START
from tests.addons.backup.restoring import Group


@pytest.mark.parametrize(("has_versions", "skip"), [(False, MIN_SKIP), (True, MIN_SKIP_WITH_VERSIONS)])
def test_a_used_ceiling_is_skipped_further_if_any_group_has_versions(tmp_path, has_versions, skip):
    newest, other = Group([], {}), Group([], {})
    newest.machine.locks.token_bound = token_ceiling(START)
    other.machine.locks.token_bound, other.machine.has_versions = 1, has_versions
    work = Restore(None, tmp_path)
    work._groups = {1: newest, 2: other}
    assert work._max_fencing_token(START) == token_ceiling(START) + skip
