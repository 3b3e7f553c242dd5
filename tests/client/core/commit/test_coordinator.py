"""Tests that the two-phase commit coordinator always reports a true outcome, whenever the caller's timeout
expires.
"""

import asyncio
from collections.abc import Callable
from random import Random
from typing import Any, cast

import pytest

from shardkv.client import AsyncShardClerk
from shardkv.client._sync.driver import Relay, ThreadWaiter
from shardkv.client.core.commit.coordinator import Coordinator, Part
from shardkv.client.core.operations import (
    GroupClocks,
    IdempotentTransaction,
    Operation,
    OutcomeQuery,
    TransactionOperation,
)
from shardkv.client.core.transport.router import Router
from shardkv.client.errors import (
    ClerkClosed,
    DeadlineExceeded,
    NotANumber,
    OutcomeUnknown,
    PermissionDenied,
    SessionExpired,
    ShardKVError,
)
from shardkv.shardctrler.shard_map import Shard
from shardkv.wire.calls import Unreachable, ok_reply
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import PREPARE, PUT, SETTLE, Status
from shardkv.wire.kv.transactions import Body, ParticipantStatus, ResolveAction, fingerprint_of_pairs
from tests.client.one_group import NOW_MS, OneGroup
from tests.helpers.cases import cases
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import run

LEFT, RIGHT = Shard(1, b"", b"m", 1), Shard(2, b"m", b"", 2)
YES, LOCKED = bytes([ParticipantStatus.YES]), bytes([ParticipantStatus.NO, Status.LOCKED])
BOTH = Body(writes=((PUT, b"a", b""), (PUT, b"z", b"")))


class NoWaitQueue:
    """No key is hot, and no transaction may wait for a grant, so each backs off."""

    def should_wait_first(self, body: Body) -> bool:
        return False

    def is_granted(self, body: Body) -> bool:
        return True


class Shards:
    """A fake clerk, map and two shards in one. Each attempt gets the next vote, and the last vote repeats."""

    def __init__(self, *votes: bytes) -> None:
        self.clocks = GroupClocks(lambda: 0.0)
        self.wait_queue = NoWaitQueue()
        self.votes, self.done, self.is_ended = list(votes), False, False
        self.split_at = b""  # The shard has been split here, although the map does not show that.
        self.notified: list[bytes] = []  # The decision arrived for these keys.
        # If not None, a prepare of the right participant is rejected. True means that it follows one whose
        # reply was lost.
        self.refuses: bool | None = None
        self.refusal: ShardKVError = PermissionDenied("not any more")

    def lookup(self, key: bytes) -> tuple[Shard, int]:
        shard = LEFT if key < b"m" else RIGHT
        return shard, shard.gid

    def refresh(self) -> None: ...

    def refresh_boundaries(self, key: bytes) -> None: ...

    def time_out_part(self, part: Operation) -> None: ...

    def finish_transaction(self, transaction: Operation) -> None:
        self.is_ended = True

    def submit_internal(self, operation: Operation) -> None:
        asyncio.get_running_loop().call_soon(self.answer, operation)

    def answer(self, operation: Operation) -> None:
        if operation.kind == PREPARE and operation.key == b"z" and self.refuses is not None:
            assert operation.waiter is not None
            operation.sent, operation.outcome_unknown = True, self.refuses
            operation.waiter.set_exception(self.refusal)
            return
        if operation.kind == PREPARE:
            answer = YES if operation.key == b"a" else self.votes.pop(0) if self.votes[1:] else self.votes[0]
        elif operation.value[0] == ResolveAction.QUERY_OR_ABORT:
            answer = self.votes[0]
        else:
            self.done |= operation.value[0] == ResolveAction.COMMIT
            self.notified.append(operation.key)
            answer = bytes([ParticipantStatus.SETTLED]) + (
                self.split_at if operation.key < self.split_at else b""
            )
        if operation.waiter is not None and not operation.waiter.done():
            operation.waiter.set_result((Status.OK, answer))


