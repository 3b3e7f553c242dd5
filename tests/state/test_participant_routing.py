"""How a group admits the requests of two-phase commit, charges them, and follows the changes of its shards."""

import pytest

from shardkv.state import layout
from shardkv.state.ownership import State
from shardkv.state.txn import fast_path, participant
from shardkv.state.txn.single_group import RANGE_COST_BYTES
from shardkv.state.write_context import BAD_OPERATION, FRAME_BYTES, NOT_ANSWERED, WRONG_SHARD
from shardkv.wire.kv.frames import NO_SESSION, PREPARE, PREPARE_FULL
from shardkv.wire.kv.transactions import ParticipantStatus, ResolveAction
from shardkv.wire.sessions import DEFAULT_TTL_MS
from tests.state.bare_transactions import (
    COMMITTED,
    EXPIRED,
    ISSUED_MS,
    NO_LOCKED,
    SESSION,
    SPREAD,
    YES,
    BareTransactions,
    prepare,
    puts,
    range_read,
    resolve,
)

PUT_A = prepare(1, puts(b"a"))


@pytest.fixture(params=["fast path", "general rules"])
def group(request):
    group = BareTransactions()
    group.open_session(b"a")
    group.open_session(b"h")
    if request.param == "general rules":
        group.raise_barrier(b"y", b"z")  # Any barrier turns the fast path off.
    return group


# ---- Admission


def test_a_request_for_a_key_outside_the_shard_is_rejected(group):
    requests = [prepare(number, puts(key)) for number, key in enumerate([b"g", b"h", b"o", b"p"], 1)]
    assert group.send(*requests, to=group.middle) == [WRONG_SHARD, YES, YES, WRONG_SHARD]
    assert group.participants.votes[ParticipantStatus.YES] == 2


@pytest.mark.parametrize(
    "body", [puts(b"h", reads=[b"a"]), puts(b"a", reads=[b"h"]), range_read(b"g", b"i"), range_read(b"h", b"q")]
)
def test_a_basic_participant_with_a_key_in_another_shard_is_spread(group, body):
    group.put_permanent(b"a", b"h")
    assert group.send(prepare(1, body)._replace(key=b"h")) == [SPREAD]


@pytest.mark.parametrize(("state", "vote"), [(State.SERVING, YES), (State.FROZEN, SPREAD)])
def test_a_full_participant_may_have_keys_in_other_shards_that_are_served(group, state, vote):
    group.middle.state = state
    assert group.send(prepare(1, puts(b"a", b"h"), PREPARE_FULL)) == [vote]


def test_a_participant_needs_a_key_in_the_shard_to_which_it_is_sent(group):
    assert group.send(prepare(1, puts(b"h"), PREPARE_FULL)._replace(key=b"a")) == [BAD_OPERATION]


def test_a_participant_needs_a_session(group):
    assert group.send(PUT_A, resolve(1), session=NO_SESSION) == [BAD_OPERATION, BAD_OPERATION]
    assert not group.participants.by_shard


@pytest.mark.parametrize(("number", "reply"), [(4, BAD_OPERATION), (5, YES), (6, BAD_OPERATION)])
def test_a_participant_must_be_in_its_participant_list(group, number, reply):
    assert group.send(prepare(5, puts(b"a"))._replace(number=number)) == [reply]


@pytest.mark.parametrize("fields", [{"kind": PREPARE}, {"value": resolve(1).value + b"\0"}])
def test_a_malformed_commit_writes_nothing(group, fields):
    assert group.send(PUT_A, resolve(1)._replace(**fields)) == [YES, BAD_OPERATION]
    assert group.stored_keys() == []


def test_a_committed_participant_holds_no_locks_and_does_not_vote_again(group):
    group.send(PUT_A, resolve(1))
    assert group.send(PUT_A) == [COMMITTED]
    assert group.participants.lock_table(1) is None


def test_an_old_prepare_does_not_vote_although_its_session_is_in_use(group):
    group.clock.advance(ISSUED_MS + DEFAULT_TTL_MS)
    assert group.send(prepare(2, puts(b"b"), issued_ms=ISSUED_MS + 1), PUT_A) == [YES, EXPIRED]


@pytest.mark.parametrize(("window", "vote"), [(1, EXPIRED), (2, YES)])
def test_a_session_whose_window_is_full_of_statuses_gets_no_vote(monkeypatch, group, window, vote):
    monkeypatch.setattr(participant, "MAX_SEQ_WINDOW", window)
    monkeypatch.setattr(fast_path, "MAX_SEQ_WINDOW", window)
    assert group.send(PUT_A) == [vote]


