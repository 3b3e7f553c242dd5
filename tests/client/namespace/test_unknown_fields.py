"""An older release of an application reads records with fields that it lacks, but never erases those fields."""

import asyncio
import gc
import pickle
from collections import deque
from collections.abc import Iterable
from contextlib import closing
from copy import deepcopy
from dataclasses import dataclass, replace
from types import SimpleNamespace
from typing import Annotated, Any, NamedTuple

import pydantic
import pytest
from pydantic import (
    AliasChoices,
    AliasPath,
    BaseModel,
    BeforeValidator,
    Field,
    Json,
    RootModel,
    WrapValidator,
    computed_field,
    create_model,
)
from typing_extensions import TypedDict

from shardkv import TypedJson
from shardkv.client.namespace import unknown_fields
from tests.client.both_clerks import both_clerks, done
from tests.server.four_shards import against_one_group

pytestmark = pytest.mark.versions
NEWER = b'{"logins":1,"credit":500}'


def refused():
    return pytest.raises(ValueError, match="has the field 'credit', which this type lacks")


class Account(BaseModel, frozen=True):
    logins: int


@dataclass
class Plain:
    logins: int


@dataclass(slots=True)
class Slotted:
    logins: int


@pydantic.dataclasses.dataclass
class Checked:
    logins: int


class Row(TypedDict):
    logins: int


class Pair(NamedTuple):
    number: int
    account: Account


class Open(BaseModel, extra="allow"):
    account: Account


class OpenWithPlain(BaseModel, extra="allow"):
    part: Plain  # It inherits the setting, but pydantic does not write a dataclass's extra fields.


class WithInit(BaseModel):
    logins: int = Field(validation_alias=AliasChoices("logins", "visits"))

    def __init__(self, **fields):
        super().__init__(**fields)


class Other(BaseModel):
    name: str
    credit: int = 0


class Derived(Account):
    @computed_field
    def twice(self) -> int:
        return 2 * self.logins


def holder_of(kind, **options):
    return create_model("Holder", part=(kind, Field(**options)))


def without_credit(data):
    return {name: item for name, item in data.items() if name != "credit"}


def rename(data):
    return {"part": data["former"]} if "former" in data else data


def with_fallback(data, handler):
    try:
        return handler(data)
    except ValueError:
        return None


def read_and_write_back(codec, stored):
    """Store a copy, so that nothing but the key connects it with the record."""

    @against_one_group
    async def scenario(group, clerk):
        await clerk.put("k", stored)
        value = await clerk.namespace("", codec=codec).get("k")
        await clerk.namespace("", codec=codec).put("k", deepcopy(value))

    scenario()


@pytest.mark.parametrize(
    ("value_type", "stored"),
    [
        *[(kind, "%s") for kind in (Account, Plain, Slotted, Checked, Row, WithInit, Account | None)],
        *[(holder_of(kind), '{"part":%s}') for kind in (Account, Plain, Row, Other | Account)],
        *[(kind[Account], '[{"logins":2},%s]') for kind in (list, deque, frozenset)],
        (tuple[int, Account], "[1,%s]"),
        (Pair, "[1,%s]"),
        (RootModel[list[Account]], "[%s]"),
        (dict[str, list[Plain]], '{"credit":[%s]}'),
        (list[Other | Account], '[{"name":"a","credit":1},%s]'),
        (list[Other | Account], '[{"name":"a"},%s]'),
        (Open, '{"kept":1,"account":%s}'),
        (OpenWithPlain, '{"kept":1,"part":%s}'),
        (holder_of(Account, validation_alias="former"), '{"former":%s}'),
        (Annotated[holder_of(Account), BeforeValidator(rename)], '{"former":%s}'),
        (Annotated[Account, WrapValidator(lambda data, handler: handler(data))], "%s"),
        (Annotated[Account | None, WrapValidator(with_fallback)], "%s"),
        (Annotated[Account | dict[str, Any], Field(union_mode="left_to_right")], "%s"),
    ],
)
def test_an_unknown_field_is_found_at_any_depth(value_type, stored):
    with refused():
        read_and_write_back(TypedJson(value_type), stored % NEWER.decode())


