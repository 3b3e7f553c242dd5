"""`TypedJson` stores only values that read back equal, and names the key of a value that does not fit."""

import json
import math
import pickle
import sys
from collections import deque
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from functools import cached_property, partial
from typing import Annotated, Any, get_type_hints
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
import pytest
from pydantic import (
    AfterValidator,
    BaseModel,
    ConfigDict,
    Field,
    Json,
    PrivateAttr,
    SecretStr,
    WrapValidator,
    computed_field,
    create_model,
    field_serializer,
)
from pydantic.alias_generators import to_camel

from shardkv import Change, DecodeError, ShardClerk, TypedJson
from tests.server.four_shards import against_one_group

pytestmark = pytest.mark.versions


@dataclass
class Item:
    name: str
    stock: int


@dataclass
class Bulb(Item):
    watts: int


@dataclass
class Tool:
    name: str
    stock: int


@dataclass(eq=False)
class Point:
    x: float


class Colour(Enum):
    RED = "red"


class Order(BaseModel, strict=True, extra="forbid"):
    id: UUID
    placed: datetime
    due: date
    delay: timedelta
    price: Decimal
    colour: Colour
    sizes: tuple[int, ...]
    tags: set[str]
    label: bytes

    @computed_field
    def total(self) -> Decimal:
        return self.price * 2


class Person(BaseModel, alias_generator=to_camel, serialize_by_alias=True):
    first_name: str
    age: int = Field(validation_alias="years", serialization_alias="Age", ge=0)


class Account(BaseModel):
    password: SecretStr

    @field_serializer("password", when_used="json")
    def reveal(self, password: SecretStr) -> str:
        return password.get_secret_value()


class Session(BaseModel, extra="allow"):
    user: str
    _connection: object = PrivateAttr(default_factory=object)

    @cached_property
    def title(self) -> str:
        return self.user.title()


def model(annotation: Any, value: object, field: Any = ..., **config: Any) -> BaseModel:
    """Return an instance of a new model with the single field `part`."""
    return create_model("Model", __config__=ConfigDict(**config), part=(annotation, field))(part=value)


def round_trip(value: Any) -> Any:
    codec = TypedJson(type(value))
    return codec.decode(codec.encode(value))


LAMP = Item("Lamp", 3)
ORDER = Order(
    id=UUID(int=7),
    placed=datetime(2026, 7, 1, 12, 0, 0, 1, tzinfo=ZoneInfo("Europe/Berlin")),
    due=date(2026, 7, 2),
    delay=timedelta(microseconds=-1),
    price=Decimal("12345678901234567890.10"),
    colour=Colour.RED,
    sizes=(1, 2**70),
    tags={"a", "b"},
    label="zoë".encode(),
)


@pytest.mark.parametrize(
    ("value_type", "value"),
    [
        (Item, LAMP),
        (list[Item], [LAMP, LAMP]),
        (dict[int, Item], {1: LAMP}),
        (Item | None, None),
        (datetime, datetime(2026, 1, 1)),
        (Order, ORDER),
        (Person, Person(firstName="Ada", years=36)),
        (Account, Account(password="hunter2")),
        (None, model(bytes, b"\xff", ser_json_bytes="base64", val_json_bytes="base64")),
        (None, model(float, math.inf, ser_json_inf_nan="strings")),
        (None, model(Json[list[int]], "[1]")),
        (None, create_model("Model", part=(Decimal, 0))()),
    ],
)
def test_a_value_reads_back_equal(value_type: Any, value: object) -> None:
    codec = TypedJson(value_type or type(value))
    assert codec.decode(codec.encode(value)) == value


def test_a_value_is_stored_although_python_finds_its_copy_unequal() -> None:
    assert round_trip(Point(1.5)).x == 1.5
    assert math.isnan(round_trip(model(list[float], [math.nan], ser_json_inf_nan="strings")).part[0])
    session = Session(user="ada", theme="dark")
    assert session.title == "Ada"
    assert round_trip(session).model_dump() == {"user": "ada", "theme": "dark"}
    repeated_hour = datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))
    assert round_trip(repeated_hour) == datetime(2026, 10, 25, 1, 30, tzinfo=UTC)


