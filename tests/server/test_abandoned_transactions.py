"""Recovery of two-phase commit: a leader resolves the transactions of dead clerks, even while another group is
dead.
"""

import asyncio
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import pytest

from shardkv.server import participant_collector, transaction_recovery
from shardkv.server.transaction_recovery import UndecidedTransactions, transaction_name
from shardkv.server.writes.path import WritePath
from shardkv.state.txn.participant import ParticipantState
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import INCR, PUT, SETTLE, MalformedFrame, pack_delta
from shardkv.wire.kv.transactions import (
    ResolveAction,
    pack_resolve,
)
from tests.server.resolving_leader import Leader, prepared_in_two_shards
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import run
from tests.state.moving_group import CLOSE_RIGHT, MIGRATE_RIGHT, SPLIT


def test_transactions_that_wait_for_a_dead_group_do_not_block_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(vars(transaction_recovery.OPTIONS), "max_tasks", 2)
    leader = Leader()
    for clerk in range(5):
        leader.prepare(clerk, b"a%d" % clerk, b"x")
    leader.prepare(9, b"b", b"c")
    assert run(leader.work(10.0)) == {b"a%d" % clerk for clerk in range(5)}


@pytest.mark.costly
def test_the_many_transactions_of_a_dead_clerk_are_resolved_in_sequence(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The limit applies to concurrent tasks, and not to each scan."""
    monkeypatch.setitem(vars(transaction_recovery.OPTIONS), "max_tasks", 2)
    leader = Leader()
    for clerk in range(100):
        leader.prepare(clerk, b"a%d" % clerk, b"b")
    assert run(leader.work(1.5)) == set()


def test_busy_clerks_resolve_their_own_transactions() -> None:
    """Otherwise the leaders would have even more to do, because they query each other for one participant at a
    time.
    """
    leader = Leader()

    async def scenario() -> None:
        await asyncio.gather(leader.work(7.0), *map(leader.serve_slowly, range(1, 40)))

    run(scenario())
    assert not leader.transactions.decided


@pytest.mark.costly
def test_a_leader_waits_a_bounded_time_while_there_are_slow_clerks() -> None:
    leader, loop_time = Leader(), lambda: asyncio.get_running_loop().time()

    async def decided_after(clerk: int) -> float:
        """Return how long a dead clerk keeps its key locked."""
        leader.prepare(clerk, b"d", b"e")
        began = loop_time()
        while any(b"d" in part.writes for part in leader.group.machine.participants.by_shard[1]):
            await asyncio.sleep(0.05)
        return loop_time() - began

    async def scenario() -> None:
        await leader.serve_slowly(1)
        for clerk in range(101, 106):
            assert await decided_after(clerk) < 1.5, "dead clerks do not count as slow ones"
        assert leader.transactions.decided.total() == 5
        await asyncio.gather(*map(leader.serve_slowly, range(2, 101)))
        assert leader.transactions.decided.total() > 5, "some took more than five seconds"
        assert 2.0 < await decided_after(106) < 5.5
        await asyncio.sleep(15.0)
        assert await decided_after(107) < 1.5
        await leader.transactions.stop()

    run(scenario())


@pytest.mark.parametrize("pause", [0.01, 0.09, 0.26, 0.51])
def test_a_dead_clerks_locks_end_in_time_for_a_retry_within_a_second(pause: float) -> None:
    """The clerk dies at various times after a scan, which has seen the transaction of a fast clerk."""
    leader = Leader()

    async def scenario() -> set[bytes]:
        leader.prepare(1, b"a", b"b")
        leader.transactions.on_state_change()
        await asyncio.sleep(0.005)
        leader.commit(1, b"a", 1)
        await asyncio.sleep(pause)
        leader.prepare(2, b"c", b"d")
        return await leader.work(0.72)

    assert b"c" not in run(scenario())


def test_a_clerk_is_not_slow_because_its_next_transaction_comes_late() -> None:
    """Only the next transaction acknowledges an old decision. That delay must not prolong the locks of dead
    clerks.
    """
    leader = Leader()

    async def scenario() -> set[bytes]:
        leader.prepare(1, b"a", b"b")
        leader.commit(1, b"a", 1)
        leader.transactions.on_state_change()
        await asyncio.sleep(30.0)
        leader.prepare(1, b"a", b"b", number=2, acked_below=2)
        return await leader.work(1.5)

    assert run(scenario()) == set()


def test_a_clerk_cannot_lock_keys_forever_by_misreporting_other_participants() -> None:
    """The clerk has used the other participant's number for a counter, or has acknowledged the other
    participant's outcome.
    """
    leader = Leader()
    leader.prepare(1, b"a", b"c")
    leader.group.write((1, 2), bytes([INCR]), [b"c"], [pack_delta(1)])
    leader.prepare(2, b"b", b"")
    assert run(leader.work(10.0)) == set()


def test_a_commit_is_remembered_while_another_participant_waits_for_the_decision(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The leader of the waiting participant will query the decision."""
    monkeypatch.setitem(vars(transaction_recovery.OPTIONS), "prepared_seconds", 1e9)
    monkeypatch.setitem(vars(participant_collector.OPTIONS), "committed_seconds", 1.0)
    leader = Leader()
    for number in (1, 2):
        leader.prepare(1, b"a", b"b", number=number)
    leader.commit(1, b"a", 1)
    assert run(leader.work(5.0)) == {b"a", b"b"}


def test_one_no_vote_aborts_a_transaction_although_another_participant_is_dead() -> None:
    leader = Leader()
    leader.prepare(1, b"a", b"x", b"b")
    leader.prepare(2, b"c", b"x")
    assert run(leader.work(20.0)) == {b"c"}


def test_an_unreachable_participant_may_have_voted_no() -> None:
    """The unreachable group may have voted no although all others have voted yes."""
    leader = Leader()
    for number in (1, 2):
        leader.prepare(1, b"a", b"b", b"x", number=number)
    assert run(leader.work(10.0)) == {b"a", b"b"}
    assert leader.group.value(b"a") is None, "no write is applied"


def test_a_committed_participant_resolves_the_others_although_one_of_their_groups_is_dead() -> None:
    leader = Leader()
    for number in (1, 2):
        leader.prepare(1, b"a", b"b", b"x", number=number)
    leader.commit(1, b"a", 1)
    assert run(leader.work(20.0)) == {b"a", b"b"}
    assert leader.group.value(b"b") == b""


def test_one_task_resolves_a_participant_in_all_of_its_shards() -> None:
    leader = Leader()
    leader.group.log(SPLIT)
    leader.group.copy_sessions()
    prepared_in_two_shards(leader)

    async def decide() -> None:
        part = 1, b"%016d" % 1, 1, ParticipantState.PREPARED
        assert await leader.transactions.decide(part, 5.0) is ResolveAction.COMMIT

    run(decide())
    assert [leader.group.value(key) for key in (b"a", b"z")] == [b"1", b"1"]


def test_a_participant_is_resolved_in_its_open_shards_although_another_is_closed() -> None:
    leader = Leader()
    leader.group.log(SPLIT)
    leader.group.copy_sessions()
    leader.group.log(MIGRATE_RIGHT)
    prepared_in_two_shards(leader)
    leader.group.log(CLOSE_RIGHT)
    run(leader.work(5.0))
    assert leader.group.value(b"a") == b"1"


def test_operators_see_what_a_transaction_waits_for_and_no_decision_is_guessed() -> None:
    leader = Leader()
    leader.prepare(1, b"a", b"x")
    leader.prepare(2, b"b", b"c")
    undecided = UndecidedTransactions(
        SimpleNamespace(now_ms=lambda: 9000), leader.group.machine, leader.transactions
    )
    names = [transaction_name(b"%016d" % clerk, 1) for clerk in (1, 2)]

    async def ask() -> None:
        for name, outcome, why in (
            (names[0], [], "group 2 does not answer for shard 2"),
            (names[1], ["ABORT"], ""),
        ):
            reply: Any = await undecided.handle(name)
            assert reply["decided"] == outcome
            reported = {part["transaction"]: part for part in reply["parts"]}
            assert (name in reported) == (not outcome)
            assert name not in reported or reported[name]["why"].startswith(why)
        (left,) = reply["parts"]
        assert (left["seconds"], left["key"], left["keys"], left["parts"]) == (8.0, "a", 1, 2)
        await leader.transactions.stop()

    run(ask())
    assert dict(leader.transactions.decided) == {"ABORT": 1}


def test_a_transaction_that_an_operator_resolves_is_not_queried_twice_at_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The transaction is due for recovery, but is queued behind two others."""
    monkeypatch.setitem(vars(transaction_recovery.OPTIONS), "max_tasks", 2)
    leader, failures = Leader(), list[object]()
    for clerk in range(3):
        leader.prepare(clerk, b"a%d" % clerk, b"x")

    async def ask() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda loop, context: failures.append(context))
        leader.transactions.on_state_change()
        await asyncio.sleep(1.02)
        for clerk in range(3):
            await leader.transactions.decide((1, b"%016d" % clerk, 1, ParticipantState.PREPARED), 0.0)
        await asyncio.sleep(8.0)
        await leader.transactions.stop()

    run(ask())
    assert not failures


def test_a_scan_of_many_participants_yields_to_other_tasks(monkeypatch: pytest.MonkeyPatch) -> None:
    """A dead group may leave 60,000 participants. Scanning them at once would take 0.2 s, several times a
    second.
    """
    monkeypatch.setitem(vars(transaction_recovery.OPTIONS), "participants_per_iteration", 10)
    monkeypatch.setitem(vars(transaction_recovery.OPTIONS), "participants_per_interval", 25)
    leader = Leader()
    for clerk in range(100):
        leader.prepare(clerk, b"a%d" % clerk, b"x")

    async def look() -> None:
        resolver = leader.transactions
        resolver.on_state_change()
        for _ in range(8):
            await asyncio.sleep(0)
            assert not resolver._first_seen_at
        await asyncio.sleep(0.3)
        assert len(resolver._first_seen_at) == 100
        leader.commit(1, b"a1", 1)
        await asyncio.sleep(0.1)
        assert (1, b"%016d" % 1, 1, ParticipantState.PREPARED) in resolver._first_seen_at, (
            "the next scan comes later"
        )
        await resolver.stop()

    run(look())


@pytest.mark.parametrize("action", [*ResolveAction, None])
def test_another_group_may_query_statuses_but_not_decide(action: ResolveAction | None) -> None:
    """None stands for an ordinary write. The requesting leader may be a compromised process of the other
    group.
    """
    written: list[bytes] = []

    async def write(frame: bytes) -> bytes:
        written.append(frame)
        return b""

    kind, value = (PUT, b"") if action is None else (SETTLE, pack_resolve(action, 1000))
    section = frames.pack_section(1, b"%016d" % 1, 0, bytes([kind]), [1], [b"a"], [value])
    frame = frames.pack_frame(frames.WRITE, 0, 1000, [section], version=frames.VERSION)
    server: Any = SimpleNamespace(_limits=frames.Limits(), resolve=write)
    with (
        nullcontext()
        if action in (ResolveAction.QUERY_OR_ABORT, ResolveAction.QUERY_UNDECIDED)
        else pytest.raises(MalformedFrame)
    ):
        asyncio.run(WritePath._on_settle(server, frame))
    assert bool(written) == (action in (ResolveAction.QUERY_OR_ABORT, ResolveAction.QUERY_UNDECIDED))


@pytest.mark.parametrize(
    ("controllers_reply", "reason"), [(True, "group 2"), (False, "the other groups are being queried")]
)
@in_virtual_time
async def test_the_status_of_a_stuck_transaction_always_has_a_reason(
    controllers_reply: bool, reason: str
) -> None:
    leader = Leader()
    if not controllers_reply:
        leader.query = lambda *_: asyncio.Future()
    leader.prepare(1, b"a", b"z")
    leader.transactions.on_state_change()
    await asyncio.sleep(transaction_recovery.OPTIONS.stuck_seconds + 1)
    assert reason in leader.transactions.stuck().why
    await leader.transactions.stop()


@in_virtual_time
async def test_a_transaction_is_not_resolved_while_its_parts_are_arriving() -> None:
    leader = Leader()
    leader.prepare(1, b"a", b"b")
    leader.transactions._is_arriving = lambda session, number: asyncio.get_running_loop().time() < 2
    leader.transactions.on_state_change()
    await asyncio.sleep(1.9)
    assert not leader.transactions.decided and await leader.work(0.5) == set()


@pytest.mark.parametrize(("scans_after_timeout", "locked"), [(-0.5, {b"a"}), (0.5, set())])
def test_a_transaction_is_resolved_when_its_timeout_ends(
    scans_after_timeout: float, locked: set[bytes]
) -> None:
    leader, options = Leader(), transaction_recovery.OPTIONS
    leader.prepare(1, b"a", b"b")
    assert run(leader.work(options.prepared_seconds + scans_after_timeout * options.scan_seconds)) == locked
