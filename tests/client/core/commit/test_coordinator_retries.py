"""When the coordinator backs off, queues or probes, and how it continues the work of another process."""

from itertools import pairwise

import pytest

from shardkv.client.core.commit.coordinator import KEYS_LOCKED_REASON, NO_REPLY_REASON, OPTIONS
from shardkv.client.core.commit.tickets import footprint_of
from shardkv.client.core.operations import IdempotentTransaction, OutcomeQuery, TransactionOperation, WaitCause
from shardkv.client.errors import (
    Claim,
    DeadlineExceeded,
    OutcomeUnknown,
    OutOfSpace,
    PermissionDenied,
    SessionExpired,
    TransactionConflict,
    reason_of,
    with_reason,
)
from shardkv.wire.calls import Reason
from shardkv.wire.kv.frames import Status
from shardkv.wire.kv.transactions import MAX_PARTS, unpack_prepare
from tests.client.core.commit.scripted_transactions import (
    ABORTED,
    BOTH,
    CHANGED,
    COMMITTED,
    DONE,
    DROPPED,
    EXPIRED,
    FREE,
    GRANTED,
    LOCKED,
    LOST,
    OVER,
    RTT,
    SPREAD,
    UNSENT,
    WAITING,
    YES,
    Caller,
    ScriptedClerk,
    body_of,
)
from tests.client.one_group import NOW_MS
from tests.sim.environment.virtual_time import in_virtual_time

SESSION = b"s" * 16
FIRST_BACKOFF, MAX_BACKOFF = OPTIONS.conflict_backoff_seconds


async def run_plain(clerk):
    return await clerk.run(BOTH)


async def run_idempotent(clerk, issued_ms=5):
    return await clerk.run(BOTH, SESSION, 1, issued_ms, kind=IdempotentTransaction)


# ---- Backoffs and grants


@pytest.mark.parametrize(("run", "vote"), [(run_plain, ABORTED), (run_idempotent, SPREAD)])
@in_virtual_time
async def test_each_retry_follows_a_refresh_of_the_map_and_a_growing_backoff(run, vote):
    clerk = ScriptedClerk()
    clerk.votes[b"a"] = [*[vote] * 8, YES]
    assert (await run(clerk)).outcome == DONE
    assert clerk.router.refresh.call_count == 8
    assert not clerk.queues.polls
    for number, (earlier, later) in enumerate(pairwise(clerk.sent("PREPARE", b"a"))):
        backoff = min(FIRST_BACKOFF * 2**number, MAX_BACKOFF)
        assert later.time - earlier.time - RTT == pytest.approx(backoff, rel=0.5)


@in_virtual_time
async def test_a_transaction_fails_at_once_if_its_backoff_would_reach_the_deadline():
    clerk = ScriptedClerk()
    clerk.votes[b"a"] = [ABORTED, YES]
    caller = await clerk.run(BOTH, timeout=RTT + FIRST_BACKOFF)
    assert (type(caller.outcome), caller.notified_at) == (DeadlineExceeded, RTT)


@pytest.mark.parametrize("run", [run_plain, run_idempotent])
@pytest.mark.parametrize(
    ("replies", "backs_off"), [([GRANTED], False), ([FREE], True), ([WAITING, DROPPED], True)]
)
@in_virtual_time
async def test_only_a_grant_that_came_after_a_wait_replaces_the_backoff(run, replies, backs_off):
    clerk = ScriptedClerk()
    clerk.votes[b"a"] = [LOCKED, YES]
    clerk.queues.replies[1] = list(replies)
    assert (await run(clerk)).outcome == DONE
    _, retry = clerk.sent("PREPARE", b"a")
    round_trips = 1 + len(replies)
    assert (retry.time > round_trips * RTT) == backs_off
    assert clerk.wait_queue.is_hot(BOTH)


READS_A_KEY = body_of([b"a", b"z"], reads=[b"b"])
READS_A_RANGE = body_of([b"a", b"z"], ranges=[(b"b", b"c")])


@pytest.mark.parametrize(
    ("body", "is_hot", "losses", "actions"),
    [
        (BOTH, False, 1, "JOIN LEAVE"),
        (BOTH, False, 2, "JOIN GUARD COMMIT LEAVE"),
        (BOTH, True, 0, "JOIN LEAVE"),
        (READS_A_KEY, False, OPTIONS.backoffs_before_queueing, ""),
        (READS_A_RANGE, False, OPTIONS.backoffs_before_queueing, ""),
        (READS_A_KEY, False, OPTIONS.backoffs_before_queueing + 1, "JOIN LEAVE"),
        (READS_A_KEY, True, 1, "JOIN GUARD COMMIT LEAVE"),
    ],
)
@in_virtual_time
async def test_conflicts_escalate_from_a_backoff_to_a_grant_and_then_to_a_guard(body, is_hot, losses, actions):
    clerk = ScriptedClerk()
    if is_hot:
        clerk.wait_queue.remember(footprint_of(BOTH))
    clerk.votes[b"z"] = [*[LOCKED] * losses, YES]
    assert (await clerk.run(body)).outcome == DONE
    assert clerk.queues.actions() == actions


