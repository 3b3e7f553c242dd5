"""When a transaction accepts calls, how large it may be, and what it reports at its end."""

import warnings
from contextlib import suppress

import pytest

from shardkv.client.core.limits import limits_for_tasks
from shardkv.client.core.runtime import forks
from shardkv.client.errors import (
    DeadlineExceeded,
    ForkedClerk,
    OutcomeUnknown,
    TransactionClosed,
    TransactionConflict,
    TransactionTooLarge,
)
from shardkv.client.txn.atomic import MAX_SIZE_IN_VALUES, AtomicBuilder, check_body
from shardkv.client.txn.interruptions import WaitGuard
from shardkv.gateway.idempotent import transact
from shardkv.wire.kv.frames import APPEND, PUT, Limits, Status
from shardkv.wire.kv.transactions import MAX_KEYS, Body
from tests.client.core.commit.scripted_transactions import body_of
from tests.client.one_clerk import against_one_group
from tests.client.one_group import DONE, MUTE

# ---- Interactive transactions


@against_one_group
async def test_a_transaction_that_has_ended_accepts_no_write_or_lock(group, clerk):
    async with clerk.transaction() as tx:
        pass
    with pytest.raises(TransactionClosed):
        tx.put("k", "1")
    with pytest.raises(TransactionClosed):
        tx.require(clerk.lock("lock"))


@against_one_group
async def test_a_forked_child_does_not_commit_the_transaction_of_its_parent(group, clerk):
    with pytest.MonkeyPatch.context() as patch, pytest.raises(ForkedClerk, match="opened this transaction"):
        async with clerk.transaction() as tx:
            tx.put("k", "1")
            patch.setattr(forks, "generation", forks.generation + 1)
    assert group.value(b"k") is None


@against_one_group
async def test_a_block_that_has_raised_is_known_not_to_have_committed(group, clerk):
    with suppress(KeyError):
        async with clerk.transaction() as tx:
            tx.put("k", "1")
            raise KeyError
    assert await tx.settle() is False


@against_one_group
async def test_a_conflict_names_the_key_that_has_changed(group, clerk):
    with pytest.raises(TransactionConflict, match="balance"):
        async with clerk.transaction() as tx:
            tx.put("copy", await tx.get("balance", b""))
            await clerk.put("balance", "1")


@pytest.mark.parametrize(("error", "is_interruption"), [(DeadlineExceeded, False), (TimeoutError, True)])
def test_only_an_error_from_outside_the_clerk_interrupts_a_wait(error, is_interruption):
    guard = WaitGuard()
    with pytest.raises(error), guard:
        raise error
    assert guard.was_interrupted == is_interruption


# ---- One-shot transactions


@pytest.mark.parametrize(
    ("use", "warns"),
    [
        (lambda builder: builder.put("k", "1"), True),
        (lambda builder: builder.put("k", "1").close(), False),
        (lambda builder: builder.expect("k", "1"), False),
    ],
    ids=["forgotten", "closed", "without writes"],
)
def test_a_builder_warns_only_about_writes_that_were_forgotten(use, warns):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        use(AtomicBuilder(Limits()))
    assert any("never committed" in str(warning.message) for warning in caught) == warns


@against_one_group
async def test_a_builder_is_empty_until_it_has_an_expectation_or_a_write(group, clerk):
    assert not clerk.atomic().expect_absent("k").is_empty
    builder = clerk.atomic()
    assert builder.is_empty
    builder.put("k", "1")
    assert not builder.is_empty
    assert await builder.commit()
    assert group.value(b"k") == b"1"


def test_a_transaction_may_have_the_maximum_number_of_writes():
    check_body(Limits(), body_of([b"k"] * MAX_KEYS))
    with pytest.raises(TransactionTooLarge):
        check_body(Limits(), body_of([b"k"] * (MAX_KEYS + 1)))


def body_of_size(size):
    overhead = body_of([b"k"]).size
    return Body(writes=((PUT, b"k", bytes(size - overhead)),))


def test_a_transaction_may_have_the_maximum_size():
    limits = Limits(value_bytes=10)
    check_body(limits, body_of_size(10 * MAX_SIZE_IN_VALUES))
    with pytest.raises(TransactionTooLarge):
        check_body(limits, body_of_size(10 * MAX_SIZE_IN_VALUES + 1))


@pytest.mark.parametrize("excess_bytes", [0, 1])
def test_only_a_transaction_beyond_the_known_limit_rechecks_the_limits(excess_bytes):
    rechecks = []
    limits = limits_for_tasks(lambda: rechecks.append("recheck"))
    check_body(limits, body_of_size(MAX_SIZE_IN_VALUES * limits.value_bytes + excess_bytes))
    assert bool(rechecks) == bool(excess_bytes)


@against_one_group
async def test_an_idempotent_retry_does_not_repeat_what_a_single_group_has_committed(group, clerk):
    group.fate = lambda frame: MUTE
    with pytest.raises(OutcomeUnknown) as unknown:
        await clerk.atomic().append("k", "x").commit(timeout=0.1)
    group.fate = lambda frame: DONE
    claim = unknown.value.claim
    body = Body(writes=((APPEND, b"k", b"x"),))
    status, _ = await transact(clerk, body, claim.session, claim.seq, claim.issued_ms, timeout=5)
    assert status == Status.OK
    assert await clerk.get("k") == b"x"
