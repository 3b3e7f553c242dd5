"""The table of unfinished operations, without a clerk or an event loop."""

from concurrent.futures import Future

import pytest

from shardkv.client import DeadlineExceeded, OutcomeUnknown
from shardkv.client.core.operation_table import ABANDON_SECONDS, OperationTable
from shardkv.client.core.operations import READ_TRAFFIC, WRITE_TRAFFIC, Operation
from shardkv.wire.kv.frames import ABANDON, GET, PUT, Status


@pytest.fixture
def routed():
    return []


@pytest.fixture
def table(routed):
    return OperationTable(b"clerk", lambda: 100.0, lambda operations, delay: routed.extend(operations))


def add_put(table):
    put = Operation(PUT, b"key", b"value", 105.0, Future())
    table.add(put, WRITE_TRAFFIC)
    if put.may_send_or_block():
        table.session_of(1).assign_numbers([put])
        put.sent = True
    return put, put.waiter


def test_a_result_acknowledges_the_write_and_releases_the_next_one(table, routed):
    (first, caller), (second, _) = add_put(table), add_put(table)
    assert not second.sent
    table.complete([first], bytes([Status.OK]), [b""])
    assert caller.result(0) == (Status.OK, b"") and table.session_of(1).acked_below == 2
    assert routed == [second] == list(table.outstanding)


def test_a_write_of_unknown_outcome_holds_its_key_until_it_is_abandoned(table, routed):
    (first, caller), (second, _) = add_put(table), add_put(table)
    table.abandon(first, OutcomeUnknown("no reply"))
    assert isinstance(caller.exception(0), OutcomeUnknown)
    assert (first.kind, first.deadline) == (ABANDON, 100.0 + ABANDON_SECONDS)
    assert not routed and table.session_of(1).acked_below == 1
    table.on_abandoned(first)
    assert routed == [second]


def test_a_failed_write_leaves_the_earlier_one_as_the_last_of_its_key(table):
    (first, _), (second, _) = add_put(table), add_put(table)
    table.fail(second, DeadlineExceeded("late"))
    assert table.last_writes == {b"key": first}
    table.fail(first, DeadlineExceeded("late"))
    assert not table.last_writes and not table.outstanding


def test_of_the_cancelled_operations_only_a_write_that_was_sent_is_abandoned(table):
    (sent, _), (blocked, _) = add_put(table), add_put(table)
    get = Operation(GET, b"other", b"", 105.0, Future())
    table.add(get, READ_TRAFFIC)
    get.sent = True
    assert [table.should_send_cancelled(each) for each in (get, blocked, sent)] == [False, False, True]
    assert list(table.outstanding) == [sent] and sent.kind == ABANDON
