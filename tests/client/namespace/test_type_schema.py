"""`TypedJson` chooses one spelling for each type, reads and matches both, and omits excluded fields."""

import json
from collections import OrderedDict, deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Annotated, Any, Literal, NamedTuple
from unittest.mock import Mock

import pydantic
import pytest
from pydantic import (
    AliasChoices,
    AliasGenerator,
    AliasPath,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    RootModel,
    TypeAdapter,
    create_model,
    model_validator,
)
from pydantic.alias_generators import to_camel
from typing_extensions import TypedDict

from shardkv import BatchError, TypedJson
from shardkv.client.namespace import type_schema
from tests.client.both_clerks import both_clerks, done
from tests.client.core.transport.lane_world import now, simulate
from tests.helpers.runners import run_with
from tests.server.four_shards import against_one_group

pytestmark = pytest.mark.versions

OUTPUT_ONLY = ConfigDict(alias_generator=AliasGenerator(serialization_alias=to_camel), serialize_by_alias=True)
TODAY = 2


class Task(BaseModel):
    model_config = OUTPUT_ONLY
    kind: Literal["task"] = "task"
    made_on: int = TODAY


class Wallet(BaseModel, alias_generator=to_camel, validate_by_name=True, serialize_by_alias=True):
    kind: Literal["wallet"] = "wallet"
    credit_cents: int = 0


@pydantic.dataclasses.dataclass(config=OUTPUT_ONLY)
class Note:
    made_on: int = TODAY


@dataclass
class Plain:
    made_on: int = TODAY


class Row(TypedDict, total=False):
    made_on: int


class Pair(NamedTuple):
    number: int
    task: Task


class Tree(BaseModel):
    model_config = OUTPUT_ONLY
    sub_trees: list[Tree] = []
    later: Later | None = None
    plain: Plain | None = None
    row: Row = {}
    free: dict[str, Any] = {}


TREES = TypedJson(list[Tree])  # Its forward reference is not defined yet.


class Later(Task):
    pass


Tree.model_rebuild()
OLD = Task(made_on=1)


@pytest.mark.parametrize(
    ("value_type", "value"),
    [
        (Task, OLD),
        (Task, Task()),
        (Note, Note(1)),
        (list[Task], [Task(), OLD]),
        (Sequence[Task], [OLD]),
        (deque[Task], deque([OLD])),
        (tuple[int, Task], (1, OLD)),
        (Pair, Pair(1, OLD)),
        (dict[str, list[Task | None]], {"madeOn": [None, OLD]}),
        (OrderedDict[str, Task], OrderedDict(a=OLD)),
        (RootModel[list[Task]], RootModel[list[Task]]([OLD])),
        (Wallet | Task, OLD),
        (Wallet | Task, Wallet(credit_cents=1)),
        (Annotated[Wallet | Task, Field(discriminator="kind")], OLD),
        (Tree, Tree(sub_trees=[Tree(later=Later(made_on=1), plain=Plain(1), row={"made_on": 1})])),
        (Tree, Tree(free={"kind": "task", "madeOn": 1})),
    ],
)
def test_a_type_with_an_output_only_alias_is_written_by_names_and_read_in_both_spellings(value_type, value):
    codec, adapter = TypedJson(value_type), TypeAdapter(value_type)
    by_names, by_aliases = adapter.dump_json(value, by_alias=False), adapter.dump_json(value)
    assert codec.encode(value) == by_names != by_aliases
    assert codec.decode(by_names) == codec.decode(by_aliases) == value


class Lookalike(BaseModel, extra="forbid"):
    madeOn: int


class Open(Wallet, extra="allow"):
    task: Task = Task()


class Closed(Wallet, extra="forbid"):
    task: Task = Task()