async def notified(
    shards: Any, make: Callable[..., Any], time_is_up: Callable[[Callable[[], None]], object]
) -> Any:
    """Return the outcome for a caller whose timeout expires when `time_is_up` is called."""
    loop, alarms = asyncio.get_running_loop(), list[Callable[[], None]]()
    caller = loop.create_future()
    call_at = loop.call_at

    def note(when: float, alarm: Callable[..., None], *of: Any, **context: Any) -> asyncio.TimerHandle:
        alarms.append(alarm)
        return call_at(when, alarm, *of, **context)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(loop, "call_at", note)
        patch.setattr(loop, "call_later", lambda delay, *rest: note(loop.time() + delay, *rest))
        coordinator = Coordinator(shards, shards, Random(1))
        coordinator.begin(make(loop.time() + 100, caller))
    # Fast-path transactions share one timer.
    time_is_up(next((vote.on_deadline for vote in coordinator._fast_path), alarms[0]))
    await asyncio.wait([caller])
    while not shards.is_ended:
        await asyncio.sleep(0.01)
    await asyncio.sleep(0.1)
    return caller.exception() or caller.result()[0]


def after_turns(turns: int) -> Callable[[Callable[[], None]], object]:
    def time_is_up(alarm: Callable[[], None]) -> None:
        loop = asyncio.get_running_loop()

        def turn(left: int) -> None:
            if left:
                loop.call_soon(turn, left - 1)
            else:
                alarm()

        turn(turns)

    return time_is_up


@pytest.mark.parametrize("turns", range(9))
def test_a_transaction_that_times_out_never_reports_a_wrong_outcome(turns: int) -> None:
    shards = Shards(YES)
    outcome = run(notified(shards, lambda *rest: TransactionOperation(BOTH, *rest), after_turns(turns)))
    assert isinstance(outcome, OutcomeUnknown) or (outcome == Status.OK) == shards.done, outcome


def test_callers_time_out_on_time_when_no_shard_replies() -> None:
    """All fast-path transactions share a timer, which must keep running for those with later deadlines."""

    class Mute(Shards):
        def answer(self, operation: Operation) -> None: ...

    async def begin() -> list[float]:
        shards: Any = Mute(YES)
        loop, delays = asyncio.get_running_loop(), list[float]()
        coordinator = Coordinator(shards, shards, Random(1))
        for seconds in (3.0, 1.0, 2.0):
            caller, began = loop.create_future(), loop.time()
            coordinator.begin(TransactionOperation(BOTH, began + seconds, caller))
            if seconds != 3.0:
                with pytest.raises(OutcomeUnknown):
                    await caller
                delays.append(loop.time() - began - seconds)
        return delays

    assert all(0 <= late < 0.1 for late in run(begin()))


@pytest.mark.parametrize("turns", range(9))
def test_settle_never_reports_not_done_because_of_a_timeout(turns: int) -> None:
    unknown = run(notified(Shards(YES), lambda *rest: TransactionOperation(BOTH, *rest), after_turns(0)))
    assert isinstance(unknown, OutcomeUnknown) and unknown.claim is not None
    claim = unknown.claim
    outcome = run(notified(Shards(YES), lambda *rest: OutcomeQuery(claim, *rest), after_turns(turns)))
    assert outcome == Status.OK or isinstance(outcome, OutcomeUnknown), outcome


class Garbled(Shards):
    """Shards whose replies this clerk cannot parse, like those of a newer version."""

    def answer(self, operation: Operation) -> None:
        assert operation.waiter is not None
        operation.waiter.set_result((Status.OK, b"\xff"))


def test_an_unreadable_reply_is_reported_to_the_caller_that_numbered_the_transaction() -> None:
    """Otherwise the caller would wait forever, and so would later writes to the keys."""
    outcome = run(
        notified(
            Garbled(YES), lambda *rest: IdempotentTransaction(BOTH, b"s" * 16, 1, 1, *rest), lambda alarm: None
        )
    )
    assert isinstance(outcome, OutcomeUnknown) and outcome.claim is not None, outcome