def test_fields_are_written_by_name_if_their_aliases_would_not_be_read_back() -> None:
    codec, ada = TypedJson(Person), Person(firstName="Ada", years=36)
    assert codec.encode(ada) == b'{"first_name":"Ada","age":36}'
    assert codec.decode(b'{"firstName": "Ada", "years": 36}') == ada
    assert "total" not in json.loads(TypedJson(Order).encode(ORDER))


class Wallet(BaseModel, alias_generator=to_camel, serialize_by_alias=True):
    credit_cents: int = 0


def test_each_model_decides_whether_its_aliases_are_written() -> None:
    wallet = Wallet(creditCents=500)
    assert Wallet.model_validate_json(TypedJson(Wallet).encode(wallet)) == wallet
    assert TypedJson(list[Wallet]).encode([wallet]) == b'[{"creditCents":500}]'
    owner = model(Wallet, wallet, Field(alias="Part"), populate_by_name=True)
    assert TypedJson(type(owner)).encode(owner) == b'{"part":{"creditCents":500}}'


@against_one_group
async def test_a_value_that_was_stored_by_its_names_is_read_and_matches(group, clerk) -> None:
    wallets = clerk.namespace("wallets/", codec=TypedJson(Wallet))
    await clerk.put("wallets/ada", '{"credit_cents":500}')
    assert await wallets.get("ada") == Wallet(creditCents=500)
    assert not await wallets.cas("ada", Wallet(), Wallet(creditCents=1))
    assert await wallets.cas("ada", Wallet(creditCents=500), Wallet(creditCents=2))
    assert await clerk.get("wallets/ada") == b'{"creditCents":2}'


class User(BaseModel):
    id: int
    name: str = ""
    api_key: SecretStr | None = None

    def __eq__(self, other):
        return self.id == other.id

    def __hash__(self):
        return self.id


def test_a_dataclass_may_lose_a_derived_field_but_no_extra():
    @dataclass
    class Visit:
        serial: Annotated[int, Field(exclude=True)] = field(default=0, init=False, compare=False)

    @pydantic.dataclasses.dataclass(config=ConfigDict(extra="allow"))
    class Open:
        id: int

    visit = Visit()
    visit.serial = 7
    assert round_trip(visit) == visit
    assert round_trip(Open(id=1)) == Open(id=1)
    with pytest.raises(ValueError, match="would not read back equal"):
        round_trip(Open(id=1, sizes=(1, 2)))


class Admin(User):
    rights: list[str] = []


@pytest.mark.parametrize("container", [list, set, frozenset, deque])
def test_a_loss_is_found_although_the_model_compares_only_its_id(container) -> None:
    codec = TypedJson(container[User])
    assert codec.encode(container([User(id=1)]))
    for user in (User(id=1, api_key="hunter2"), Admin(id=1, rights=["all"])):
        with pytest.raises(ValueError, match="would not read back equal"):
            codec.encode(container([user]))


@pytest.mark.parametrize("change", ['"name": "Ada"', '"api_key": "hunter2"'])
@against_one_group
async def test_cas_sees_a_change_that_the_models_equality_ignores(group, clerk, *, change) -> None:
    await clerk.put("users/1", f'{{"id": 1, {change}}}')
    assert not await clerk.namespace("users/", codec=TypedJson(User)).cas("1", User(id=1), User(id=2))


@against_one_group
async def test_cas_matches_a_value_that_lacks_a_field_with_a_generated_default(group, clerk) -> None:
    class Visitor(User):
        ticket: int = Field(default_factory=iter(range(100)).__next__)

    visitors = clerk.namespace("visitors/", codec=TypedJson(Visitor))
    await clerk.put("visitors/1", '{"id": 1, "name": "Ada"}')
    assert not await visitors.cas("1", Visitor(id=1, name="Bob"), Visitor(id=1))
    assert await visitors.cas("1", await visitors.get("1"), Visitor(id=1))
    assert not await visitors.cas("1", Visitor(id=1), Visitor(id=2))  # The ticket is stored now.


