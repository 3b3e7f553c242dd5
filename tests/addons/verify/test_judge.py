"""The rules of `shardkv verify`: each kind of violation, and each surprise that is legal."""

from random import Random
from unittest import mock

import pytest

from shardkv_addons.verify import judge
from shardkv_addons.verify.judge import Accounts, Call, Counter, Kind, Register, RetiredSubjects

CALL = Call(0.0, 0, "request", "result")
RNG = Random(0)


def begin(subject, deletes=False):
    with mock.patch.object(judge, "DELETE_SHARE", float(deletes)):
        return subject.begin_write(RNG).after


def written(kind, writes=3, key=b"k"):
    """Return a subject after some acknowledged writes, and all its states from the first to the current."""
    subject = kind((key, b"other") if kind is Accounts else (key,), 1)
    states = [subject.expected]
    for _ in range(writes):
        states.append(begin(subject))
        subject.acknowledge(CALL)
    return subject, states


every_kind = pytest.mark.parametrize("kind", [Register, Counter, Accounts])


@every_kind
def test_only_the_last_acknowledged_state_is_allowed(kind):
    subject, states = written(kind)
    assert [subject.allows(state) for state in states] == [False, False, False, True]


@every_kind
def test_a_write_with_an_unknown_outcome_may_have_applied_or_not_and_no_write_may_follow(kind):
    subject, states = written(kind)
    after = begin(subject)
    assert subject.allows(states[-1]) and subject.allows(after) and not subject.allows(states[-2])
    assert not subject.is_certain
    with pytest.raises(AssertionError):
        begin(subject)


@every_kind
def test_a_rejected_write_must_never_apply(kind):
    subject, states = written(kind)
    after = begin(subject)
    subject.reject(CALL)
    assert subject.is_certain and subject.allows(states[-1])
    assert not subject.allows(after) and not subject.is_old(after)
    assert subject.diagnose(after, after) is Kind.REJECTED_WRITE


@every_kind
def test_a_stale_read_may_return_any_earlier_state_but_no_later_one(kind):
    subject, states = written(kind)
    assert all(map(subject.is_old, states))
    assert not subject.is_old(begin(subject))


@every_kind
def test_a_second_read_that_is_right_shows_that_only_the_first_was_wrong(kind):
    subject, states = written(kind)
    assert subject.diagnose(states[1], states[-1]) is Kind.STALE_READ
    assert subject.diagnose(written(kind, 400)[1][-1], states[-1]) is Kind.CORRUPT_READ


@pytest.mark.parametrize(
    ("kind", "lost"),
    [(Register, Kind.LOST_WRITE), (Counter, Kind.LOST_WRITE), (Accounts, Kind.LOST_TRANSACTION)],
)
def test_an_earlier_state_that_stays_is_a_loss(kind, lost):
    subject, states = written(kind)
    for state in states[:-1]:
        assert subject.diagnose(state, state) is subject.diagnose(state, None) is lost


@every_kind
@pytest.mark.parametrize("value", [b"", b"x", b"0", b"01", b"1:", b"1 ", b"9" * 5000])
def test_a_value_that_nobody_wrote_is_corrupt(kind, value):
    subject, states = written(kind)
    found = (value, *states[-1][1:])
    assert not subject.is_old(found) and subject.diagnose(found, found) is Kind.CORRUPT_READ


def test_the_value_of_another_register_is_corrupt():
    subject, _ = written(Register)
    _, states = written(Register, key=b"another")
    assert subject.diagnose(states[1], None) is Kind.CORRUPT_READ


def test_a_deleted_register_must_stay_absent():
    subject, states = written(Register)
    begin(subject, deletes=True)
    subject.acknowledge(CALL)
    assert subject.is_deleted and subject.allows((None,)) and not subject.allows(states[-1])
    assert subject.diagnose(states[-1], states[-1]) is Kind.DELETED_KEY


def test_a_new_register_is_put_before_it_is_deleted():
    subject, _ = written(Register, writes=0)
    assert not subject.is_deleted and begin(subject, deletes=True) != (None,)


def test_a_counter_shows_a_repetition_even_of_an_increment_with_an_unknown_outcome():
    subject, _ = written(Counter)
    assert subject.diagnose((b"4",), None) is Kind.DUPLICATE_WRITE
    assert subject.diagnose((b"-1",), None) is Kind.CORRUPT_READ and not subject.is_old((b"-1",))
    begin(subject)
    assert not subject.allows((b"5",)) and subject.diagnose((b"5",), None) is Kind.DUPLICATE_WRITE


def test_a_repeated_transfer_shows_although_the_sum_holds():
    subject, states = written(Accounts)
    twice = 2 * int(states[-1][1]) - int(states[-2][1])
    assert subject.diagnose((b"%d" % -twice, b"%d" % twice), None) is Kind.DUPLICATE_TRANSACTION


def test_half_of_a_transfer_is_never_allowed():
    subject, states = written(Accounts)
    before, after = states[-1], begin(subject)
    for found in (before[0], after[1]), (after[0], before[1]):
        assert not subject.allows(found) and not subject.is_old(found)
        assert subject.diagnose(found, None) is Kind.HALF_TRANSACTION


def test_a_violation_quotes_the_last_acknowledged_write_and_the_last_calls():
    subject, states = written(Register)
    reads = [CALL._replace(time=float(number)) for number in range(1, 100)]
    for read in reads:
        subject.record(read)
    violation = subject.violate(Kind.LOST_WRITE)
    assert violation.calls == (CALL, *reads[-3:]) and violation.expected == states[-1]
    assert not subject.is_certain


def test_a_retired_key_that_returns_is_reported_once_with_its_delete():
    retired, delete = RetiredSubjects(), CALL._replace(request="delete")
    retired.record_delete(b"k", delete)
    violation = retired.judge(b"k", 7, CALL)
    assert (violation.kind, violation.calls) == (Kind.DELETED_KEY, (delete, CALL))
    assert retired.judge(b"k", 7, CALL) is None


def test_a_key_with_an_unknown_write_may_return_however_many_others_were_retired_since():
    retired = RetiredSubjects()
    for generation in range(0, 1000, 2):
        retired.excuse(generation)
        retired.record_delete(b"%d" % generation, CALL)
    assert not any(retired.judge(b"k", generation, CALL) for generation in range(0, 1000, 2))
    assert retired.judge(b"997", 997, CALL).calls == (CALL,)
    assert len(retired._excused) == len(retired._deletes) == judge.REMEMBERED_SUBJECTS
