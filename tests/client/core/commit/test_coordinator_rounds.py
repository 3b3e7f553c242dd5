"""The messages with which the coordinator decides a transaction, and how it ends at a deadline or a close."""

import asyncio
import weakref
from math import inf

import pytest

from shardkv.client.core.commit.coordinator import OPTIONS
from shardkv.client.core.operations import ABANDON_SECONDS, DETACHED, TransactionOperation
from shardkv.client.errors import (
    Busy,
    ClerkClosed,
    DeadlineExceeded,
    OutcomeUnknown,
    OutOfSpace,
    PermissionDenied,
    SessionExpired,
    Unavailable,
    reason_of,
    with_reason,
)
from shardkv.wire.calls import Reason
from shardkv.wire.kv.frames import Status
from tests.client.core.commit.scripted_transactions import (
    ABORTED,
    BOTH,
    CHANGED,
    COMMITTED,
    DONE,
    EXPIRED,
    LOST,
    OVER,
    RTT,
    SETTLED,
    SPREAD,
    UNSENT,
    YES,
    Caller,
    ScriptedClerk,
    body_of,
    now,
)
from tests.sim.environment.virtual_time import in_virtual_time

# A transaction leaves the fast path when its first attempt is aborted.
on_both_paths = pytest.mark.parametrize("first_votes", [[], [ABORTED]], ids=["first attempt", "second attempt"])


# ---- Votes


@pytest.mark.parametrize(
    ("votes", "received"),
    [
        ([YES], "PREPARE COMMIT"),
        ([COMMITTED], "PREPARE COMMIT"),
        ([LOST, YES], "PREPARE QUERY_OR_ABORT COMMIT"),
        ([b"\xff", YES], "PREPARE QUERY_OR_ABORT COMMIT"),
        ([Busy("later"), YES], "PREPARE QUERY_OR_ABORT COMMIT"),
        ([LOST, OutOfSpace("full"), YES], "PREPARE QUERY_OR_ABORT QUERY_OR_ABORT COMMIT"),
        ([SPREAD, ABORTED, YES], "PREPARE QUERY_OR_ABORT ABORT PREPARE COMMIT"),
        ([Unavailable("down"), ABORTED, YES], "PREPARE QUERY_OR_ABORT ABORT PREPARE COMMIT"),
        ([EXPIRED, YES], "PREPARE ABORT PREPARE COMMIT"),
        ([UNSENT, YES], "PREPARE PREPARE COMMIT"),
    ],
)
@in_virtual_time
async def test_a_participant_is_queried_only_while_its_vote_is_unknown(votes, received):
    clerk = ScriptedClerk()
    clerk.votes[b"z"] = list(votes)
    assert (await clerk.run(BOTH)).outcome == DONE
    assert clerk.received(b"z") == received
    session = clerk.messages[0].session
    assert session.acked_below == session.next_seq


@in_virtual_time
async def test_the_first_query_is_sent_at_once_and_further_ones_at_an_interval():
    clerk = ScriptedClerk()
    clerk.votes[b"z"] = [OVER, OVER, YES]
    await clerk.run(BOTH)
    times = [query.time for query in clerk.sent("QUERY_OR_ABORT")]
    assert times == pytest.approx([RTT, 2 * RTT + OPTIONS.query_retry_seconds])


@in_virtual_time
async def test_one_no_vote_aborts_without_waiting_for_the_others():
    clerk = ScriptedClerk()
    clerk.votes[b"a"] = [LOST]
    clerk.votes[b"z"] = [CHANGED + b"z"]
    caller = await clerk.run(BOTH)
    assert (caller.outcome, caller.notified_at) == ((Status.CAS_FAILED, b"z"), RTT)
    assert (clerk.received(b"a"), clerk.received(b"z")) == ("PREPARE ABORT", "PREPARE")


@in_virtual_time
async def test_a_rejection_that_follows_the_deciding_vote_is_ignored():
    clerk = ScriptedClerk()
    clerk.votes[b"a"] = [OutOfSpace("full")]  # An error takes one loop iteration longer than a vote.
    clerk.votes[b"z"] = [CHANGED + b"z"]
    assert (await clerk.run(BOTH)).outcome == (Status.CAS_FAILED, b"z")


@in_virtual_time
async def test_a_query_that_is_due_is_not_sent_after_the_decision():
    clerk = ScriptedClerk()
    clerk.votes[b"a"] = [OVER]
    clerk.votes[b"z"] = [CHANGED + b"z"]
    await clerk.run(BOTH)
    assert clerk.received(b"a") == "PREPARE ABORT"


