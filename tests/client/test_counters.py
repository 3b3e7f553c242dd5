"""Counters: incr and put_if_absent take effect once, and return the right values, also in batches."""

import asyncio

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shardkv.client import AsyncShardClerk, BatchError, CounterOverflow, NotANumber, OutcomeUnknown
from shardkv.wire.kv.frames import MAX_COUNTER, MIN_COUNTER, parse_number
from tests.client.one_group import DONE, LATE, MUTE, Fate, OneGroup
from tests.server.four_shards import against_one_group


@against_one_group
async def test_incr_returns_the_new_value(group: OneGroup, clerk: AsyncShardClerk) -> None:
    assert [await clerk.incr("n"), await clerk.incr("n", 41), await clerk.incr("n", -50)] == [1, 42, -8]
    assert group.value(b"n") == b"-8"
    assert await asyncio.gather(*(clerk.incr("m") for _ in range(100))) == list(range(1, 101))


@against_one_group
async def test_incr_of_a_non_number_raises_and_keeps_the_value(group: OneGroup, clerk: AsyncShardClerk) -> None:
    for text in (b"", b"x", b"007", b"-0", b"+1", b" 1", b"1.0", b"\xd9\xa1", b"9" * 19, b"-" + b"9" * 19):
        await clerk.put("n", text)
        with pytest.raises(NotANumber):
            await clerk.incr("n")
        assert group.value(b"n") == text
    for limit, by in ((MAX_COUNTER, 1), (MIN_COUNTER, -1), (1, MAX_COUNTER), (-2, MIN_COUNTER)):
        await clerk.put("n", str(limit))
        with pytest.raises(CounterOverflow):
            await clerk.incr("n", by)
        assert group.value(b"n") == b"%d" % limit
    with pytest.raises(CounterOverflow):
        await clerk.incr("n", MAX_COUNTER + 1)
    for wrong in (True, 1.5, "1", None):
        with pytest.raises(TypeError):
            await clerk.incr("n", wrong)  # type: ignore[arg-type]
    assert (
        await clerk.incr("other", MAX_COUNTER) == MAX_COUNTER
        and await clerk.incr("least", MIN_COUNTER) == MIN_COUNTER
    )


@given(st.one_of(st.binary(max_size=24), st.from_regex(rb"-?[0-9]{1,21}", fullmatch=True)))
def test_a_number_is_what_an_incr_writes(text: bytes) -> None:
    number = parse_number(text)
    try:
        is_one = b"%d" % int(text) == text and MIN_COUNTER <= int(text) <= MAX_COUNTER
    except ValueError:
        is_one = False
    assert (number is not None) == is_one and (number is None or b"%d" % number == text)


@against_one_group
async def test_a_retried_incr_counts_once_and_gets_its_original_reply(
    group: OneGroup, clerk: AsyncShardClerk
) -> None:
    await clerk.incr("n", 10)
    script: list[Fate] = [MUTE, MUTE]
    group.fate = lambda frame: script.pop(0) if script else DONE
    assert await clerk.incr("n") == 11
    assert await clerk.incr("n") == 12 and group.value(b"n") == b"12"


@against_one_group
async def test_an_incr_that_was_given_up_is_not_done_later(group: OneGroup, clerk: AsyncShardClerk) -> None:
    await clerk.incr("n")
    group.fate = lambda frame: LATE
    with pytest.raises(OutcomeUnknown):
        await clerk.incr("n", timeout=0.2)
    late = group.late[0]
    group.fate = lambda frame: DONE
    assert await clerk.incr("n", 5) == 6
    group.arrive(late)
    assert group.value(b"n") == b"6"


@against_one_group
async def test_put_if_absent_and_batches_report_the_result_of_each_write(
    group: OneGroup, clerk: AsyncShardClerk
) -> None:
    assert await clerk.put_if_absent("k", "1") and not await clerk.put_if_absent("k", "2")
    assert group.value(b"k") == b"1"
    async with clerk.batch() as batch:
        batch.incr("n", 3)
        batch.incr("n")
        batch.put_if_absent("k", "3")
        batch.put_if_absent("l", "")
        batch.cas("k", "1", "4")
        batch.delete("none")
    assert batch.results == [3, 4, False, True, True, False]
    spoiled = clerk.batch()
    spoiled.incr("k", 2)
    spoiled.put("k", "x")
    spoiled.incr("k")
    with pytest.raises(BatchError) as raised:
        await spoiled.execute()
    assert raised.value.outcomes[:2] == (6, None) and isinstance(raised.value.outcomes[2], NotANumber)