def test_an_unknown_field_is_found_after_a_validator_has_changed_its_spelling():
    lower = BeforeValidator(lambda data: {name.lower(): item for name, item in data.items()})
    codec = TypedJson(Annotated[Account, lower])
    assert codec.encode(codec.decode(b'{"LOGINS":1}')) == b'{"logins":1}'
    with refused():
        codec.encode(codec.decode(NEWER.upper()))


def test_an_unknown_field_is_found_in_a_string_of_json():
    codec = TypedJson(holder_of(Json[Account]))
    with refused():
        codec.encode(codec.decode(b'{"part":"{\\"logins\\":1,\\"credit\\":5}"}'))


@pytest.mark.parametrize(
    ("value_type", "stored"),
    [
        (Other, '{"name": "lacks a field"}'),
        (Open, '{"credit":1, "account":{"logins":1}}'),
        (OpenWithPlain, '{"credit":1, "part":{"logins":1}}'),
        (holder_of(Open, validation_alias="former"), '{"former":{"credit":1,"account":{"logins":1}}}'),
        (holder_of(int, validation_alias=AliasPath("a", "b")), '{"a":{"b":1}}'),
        (WithInit, '{"visits":1}'),
        (Derived, '{"logins":1,"twice":2}'),
        (dict[int, Account], '{"01":{"logins":1}}'),
        (set[Account], '[{"logins":1},{"logins":1}]'),
        (Annotated[holder_of(Account), BeforeValidator(rename)], '{"former":{"logins":1}}'),
        (Annotated[Account, BeforeValidator(without_credit)], NEWER),
    ],
)
def test_a_record_without_unknown_fields_is_written_back(value_type, stored):
    read_and_write_back(TypedJson(value_type), stored)


def test_an_unknown_field_is_found_through_a_wrapping_codec():
    typed = TypedJson(Row)
    with refused():
        read_and_write_back(SimpleNamespace(encode=typed.encode, decode=typed.decode), NEWER)


async def write_in_batch(clerk, accounts, write):
    batch = clerk.batch()
    write(accounts.within(batch))
    return await done(batch.execute())


NEW = Account(logins=2)
WRITES = {
    "put": lambda _, accounts, version: accounts.put("k", NEW),
    "put_if": lambda _, accounts, version: accounts.put_if("k", NEW, version),
    "cas": lambda _, accounts, version: accounts.cas("k", Account(logins=1), NEW),
    "atomic": lambda _, accounts, version: accounts.atomic().put("k", NEW).commit(),
    "expect": lambda _, accounts, version: (
        accounts.atomic().expect("k", Account(logins=1)).put("k", NEW).commit()
    ),
    "batch": lambda clerk, accounts, _: write_in_batch(clerk, accounts, lambda batch: batch.put("k", NEW)),
    "batch put_if": lambda clerk, accounts, version: write_in_batch(
        clerk, accounts, lambda batch: batch.put_if("k", NEW, version)
    ),
    "batch cas": lambda clerk, accounts, _: write_in_batch(
        clerk, accounts, lambda batch: batch.cas("k", Account(logins=1), NEW)
    ),
}


@pytest.mark.processes
@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_no_write_replaces_a_record_that_was_read_partly(shardkv_async_clerk, write):
    async def scenario(clerk):
        async def read_and_write():
            entry = await clerk.namespace("", codec=TypedJson(Account)).get_entry("k")
            assert entry.value == Account(logins=1)
            await write(clerk, clerk.namespace("", codec=TypedJson(Account)), entry.version)

        await clerk.put("k", NEWER)
        with refused():
            await read_and_write()
        assert await clerk.get("k") == NEWER
        await clerk.put("k", '{"logins":1}')
        await read_and_write()
        assert await clerk.get("k") == b'{"logins":2}'

    asyncio.run(scenario(shardkv_async_clerk))