@pytest.mark.parametrize(
    ("value_type", "value"),
    [
        (Lookalike | Task, Lookalike(madeOn=1)),
        (dict[str, int] | Task, {"madeOn": 1}),
        (tuple[Task, Any], (OLD, {"madeOn": 1})),
        (Open, Open(credit_cents=1, task=OLD)),
        (Closed, Closed(credit_cents=1, task=OLD)),
    ],
)
def test_an_output_only_alias_changes_no_other_part_of_a_value(value_type, value):
    codec = TypedJson(value_type)
    by_aliases = TypeAdapter(value_type).dump_json(value)
    assert codec.decode(codec.encode(value)) == codec.decode(by_aliases) == value


def dollars_to_cents(data):
    if isinstance(data, dict) and "cents" not in data:
        data["cents"] = data.pop("price") * 100
    return data


class Priced(BaseModel):
    model_config = OUTPUT_ONLY
    cents: int = Field(500, serialization_alias="price")


class ConvertsBefore(Priced):
    convert = model_validator(mode="before")(dollars_to_cents)


class ConvertsAround(Priced):
    @model_validator(mode="wrap")
    @classmethod
    def convert(cls, data, handler):
        return handler(dollars_to_cents(data))


@pytest.mark.parametrize(
    "kind",
    [
        ConvertsBefore,
        ConvertsAround,
        Annotated[Priced, BeforeValidator(lambda data: {"cents": 100 * len(data), **data})],
    ],
)
def test_an_output_only_alias_is_rejected_if_a_validator_might_convert_it(kind):
    codec = TypedJson(list[kind])
    with pytest.raises(ValueError, match="'cents' is stored as 'price'"):
        codec.decode(b'[{"price":5}]')
    assert codec.encode(codec.decode(b'[{"cents":7}]')) == b'[{"cents":7}]'


def test_an_alias_that_is_another_fields_name_is_read_into_its_own_field():
    class Shifted(BaseModel, serialize_by_alias=True):
        a: int = Field(serialization_alias="b")
        b: int = Field(serialization_alias="c")

    assert TypedJson(Shifted).decode(b'{"b":1,"c":2}') == Shifted(a=1, b=2)


def default_from_the_data(data):
    return {"cents": len(data), **data}


def convert_with_a_default(data):
    return {"cents": data.get("price", 5) * 100, **data}


def convert_with_info(data, info):
    is_former = info.config["title"] == "Offer" and "cents" not in data
    return {"cents": data["price"] * 100} if is_former else data


@pytest.mark.parametrize(
    ("validator", "declaration", "cents"),
    [
        (default_from_the_data, Field(0, alias="price"), 5),
        (default_from_the_data, Field(0, serialization_alias="price", validation_alias="price"), 5),
        (convert_with_a_default, Field(0), 500),
        (convert_with_info, Field(0), 500),
    ],
)
def test_the_manuals_declarations_read_a_record_that_an_output_only_alias_confuses(
    validator, declaration, cents
):
    """With `serialization_alias="price"`, the codec would reject the record."""

    class Offer(BaseModel, serialize_by_alias=True, validate_by_name=True):
        cents: int = declaration
        validate_input = model_validator(mode="before")(validator)

    assert TypedJson(Offer).decode(b'{"price":5}').cents == cents


def test_a_validator_that_accepts_the_alias_and_the_name_reads_records_with_either():
    class Offer(BaseModel, serialize_by_alias=True):
        cents: int = Field(alias="price")

        @model_validator(mode="before")
        @classmethod
        def add_default(cls, data):
            return {"price": data.get("price", data.get("cents", 1))}

    records = [b'{"price":5}', b'{"cents":5}', b"{}"]
    assert [TypedJson(Offer).decode(record).cents for record in records] == [5, 5, 1]


def test_a_validator_runs_once_for_a_record_that_lacks_a_field():
    validator = Mock(side_effect=lambda data: data)
    codec = TypedJson(Annotated[Task, BeforeValidator(lambda data: validator(data))])
    assert codec.decode(b'{"made_on": 1}') == OLD and validator.call_count == 1


def test_a_codec_may_be_created_before_its_type_is_complete():
    assert TREES.decode(b'[{"later": {"madeOn": 1}}]') == [Tree(later=Later(made_on=1))]


