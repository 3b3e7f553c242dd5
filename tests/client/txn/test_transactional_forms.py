"""`transactional` works with and without parentheses, and `transact` runs a method."""

import pytest

from shardkv import ShardClerk, TransactionConflict
from tests.server.four_shards import against_one_group


@against_one_group
async def test_the_decorator_needs_no_parentheses(group, clerk) -> None:
    for view in (clerk, clerk.namespace("n/")):

        @view.transactional
        async def swap(tx, key, *, value):
            previous = await tx.get(key)
            tx.put(key, value)
            return previous

        assert [await swap("key", value=value) for value in "ab"] == [None, b"a"]
        assert (swap.__name__, await view.get("key")) == ("swap", b"b")


@against_one_group
async def test_a_function_can_be_passed_together_with_options(group, clerk) -> None:
    async def conflict(tx, view):
        await tx.get("runs")
        await view.incr("runs")
        tx.put("key", "value")

    for view in (clerk, clerk.namespace("n/")):
        with pytest.raises(TransactionConflict):
            await view.transactional(conflict, attempts=1)(view)
        assert await view.get("runs") == b"1"


@against_one_group
async def test_transact_runs_a_bound_method(group, clerk) -> None:
    class Shop:
        key = "stock"

        async def restock(self, tx, count):
            tx.add(self.key, count)

    await clerk.transact(Shop().restock, 3)
    assert await clerk.get("stock") == b"3"


def test_an_option_without_its_name_is_rejected_at_once() -> None:
    with ShardClerk("127.0.0.1:1") as clerk:
        for view in (clerk, clerk.namespace("n/")):
            with pytest.raises(TypeError, match="not 5: pass options by name"):
                view.transactional(5)