def test_nothing_is_started_after_the_caller_got_not_done() -> None:
    """The caller's timeout expires during the backoff after a conflict."""
    shards = Shards(LOCKED, YES)

    def in_the_pause(alarm: Callable[[], None]) -> None:
        asyncio.get_running_loop().call_later(0.001, alarm)

    outcome = run(notified(shards, lambda *rest: TransactionOperation(BOTH, *rest), in_the_pause))
    assert isinstance(outcome, DeadlineExceeded) and not isinstance(outcome, OutcomeUnknown)
    assert "other transactions held its keys" in str(outcome)
    assert not shards.done


def test_an_error_names_its_key() -> None:
    shards = Shards(bytes([ParticipantStatus.NO, Status.NOT_A_NUMBER]) + b"zoo")
    outcome = run(notified(shards, lambda *rest: TransactionOperation(BOTH, *rest), lambda _: None))
    assert isinstance(outcome, NotANumber) and "zoo" in str(outcome)


def test_both_halves_of_a_split_shard_receive_the_decision() -> None:
    shards = Shards(YES)
    shards.split_at = b"b"
    body = Body(writes=((PUT, b"a", b""), (PUT, b"c", b""), (PUT, b"z", b"")))
    assert run(notified(shards, lambda *rest: TransactionOperation(body, *rest), lambda _: None)) == Status.OK
    assert sorted(shards.notified) == [b"a", b"b", b"z"]


def test_a_range_that_was_split_meanwhile_counts_as_changed() -> None:
    """No single shard could compare the whole range."""
    shards, seen = Shards(YES), fingerprint_of_pairs([])
    for end in (b"n", b""):
        body = Body(ranges=((b"k", end, seen),), writes=BOTH.writes)
        assert (
            run(notified(shards, lambda *rest, body=body: TransactionOperation(body, *rest), lambda _: None))
            == Status.CAS_FAILED
        )
    assert not shards.done
    body = Body(ranges=((b"k", b"m", seen), (b"m", b"", seen)), writes=BOTH.writes)
    assert run(notified(shards, lambda *rest: TransactionOperation(body, *rest), lambda _: None)) == Status.OK


@pytest.mark.parametrize("after_a_lost_answer", [False, True])
def test_a_rejection_is_final_only_if_no_attempt_is_outstanding(after_a_lost_answer: bool) -> None:
    """Otherwise the clerk queries the shard, which may have voted yes."""
    shards = Shards(YES)
    shards.refuses = after_a_lost_answer
    outcome = run(notified(shards, lambda *rest: TransactionOperation(BOTH, *rest), lambda _: None))
    assert shards.done == after_a_lost_answer
    assert outcome == Status.OK if after_a_lost_answer else isinstance(outcome, PermissionDenied)


def test_a_participant_that_timed_out_may_have_voted_yes() -> None:
    shards = Shards(YES)
    shards.refuses, shards.refusal = False, DeadlineExceeded("no reply in time")
    assert run(notified(shards, lambda *rest: TransactionOperation(BOTH, *rest), lambda _: None)) == Status.OK


@pytest.mark.parametrize("after_a_lost_answer", [False, True])
def test_a_prepare_that_arrives_too_late_is_resent_only_if_it_was_sent_once(after_a_lost_answer: bool) -> None:
    """Otherwise it may have been executed so long ago that the servers have dropped its session entry."""

    class Late(Shards):
        def answer(self, operation: Operation) -> None:
            operation.outcome_unknown = after_a_lost_answer and operation.key == b"z"
            super().answer(operation)

    shards = Late(bytes([ParticipantStatus.EXPIRED]), YES)
    outcome = run(notified(shards, lambda *rest: TransactionOperation(BOTH, *rest), lambda _: None))
    assert shards.done != after_a_lost_answer
    assert isinstance(outcome, SessionExpired) if after_a_lost_answer else outcome == Status.OK


