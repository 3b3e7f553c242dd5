"""Two-phase commit across groups: random walks, and the planted bugs that they must find.

Each planted bug has the seed of a walk that finds it. Running this file as a module searches for the first such
seeds again.
"""

from collections.abc import Callable
from dataclasses import replace

import pytest

from shardkv.client.core.commit.participants import Attempt, Decision, PartSession
from shardkv.state.txn import participant
from shardkv.state.txn.lock_table import LockTable
from shardkv.state.txn.participant import Participant, ParticipantState, ShardParticipants
from shardkv.state.txn.single_group import evaluate
from shardkv.wire.kv.transactions import ParticipantStatus, ResolveAction
from tests.helpers.cases import cases
from tests.sim import tx_walk
from tests.sim.models import two_phase_commit

Patch = Callable[[pytest.MonkeyPatch], None]
WALKS = 50


def the_first_yes_is_enough(patch: pytest.MonkeyPatch) -> None:
    right = vars(Attempt)["decision"].fget

    def decision(self: Attempt) -> Decision | None:
        return right(self) or (Decision.COMMIT if self.statuses else None)

    patch.setattr(Attempt, "decision", property(decision))


def gives_up_without_a_status(patch: pytest.MonkeyPatch) -> None:
    right = Attempt.record_status

    def record_status(self: Attempt, number: int, status: ParticipantStatus, detail: bytes = b"") -> None:
        right(self, number, ParticipantStatus.ABORTED if status is ParticipantStatus.SPREAD else status, detail)

    patch.setattr(Attempt, "record_status", record_status)


def numbers_are_acknowledged_before_all_know(patch: pytest.MonkeyPatch) -> None:
    right = PartSession.allocate

    def take_for(self: PartSession, parts: int, now: float) -> int:
        first = right(self, parts, now)
        self.acked_below = self.next_seq
        return first

    patch.setattr(PartSession, "allocate", take_for)


def a_vote_may_change(patch: pytest.MonkeyPatch) -> None:
    right = ShardParticipants.status

    def known(self: ShardParticipants, *where) -> bytes:  # type: ignore[no-untyped-def]
        status = right(self, *where)
        return b"" if status[:1] == bytes([ParticipantStatus.NO]) else status

    patch.setattr(ShardParticipants, "status", known)


def a_query_or_abort_leaves_no_record(patch: pytest.MonkeyPatch) -> None:
    def query_or_abort(self: ShardParticipants, store, session, number, issued_ms) -> bytes:  # type: ignore[no-untyped-def]
        if known := self.status(store, session, number):
            return known
        return bytes([ParticipantStatus.ABORTED if store.may_begin(issued_ms) else ParticipantStatus.EXPIRED])

    patch.setattr(ShardParticipants, "_query_or_abort", query_or_abort)


def an_abort_leaves_no_reply(patch: pytest.MonkeyPatch) -> None:
    right = ShardParticipants._finish

    def carry_out(self: ShardParticipants, store, part: Participant, commit: bool) -> None:  # type: ignore[no-untyped-def]
        if commit or part.state is not ParticipantState.PREPARED:
            right(self, store, part, commit)
        else:
            self._remove(part)

    patch.setattr(ShardParticipants, "_finish", carry_out)


def a_commit_is_forgotten_at_once(patch: pytest.MonkeyPatch) -> None:
    right = ShardParticipants._finish

    def carry_out(self: ShardParticipants, store, part: Participant, commit: bool) -> None:  # type: ignore[no-untyped-def]
        right(self, store, part, commit)
        done = self.find(part.session, part.number)
        if done is not None:
            self._remove(done)

    patch.setattr(ShardParticipants, "_finish", carry_out)


def a_commit_is_forgotten_by_time(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(two_phase_commit.CollectionCheck, "is_over", property(lambda self: True))


def what_is_forgotten_leaves_no_reply(patch: pytest.MonkeyPatch) -> None:
    right = ShardParticipants.resolve

    def settle(self: ShardParticipants, store, shard, session, number, action, issued_ms) -> bytes:  # type: ignore[no-untyped-def]
        part = self.find(session, number)
        if action is ResolveAction.FORGET and part is not None and part.state is ParticipantState.COMMITTED:
            self._remove(part)
        return right(self, store, shard, session, number, action, issued_ms)

    patch.setattr(ShardParticipants, "resolve", settle)


def reads_are_not_locked(patch: pytest.MonkeyPatch) -> None:
    for name in ("add", "remove"):
        right = getattr(LockTable, name)

        def change(self: LockTable, writes, reads, ranges, right=right) -> None:  # type: ignore[no-untyped-def]
            right(self, writes, (), ranges)

        patch.setattr(LockTable, name, change)


def ranges_are_not_locked(patch: pytest.MonkeyPatch) -> None:
    for name in ("add", "remove"):
        right = getattr(LockTable, name)

        def change(self: LockTable, writes, reads, ranges, right=right) -> None:  # type: ignore[no-untyped-def]
            right(self, writes, reads, ())

        patch.setattr(LockTable, name, change)


def reads_ignore_locks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LockTable, "allows_read", lambda *_: True)


def writes_ignore_locks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LockTable, "allows_write", lambda *_: True)


def prepares_ignore_locks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LockTable, "allows", lambda *_: True)


def what_was_read_is_not_checked(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        participant, "evaluate", lambda body, *rest: evaluate(replace(body, expected=(), ranges=()), *rest)
    )


def parts_are_not_divided(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ShardParticipants, "split", lambda *_: None)


def parts_are_not_united(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ShardParticipants, "merge", lambda *_: None)


