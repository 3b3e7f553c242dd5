"""Memberships as values: their encoding, their quorums, the steps of a change, and their history in a log."""

import pytest

from shardkv.raft.protocol.membership import (
    Membership,
    MembershipHistory,
    VoteResult,
    next_membership,
    quorum_index,
    tally,
)
from shardkv.raft.protocol.messages import MAX_NODE
from tests.raft.protocol.roles import commands, group, membership_entry

JOINT = group([1, 2, 4], outgoing=[1, 2, 3], learners=[5])


def test_a_description_names_the_role_of_each_member():
    assert JOINT.describe() == "1, 2, 4; 3 leaves; 5 learns"
    assert group([]).describe() == "not known yet"


def test_outgoing_voters_still_vote_and_learners_are_only_members():
    assert [node for node in range(7) if JOINT.is_voter(node)] == [1, 2, 3, 4]
    assert [node for node in range(7) if JOINT.is_member(node)] == [1, 2, 3, 4, 5]


def test_the_extreme_ids_and_incarnations_survive_the_encoding():
    membership = group([1, MAX_NODE], incarnations={1: 1, MAX_NODE: 2**64 - 1}, abandoned={2: 0})
    assert Membership.decode(membership.encode()) == membership


@pytest.mark.parametrize(
    "invalid",
    [
        group([0]),
        group([MAX_NODE + 1]),
        group([1.5]),
        group(incarnations={1: 0}),
        group(incarnations={1: 2**64}),
    ],
)
def test_an_id_or_incarnation_out_of_range_is_not_decoded(invalid):
    with pytest.raises(ValueError, match=r"not a replica's number|an incarnation"):
        Membership.decode(invalid.encode())


@pytest.mark.parametrize(
    ("granted", "rejected", "result"),
    [
        ([1, 2], [3, 4], VoteResult.WON),
        ([1, 3, 5], [2], VoteResult.PENDING),
        ([1, 4, 5], [2], VoteResult.PENDING),
        ([1, 3], [2, 4], VoteResult.LOST),
        ([1, 4], [2, 3], VoteResult.LOST),
    ],
)
def test_a_joint_election_needs_both_majorities(granted, rejected, result):
    assert tally(JOINT, dict.fromkeys(granted, True) | dict.fromkeys(rejected, False)) is result


def test_an_unknown_membership_has_no_quorum():
    assert tally(group([]), {1: True}) is VoteResult.PENDING
    assert quorum_index(group([]), {1: 7}) == 0


@pytest.mark.parametrize(
    ("target", "reason"),
    [
        (group([]), "must have voters"),
        (group([1, 2], outgoing=[3]), "must not be joint"),
        (group([1, 2, 4]), "must be learners"),
        (group(incarnations={1: 8}), "another disk"),
    ],
)
def test_an_unsafe_change_is_rejected(target, reason):
    with pytest.raises(ValueError, match=reason):
        next_membership(group(incarnations={1: 7}), target)


def test_an_abandoned_replica_rejoins_as_a_learner_without_a_joint_membership():
    current = group(abandoned={4: 7, 5: 8})
    assert next_membership(current, group(learners=[4])) == group(learners=[4], abandoned={5: 8})


# ---- The history


def shrinking_history():
    """Entry 3 removes replica 3, and entry 6 removes replica 2."""
    return MembershipHistory(0, group(), [membership_entry(3, group([1, 2])), membership_entry(6, group([1]))])


@pytest.mark.parametrize(("commit_index", "nodes"), [(2, [1, 2, 3]), (3, [1, 2]), (5, [1, 2]), (6, [1])])
def test_a_voter_may_campaign_until_its_removal_is_committed(commit_index, nodes):
    history = shrinking_history()
    assert [node for node in (1, 2, 3, 4) if history.may_campaign(node, commit_index)] == nodes


def test_only_a_newer_membership_entry_changes_the_membership():
    history = shrinking_history()
    assert not history.extend([membership_entry(6, JOINT), *commands(1, first=7)])
    assert history.current == group([1])
    assert history.extend([membership_entry(8, JOINT)])
    assert history.current == JOINT


@pytest.mark.parametrize(("index", "voters"), [(7, [1]), (6, [1, 2]), (3, [1, 2, 3]), (0, [1, 2, 3])])
def test_truncation_undoes_the_memberships_of_the_dropped_entries(index, voters):
    history = shrinking_history()
    assert history.truncate(index) == (voters != [1])
    assert history.current == group(voters)


@pytest.mark.parametrize(("index", "oldest"), [(2, 0), (3, 3), (5, 3), (6, 6)])
def test_compaction_forgets_only_superseded_memberships(index, oldest):
    history = shrinking_history()
    history.compact(index)
    history.truncate(1)  # This goes back to the oldest membership that is left.
    assert history.index == oldest


@pytest.mark.parametrize(("index", "current"), [(5, group([1])), (6, JOINT)])
def test_the_membership_of_a_snapshot_replaces_all_but_later_ones(index, current):
    history = shrinking_history()
    history.restore(index, JOINT)
    assert history.current == current
    history.truncate(index + 1)
    assert history.current == JOINT
