"""A batch or `atomic()` stays correct wherever another thread's call comes between the steps of a call."""

import sys
from contextlib import suppress
from itertools import count

import pytest

from shardkv import BatchError, NotANumber, ShardClerk, TransactionClosed, TypedJson
from shardkv.client._sync import driver
from tests.client.one_group import OneGroup

pydantic = pytest.importorskip("pydantic")

BUILDER_MODULES = ("requests", "keys", "namespaces", "atomic")


class Task(pydantic.BaseModel, serialize_by_alias=True):
    """It has two spellings, and a condition on it accepts both."""

    made_on: int = pydantic.Field(serialization_alias="madeOn")


ALIASED = b'{"madeOn":1}'


@pytest.fixture
def clerk(monkeypatch):
    group = OneGroup()
    monkeypatch.setattr(driver, "TcpDialer", lambda **_: group)
    with ShardClerk(["c:1"]) as clerk:
        clerk.put("first", "of all")  # This call loads the shard map.
        yield clerk


class Switch:
    """Runs another thread's call at one of the points at which a builder's function begins or ends."""

    def __init__(self, point):
        self._points_left, self.has_happened = point, False

    def run(self, call, other):
        def on_event(frame, event, argument):
            module = frame.f_globals.get("__name__", "").rpartition(".")[2]
            if event in ("call", "return") and module in BUILDER_MODULES:
                self._points_left -= 1
                if self._points_left == -1:
                    self.has_happened = True
                    other()

        sys.setprofile(on_event)
        try:
            return call()
        finally:
            sys.setprofile(None)


def at_every_point(scenario):
    for point in count():
        scenario(switch := Switch(point), f"{point}/")
        if not switch.has_happened:
            assert point > 3
            return


def test_each_caller_of_a_batch_gets_the_results_of_the_writes_that_it_has_sent(clerk):
    def scenario(switch, key):
        batch, others = clerk.batch(), []
        batch.incr(key)
        own = switch.run(batch.execute, lambda: others.extend(batch.execute()))
        assert own + others == [1]

    at_every_point(scenario)


def test_the_error_of_a_batch_has_the_results_of_its_own_writes(clerk):
    def scenario(switch, key):
        batch, results = clerk.batch(), []

        def execute():
            try:
                batch.execute()
            except BatchError as error:
                results.extend(error.outcomes)

        batch.incr("first")
        switch.run(execute, execute)
        assert [type(result) for result in results] == [NotANumber]

    at_every_point(scenario)


@pytest.mark.parametrize("other", [lambda batch: batch.put("other", "1"), lambda batch: batch.execute()])
def test_a_cas_in_a_batch_keeps_its_second_spelling(clerk, other):
    def scenario(switch, key):
        clerk.put(key, ALIASED)
        tasks = clerk.namespace("", codec=TypedJson(Task))
        with clerk.batch() as batch:
            switch.run(
                lambda: tasks.within(batch).cas(key, Task(made_on=1), Task(made_on=2)), lambda: other(batch)
            )
        assert tasks.get(key) == Task(made_on=2)

    at_every_point(scenario)


def test_an_expectation_keeps_its_second_spelling(clerk):
    def scenario(switch, key):
        clerk.put(key, ALIASED)
        builder = clerk.atomic()
        tasks = clerk.namespace("", codec=TypedJson(Task)).within(builder)
        switch.run(lambda: tasks.expect(key, Task(made_on=1)), lambda: builder.expect_absent("other"))
        assert builder.delete(key).commit()

    at_every_point(scenario)


def test_a_write_during_the_commit_of_a_builder_is_applied_or_raises(clerk):
    def scenario(switch, key):
        builder, expected = clerk.atomic().add(key), b"1"
        with suppress(TransactionClosed):
            switch.run(lambda: builder.add(key), builder.commit)
            expected = b"2"
        if not switch.has_happened:
            builder.commit()
        assert clerk.get(key) == expected

    at_every_point(scenario)


def test_a_discarded_builder_accepts_writes_and_sends_nothing(clerk):
    builder = clerk.atomic()
    builder.close()
    builder.put("a", "1")
    with pytest.raises(TransactionClosed):
        builder.commit()
    assert clerk.get("a") is None


def test_a_write_during_the_end_of_a_batchs_block_is_applied_or_raises(clerk):
    def scenario(switch, key):
        batch, expected = clerk.batch().__enter__(), b"1"
        batch.incr(key)
        with suppress(TransactionClosed):
            switch.run(lambda: batch.incr(key), lambda: batch.__exit__(None, None, None))
            expected = b"2"
        if not switch.has_happened:
            batch.__exit__(None, None, None)
        assert clerk.get(key) == expected

    at_every_point(scenario)