def test_a_row_of_strings_fits_a_type_unless_that_is_strict() -> None:
    assert TypedJson(Item).decode(b'{"id": "1", "name": "007", "stock": "007"}') == Item("007", 7)
    with pytest.raises(ValueError, match="valid integer"):
        TypedJson(type(model(int, 7, strict=True))).decode(b'{"part": "7"}')


@pytest.mark.parametrize(
    ("value_type", "value"),
    [
        (Item, {"name": "Lamp", "stock": 3}),
        (Item, Tool("Lamp", 3)),
        (Item, Item("Lamp", "3")),
        (Item, None),
        (Item, object()),
        (Person, {"first_name": "Ada", "age": 36}),
        (Person, LAMP),
        (list[Item], LAMP),
        (list[Item], [LAMP, 7]),
        (int, "7"),
        (float, "nan"),
        (datetime, "2026-01-01T00:00:00"),
    ],
)
def test_a_value_of_another_type_is_a_type_error(value_type: Any, value: object) -> None:
    with pytest.raises(TypeError, match=rf"^TypedJson\(.+\) cannot store this {type(value).__name__}: "):
        TypedJson(value_type).encode(value)


@pytest.mark.parametrize(
    ("value", "cause"),
    [
        (model(SecretStr, "hunter2"), "value.part would not"),
        (model(float | None, math.nan), "value.part would not"),
        (model(float, math.inf), "part\n.*valid number"),
        (model(bytes, b"\xff"), "utf-8"),
        (model(int, 1, Field(0, exclude=True)), "value.part would not"),
        (model(list[Item], [LAMP, Bulb("Bulb", 1, 60)]), r"value.part\[1\] would not"),
        (model(dict[str, Any], {"day": date(2026, 1, 1)}), r"value.part\['day'\] would not"),
        (model(Any, {1}), "value.part would not"),
        (model(Any, LAMP), "value.part would not"),
        (model(Any, datetime(2026, 1, 1)), "value.part would not"),
        (model(Any, math.nan), "value.part would not"),
        (model(dict[Any, int], {1: 1}), "value.part would not"),
        (model(Annotated[float, AfterValidator(lambda x: x * 2)], 1.0), "value.part would not"),
        (model(Annotated[datetime, AfterValidator(lambda x: x + timedelta(1))], 0), "value.part would not"),
        (Session(user="ada", sizes=(1, 2)), "value.sizes would not"),
        (Person.model_construct(first_name="Ada", age=-1), "greater than or equal to 0"),
    ],
)
def test_a_value_that_would_change_is_rejected_with_the_cause(value: BaseModel, cause: str) -> None:
    with pytest.raises(ValueError, match=cause) as raised:
        TypedJson(type(value)).encode(value)
    assert "hunter2" not in str(raised.value)
    assert str(raised.value).endswith("see help(shardkv.TypedJson)")


def test_the_repr_names_the_type() -> None:
    assert (repr(TypedJson(Item)), repr(TypedJson(list[int]))) == ("TypedJson(Item)", "TypedJson(list[int])")


@against_one_group
async def test_a_rejected_write_changes_nothing(group, clerk) -> None:
    items = clerk.namespace("items/", codec=TypedJson(Item))
    await items.put("lamp", LAMP)

    async def restock(tx):
        tx.put("desk", Item("Desk", 1))
        tx.put("lamp", Item("Lamp", "many"))

    for call in (items.put("lamp", {"name": "Lamp", "stock": 9}), items.transact(restock)):
        with pytest.raises(TypeError, match="cannot store"):
            await call
    assert [pair async for pair in items.scan()] == [("lamp", LAMP)]


@against_one_group
async def test_a_class_in_place_of_a_codec_points_to_typed_json(group, clerk) -> None:
    with pytest.raises(TypeError, match="TypedJson"):
        clerk.namespace("items/", codec=Item)