@both_clerks
def test_the_first_use_inspects_a_model_once_for_each_link_to_it(run_scenario, monkeypatch):
    models = []
    for number in range(10):
        links = {f"link_{at}": (earlier | None, None) for at, earlier in enumerate(models[-3:])}
        models.append(create_model(f"Part{number}", **links))
    inspect = Mock(wraps=type_schema._output_keys)
    monkeypatch.setattr(type_schema, "_output_keys", inspect)

    @run_scenario
    async def scenario(group, clerk):
        parts = clerk.namespace("", codec=TypedJson(models[-1]))
        await done(parts.put("k", models[-1]()))
        assert await done(parts.get("k")) == models[-1]()

    assert inspect.call_count <= 1 + sum(len(model.model_fields) for model in models)


def test_invalid_json_is_reported_by_the_validator():
    with pytest.raises(pydantic.ValidationError, match="Invalid JSON"):
        TypedJson(Task).decode(b"{")


@pytest.mark.parametrize(
    ("a", "b", "keys"),
    [
        ({"alias": "x"}, {}, "xb"),
        ({"alias": "b"}, {"alias": "a"}, "ba"),
        ({"serialization_alias": "x", "validation_alias": AliasChoices("y", "x")}, {}, "xb"),
        ({"serialization_alias": "x", "validation_alias": AliasPath("x")}, {}, "xb"),
        ({"alias": "x"}, {"validation_alias": AliasPath("y", 0)}, "xb"),
        ({"serialization_alias": "x", "validation_alias": AliasPath("x", 0)}, {}, "ab"),
        ({"serialization_alias": "x", "validation_alias": AliasChoices("y", "z")}, {}, "ab"),
        ({"serialization_alias": "b"}, {"serialization_alias": "a"}, "ab"),
        ({"serialization_alias": "b"}, {"serialization_alias": "c"}, "ab"),
        ({"serialization_alias": "b"}, {}, "ab"),
        ({"alias": "x"}, {"alias": "x"}, "ab"),
        ({"alias": "x"}, {"validation_alias": "x"}, "ab"),
    ],
)
def test_the_spelling_does_not_depend_on_the_value(a, b, keys):
    config = ConfigDict(serialize_by_alias=True)
    model = create_model("Model", __config__=config, a=(int, Field(0, **a)), b=(int, Field(0, **b)))
    codec = TypedJson(model)
    for numbers in (0, 0), (1, 1), (0, 1), (1, 2):
        value = model()
        value.a, value.b = numbers
        assert list(json.loads(codec.encode(value)).items()) == list(zip(keys, numbers, strict=True))
        assert codec.decode(codec.encode(value)) == value


def test_a_member_that_its_union_would_confuse_is_still_stored():
    class Purse(BaseModel, serialize_by_alias=True):
        coins: int = Field(alias="n")

    class Jar(BaseModel, serialize_by_alias=True):
        beans: int = Field(alias="n")

    codec = TypedJson(Purse | Jar)
    assert codec.decode(codec.encode(Jar(n=1))) == Jar(n=1)


# ---- Conditions


@pytest.mark.parametrize("how", ["commit", "execute", "batch"])
@pytest.mark.parametrize(
    ("value", "other", "stored"),
    [
        (Wallet(credit_cents=1), Wallet(), '{"kind":"wallet","credit_cents":1}'),
        (OLD, Task(), '{"kind":"task","madeOn":1}'),
    ],
)
@against_one_group
async def test_a_condition_matches_both_spellings_of_its_value(group, clerk, *, how, value, other, stored):
    values = clerk.namespace("v/", codec=TypedJson(type(value)))

    async def replace(expected):
        if how == "batch":
            async with values.batch() as batch:
                for key in "abc":
                    batch.cas(key, expected, other, ttl=60)
            assert len(set(batch.results)) == 1
            return batch.results[0]
        atomic = values.atomic()
        for key in "abc":
            atomic.expect(key, expected).put(key, other, ttl=60)
        is_done = bool(await getattr(atomic, how)())
        assert atomic.unexpected == (None if is_done else b"v/a")
        return is_done

    await clerk.put("v/a", stored)
    await values.put("b", value)
    await clerk.put("v/c", stored)
    assert not await replace(other)
    assert await replace(await values.get("a"))
    assert not await replace(value)
    assert [found async for _, found in values.scan()] == [other] * 3
    assert await values.ttl("a") <= 60