@pytest.mark.parametrize(
    ("reply", "error"),
    [
        (LOST, OutcomeUnknown),
        (UNSENT, OutcomeUnknown),
        (PermissionDenied("no"), OutcomeUnknown),
        (EXPIRED, SessionExpired),
    ],
)
@in_virtual_time
async def test_no_decision_is_sent_if_a_query_cannot_find_a_vote(reply, error, monkeypatch):
    monkeypatch.setattr("shardkv.client.core.commit.coordinator.ABANDON_SECONDS", 100)
    clerk = ScriptedClerk()
    clerk.votes[b"z"] = [LOST, reply]
    assert type((await clerk.run(BOTH)).outcome) is error
    assert {message.name for message in clerk.messages} == {"PREPARE", "QUERY_OR_ABORT"}
    if isinstance(reply, PermissionDenied):  # It asks all parts again, which the servers may have resolved.
        assert len(clerk.sent("QUERY_OR_ABORT", b"a")) == pytest.approx(100, abs=5)
    else:
        assert (clerk.received(b"a"), clerk.received(b"z")) == ("PREPARE", "PREPARE QUERY_OR_ABORT")


@pytest.mark.parametrize(
    ("vote", "text"), [(LOST, "the shard is silent"), (b"\xff", "not a participant's reply")]
)
@in_virtual_time
async def test_an_unknown_outcome_names_the_last_failure(vote, text):
    clerk = ScriptedClerk()
    clerk.votes[b"z"] = [vote, LOST]
    assert text in str((await clerk.run(BOTH)).outcome)


@in_virtual_time
async def test_an_unknown_outcome_shows_that_the_certificate_was_rejected():
    clerk = ScriptedClerk()
    clerk.votes[b"z"] = [with_reason(DeadlineExceeded("late"), Reason.CERTIFICATE_REJECTED), LOST]
    assert reason_of((await clerk.run(BOTH)).outcome) is Reason.CERTIFICATE_REJECTED


# ---- Decisions


@pytest.mark.parametrize(
    ("ack", "keys"),
    [
        (SETTLED + b"b", [b"a", b"b"]),
        (COMMITTED + b"b", [b"a", b"b"]),
        (SETTLED + b"d", [b"a"]),
        (COMMITTED, [b"a"]),
    ],
)
@in_virtual_time
async def test_a_part_is_acknowledged_only_when_all_its_keys_have_the_decision(ack, keys):
    clerk = ScriptedClerk()
    clerk.acks[b"a"] = [ack]
    clerk.acks[b"b"] = [LOST]
    await clerk.run(body_of([b"a", b"c"]))
    assert [decision.key for decision in clerk.sent("COMMIT")] == keys
    assert clerk.messages[0].session.acked_below == (1 if b"b" in keys else 2)


@in_virtual_time
async def test_a_decision_precedes_the_prepares_of_the_callers_next_transaction():
    clerk = ScriptedClerk()
    first = clerk.loop.create_future()
    clerk.coordinator.begin(TransactionOperation(BOTH, 1, first))
    await first
    clerk.begin(BOTH)
    assert clerk.received(b"a") == "PREPARE COMMIT PREPARE"


@in_virtual_time
async def test_a_transaction_that_has_locked_nothing_is_acknowledged_without_a_decision():
    clerk = ScriptedClerk()
    clerk.votes[b"a"] = [CHANGED + b"a"]
    await clerk.run(body_of([b"a"]))
    (prepare,) = clerk.messages
    assert prepare.session.acked_below == 2


@pytest.mark.parametrize(("excess_seconds", "sessions"), [(0, 1), (RTT, 2)])
@in_virtual_time
async def test_a_new_session_begins_once_a_transaction_is_stuck(excess_seconds, sessions):
    clerk = ScriptedClerk()
    clerk.acks[b"a"] = [LOST]
    clerk.begin(BOTH)
    await clerk.run_for(OPTIONS.stuck_seconds + excess_seconds)
    await clerk.run(BOTH)
    assert len({message.session.id for message in clerk.messages}) == sessions


@on_both_paths
@in_virtual_time
async def test_a_finished_transaction_leaves_no_objects_or_timers_behind(first_votes):
    clerk = ScriptedClerk()
    clerk.votes[b"z"] = [*first_votes, YES]
    caller = weakref.ref(clerk.begin(BOTH, timeout=5))
    await clerk.run_for(1.5 * RTT)
    tasks = weakref.WeakSet(asyncio.all_tasks())
    await clerk.run_for(1)
    assert caller() is None
    assert not any(task.done() for task in tasks)
    assert await count_wakeups(clerk.loop, 10) == 0


async def count_wakeups(loop, seconds):
    """Sleep, and return the number of callbacks that have run strictly within that time."""
    times = []

    def run_step(context, callback, *arguments):
        times.append(now())
        context.run(callback, *arguments)

    began = now()
    loop.run_step = run_step
    await asyncio.sleep(seconds)
    loop.run_step = None
    return sum(began < time < now() for time in times)


@in_virtual_time
async def test_transactions_in_their_first_attempt_share_one_timer_and_need_no_task():
    clerk = ScriptedClerk()
    clerk.votes[b"z"] = [LOST]
    tasks = asyncio.all_tasks()
    for _ in range(3):
        clerk.begin(body_of([b"z"]))
    assert asyncio.all_tasks() == tasks
    assert await count_wakeups(clerk.loop, 1.5 * OPTIONS.deadline_check_seconds) == 1
    await clerk.coordinator.close(1)
    assert await count_wakeups(clerk.loop, 1) == 0