@pytest.mark.processes
def test_every_read_returns_the_type_or_names_the_key_that_does_not_fit(shardkv_clerk: ShardClerk) -> None:
    items = shardkv_clerk.namespace("items/", codec=TypedJson(Item))

    def watch():
        with items.watch() as events:
            return next(event.value for event in events if isinstance(event, Change))

    def mirror():
        with items.mirror() as cache:
            return cache["lamp"]

    def in_snapshot(read):
        with items.snapshot() as snapshot:
            return read(snapshot)

    in_any_view = [
        lambda view: view.get("lamp"),
        lambda view: view.get_entry("lamp").value,
        lambda view: dict(view.scan())["lamp"],
    ]
    reads = [
        *(partial(read, items) for read in in_any_view),
        *(partial(items.transact, read) for read in in_any_view),
        *(partial(in_snapshot, read) for read in in_any_view),
        lambda: items.multi_get(["lamp"])["lamp"],
        lambda: items.read_atomic(["lamp"])["lamp"],
        lambda: items.transact(lambda tx: tx["lamp"]),
        lambda: items.transact(lambda tx: tx.get_many(["lamp"])["lamp"]),
        lambda: in_snapshot(lambda snapshot: snapshot.multi_get(["lamp"])["lamp"]),
        watch,
        mirror,
    ]
    items.put("lamp", LAMP)
    assert [read() for read in reads] == [LAMP] * len(reads)
    shardkv_clerk.put("items/lamp", '{"name": "Lamp", "stock": "many"}')
    for read in reads:
        with pytest.raises(DecodeError, match=r"(?s)'items/lamp'.*stock") as raised:
            read()
        assert raised.value.key == b"items/lamp"


def test_a_missing_or_old_pydantic_names_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pydantic, "VERSION", "2.14.0")
    TypedJson(Item)
    monkeypatch.setattr(pydantic, "VERSION", "2.13.1")
    with pytest.raises(ImportError, match=r"newer pydantic than 2\.13\.1: .*\[pydantic\]"):
        TypedJson(Item)
    monkeypatch.setitem(sys.modules, "pydantic", None)
    with pytest.raises(ModuleNotFoundError, match=r"needs the package pydantic: .*\[pydantic\]"):
        TypedJson(Item)


def test_a_model_with_aliases_is_stored_inside_a_deque_or_a_wrap_validator() -> None:
    class Note(BaseModel):
        made_on: int = Field(alias="madeOn")

    note = Note(madeOn=1)
    wrapped = Annotated[Note, WrapValidator(lambda value, handler: handler(value))]
    for value_type, value in [(deque[Note], deque([note])), (wrapped, note)]:
        codec = TypedJson(value_type)
        assert codec.decode(codec.encode(value)) == value


def test_the_annotations_of_the_codec_can_be_evaluated():
    assert get_type_hints(TypedJson.encode)["return"] is bytes


LATER_PARTS = TypedJson(list["LaterPart"])


@dataclass
class LaterPart:
    made_on: "date"  # noqa: UP037


def test_forward_references_are_resolved_where_the_codec_is_created():
    @dataclass
    class Line:
        count: int

    @dataclass
    class Order:
        lines: "list[Line]"  # noqa: UP037

    for codec, value in [
        (TypedJson(Order), Order([Line(1)])),
        (TypedJson(list["Line"]), [Line(1)]),
        (TypedJson[list[Line]](list["Line"]), [Line(1)]),
        (LATER_PARTS, [LaterPart(date(2000, 1, 1))]),
    ]:
        assert codec.decode(codec.encode(value)) == value
    with pytest.raises(NameError, match="Undefined"):
        TypedJson(list["Undefined"]).encode([])  # noqa: F821


def test_a_variable_of_the_caller_does_not_hide_a_name_in_an_annotation():
    def decode(date):
        return TypedJson(LaterPart).decode(json.dumps({"made_on": date}).encode())

    assert decode("2000-01-01") == LaterPart(date(2000, 1, 1))


class Deferred(BaseModel):
    model_config = ConfigDict(defer_build=True)

    count: int


def test_a_codec_that_is_completed_at_its_first_use_can_be_pickled():
    for codec, value in [
        (TypedJson(Deferred), Deferred(count=1)),
        (TypedJson(list["LaterPart"]), [LaterPart(date(2000, 1, 1))]),
    ]:
        assert pickle.loads(pickle.dumps(codec)).decode(codec.encode(value)) == value
    undefined = pickle.loads(pickle.dumps(TypedJson(list["Undefined"])))  # noqa: F821
    with pytest.raises(NameError, match="Undefined"):
        undefined.encode([])