@both_clerks
@pytest.mark.parametrize("how", ["expect", "batch cas", "cas"])
def test_a_condition_does_not_hold_after_an_unknown_field_was_added(run_scenario, how):
    @run_scenario
    async def scenario(group, clerk):
        accounts = clerk.namespace("", codec=TypedJson(Account))
        await done(clerk.put("k", NEWER))
        if how != "cas":
            assert await done(WRITES[how](clerk, accounts, None)) in (False, [False])
        with refused():  # Otherwise a loop would never end.
            await done(WRITES[how](clerk, accounts, None))
        assert not await done(accounts.cas("k", Account(logins=7), NEW))
        assert group.value(b"k") == NEWER


@against_one_group
async def test_a_transaction_judges_the_record_that_it_has_read(group, clerk):
    accounts = clerk.namespace("", codec=TypedJson(Account))

    async def count_login(tx, read):
        await read(tx)
        tx["k"] = NEW

    for read in (lambda tx: tx.get("k"), lambda tx: tx.scan(), lambda tx: accounts.get("k")):
        await clerk.put("k", NEWER)
        with refused():
            await accounts.transact(count_login, read)
    assert await clerk.get("k") == NEWER
    await clerk.delete("k")
    await accounts.transact(count_login, lambda tx: tx.get("k"))
    assert await accounts.get("k") == NEW


@against_one_group
async def test_other_keys_and_types_are_still_written(group, clerk):
    class Newer(Account):
        credit: int

    accounts, newer = (clerk.namespace("", codec=TypedJson(kind)) for kind in (Account, Newer))
    await clerk.put("k", NEWER)
    await accounts.get("k")
    assert await accounts.atomic().put("other", NEW).commit()
    assert await newer.atomic().put("k", Newer(logins=1, credit=5)).commit()
    await accounts.delete("k")
    await accounts.put("k", NEW)


@against_one_group
async def test_a_value_that_was_read_partly_is_stored_nowhere(group, clerk):
    accounts = clerk.namespace("", codec=TypedJson(list[Plain]))
    await clerk.put("k", b"[%s]" % NEWER)
    popped = await accounts.pop("k")
    for key in ("k", "other"):
        with refused():
            await accounts.put(key, [Plain(2), *popped])
    with refused():
        await clerk.queue("jobs", codec=TypedJson(list[Plain])).put(popped)
    key = id(popped[0])
    del popped
    gc.collect()
    assert key not in unknown_fields._partial_records


@pytest.mark.parametrize("kind", [Account, Plain, Slotted, Checked, Row])
def test_no_kind_of_record_is_encoded_after_a_partial_read_wherever_it_stands(kind):
    codec, holder = TypedJson(kind), holder_of(kind)
    record = codec.decode(NEWER)
    (item,) = TypedJson(list[kind]).decode(b"[%s]" % NEWER)
    inner = TypedJson(holder).decode(b'{"part":%s}' % NEWER).part
    root = TypedJson(RootModel[kind]).decode(NEWER).root
    for partial in (record, item, inner, root):
        for _ in range(20):  # The program's other values come and go meanwhile.
            codec.decode(NEWER)
            codec.encode(codec.decode(b'{"logins":1}'))
        with refused():
            codec.encode(partial)
        with refused():
            TypedJson(dict[str, list[kind]]).encode({"a": [partial]})
        with refused():
            TypedJson(holder).encode(holder.model_construct(part=partial))


def test_a_type_with_an_iterator_is_guarded_too():
    codec = TypedJson(create_model("Lazy", numbers=Iterable[int] | None))
    assert list(codec.decode(b'{"numbers":[1,2],"credit":5}').numbers) == [1, 2]
    with refused():
        codec.encode(codec.decode(b'{"numbers":null,"credit":5}'))


def test_a_named_tuple_drops_no_field():
    codec = TypedJson(Pair)
    for stored in (b'[1,{"logins":1},500]', b'{"number":1,"account":{"logins":1},"credit":500}'):
        with pytest.raises(ValueError):  # Either step may reject it.
            codec.encode(codec.decode(stored))


def test_complete_parts_and_shared_defaults_are_still_encoded():
    codec, accounts = TypedJson(create_model("Two", one=Account, other=(Account, NEW))), TypedJson(Account)
    outer = codec.decode(b'{"one":{"logins":1},"credit":500}')
    inner = codec.decode(b'{"one":%s}' % NEWER)
    assert accounts.encode(outer.one) == b'{"logins":1}'
    assert inner.other is NEW and accounts.encode(NEW) == b'{"logins":2}'


