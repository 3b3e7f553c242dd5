"""Transactions with a body: its reads are validated at commit, it is retried on a conflict, and misuse raises
an error.
"""

import asyncio
import pickle
from collections.abc import Iterator
from contextlib import nullcontext
from functools import partial

import pytest
from click.testing import CliRunner, Result
from hypothesis import given
from hypothesis import strategies as st

from shardkv.client import (
    AsyncShardClerk,
    KeyTooLarge,
    NotANumber,
    OutcomeUnknown,
    SessionExpired,
    ShardClerk,
    TransactionClosed,
    TransactionConflict,
    TransactionMisused,
    TransactionTooLarge,
)
from shardkv.client._async.transactions import AsyncTransaction
from shardkv.client._sync import driver
from shardkv.client._sync.transactions import Transaction
from shardkv.client.txn.buffer import TransactionBuffer
from shardkv.shardctrler.shard_map import inside
from shardkv.state.txn.single_group import evaluate
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import APPEND, DELETE, PUT, Limits, Status
from shardkv_ops.cli.data import transactions as cli_transactions
from shardkv_ops.cli.main import main
from tests.client.one_group import DONE, LATE, OneGroup
from tests.helpers.refusals import assert_refused
from tests.server.four_shards import A, B, C, D, against_one_group


@pytest.fixture
def group() -> OneGroup:
    return OneGroup(4)


@pytest.fixture
def clerk(group: OneGroup, monkeypatch: pytest.MonkeyPatch) -> Iterator[ShardClerk]:
    """A blocking clerk whose connections all lead to the group."""
    monkeypatch.setattr(driver, "TcpDialer", lambda **_: group)
    with ShardClerk(["c:1"]) as clerk:
        yield clerk


# ---- What a body sees (pure)


names = st.sampled_from([b"a", b"b", b"c", b"d", b"e"])
steps = st.lists(
    st.tuples(
        st.sampled_from([PUT, APPEND, DELETE, -1, -2]),
        names,
        st.sampled_from([b"", b"x", b"yy"]),
        st.integers(1, 4),
    ),
    max_size=12,
)


@given(
    st.dictionaries(names, st.sampled_from([b"", b"1", b"2"])),
    steps,
    st.dictionaries(names, st.none() | st.just(b"new")),
)
def test_a_transaction_sees_its_own_writes_and_commits_only_if_its_reads_still_hold(
    held: dict[bytes, bytes], steps: list[tuple[int, bytes, bytes, int]], others: dict[bytes, bytes | None]
) -> None:
    """`others` change keys before the commit. It fails if and only if the body would now see something else."""

    def run(state: dict[bytes, bytes]) -> tuple[TransactionBuffer, list[object], dict[bytes, bytes]]:
        draft, seen, model = TransactionBuffer(Limits(value_bytes=100)), list[object](), dict(state)
        for kind, key, value, limit in steps:
            if kind == -1:
                if draft.needs_value(key):
                    draft.record_value(key, state.get(key))
                value_seen = draft.value(key)
                seen.append(value_seen)
                assert value_seen == model.get(key)
            elif kind == -2:
                look = draft.read_range(key, b"e", limit)
                while (asked := look.next_request()) is not None:
                    end, most = frames.unpack_scan(asked[2])
                    pairs = sorted(pair for pair in state.items() if asked[1] <= pair[0] < end)
                    page = pairs[: min(most, 2)]  # Truncate the page, as if a shard ended there.
                    rest = pairs[len(page) :]
                    look.on_page(frames.pack_page(not rest, rest[0][0] if rest else b"", page))
                seen.append(look.pairs)
                assert look.pairs == sorted(pair for pair in model.items() if key <= pair[0] < b"e")[:limit]
            else:
                draft.write(kind, key, value)
                if kind == DELETE:
                    model.pop(key, None)
                else:
                    model[key] = (model.get(key, b"") if kind == APPEND else b"") + value
        return draft, seen, model

    draft, seen, _ = run(held)
    body = draft.body()
    now = {key: value for key, value in (held | others).items() if value is not None}
    verdict = evaluate(
        body, now.get, lambda start, end: sorted(p for p in now.items() if start <= p[0] < end), 100
    )
    if now == held:
        assert verdict.status == Status.OK
    if verdict.status == Status.OK:
        assert run(now)[1] == seen, "the transaction's reads still hold"
        after = {key: value for key, value in (now | verdict.changes).items() if value is not None}
        assert after == run(now)[2]


keys_of_three_bytes = st.lists(st.sampled_from(b"\0a\xff"), min_size=1, max_size=3).map(bytes)
bounds = st.lists(st.sampled_from(b"\0a\xff"), max_size=4).map(bytes)