@against_one_group
async def test_the_writes_of_a_batch_to_a_key_keep_their_order(group, clerk):
    wallets = clerk.namespace("w/", codec=TypedJson(Wallet))
    await clerk.put("w/a", '{"kind":"wallet","credit_cents":0}')
    async with wallets.batch() as batch:
        for before, after in (7, 8), (0, 1), (0, 9), (1, 2):
            batch.cas("a", Wallet(credit_cents=before), Wallet(credit_cents=after))
        batch.delete("a")
        batch.put("b", Wallet())
    assert batch.results == [False, True, False, True, True, None]


@against_one_group
async def test_a_batch_matches_the_other_spelling_up_to_the_largest_value(group, clerk):
    class Note(BaseModel, validate_by_name=True, serialize_by_alias=True):
        long_name: str = Field(alias="n")

    notes = clerk.namespace("n/", codec=TypedJson(Note))
    text = "x" * ((await clerk.limits()).value_bytes - len('{"long_name":""}'))
    await clerk.put("n/a", f'{{"long_name":"{text}"}}')
    async with notes.batch() as batch:
        batch.cas("a", Note(n=text + "x"), Note(n="too long"))
        batch.cas("a", Note(n=text), Note(n="new"))
    assert batch.results == [False, True]


@run_with(simulate)
async def test_a_batch_with_many_conditions_on_an_unavailable_key_ends_by_its_timeout(world, clerk):
    world.kill(world.of(2)[0])
    began = now()
    with pytest.raises(BatchError, match="5 were done"):
        async with clerk.namespace("", codec=TypedJson(Wallet)).batch() as batch:
            for key in "az" * 5:
                batch.cas(key, Wallet(), Wallet())
    assert now() - began < clerk.timeout + 0.5


@against_one_group
async def test_swapped_aliases_do_not_match_the_swapped_value(group, clerk):
    class Swapped(BaseModel, serialize_by_alias=True):
        a: int = Field(alias="b")
        b: int = Field(alias="a")

    values = clerk.namespace("v/", codec=TypedJson(Swapped))
    await clerk.put("v/k", '{"a":1,"b":2}')
    assert not await values.atomic().expect("k", Swapped(b=1, a=2)).delete("k").commit()


# ---- Excluded fields


@dataclass
class Page:
    text: Any
    cache: Annotated[str, Field(exclude=True)] = field(default="", compare=False)


class Entity(BaseModel):
    text: Any
    cache: str = Field("", exclude=True)

    def __eq__(self, other):
        return True


@pytest.mark.parametrize("kind", [Page, Entity])
def test_only_the_excluded_field_may_be_lost(kind):
    codec = TypedJson(dict[str, list[kind]])
    assert codec.encode({"k": [kind(text="a", cache="b")]}) == b'{"k":[{"text":"a"}]}'
    with pytest.raises(ValueError, match="text would not read back equal"):
        codec.encode({"k": [kind(text=(1,), cache="b")]})


class Login(BaseModel):
    password_hash: str = Field("", exclude=True)


class Member(BaseModel):
    id: int
    login: Login

    def __eq__(self, other):
        return self.id == other.id


@both_clerks
def test_a_field_that_only_an_enclosing_object_ignores_is_not_dropped(run_scenario):
    @run_scenario
    async def scenario(group, clerk):
        members = clerk.namespace("", codec=TypedJson(Member))
        await done(members.put("k", Member(id=1, login=Login())))
        with pytest.raises(ValueError, match=r"value\.login\.password_hash would not read back equal"):
            await done(members.put("k", Member(id=2, login=Login(password_hash="secret"))))
        assert group.value(b"k") == b'{"id":1,"login":{}}'
