"""A namespace's `expect` and its `cas` in a batch compare decoded values, as its own `cas` does."""

import pickle
from itertools import count
from types import SimpleNamespace
from unittest import mock

import pytest
from pydantic import BaseModel, Field

from shardkv import BYTES, JSON, TEXT, BatchError, DeadlineExceeded, ShardKVError, TypedJson, Unavailable
from shardkv.wire.calls import Code
from shardkv.wire.kv.frames import PUT
from tests.client.both_clerks import both_clerks, done
from tests.client.one_clerk import fates
from tests.client.one_group import DONE, NOW_MS
from tests.state.one_machine import write

pytestmark = [pytest.mark.versions, both_clerks]
each_condition = pytest.mark.parametrize("how", ["commit", "execute", "batch"])
PICKLE = SimpleNamespace(encode=pickle.dumps, decode=pickle.loads)


class Item(BaseModel):
    id: int
    note: str = ""

    def __eq__(self, other):
        return self.id == other.id


class Ticket(Item):
    serial: int = Field(default_factory=count().__next__)


async def replace_if(clerk, codec, how, expected, new):
    """Replace the value of the key "k" on the condition that it is `expected`, and return whether it was."""
    view = clerk.namespace("", codec=codec)
    if how == "batch":
        batch = clerk.batch()
        view.within(batch).cas("k", expected, new)
        (is_done,) = await done(batch.execute())
        return is_done
    atomic = view.atomic().expect("k", expected).put("k", new)
    return bool(await done(getattr(atomic, how)()))


@each_condition
@pytest.mark.parametrize(
    ("codec", "stored", "other"),
    [
        (TypedJson(Item), '{"id":1}', Item(id=1, note="only `==` ignores this")),
        (TypedJson(Item), '{"note":"","id":"1"}', Item(id=2)),
        (TypedJson(Ticket), '{"id":1}', Ticket(id=2)),
        (JSON, '{"b": 1, "a": 2}', {"b": 1}),
        (PICKLE, pickle.dumps([1], protocol=2), [2]),
    ],
    ids=["new field", "other JSON", "generated default", "JSON", "own codec"],
)
def test_a_condition_holds_for_the_value_that_was_read_and_for_no_other(
    run_scenario, how, codec, stored, other
):
    @run_scenario
    async def scenario(group, clerk):
        view = clerk.namespace("", codec=codec)
        await done(clerk.put("k", stored))
        value = await done(view.get("k"))
        assert not await replace_if(clerk, codec, how, other, other)
        assert await replace_if(clerk, codec, how, value, other)
        assert not await replace_if(clerk, codec, how, value, value)
        assert await done(view.get("k")) == other


@each_condition
@pytest.mark.parametrize("stored", [None, b"{", b"null"], ids=["absent", "undecodable", "its == raises"])
def test_a_condition_does_not_hold_without_a_comparable_value(run_scenario, how, stored):
    @run_scenario
    async def scenario(group, clerk):
        if stored is not None:
            await done(clerk.put("k", stored))
        assert not await replace_if(clerk, TypedJson(Item | None), how, Item(id=1), Item(id=2))
        assert group.value(b"k") == stored


@each_condition
def test_a_write_after_the_comparison_is_not_overwritten(run_scenario, how):
    @run_scenario
    async def scenario(group, clerk):
        def change_before_the_retry(frame):
            if len(group.frames) == 3:  # The first attempt and the read have passed.
                group._log(write(1, PUT, b"k", b"[2]", NOW_MS))
            return DONE

        await done(clerk.put("k", "[ 1 ]"))
        group.frames.clear()
        group.fate = change_before_the_retry
        assert not await replace_if(clerk, JSON, how, [1], [3])
        assert group.value(b"k") == b"[2]"


@each_condition
@pytest.mark.parametrize(
    ("codec", "expected", "holds"), [(BYTES, b"2", False), (TEXT, "2", False), (JSON, 1, True)]
)
def test_no_key_is_read_if_the_bytes_decide(run_scenario, how, codec, expected, holds):
    @run_scenario
    async def scenario(group, clerk):
        await done(clerk.put("k", "1"))
        group.frames.clear()
        assert await replace_if(clerk, codec, how, expected, expected) == holds
        assert len(group.frames) == 1


def test_a_failed_read_is_the_outcome_of_its_cas_alone(run_scenario):
    @run_scenario
    async def scenario(group, clerk):
        await done(clerk.put("k", "[ 1 ]"))
        batch = clerk.batch()
        clerk.namespace("", codec=JSON).within(batch).cas("k", [1], [2])
        batch.incr("n")
        group.fate = fates(DONE, Code.BAD_REQUEST)
        with pytest.raises(BatchError):
            await done(batch.execute())
        assert isinstance(batch.results[0], ShardKVError)
        assert (batch.results[1], group.value(b"k")) == (1, b"[ 1 ]")


@pytest.mark.parametrize("kind", [Unavailable, DeadlineExceeded])
def test_a_batch_waits_only_once_for_a_key_that_gets_no_reply(run_scenario, kind):
    @run_scenario
    async def scenario(group, clerk):
        batch = clerk.batch()
        for step in range(5):
            clerk.namespace("", codec=JSON).within(batch).cas("k", [step], [step + 1])
        failing = mock.patch.object(clerk, "_submit_many", return_value=[kind("no reply")])
        with failing as submit, pytest.raises(BatchError):
            await done(batch.execute())
        assert submit.call_count == 1
        assert [type(result) for result in batch.results] == [kind] * 5


def test_an_absent_key_is_not_taken_for_an_empty_value(run_scenario):
    @run_scenario
    async def scenario(group, clerk):
        lenient = SimpleNamespace(encode=lambda text: f"{text} ".encode(), decode=lambda data: data.strip())
        assert not await replace_if(clerk, lenient, "batch", "", "new")
        assert len(group.frames) == 2  # There is one attempt, and one read.


def test_no_key_is_read_if_it_must_be_absent(run_scenario):
    @run_scenario
    async def scenario(group, clerk):
        await done(clerk.put("k", "null"))
        group.frames.clear()
        assert not await replace_if(clerk, JSON, "batch", None, 1)
        assert not await done(clerk.namespace("", codec=JSON).cas("k", None, 1))
        assert not await done(clerk.namespace("", codec=TEXT).cas("k", "other", "new"))
        assert len(group.frames) == 3
