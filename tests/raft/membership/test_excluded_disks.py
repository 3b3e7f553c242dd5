"""Tests when a new disk that a delayed message has excluded by mistake may participate again, and when not
yet.
"""

from dataclasses import replace

import pytest

from shardkv.raft.membership import incarnations
from shardkv.raft.membership.incarnations import IncarnationTracker
from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.messages import AppendEntries
from tests.raft.envelopes import ASK, HEARTBEAT, THREE, envelope, known
from tests.raft.protocol.bare import Core


def test_a_delayed_message_for_the_previous_disk_excludes_a_new_one_only_until_its_leader_addresses_it() -> (
    None
):
    """Our term may be newer than the leader's. The leader has never seen that term, and the group has not
    admitted us yet.
    """
    replaced = IncarnationTracker(1, 99, Membership.of(THREE))
    assert not replaced.admits(envelope(2, ASK, 22, addressed=11), known({}), 6)
    assert replaced.conflicting_incarnation(known({})) == 11
    old = envelope(3, HEARTBEAT, 33, addressed=99, term=5)
    assert replaced.admits(old, known({}), 6), (
        "the core answers with term 6, and the next leader has a newer one"
    )
    assert replaced.conflicting_incarnation(known({})) == 11, "a message from a stale leader does not decide"
    assert replaced.admits(envelope(3, HEARTBEAT, 33, addressed=99, term=7), known({}), 6)
    assert not replaced.conflicting_incarnation(known({}))


def test_an_excluded_disk_trusts_a_leader_without_a_record_only_if_its_election_is_newer() -> None:
    """The log of an older leader may lack the record of the disk that we replaced, and the group may still need
    it.
    """
    disks, membership = IncarnationTracker(1, 99, Membership.of(THREE)), known({})
    unknown = envelope(3, HEARTBEAT, 33, term=4)
    assert disks.min_trusted_term(unknown) == 0, "no leader has rejected this disk yet"
    assert not disks.admits(envelope(2, ASK, 22, addressed=11, term=5), membership, 2)
    assert disks.min_trusted_term(unknown) == 6 and disks.min_trusted_term(envelope(3, ASK, 33, term=4)) == 0, (
        "only leaders get this reply"
    )
    assert disks.admits(unknown, membership, 6), "the core answers with term 6"
    assert disks.conflicting_incarnation(membership) == 11
    assert not disks.admits(envelope(2, ASK, 22, addressed=11, term=8), membership, 6)
    assert disks.min_trusted_term(unknown) == 9, "the newest rejection counts"
    assert disks.min_trusted_term(envelope(2, HEARTBEAT, 22, addressed=11, term=8)) == 0, (
        "that leader's log has the other disk"
    )
    assert disks.min_trusted_term(replace(unknown, to=4)) == 0, (
        "the message is for the replica that had our address before"
    )
    assert disks.admits(
        envelope(3, HEARTBEAT, 33, term=9), membership, 9
    ) and not disks.conflicting_incarnation(membership)


@pytest.mark.parametrize("own_term", [2, 5, 7])
def test_an_excluded_disk_follows_a_leader_without_a_record_only_after_another_election(own_term: int) -> None:
    """The replica itself may have voted for the leader of its own term, so that one proves nothing either."""
    core = Core(term=own_term)
    disks, refused_in = IncarnationTracker(1, 99, Membership.of(THREE)), max(own_term, 5)
    incarnations.step(core, disks, envelope(2, ASK, 22, addressed=11, term=5))
    incarnations.step(core, disks, envelope(3, HEARTBEAT, 33, term=refused_in))
    assert disks.conflicting_incarnation(core.membership) == 11 and not core.leader
    write = core.ready(0.0).write
    assert write is not None and [promise.term for promise in write.deferred_messages] == [refused_in + 1]
    incarnations.step(core, disks, envelope(3, HEARTBEAT, 33, term=refused_in + 1))
    assert not disks.conflicting_incarnation(core.membership) and core.leader == 3


def test_a_message_that_a_leader_sent_before_it_admitted_our_disk_is_stale() -> None:
    """The delayed message is of our term, but for the previous disk. Then the leader dies, and the group needs
    our vote.
    """
    disks, membership = IncarnationTracker(1, 99), known({1: 99, 2: 22, 3: 33})
    late = envelope(2, AppendEntries(9, 4, (), 39, 0), 22, addressed=11, term=5)
    assert disks.admits(
        late, membership, 5, commit_index=50, membership_index=41
    ) and not disks.conflicting_incarnation(membership)
    append = envelope(2, AppendEntries(9, 4, (), 60, 0), 22, addressed=77, term=5)
    assert (
        not disks.admits(append, membership, 5, commit_index=50, membership_index=41)
        and disks.conflicting_incarnation(membership) == 77
    )