@in_virtual_time
async def test_a_commit_during_its_callers_grant_prepares_at_once_and_never_queues():
    clerk = ScriptedClerk()
    clerk.wait_queue.remember(footprint_of(BOTH))
    ticket = await clerk.queues.join(BOTH)
    await ticket.begin_commit(BOTH)
    clerk.votes[b"z"] = [LOCKED, YES]
    caller = clerk.begin(BOTH)
    assert clerk.received(b"a") == "PREPARE"
    await clerk.run_for(1)
    assert caller.outcome == DONE
    assert clerk.queues.actions() == "JOIN"


@in_virtual_time
async def test_a_transaction_does_not_queue_while_it_holds_locks():
    clerk = ScriptedClerk()
    clerk.votes[b"z"] = [CHANGED + b"z"]
    clerk.begin(BOTH)
    clerk.wait_queue.remember(footprint_of(BOTH))
    await clerk.run_for(1)
    assert not clerk.queues.polls


@in_virtual_time
async def test_a_commit_that_was_taken_out_of_the_queue_joins_again_after_a_conflict():
    clerk = ScriptedClerk()
    clerk.queues.replies[1] = [LOST, FREE]
    clerk.votes[b"z"] = [LOCKED, LOCKED, YES]
    transaction = TransactionOperation(BOTH, 10, Caller())
    clerk.coordinator.begin(transaction)
    await clerk.run_for(0.1)
    assert (transaction.cause, transaction.reason) == (WaitCause.LOCKED_KEY, KEYS_LOCKED_REASON)
    (ticket,) = clerk.wait_queue.active
    ticket.leave()
    await clerk.run_for(1)
    assert clerk.queues.actions() == "JOIN LEAVE JOIN LEAVE"


@in_virtual_time
async def test_a_timeout_after_the_grant_has_come_does_not_blame_other_transactions():
    clerk = ScriptedClerk()
    clerk.wait_queue.remember(footprint_of(BOTH))
    clerk.votes[b"z"] = [OVER, LOST]
    assert NO_REPLY_REASON in str((await clerk.run(BOTH)).outcome)


@in_virtual_time
async def test_a_timeout_before_the_grant_blames_other_transactions():
    clerk = ScriptedClerk()
    clerk.queues.replies[1] = [FREE, FREE, LOST]  # The request that opens the guard gets no reply.
    clerk.votes[b"a"] = [LOCKED]
    caller = clerk.begin(BOTH, SESSION, 1, 5, kind=IdempotentTransaction, timeout=0.25)
    await clerk.run_for(0.5)
    assert KEYS_LOCKED_REASON in str(caller.outcome)


# ---- Probes


@pytest.mark.parametrize("run", [run_plain, run_idempotent])
@pytest.mark.parametrize("reply", [OVER, OutOfSpace("full")])
@in_virtual_time
async def test_no_key_is_locked_before_an_unreachable_group_has_replied(run, reply):
    clerk = ScriptedClerk()
    clerk.clocks.unreachable.add(2)
    clerk.votes[b"z"] = [reply, YES]
    assert (await run(clerk)).outcome == DONE
    assert (clerk.received(b"a"), clerk.received(b"z")) == ("PREPARE COMMIT", "QUERY_UNDECIDED PREPARE COMMIT")
    assert clerk.sent("PREPARE")[0].time == RTT


@pytest.mark.parametrize(("run", "error"), [(run_plain, DeadlineExceeded), (run_idempotent, OutcomeUnknown)])
@in_virtual_time
async def test_nothing_is_prepared_if_a_group_stays_unreachable(run, error):
    clerk = ScriptedClerk()
    clerk.clocks.unreachable.add(2)
    clerk.votes[b"z"] = [LOST]
    outcome = (await run(clerk)).outcome
    assert type(outcome) is error
    assert "group 2" in str(outcome)
    assert not clerk.sent("PREPARE")


@in_virtual_time
async def test_a_timeout_does_not_blame_a_group_that_has_replied_to_its_probe():
    clerk = ScriptedClerk()
    clerk.clocks.unreachable.add(2)
    clerk.votes[b"a"] = [OVER, LOST]
    assert NO_REPLY_REASON in str((await clerk.run(BOTH)).outcome)


@in_virtual_time
async def test_nothing_is_prepared_for_a_caller_that_was_cancelled_during_the_probe():
    clerk = ScriptedClerk()
    clerk.clocks.unreachable.add(2)
    caller = clerk.begin(BOTH)
    await clerk.run_for(RTT / 2)
    caller.is_cancelled = True
    await clerk.run_for(1)
    assert not clerk.sent("PREPARE")


@in_virtual_time
async def test_a_clerk_with_an_outdated_clock_learns_the_time_before_it_prepares():
    clerk = ScriptedClerk()
    clerk.clocks.wall_clock = lambda: NOW_MS / 1000
    await clerk.run(BOTH)
    assert [unpack_prepare(prepare.value).issued_ms for prepare in clerk.sent("PREPARE")] == [NOW_MS, NOW_MS]