# ---- Deadlines


@in_virtual_time
async def test_the_clerk_can_neither_time_out_nor_notify_a_transaction_that_the_coordinator_runs():
    transaction = TransactionOperation(BOTH, 1, Caller())
    ScriptedClerk().coordinator.begin(transaction)
    assert (transaction.deadline, transaction.waiter) == (inf, DETACHED)


@on_both_paths
@pytest.mark.parametrize(("vote", "error"), [(UNSENT, DeadlineExceeded), (LOST, OutcomeUnknown)])
@in_virtual_time
async def test_at_the_deadline_the_outcome_is_known_if_a_prepare_was_never_sent(first_votes, vote, error):
    clerk = ScriptedClerk()
    await clerk.run(BOTH)  # The coordinator has been idle since this transaction.
    clerk.sweep_delay_seconds = 10
    clerk.votes[b"z"] = [*first_votes, vote]
    deadline = now() + 1
    caller = await clerk.run(BOTH, timeout=1)
    assert type(caller.outcome) is error
    assert deadline <= caller.notified_at < deadline + 2 * OPTIONS.deadline_check_seconds


@on_both_paths
@in_virtual_time
async def test_a_transaction_is_resolved_after_its_deadline_but_stays_available_for_its_claim(first_votes):
    clerk = ScriptedClerk()
    clerk.votes[b"z"] = [*first_votes, *[OVER] * 10, YES]
    claim = (await clerk.run(BOTH, timeout=0.1)).outcome.claim
    assert [decision.seq for decision in clerk.sent("COMMIT")] == [claim.seq, claim.seq + 1]
    assert clerk.messages[0].session.acked_below == claim.seq


@on_both_paths
@in_virtual_time
async def test_later_writes_wait_until_the_coordinator_gives_up(first_votes):
    clerk = ScriptedClerk()
    clerk.votes[b"z"] = [*first_votes, LOST]
    clerk.begin(BOTH, timeout=1)
    await clerk.run_for(ABANDON_SECONDS)
    assert not clerk.finished
    await clerk.run_for(2)
    assert clerk.finished


@pytest.mark.parametrize(("vote", "received"), [(YES, "PREPARE COMMIT"), (ABORTED, "PREPARE ABORT")])
@in_virtual_time
async def test_the_attempt_of_a_cancelled_caller_is_resolved_but_not_repeated(vote, received):
    clerk = ScriptedClerk()
    clerk.votes[b"z"] = [vote]
    caller = clerk.begin(BOTH)
    caller.is_cancelled = True
    await clerk.run_for(1)
    assert clerk.received(b"a") == received
    assert caller.outcome is None


@pytest.mark.parametrize("is_cancelled", [False, True])
@in_virtual_time
async def test_a_bug_is_reported_to_the_caller_and_the_loop_and_blocks_no_later_write(is_cancelled):
    clerk = ScriptedClerk()
    bug = clerk.router.refresh.side_effect = KeyError("a bug")
    clerk.votes[b"z"] = [ABORTED]
    caller = clerk.begin(BOTH)
    caller.is_cancelled = is_cancelled
    await asyncio.sleep(1)
    assert caller.outcome is (None if is_cancelled else bug)
    assert [error["exception"] for error in clerk.loop_errors] == [bug]
    assert clerk.finished


# ---- Closing


@on_both_paths
@pytest.mark.parametrize("vote", [LOST, OVER])
@in_virtual_time
async def test_closing_ends_an_undecided_transaction_and_its_queries(first_votes, vote):
    clerk = ScriptedClerk()
    clerk.votes[b"z"] = [*first_votes, vote]
    caller = clerk.begin(BOTH)
    await clerk.run_for(0.25)
    await clerk.coordinator.close(10)
    assert now() == 0.25
    assert isinstance(caller.outcome, OutcomeUnknown)
    assert isinstance(caller.outcome.__cause__, ClerkClosed)
    clerk.messages.clear()
    await clerk.run_for(10)
    assert not clerk.messages


@in_virtual_time
async def test_closing_between_two_attempts_reports_that_nothing_was_done():
    clerk = ScriptedClerk()
    clerk.votes[b"z"] = [ABORTED]
    caller = clerk.begin(BOTH)
    await clerk.run_for(1.5 * RTT)
    await clerk.coordinator.close(10)
    assert isinstance(caller.outcome, ClerkClosed)
    assert now() == 2 * RTT  # It has waited for the replies to the abort.


@pytest.mark.parametrize(("ack", "seconds"), [(SETTLED, RTT / 2), (LOST, 10)])
@in_virtual_time
async def test_closing_waits_for_all_decisions_to_arrive_until_its_timeout(ack, seconds):
    clerk = ScriptedClerk()
    clerk.acks[b"y"] = [ack]
    clerk.begin(BOTH)
    clerk.begin(body_of([b"b", b"y"]))
    await clerk.run_for(1.5 * RTT)
    began = now()
    await clerk.coordinator.close(10)
    assert now() - began == seconds
    await clerk.run_for(2 * OPTIONS.give_up_seconds)