def halves_keep_all_keys(patch: pytest.MonkeyPatch) -> None:
    right = Participant.within
    patch.setattr(Participant, "within", lambda self, start, end: self if right(self, start, end) else None)


def a_half_without_keys_gets_a_copy(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Participant, "within", lambda self, start, end: self)


def a_half_replies_for_the_other(patch: pytest.MonkeyPatch) -> None:
    right = ShardParticipants.resolve

    def settle(self: ShardParticipants, *asked) -> bytes:  # type: ignore[no-untyped-def]
        answer = right(self, *asked)
        return answer[:1] if answer[0] == ParticipantStatus.SETTLED else answer

    patch.setattr(ShardParticipants, "resolve", settle)


def a_merge_does_not_carry_out_a_known_commit(patch: pytest.MonkeyPatch) -> None:
    right = ShardParticipants.merge

    def unite(self: ShardParticipants, store, other: ShardParticipants, others) -> None:  # type: ignore[no-untyped-def]
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(
                participant, "_apply_writes", lambda _, part: replace(part, state=ParticipantState.COMMITTED)
            )
            right(self, store, other, others)

    patch.setattr(ShardParticipants, "merge", unite)


def only_the_first_shard_holds_its_keys(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(two_phase_commit, "prepare", lambda places, *rest: participant.prepare(places[:1], *rest))


def some_yes_are_enough_to_resolve(patch: pytest.MonkeyPatch) -> None:
    def resolve(others) -> ResolveAction:  # type: ignore[no-untyped-def]
        return (
            ResolveAction.COMMIT
            if {ParticipantStatus.YES, ParticipantStatus.COMMITTED} & set(others) or not others
            else ResolveAction.ABORT
        )

    patch.setattr(two_phase_commit, "decide", resolve)


MUTANTS: dict[Patch, int] = {
    the_first_yes_is_enough: 0,
    gives_up_without_a_status: 168,
    numbers_are_acknowledged_before_all_know: 0,
    a_vote_may_change: 5,
    a_query_or_abort_leaves_no_record: 0,
    an_abort_leaves_no_reply: 7,
    a_commit_is_forgotten_at_once: 0,
    a_commit_is_forgotten_by_time: 2217,
    what_is_forgotten_leaves_no_reply: 11,
    reads_are_not_locked: 1646,
    ranges_are_not_locked: 45,
    reads_ignore_locks: 0,
    writes_ignore_locks: 0,
    prepares_ignore_locks: 1,
    what_was_read_is_not_checked: 0,
    parts_are_not_divided: 0,
    parts_are_not_united: 0,
    halves_keep_all_keys: 0,
    a_half_without_keys_gets_a_copy: 0,
    a_half_replies_for_the_other: 23,
    a_merge_does_not_carry_out_a_known_commit: 45,
    only_the_first_shard_holds_its_keys: 0,
    some_yes_are_enough_to_resolve: 3,
}


def is_found(mutant: Patch, seed: int) -> str:
    """Return the error that the walk finds in the mutant, or "" if it finds none."""
    with pytest.MonkeyPatch.context() as patch:
        mutant(patch)
        try:
            tx_walk.run_seed(seed)
        except (AssertionError, KeyError) as error:
            # A KeyError means that the walk's own bookkeeping has become inconsistent.
            return f"{type(error).__name__}: {error}"
    return ""


@pytest.mark.parametrize(
    ("statuses", "decision"),
    [
        ((ParticipantStatus.YES,), None),
        ((ParticipantStatus.YES, ParticipantStatus.YES), Decision.COMMIT),
        ((ParticipantStatus.YES, ParticipantStatus.NO), Decision.ABORT),
        ((ParticipantStatus.YES, ParticipantStatus.ABORTED), Decision.ABORT),
        ((ParticipantStatus.SPREAD, ParticipantStatus.COMMITTED), Decision.COMMIT),
        ((ParticipantStatus.SPREAD, ParticipantStatus.OVER), None),
        # The transaction may have committed and been forgotten.
        ((ParticipantStatus.YES, ParticipantStatus.EXPIRED), Decision.FORGOTTEN),
        ((ParticipantStatus.ABORTED, ParticipantStatus.EXPIRED), Decision.ABORT),
    ],
)
def test_a_clerk_decides_by_the_participant_statuses_that_it_has(
    statuses: tuple[ParticipantStatus, ...], decision: Decision | None
) -> None:
    attempt = Attempt(PartSession(b"s" * 16), ((b"a", b"b"), (b"c", b"d")), 1)
    for number, status in enumerate(statuses, 1):
        attempt.record_status(number, status)
    assert attempt.decision is decision


@pytest.mark.costly
@pytest.mark.parametrize("first", cases(range(0, 3 * WALKS, WALKS), fast=1))
def test_random_walks_find_no_fault(first: int) -> None:
    assert sum(map(tx_walk.run_seed, range(first, first + WALKS))) > 15 * WALKS


@pytest.mark.costly
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.__name__)
def test_a_random_walk_finds_the_mutant(mutant: Patch) -> None:
    assert is_found(mutant, MUTANTS[mutant]), f"seed {MUTANTS[mutant]} does not show it any more"
    tx_walk.run_seed(MUTANTS[mutant])  # The same walk passes without the bug.


if __name__ == "__main__":
    for each in MUTANTS:
        found = next(((seed, violation) for seed in range(1500) if (violation := is_found(each, seed))), None)
        print(
            f"    {each.__name__}: {found[0] if found else 'NOT FOUND'},  # {found and found[1][:80]!r}",
            flush=True,
        )
