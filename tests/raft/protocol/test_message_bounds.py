"""The limits of message validation: the last message that each check accepts, and the first that it rejects."""

from dataclasses import replace

import pytest

from shardkv.raft.errors import PeerFault
from shardkv.raft.protocol.message_checks import (
    MAX_MEMBERS,
    MAX_NUMBER,
    MAX_TERM_JUMP,
    check_against_state,
    find_defect,
)
from shardkv.raft.protocol.messages import (
    MAX_NODE,
    AppendEntries,
    AppendReply,
    Envelope,
    InstallSnapshot,
    InstallSnapshotReply,
    ReadIndex,
    RequestVote,
    TimeoutNow,
)
from tests.raft.protocol.bare import Core
from tests.raft.protocol.roles import HEARTBEAT, commands, follower, group, leader, membership_entry

TERM = 5
CHUNK = InstallSnapshot(last_index=3, last_term=1, total=10, offset=0, data=b"1234", crc=0)
APPEND = AppendEntries(prev_log_index=1, prev_log_term=2, entries=(), leader_commit=0, read_seq=0)
VOTE_REQUEST = RequestVote(pre=False, last_log_index=1, last_log_term=1)
REJECTION = AppendReply(success=False, match_index=0, read_seq=0, rejected_index=1)


def entries_with_voters(count):
    return (membership_entry(1, group(range(1, count + 1))),)


def accepts(core, message, term, sender=2):
    try:
        check_against_state(core, Envelope(sender, core.id, term, message))
    except PeerFault:
        return False
    return True


@pytest.mark.parametrize(
    ("field", "valid", "invalid"),
    [
        ("sender", 1, 0),
        ("sender", MAX_NODE, MAX_NODE + 1),
        ("to", 1, 0),
        ("to", MAX_NODE, MAX_NODE + 1),
        ("term", MAX_NUMBER, MAX_NUMBER + 1),
    ],
)
def test_the_numbers_of_an_envelope_are_bounded(field, valid, invalid):
    envelope = Envelope(2, 3, TERM, TimeoutNow())
    assert find_defect(replace(envelope, **{field: valid})) is None
    assert str(invalid) in find_defect(replace(envelope, **{field: invalid}))


@pytest.mark.parametrize(
    ("message", "field", "valid", "invalid"),
    [
        (ReadIndex(0), "seq", MAX_NUMBER, MAX_NUMBER + 1),
        (REJECTION, "conflict_term", TERM, TERM + 1),
        (VOTE_REQUEST, "last_log_term", TERM - 1, TERM),
        (VOTE_REQUEST, "last_log_index", 1, 0),
        (CHUNK, "last_term", 1, 0),
        (CHUNK, "last_term", TERM, TERM + 1),
        (CHUNK, "last_index", 1, 0),
        (CHUNK, "offset", 6, 7),
        (APPEND, "leader_commit", MAX_NUMBER, MAX_NUMBER + 1),
        (APPEND, "prev_log_term", TERM, TERM + 1),
        (APPEND, "prev_log_index", 1, 0),
        (APPEND, "entries", commands(2, first=2), commands(2, first=3)),
        (APPEND, "entries", commands(2, first=2), commands(1, first=2)),
        (HEARTBEAT, "entries", commands(TERM), commands(TERM + 1)),
        (HEARTBEAT, "entries", commands(1), commands(0)),
        (HEARTBEAT, "entries", commands(1), (replace(commands(1)[0], data=b"changed"),)),
        (HEARTBEAT, "entries", entries_with_voters(1), entries_with_voters(0)),
        (HEARTBEAT, "entries", entries_with_voters(MAX_MEMBERS), entries_with_voters(MAX_MEMBERS + 1)),
    ],
)
def test_one_field_beyond_its_limit_makes_a_message_malformed(message, field, valid, invalid):
    assert find_defect(Envelope(2, 1, TERM, replace(message, **{field: valid}))) is None
    assert find_defect(Envelope(2, 1, TERM, replace(message, **{field: invalid})))


def test_only_a_new_replica_accepts_a_term_that_is_far_ahead():
    assert accepts(Core(term=1), HEARTBEAT, 1 + MAX_TERM_JUMP)
    assert not accepts(Core(term=1), HEARTBEAT, 2 + MAX_TERM_JUMP)
    assert accepts(Core(term=0), HEARTBEAT, 2 + MAX_TERM_JUMP)


@pytest.mark.parametrize("message", [HEARTBEAT, CHUNK])
def test_another_replica_may_lead_any_term_but_the_current_one(message):
    core = follower(term=2)
    assert [accepts(core, message, term, sender=3) for term in (1, 2, 3)] == [True, False, True]


@pytest.mark.parametrize(
    ("prev_index", "prev_term", "terms", "agrees"),
    [
        (1, 2, (), True),  # The entry is compacted, so its term is unknown.
        (3, 2, (), False),
        (4, 2, (), False),
        (5, 2, (), True),
        (3, 1, (2,), False),
        (3, 1, (1, 2), True),
    ],
)
def test_only_a_stale_leader_may_contradict_a_committed_entry(prev_index, prev_term, terms, agrees):
    core = follower(term=3, entries=commands(1, 1, 1, first=3))
    core.deliver(2, AppendEntries(5, 1, (), leader_commit=4, read_seq=0))
    append = AppendEntries(prev_index, prev_term, commands(*terms, first=prev_index + 1), 0, 0)
    assert [accepts(core, append, term) for term in (2, 3, 4)] == [True, agrees, agrees]


@pytest.mark.parametrize(
    ("reply", "field", "limit"),
    [
        (AppendReply(True, 0, 0), "match_index", 1),
        (REJECTION, "read_seq", 0),
        (REJECTION, "rejected_index", 1),
        (REJECTION, "conflict_index", 1),
        (REJECTION, "conflict_term", TERM),
        (InstallSnapshotReply(0, 0, 0, done=True), "last_index", 1),
    ],
)
def test_a_reply_in_the_leaders_term_cannot_be_ahead_of_the_leader(reply, field, limit):
    core = leader(term=TERM - 1)
    assert accepts(core, replace(reply, **{field: limit}), TERM)
    ahead = replace(reply, **{field: limit + 1})
    assert not accepts(core, ahead, TERM)
    assert accepts(core, ahead, TERM - 1)


def test_a_late_reply_to_a_leader_that_has_stepped_down_is_no_fault():
    core = leader()
    core.step_down()
    assert accepts(core, REJECTION, core.term)