@given(st.sets(keys_of_three_bytes), bounds, bounds, st.none() | st.integers(1, 3), keys_of_three_bytes)
def test_the_ranges_of_a_commit_have_no_bound_that_is_longer_than_a_key(
    keys: set[bytes], start: bytes, end: bytes, limit: int | None, changed: bytes
) -> None:
    """The limit is 2 bytes, so the keys of 3 bytes are those that a higher limit has once allowed."""

    def pairs_in(state: set[bytes], low: bytes, high: bytes) -> list[tuple[bytes, bytes]]:
        return [(key, b"") for key in sorted(state) if inside(key, low, high)]

    buffer = TransactionBuffer(Limits(key_bytes=2))
    read = buffer.read_range(start, end, limit)
    while (request := read.next_request()) is not None:
        high, count = frames.unpack_scan(request[2])
        pairs = pairs_in(keys, request[1], high)
        cursor = pairs[count][0] if len(pairs) > count else b""
        read.on_page(frames.pack_page(not cursor, cursor, pairs[:count]))
    assert read.pairs == pairs_in(keys, start, end)[:limit]
    body = buffer.body()
    assert all(len(bound) <= 2 or bound in keys for low, high, _ in body.ranges for bound in (low, high))

    def commits(state: set[bytes]) -> bool:
        return evaluate(body, lambda _: None, partial(pairs_in, state), 100).status == Status.OK

    assert commits(keys)
    assert not commits(keys ^ {changed}) or read.pairs == pairs_in(keys ^ {changed}, start, end)[:limit]


def test_a_transaction_pages_through_keys_of_the_maximum_size(clerk: ShardClerk) -> None:
    keys = [(b"9page/%d" % number).ljust(Limits().key_bytes, b"x") for number in range(3)]
    for key in keys:
        clerk.put(key, "")
    for after, expected in zip([None, *keys], [*keys, None], strict=True):
        with clerk.transaction() as tx:
            page = tx.scan(prefix="9page/", after=after, limit=1)
            tx.add(A)
        assert page == ([] if expected is None else [(expected, b"")])
    assert clerk.get(A) == b"4"


def test_a_key_that_was_read_has_the_same_value_again() -> None:
    """This also holds if a page shows another value meanwhile. Then the commit fails."""
    buffer = TransactionBuffer(Limits(value_bytes=100))
    buffer.record_value(b"a", b"old")
    buffer.record_page(b"a", b"b", [(b"a", b"new")])
    assert buffer.value(b"a") == b"old"


# ---- The `with` block


def test_a_block_commits_at_its_end(clerk: ShardClerk, group: OneGroup) -> None:
    clerk.put(A, "5")
    with clerk.transaction() as tx:
        with pytest.raises(OutcomeUnknown, match="did not end"):
            tx.settle()
        tx[B], tx[C] = str(int(tx[A]) + 1), "c"
        tx[A] = "0"
        tx.append(C, "d")
        tx.add(D, 3)
        del tx[A]
        assert A not in tx and B in tx and tx.get(A, b"none") == b"none"
        assert tx.get_many([A, B, C, D]) == {A: None, B: b"6", C: b"cd", D: b"3"}
        assert group.value(b"9b") is None, "nothing is written before the end"
        with pytest.raises(KeyError):
            tx[A]
    assert tx.settle()
    assert clerk.multi_get([A, B, C, D]) == {A: None, B: b"6", C: b"cd", D: b"3"}


def test_a_block_that_raises_writes_nothing(clerk: ShardClerk) -> None:
    with pytest.raises(ZeroDivisionError), clerk.transaction() as tx:
        tx[A] = "1"
        raise ZeroDivisionError
    assert clerk.get(A) is None


def test_a_transaction_commits_only_if_what_it_read_still_holds(clerk: ShardClerk) -> None:
    clerk.put(A, "1")
    for read in (lambda tx: tx.get(A), lambda tx: tx.get(B), lambda tx: tx.scan("!", "Q")):
        with pytest.raises(TransactionConflict) as raised, clerk.transaction() as tx:
            read(tx)
            clerk.append(A, "x")
            clerk.append(B, "x")
            tx[C] = "1"
        assert pickle.loads(pickle.dumps(raised.value)).key == raised.value.key != b""
        clerk.delete(B)
    with clerk.transaction() as tx:
        tx[C] = "1"
        clerk.put(A, "2")  # The transaction has not read this key.
    assert clerk.get(C) == b"1"


def test_a_range_has_no_phantoms(clerk: ShardClerk) -> None:
    for key in ("job/2", "job/4", "job/6"):
        clerk.put(key, "")
    for limit, other, conflicts in (
        (None, "job/9", True),
        (2, "job/3", True),
        (2, "job/5", False),
        (None, "jobs", False),
        (2, "job/4", True),  # Another worker may have taken the last key that the scan saw.
    ):
        try:
            with clerk.transaction() as tx:
                found = [key for key, _ in tx.scan(prefix="job/", limit=limit)]
                assert found == [b"job/2", b"job/4", b"job/6"][:limit]
                clerk.put(other, "new")
                tx["seen"] = other
        except TransactionConflict:
            assert conflicts
        else:
            assert not conflicts
        clerk.delete(other)


