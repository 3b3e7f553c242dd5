"""The members that `admin member` requests follow from the current ones, and mistakes are rejected first."""

import pytest

from shardkv_ops.admin.errors import Failed
from shardkv_ops.admin.members.membership import Members, with_added, with_promoted, with_removed, with_replaced

CURRENT = Members({"1": "a:1", "2": "b:1"}, {"3": "c:1"})


def test_a_new_replica_is_a_voter_or_a_learner() -> None:
    assert with_added(CURRENT, "4", "d:1", learner=True) == Members(CURRENT.voters, {"3": "c:1", "4": "d:1"})
    assert with_added(CURRENT, "2", "b:1", learner=True) == CURRENT, "a voter is never demoted"
    promoted = Members(CURRENT.all_replicas())
    assert with_added(CURRENT, "3", "c:1", learner=False) == with_promoted(CURRENT, 1, "3") == promoted


def test_a_replacement_keeps_the_role_and_can_be_repeated() -> None:
    assert with_replaced(CURRENT, 1, "3", "4", "d:1") == Members(CURRENT.voters, {"4": "d:1"})
    replaced = with_replaced(CURRENT, 1, "2", "4", "d:1")
    assert replaced == Members({"1": "a:1", "4": "d:1"}, CURRENT.learners)
    assert with_replaced(replaced, 1, "2", "4", "d:1") == replaced


def test_a_mistaken_number_or_address_is_rejected() -> None:
    with pytest.raises(Failed, match="is a voter of group 1 already"):
        with_replaced(CURRENT, 1, "2", "1", "a:1")
    with pytest.raises(Failed, match="replica 3 is at c:1"):
        with_added(CURRENT, "3", "d:1", learner=False)
    with pytest.raises(Failed, match="another replica of the group is at c:1"):
        with_added(CURRENT, "4", "c:1", learner=False)
    with pytest.raises(Failed, match="is the last one"):
        with_removed(CURRENT.without("2"), 1, "1")