def test_a_prepare_sees_a_commit_that_precedes_it_in_the_section(group):
    group.put_permanent(b"a")
    group.send(PUT_A, resolve(1), prepare(2, puts(b"b", reads=[b"a"])))
    assert group.participants.status(group.left, SESSION, 2) is ParticipantStatus.NO


def test_only_a_participant_behind_a_barrier_votes_no():
    group = BareTransactions()
    group.open_session()
    group.raise_barrier(b"a", b"b")
    assert group.send(PUT_A, prepare(2, puts(b"b"))) == [NO_LOCKED, YES]


def test_only_a_participant_with_a_deferred_key_votes_no(group):
    group.put(b"a", 10)
    group.locked.add(b"a")
    group.tick(10)
    assert group.send(PUT_A, prepare(2, puts(b"b"))) == [NO_LOCKED, YES]


def test_both_barriers_and_participants_keep_keys_from_expiring():
    group = BareTransactions()
    keys = [b"a", b"b", b"c"]
    group.raise_barrier(b"b", b"c")
    assert group.participants.locked_keys(group.left, keys) == [b"b"]
    group.send(PUT_A)
    assert group.participants.locked_keys(group.left, keys) == [b"a", b"b"]


# ---- The work budget


def test_requests_are_deferred_once_the_frame_has_exceeded_its_budget(group):
    assert group.send(PUT_A, prepare(2, puts(b"b")), spent_bytes=FRAME_BYTES) == [YES, NOT_ANSWERED]


def test_each_phase_is_charged_for_its_values_and_for_the_stored_participant(group):
    group.put_permanent(b"b")
    group.send(prepare(1, puts(b"a", value=bytes(100), reads=[b"b"])))
    assert group.charged_bytes == len(b"1") + group.stored_participants()[1, 1]
    group.send(resolve(1))
    assert group.charged_bytes == 100 + group.stored_participants()[1, 1]


def test_even_an_empty_range_is_charged(group):
    group.send(prepare(1, range_read(b"a", b"b")))
    assert group.charged_bytes == RANGE_COST_BYTES + group.stored_participants()[1, 1]


def test_a_participant_is_charged_for_what_it_stores_at_each_shard(group):
    group.send(prepare(1, puts(b"a", b"h"), PREPARE_FULL))
    sizes = group.stored_participants()
    assert group.charged_bytes == sizes[1, 1] + sizes[2, 1]


# ---- Migrations, splits and merges


@pytest.mark.parametrize("state", State)
def test_a_restart_locks_keys_only_in_shards_that_are_completely_here(state):
    group = BareTransactions()
    group.send(PUT_A)
    group.left.state = state
    group.restart()
    is_locked = group.participants.lock_table(1) is not None
    assert is_locked == (state in (State.SERVING, State.LENDING, State.FROZEN))


def test_a_migration_journals_a_participant_at_its_start_and_again_at_the_abort():
    group = BareTransactions()
    item = layout.participant_key(1, SESSION, 1)
    group.send(PUT_A)
    group.left.state = State.LENDING
    group.participants.journal_shard(1)
    assert group.journaled(1) == [item]
    assert group.ownership.changed == {1}, "the journal's length must be stored"

    group.ownership.changed.clear()
    group.send(resolve(1, ResolveAction.ABORT))
    assert group.journaled(1, position=1) == [item, layout.session_key(1, SESSION)]
    assert group.ownership.changed == {1}


def test_a_dropped_shard_leaves_no_participants(group):
    group.send(PUT_A)
    group.send(prepare(2, puts(b"h")))
    group.participants.drop_shard(1)
    assert list(group.stored_participants()) == [(2, 2)]


def test_a_participant_follows_its_key_through_a_merge_and_a_split(group):
    group.send(prepare(1, puts(b"h")))
    group.participants.merge(1, 2)
    assert list(group.stored_participants()) == [(1, 1)]
    assert list(group.participants.by_shard) == [1]
    group.participants.split(1, 2, b"h")
    assert list(group.stored_participants()) == [(2, 1)]
    assert list(group.participants.by_shard) == [2]


def test_an_acknowledgement_is_stored_while_the_shard_copies_its_session_entries(group):
    group.middle.session_source = 1
    group.send(prepare(5, puts(b"h")), acked_below=5)
    group.restart()
    assert group.participants.status(group.middle, SESSION, 4) is ParticipantStatus.OVER