def test_an_open_transaction_does_not_keep_servers_from_dropping_later_ones(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The servers drop all numbers of a session below one low-water mark. So the clerk continues in another
    session.
    """
    monkeypatch.setattr("shardkv.client.core.commit.coordinator.MAX_UNACKED", 3)
    share = Part(PREPARE, b"", ((b"a", b"b"),))

    async def begin() -> list[bytes]:
        shards: Any = Shards(YES)
        coordinator, sessions = Coordinator(shards, shards, Random(1)), []
        for seconds in (0, 4, 2, 0, 0, 0, 0):
            await asyncio.sleep(seconds)
            sessions.append(coordinator._begin_attempt([share]).session.id)
        return sessions

    first, second, *others = run(begin())
    assert first == second != others[0] == others[3] != others[4]


@pytest.mark.parametrize("refused", [b"az", b"z"])
@pytest.mark.parametrize("status", [ParticipantStatus.COMMITTED, ParticipantStatus.ABORTED])
def test_a_rejection_does_not_hide_what_other_clerks_have_done(
    status: ParticipantStatus, refused: bytes
) -> None:
    """Other clerks may have sent the transaction under the same numbers. Meanwhile the caller has lost its
    write permission.
    """

    class Refusing(Shards):
        def answer(self, operation: Operation) -> None:
            if operation.kind != PREPARE or operation.key not in refused:
                return super().answer(operation)
            assert operation.waiter is not None
            operation.waiter.set_exception(PermissionDenied("not any more"))

    shards = Refusing(bytes([status]))
    outcome = run(
        notified(shards, lambda *rest: IdempotentTransaction(BOTH, b"s" * 16, 1, 0, *rest), lambda _: None)
    )
    assert (
        outcome == Status.OK if status is ParticipantStatus.COMMITTED else isinstance(outcome, PermissionDenied)
    ), outcome


def test_a_status_query_about_an_earlier_attempt_does_not_abort_the_next_one() -> None:
    """A shard has no status for the first attempt. The clerk is due to query again while the second waits for
    its votes.
    """
    prepared: list[int] = []

    class Reluctant(Shards):
        def submit_internal(self, operation: Operation) -> None:
            seconds = 0.01 if operation.seq == 1 else 0.1 if operation.seq > 2 else 0.0
            asyncio.get_running_loop().call_later(seconds, self.answer, operation)

        def answer(self, operation: Operation) -> None:
            if operation.kind == PREPARE:
                prepared.append(operation.seq)
            first_vote = {
                1: LOCKED,
                2: bytes([ParticipantStatus.ABORTED if self.notified else ParticipantStatus.OVER]),
            }.get(operation.seq)
            if first_vote is None or (
                operation.kind != PREPARE and operation.value[0] != ResolveAction.QUERY_OR_ABORT
            ):
                super().answer(operation)
            elif operation.waiter is not None and not operation.waiter.done():
                operation.waiter.set_result((Status.OK, first_vote))

    assert (
        run(notified(Reluctant(YES), lambda *rest: TransactionOperation(BOTH, *rest), lambda _: None))
        == Status.OK
    )
    assert sorted(prepared) == [1, 2, 3, 4], "the second attempt has prepared all of its parts"


def test_a_blocking_caller_is_notified_once_and_its_transaction_ends() -> None:
    """The caller's waiter cannot show that it has a result. A transaction that never ends would hold up the
    clerk's later writes.
    """
    shards = Shards(YES)

    async def begin() -> ThreadWaiter:
        loop = asyncio.get_running_loop()
        waiter = ThreadWaiter(Relay(loop, lambda: None))
        Coordinator(shards, cast(Router, shards), Random(1)).begin(
            TransactionOperation(BOTH, loop.time() + 100, waiter)
        )
        await asyncio.sleep(1)
        return waiter

    waiter = run(begin())
    assert shards.is_ended
    assert waiter.wait()[0] == Status.OK


def test_every_shard_of_a_participant_receives_the_outcome() -> None:
    """Otherwise the keys in the other shards stay locked until the servers query the outcome."""
    shards: Any = Shards(YES)

    async def main() -> None:
        coordinator = Coordinator(shards, shards, Random(1))
        attempt = coordinator._begin_attempt([Part(PREPARE, b"", ((b"a", b"b"), (b"x", b"y")))])
        coordinator._resolve(attempt, ResolveAction.COMMIT)
        await asyncio.sleep(1)
        assert attempt.session.acked_below == 2, "the servers may now forget the transaction"

    run(main())
    assert shards.notified == [b"a", b"x"]


@pytest.mark.parametrize("answer", [DeadlineExceeded("no answer"), b"", bytes([99])])
def test_the_servers_keep_an_outcome_until_all_shards_have_received_it(answer: bytes | ShardKVError) -> None:
    """A shard that missed it queries the others later. If they had dropped it, that shard alone would abort."""

    class Deaf(Shards):
        def answer(self, operation: Operation) -> None:
            assert operation.waiter is not None
            if operation.key != b"x":
                super().answer(operation)
            elif isinstance(answer, bytes):
                operation.waiter.set_result((Status.OK, answer))
            else:
                operation.waiter.set_exception(answer)

    async def main() -> int:
        shards: Any = Deaf(YES)
        coordinator = Coordinator(shards, shards, Random(1))
        spans = (b"a", b"b"), (b"x", b"y")
        attempt = coordinator._begin_attempt([Part(PREPARE, b"", (span,)) for span in spans])
        coordinator._resolve(attempt, ResolveAction.COMMIT)
        await asyncio.sleep(1)
        assert shards.notified == [b"a"]
        return attempt.session.acked_below

    assert run(main()) == 1


class TwoGroups(OneGroup):
    """Two groups that accept everything, and record the requests in each frame."""

    def __init__(self) -> None:
        super().__init__(cuts=[b"m"])
        self.asked: dict[str, list[bytes]] = {}

    async def call(self, address: str, method: str, payload: bytes, timeout: float) -> bytes:
        if method != "kv.write":
            return await super().call(address, method, payload, timeout)
        await asyncio.sleep(0.001)
        replies = []
        for section in frames.unpack_sections(payload):
            self.asked.setdefault(address, []).append(section.kinds)
            statuses = [
                YES if kind == PREPARE else bytes([ParticipantStatus.SETTLED]) for kind in section.kinds
            ]
            replies.append(frames.pack_results(bytes(len(statuses)), statuses))
        return ok_reply(frames.pack_reply(NOW_MS, replies))


@pytest.mark.parametrize("other_keys", [False, True])
def test_the_outcome_of_a_transaction_and_the_prepares_of_the_next_one_share_a_frame(other_keys: bool) -> None:
    """Otherwise a caller that commits sequentially waits for two syncs each time.

    The outcome comes first, because it unlocks the keys. The next transaction may depend on them, whatever it
    writes.
    """

    async def scenario() -> dict[str, list[bytes]]:
        groups = TwoGroups()
        async with AsyncShardClerk(["c:1"], dialer=groups, rng=Random(1)) as clerk:

            async def commit_often(caller: int) -> None:
                for number in range(4):
                    name = f"{caller}.{number if other_keys else 0}"
                    assert await clerk.atomic().put("a" + name, "1").put("z" + name, "1").commit()

            await asyncio.gather(commit_often(1), commit_often(2))
        return groups.asked

    asked = run(scenario())
    shared = [bytes([PREPARE] * 2), *[bytes([SETTLE] * 2 + [PREPARE] * 2)] * 3, bytes([SETTLE] * 2)]
    assert list(asked.values()) == [shared, shared]


@pytest.mark.parametrize(("other", "count"), cases([("b", 2000), ("z", 700)], fast=1))
@in_virtual_time
async def test_any_number_of_transactions_may_wait_for_the_same_keys(other: str, count: int) -> None:
    """Each one that ends releases the next ones. Doing that recursively would hit Python's recursion limit."""
    async with AsyncShardClerk(["c:1"], dialer=TwoGroups(), rng=Random(1)) as clerk:
        waiting = [clerk.atomic().put("a", "1").put(other, "1").commit() for _ in range(count)]
        assert all(await asyncio.gather(*waiting))


def test_a_closed_clerk_ends_transactions_that_waited_for_others() -> None:
    """The end of one releases the next, which must not start: nothing would handle its replies or its
    timeout.
    """

    class Mute(TwoGroups):
        async def call(self, address: str, method: str, payload: bytes, timeout: float) -> bytes:
            if method == "kv.write":
                await asyncio.sleep(timeout)
            return await super().call(address, method, payload, timeout)

    async def scenario() -> list[type]:
        clerk = AsyncShardClerk(["c:1"], dialer=Mute(), rng=Random(1))
        calls = [asyncio.ensure_future(clerk.atomic().put("a", "1").put("z", "1").commit()) for _ in range(3)]
        await asyncio.sleep(0.1)
        await clerk.close()
        done, _ = await asyncio.wait(calls, timeout=1)
        return [type(call.exception()) for call in calls if call in done]

    assert run(scenario()) == [OutcomeUnknown, ClerkClosed, ClerkClosed]


def test_an_unreachable_shard_is_queried_for_its_status_before_each_timeout() -> None:
    """The search for overdue operations skips participants until one is due, and must then continue to the
    next.
    """

    class HalfMute(TwoGroups):
        async def call(self, address: str, method: str, payload: bytes, timeout: float) -> bytes:
            if method == "kv.write" and address == "g:2":
                for section in frames.unpack_sections(payload):
                    queried.update(
                        key for kind, key in zip(section.kinds, section.keys, strict=True) if kind == SETTLE
                    )
                await asyncio.sleep(0.2)
                raise Unreachable("g:2: no answer")
            return await super().call(address, method, payload, timeout)

    async def scenario() -> None:
        async with AsyncShardClerk(["c:1"], dialer=HalfMute(), rng=Random(1)) as clerk:
            calls = [
                clerk.atomic().put(f"a{seconds}", "1").put(f"z{seconds}", "1").commit(timeout=seconds)
                for seconds in (4, 2)
            ]
            assert {type(error) for error in await asyncio.gather(*calls, return_exceptions=True)} == {
                OutcomeUnknown
            }

    queried = set[bytes]()
    run(scenario())
    assert queried == {b"z2", b"z4"}


class SilentGroups(TwoGroups):
    """Two groups that receive all writes, and reply to none."""

    async def call(self, address: str, method: str, payload: bytes, timeout: float) -> bytes:
        if method == "kv.write":
            await asyncio.sleep(timeout)
            raise Unreachable("no answer")
        return await super().call(address, method, payload, timeout)


@in_virtual_time
async def test_errors_name_what_a_transaction_waited_for() -> None:
    """A bare timeout message would send the reader looking for a fault in the network or at a server."""
    async with AsyncShardClerk(["c:1"], dialer=SilentGroups(), rng=Random(1), timeout=0.5) as clerk:
        with pytest.raises(OutcomeUnknown):
            await clerk.atomic().put("a", "1").put("z", "1").commit()
        for later in (clerk.atomic().put("b", "2").put("z", "2").commit(), clerk.put("a", "2")):
            with pytest.raises(DeadlineExceeded, match="an earlier write of this clerk has to end first"):
                await later
        last = asyncio.ensure_future(clerk.atomic().put("c", "3").put("y", "3").commit())
        await asyncio.sleep(0.1)
    with pytest.raises(OutcomeUnknown, match="the clerk was closed before all groups had replied"):
        await last