def test_dropped_records_without_weak_references_are_forgotten():
    codec = TypedJson(Row)
    rows = [codec.decode(NEWER) for _ in range(100)]
    keys = set(map(id, rows))
    del rows
    for _ in range(2 * len(unknown_fields._partial_records)):
        codec.encode({"logins": 1})
    assert not keys & unknown_fields._partial_records.keys()


@pytest.mark.parametrize("deletes_first", [False, True])
@pytest.mark.parametrize("writer", ["transaction", "atomic", "batch", "job"])
@against_one_group
async def test_a_copy_does_not_move_a_record_that_was_read_partly(group, clerk, *, writer, deletes_first):
    old, new = (clerk.namespace(prefix, codec=TypedJson(Plain)) for prefix in ("old/", "new/"))

    async def move(target, source):
        copy = replace(await source.get("k"), logins=2)
        if deletes_first:
            old.within(target).delete("k")
        if writer == "job":
            await clerk.queue("q", codec=TypedJson(Plain)).put(copy, within=target)
        else:
            new.within(target).put("k", copy)
        old.within(target).delete("k")

    async def commit():
        if writer == "batch":
            async with clerk.batch() as batch:
                await move(batch, old)
        elif writer == "atomic":
            with closing(clerk.atomic()) as atomic:
                await move(atomic, old)
                await atomic.commit()
        else:
            async with clerk.transaction() as tx:
                await move(tx, old.within(tx))

    await clerk.put("old/k", NEWER)
    with refused():
        await commit()
    assert await clerk.get("old/k") == NEWER
    await clerk.put("old/k", '{"logins":1}')
    await commit()
    assert not await old.exists("k")


@against_one_group
async def test_a_clerk_forgets_no_partial_read_when_its_room_runs_out(group, clerk):
    accounts = clerk.namespace("", codec=TypedJson(Account))
    for key in "abc":
        await clerk.put(key, NEWER)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(unknown_fields, "MAX_MARKS", 2)
        await accounts.multi_get(["a", "b", "c"])
    assert len(unknown_fields.partial_reads_of(clerk)._marks) == 2
    for key in "abc":
        with refused():
            await accounts.put(key, NEW)
    await accounts.put("d", NEW)
    with refused():
        accounts.atomic().put("d", NEW)


@pytest.mark.processes
def test_a_worker_passes_on_no_part_of_a_job(shardkv_clerk):
    incoming, outgoing = (shardkv_clerk.queue(name, codec=TypedJson(Row)) for name in ("in", "out"))
    shardkv_clerk.queue("in").put(NEWER)
    (job,) = incoming.take()
    assert job.payload == {"logins": 1}
    with refused():
        outgoing.put({"logins": job.payload["logins"] + 1})
    assert pickle.loads(pickle.dumps(job)).payload == job.payload
    incoming.finish(job)
    outgoing.put({"logins": 0})


@pytest.mark.processes
def test_a_mirror_replaces_no_record_that_it_has_read_partly(shardkv_clerk):
    shardkv_clerk.put("k", NEWER)
    with shardkv_clerk.namespace("", codec=TypedJson(Account)).mirror() as mirror:
        with refused():
            mirror.put_if("k", NEW, mirror.get_entry("k").version)
        shardkv_clerk.put("k", '{"logins":7}')
        assert mirror.wait(lambda: mirror["k"].logins == 7, 30)
        assert mirror.put_if("k", NEW, mirror.get_entry("k").version)


def test_an_iterator_yields_no_item_that_has_lost_a_field():
    item = create_model("Item", name=str)
    for value_type, template in [
        (Iterable[item], b"[%b]"),
        (create_model("Outer", items=Iterable[item]), b'{"items":[%b]}'),
    ]:
        codec = TypedJson(value_type)
        complete = codec.decode(template % b'{"name":"a"}')
        assert list(getattr(complete, "items", complete)) == [item(name="a")]
        with pytest.raises(ValueError, match="could lose the unknown field 'colour'"):
            codec.decode(template % b'{"name":"a","colour":"red"}')