def test_reads_of_several_keys_see_one_snapshot(clerk: ShardClerk) -> None:
    assert clerk.read_atomic([A, B]) == {A: None, B: None}
    with pytest.raises(TransactionConflict), clerk.transaction() as tx:
        tx.get(A)
        clerk.atomic().append(A, "1").append(B, "1").commit()
        tx.get(B)
    with clerk.transaction() as tx:
        assert tx.get(A) == b"1"
        clerk.append(A, "2")  # A single read needs no validation, because it was true when it was made.


# ---- Retries


def test_a_decorated_function_is_retried_until_it_has_no_conflict(clerk: ShardClerk) -> None:
    runs = 0

    @clerk.transactional(attempts=5)
    def bump(tx: Transaction, key: str, *, others: int) -> int:
        """Add one."""
        nonlocal runs
        runs += 1
        value = int(tx.get(key, b"0")) + 1
        if runs <= others:
            clerk.incr(key)
        tx[key] = str(value)
        return value

    assert bump(A, others=3) == 4 and runs == 4 and clerk.get(A) == b"4"
    assert bump.__name__ == "bump" and bump.__doc__ == "Add one."
    runs = 0
    with pytest.raises(TransactionConflict):
        bump(A, others=9)
    assert runs == 5 and clerk.get(A) == b"9", "no write of the failed attempts was applied"
    assert clerk.transact(lambda tx, key: tx[key], A) == b"9"


@against_one_group
async def test_callers_that_contend_for_a_key_queue_fairly(group: OneGroup, clerk: AsyncShardClerk) -> None:
    """Without the queue, each would run four times on average, and some would give up. Later callers join it
    before they read.
    """
    runs = 0

    async def bump(tx: AsyncTransaction) -> None:
        nonlocal runs
        runs += 1
        value = int(await tx.get(A, b"0"))
        await asyncio.sleep(0.0001)
        tx[A] = str(value + 1)

    first = asyncio.gather(*(clerk.transact(bump) for _ in range(20)))
    while sum(len(lock._waiters or ()) for lock in clerk._contention_locks._locks.values()) < 9:
        await asyncio.sleep(0.00001)
    await asyncio.gather(first, *(clerk.transact(bump) for _ in range(40)))
    assert await clerk.get(A) == b"60" and runs < 90, "only the first callers run twice"
    assert not clerk._contention_locks._locks


@against_one_group
async def test_a_local_lock_that_is_never_released_delays_only_its_first_waiters(group, clerk):
    clock, abandoned = asyncio.get_running_loop().time, clerk._contention_locks.lock_for(A.encode())
    await abandoned.acquire()

    async def bump(tx):
        await tx.incr(A)

    for is_delayed in (True, False):
        began = clock()
        await clerk.transact(bump)
        assert (clock() - began > 0.5) is is_delayed


def test_an_error_caused_by_inconsistent_reads_is_not_raised(clerk: ShardClerk) -> None:
    """The sum of both keys is always 10. A body that sees another sum has read an inconsistent state."""
    clerk.atomic().put(A, "4").put(B, "6").commit()
    runs = 0

    def check(tx: Transaction) -> int:
        nonlocal runs
        runs += 1
        a = int(tx[A])
        if runs == 1:
            clerk.atomic().put(A, "9").put(B, "1").commit()
        assert a + int(tx[B]) == 10
        return a

    assert clerk.transact(check) == 9 and runs == 2

    def fail(tx: Transaction) -> None:
        tx.get_many([A, B])
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        clerk.transact(fail)


# ---- Misuse


def test_wrong_use_is_reported_and_changes_nothing(clerk: ShardClerk) -> None:
    tx = clerk.transaction()
    with pytest.raises(TransactionClosed, match="not open"):
        tx.put(A, "1")
    with tx:
        tx[B] = "1"
        with pytest.raises(TransactionMisused, match="end it before"), clerk.transaction():
            raise AssertionError("it does not begin")
    for use_late in (lambda: tx.get(A), lambda: tx.put(A, ""), tx.__enter__):
        with pytest.raises(TransactionClosed):
            use_late()
    with pytest.raises(TransactionTooLarge), clerk.transaction() as tx:
        for number in range(8193):
            tx[str(number)] = ""
    with clerk.transaction() as tx:
        with pytest.raises(KeyTooLarge):
            tx[""] = "1"
        tx[A] = "x"
        tx.add(A)
        with pytest.raises(NotANumber):
            tx.get(A)
        del tx[A]
    assert clerk.multi_get([A, B, "0"]) == {A: None, B: b"1", "0": None}