@in_virtual_time
async def test_a_transaction_that_begins_at_its_deadline_is_not_done():
    clerk = ScriptedClerk()
    caller = await clerk.run(BOTH, timeout=0)
    assert (type(caller.outcome), caller.notified_at) == (DeadlineExceeded, 0)


# ---- Transactions that other processes may also run


@pytest.mark.parametrize(("vote", "first"), [(SPREAD, 1), (OVER, 1), (LOCKED, 1 + MAX_PARTS)])
@in_virtual_time
async def test_an_idempotent_transaction_changes_its_numbers_only_after_a_durable_no_vote(vote, first):
    clerk = ScriptedClerk()
    clerk.votes[b"a"] = [vote, YES]
    assert (await run_idempotent(clerk)).outcome == DONE
    prepares = [(prepare.key, prepare.seq) for prepare in clerk.sent("PREPARE")]
    assert prepares == [(b"a", 1), (b"a", first), (b"z", first + 1)]
    assert clerk.messages[-1].session.acked_below == 1  # A retry must still find the outcome.


@pytest.mark.parametrize(("issued_ms", "sent_ms"), [(5, 5), (0, NOW_MS)])
@in_virtual_time
async def test_an_idempotent_transaction_has_its_callers_issue_time_or_else_the_clerks(issued_ms, sent_ms):
    clerk = ScriptedClerk()
    clerk.clocks.observe(1, NOW_MS)
    await run_idempotent(clerk, issued_ms)
    assert {unpack_prepare(prepare.value).issued_ms for prepare in clerk.sent("PREPARE")} == {sent_ms}


@pytest.mark.parametrize(
    ("vote", "outcome", "received"),
    [(COMMITTED, DONE, "COMMIT"), (CHANGED + b"a", (Status.CAS_FAILED, b"a"), "ABORT")],
)
@in_virtual_time
async def test_no_other_part_is_prepared_if_the_first_one_decides(vote, outcome, received):
    clerk = ScriptedClerk()
    clerk.votes[b"a"] = [vote]
    assert (await run_idempotent(clerk)).outcome == outcome
    assert clerk.received(b"z") == received


@pytest.mark.parametrize(
    ("key", "votes", "error"),
    [
        (b"z", [LOCKED], TransactionConflict),
        (b"z", [LOST, ABORTED], TransactionConflict),
        (b"z", [EXPIRED], SessionExpired),
        (b"z", [UNSENT], OutcomeUnknown),
        (b"a", [UNSENT], OutcomeUnknown),
        (b"a", [OutOfSpace("full"), ABORTED], OutOfSpace),
        (b"a", [OutOfSpace("full"), OVER, ABORTED], TransactionConflict),
    ],
)
@in_virtual_time
async def test_an_idempotent_transaction_fails_for_certain_only_by_a_durable_status(key, votes, error):
    clerk = ScriptedClerk()
    clerk.votes[key] = list(votes)
    assert type((await run_idempotent(clerk)).outcome) is error


@in_virtual_time
async def test_the_failure_of_the_first_part_is_the_reason_for_the_unknown_outcome():
    clerk = ScriptedClerk()
    clerk.votes[b"a"] = [with_reason(DeadlineExceeded("bad certificate"), Reason.CERTIFICATE_REJECTED)]
    outcome = (await run_idempotent(clerk)).outcome
    assert "bad certificate" in str(outcome)
    assert reason_of(outcome) is Reason.CERTIFICATE_REJECTED
    assert clerk.received(b"a") == "PREPARE"


# ---- Handles for unknown outcomes

CLAIM = Claim(SESSION, 7, b"a", NOW_MS, ((b"a", b"b"), (b"z", b"")))


@pytest.mark.parametrize(
    ("left", "right", "status", "decision"),
    [
        ([YES], [YES], Status.OK, "COMMIT"),
        ([LOST], [COMMITTED], Status.OK, "COMMIT"),
        ([YES], [OVER, YES], Status.OK, "COMMIT"),
        ([YES], [ABORTED], Status.CAS_FAILED, "ABORT"),
    ],
)
@in_virtual_time
async def test_a_claim_is_resolved_by_the_statuses_of_its_parts(left, right, status, decision):
    clerk = ScriptedClerk()
    clerk.votes.update({b"a": list(left), b"z": list(right)})
    assert (await clerk.run(CLAIM, kind=OutcomeQuery)).outcome == (status, b"")
    assert [(message.key, message.seq) for message in clerk.sent(decision)] == [(b"a", 7), (b"z", 8)]


@pytest.mark.parametrize(
    ("left", "right", "error"),
    [
        (PermissionDenied("no"), COMMITTED, PermissionDenied),
        (YES, PermissionDenied("no"), PermissionDenied),
        (YES, DeadlineExceeded("late"), OutcomeUnknown),
        (YES, EXPIRED, SessionExpired),
    ],
)
@in_virtual_time
async def test_a_claim_stays_unresolved_without_the_permission_or_a_status(left, right, error):
    clerk = ScriptedClerk()
    clerk.votes.update({b"a": [left], b"z": [right]})
    assert type((await clerk.run(CLAIM, kind=OutcomeQuery)).outcome) is error
    assert {message.name for message in clerk.messages} == {"QUERY_OR_ABORT"}