def test_one_key_is_not_taken_for_many_nor_any_error_for_an_unknown_outcome(clerk: ShardClerk) -> None:
    with pytest.raises(TypeError, match="several keys"):
        clerk.read_atomic("abc")
    with pytest.raises(TypeError, match="several keys"), clerk.transaction() as tx:
        tx.get_many("abc")
    with pytest.raises(TypeError, match="after any other error nothing was done"):
        clerk.settle(ValueError("my own"))  # type: ignore[arg-type]


def test_a_function_that_cannot_be_a_transaction_is_rejected_when_it_is_decorated(clerk: ShardClerk) -> None:
    def generator(tx: Transaction) -> Iterator[None]:
        yield

    async def coroutine(tx: Transaction) -> None: ...

    for wrong in (generator, coroutine):
        with pytest.raises(TypeError, match=wrong.__name__):
            clerk.transactional()(wrong)
    with pytest.raises(ValueError, match="attempts"):
        clerk.transactional(attempts=0)(lambda tx: None)


# ---- asyncio


@against_one_group
async def test_async_transactions_do_the_same(group: OneGroup, clerk: AsyncShardClerk) -> None:
    @clerk.transactional()
    async def move(tx: AsyncTransaction, source: str, target: str) -> None:
        found = await tx.get_many([source, target])
        tx[source], tx[target] = str(int(found[source] or 0) - 1), str(int(found[target] or 0) + 1)

    await asyncio.gather(*(move(*pair) for pair in [(A, B), (B, C), (C, D), (D, A)] * 5))
    assert set((await clerk.read_atomic([A, B, C, D])).values()) == {b"0"}
    async with clerk.transaction() as tx:
        assert await tx.get("none", b"?") == b"?" and await tx.scan(limit=1) == [(b"!a", b"0")]
        with pytest.raises(TransactionMisused, match="get_many"):
            await asyncio.gather(tx.get(A), tx.get(B))
        with pytest.raises(TransactionMisused, match="end it before"):
            await clerk.transact(lambda_that_awaits)
        del tx[A]
    assert await clerk.get(A) is None

    async def fail(tx: AsyncTransaction) -> None:
        await tx.get_many([A, B])
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        await clerk.transact(fail)


async def lambda_that_awaits(tx: AsyncTransaction) -> None: ...


# ---- Unknown outcomes


@pytest.mark.costly
@pytest.mark.parametrize("was_done", [True, False])
def test_any_clerk_with_the_error_can_resolve_an_unknown_outcome(
    was_done: bool, clerk: ShardClerk, group: OneGroup
) -> None:
    assert clerk.get(A) is None  # The clerk connects and fetches the map outside the short timeout.
    with pytest.raises(OutcomeUnknown) as raised, clerk.transaction(timeout=0.3) as tx:
        tx[A], tx[B] = "1", "1"
        group.fate = lambda frame: LATE
    if was_done:
        group.arrive(group.late[0])
    kept = pickle.loads(pickle.dumps(raised.value))
    group.fate = lambda frame: DONE
    with ShardClerk(["c:1"]) as other:  # This stands for another process.
        assert other.settle(kept) is was_done
        group.arrive(group.late[0])  # The frame arrives again.
        assert other.settle(kept.claim) is was_done
    clerk.put(A, "2")
    assert tx.settle() is was_done, "this also works after the first clerk has continued"
    assert clerk.get(B) == (b"1" if was_done else None)
    with pytest.raises(ValueError, match="has no claim"):
        clerk.settle(SessionExpired("too late"))


# ---- The `tx` command


def test_a_transaction_script_commits_or_reports_why_not(
    clerk: ShardClerk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cli_transactions, "open_clerk", lambda *_: nullcontext(clerk))

    def run(script: str) -> Result:
        return CliRunner().invoke(main, ["tx", "-o", "json"], input=script)

    script = """
        expect-absent 'a key'   # quoted as in a shell
        put 'a key' one
        append 'a key' two
        add count -3
        delete gone
        put colour "#"fff#a# # a comment begins a word
    """
    assert run(script).exit_code == 0
    keys = ["a key", "count", "colour"]
    assert clerk.multi_get(keys) == {"a key": b"onetwo", "count": b"-3", "colour": b"#fff#a#"}
    again = run(script)
    assert again.exit_code == 1 and "key 'a key' is not as expected" in again.stderr
    for wrong, why in (
        ("put a", "takes KEY VALUE"),
        ("get a", "not one of"),
        ("put 'a", "quotation"),
        ("add n x", "'x' is not a number"),
    ):
        result = run(f"put a 1\n{wrong}")
        assert result.exit_code == 2 and "line 2" in result.stderr and why in result.stderr
    assert clerk.get("a") is None
    assert_refused(run(""), 2, "it expects and writes nothing")
