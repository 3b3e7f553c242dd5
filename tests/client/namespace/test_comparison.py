"""Values are compared by their data, whatever their `==` says."""

import json
import pickle
import threading
from collections import OrderedDict
from copy import deepcopy
from dataclasses import dataclass, field
from enum import Enum, StrEnum
from functools import cached_property
from ipaddress import ip_network
from itertools import islice
from random import Random
from types import SimpleNamespace

import pytest
from pydantic import BaseModel

from shardkv.client.namespace.comparison import find_difference, parts_with_fields
from tests.server.four_shards import against_one_group


class Entity:
    def __init__(self, **attributes):
        for name, value in attributes.items():
            setattr(self, name, value)

    def __eq__(self, other):
        return True

    def __hash__(self):
        return 0

    @cached_property
    def cached(self):
        return 0


class Slotted(Entity):
    __slots__ = ("slot",)


class WithoutEquality:
    __init__ = Entity.__init__


class Caseless(str):
    def __eq__(self, other):
        return self.lower() == other.lower()


class Array:
    def __init__(self, *items):
        self.__array__ = lambda: SimpleNamespace(tolist=lambda: list(items))

    def __eq__(self, other):
        raise ValueError("the truth value of an array is ambiguous")


@dataclass
class Row:
    note: str = field(compare=False)


Size = StrEnum("Size", ["small"])
Colour = Enum("Colour", ["red", "green"])


def cycle(name):
    entity = Entity(name=name)
    entity.parent = entity
    return entity


@pytest.mark.parametrize(
    ("make", "path"),
    [
        (Row, "value.note"),
        (lambda text: Entity(name=text), "value.name"),
        (lambda text: Entity(**{text: 1}), "value"),
        (lambda text: Slotted(slot=text), "value.slot"),
        (lambda text: WithoutEquality(_name=text), "value._name"),
        (lambda text: {"rows": [1, (Row(text),)]}, "value['rows'][1][0].note"),
        (lambda text: {Entity(name=text): 1}, "value{…}.name"),
        (lambda text: SimpleNamespace(row=Row(text)), "value.row.note"),
        (lambda text: [Caseless(text)], "value[0]"),
        (Array, "value"),
        (cycle, "value.name"),
    ],
)
def test_a_difference_is_found_in_any_part(make, path):
    assert find_difference(make("a"), make("a")) is None
    assert find_difference(make("a"), make("A")) == path


def test_each_part_of_a_cyclic_value_is_listed_once():
    value = {}
    value["itself"] = value
    assert len(list(islice(parts_with_fields(value), 3))) == 1


def test_equal_data_may_have_another_type_or_filled_caches():
    network = ip_network("10.0.0.0/8")
    assert network.broadcast_address
    written = OrderedDict({Size.small: 1, 2: network, 3: Entity(cached=1, _private=1)})
    assert find_difference(written, {3: Slotted(), 2.0: ip_network("10.0.0.0/8"), "small": 1.0}) is None


def test_attributes_that_follow_from_the_value_are_no_data():
    class Labelled(StrEnum):
        SMALL = "small"

        def __init__(self, value):
            self.label = value.title()

    class Settings(dict):
        pass

    settings = Settings(size=Labelled.SMALL)
    settings.__dict__ = settings
    assert find_difference(settings, {"size": "small"}) is None


@pytest.mark.parametrize(
    ("left", "right"),
    [
        ([1], (1,)),
        (Colour.red, Colour.green),
        (object(), object()),
        (OrderedDict(a=1, b=1), OrderedDict(b=1, a=1)),
    ],
)
def test_values_that_python_finds_unequal_differ(left, right):
    assert find_difference(left, right)


def test_a_scalar_on_one_side_does_not_make_the_other_sides_equality_count():
    assert find_difference([Caseless("a")], ["A"]) == find_difference(["A"], [Caseless("a")]) == "value[0]"


def test_plain_data_is_compared_as_python_does():
    rng = Random(1)

    def value(depth):
        items = [value(depth - 1) for _ in range(rng.randrange(3))] if depth else []
        keys = rng.sample("abc", len(items))
        return rng.choice([None, 1, "a", items, tuple(items), set(keys), dict(zip(keys, items, strict=True))])

    for _ in range(1000):
        left, right = value(2), value(2)
        assert find_difference(left, deepcopy(left)) is None
        assert (find_difference(left, right) is None) == (left == right)


class AccountCodec:
    def encode(self, value):
        return json.dumps([value._balance])

    def decode(self, data):
        return Entity(_balance=json.loads(data)[0], _lock=threading.Lock())


@against_one_group
async def test_cas_with_any_codec_compares_what_is_stored(group, clerk):
    accounts = clerk.namespace("accounts/", codec=AccountCodec())
    await clerk.put("accounts/ada", "[ 5 ]")
    assert not await accounts.cas("ada", Entity(_balance=4), Entity(_balance=0))
    assert await accounts.cas("ada", Entity(_balance=5), Entity(_balance=6))


class Purse(BaseModel):
    _balance: int = 0


class RefusalError(Exception):
    def __init__(self, reason):
        super().__init__(reason)
        self.code = 400


def with_balance(value, balance):
    value._balance = balance
    return value


@against_one_group
async def test_cas_sees_a_change_that_the_codec_stores_outside_the_fields(group, clerk):
    view = clerk.namespace("", codec=SimpleNamespace(encode=pickle.dumps, decode=pickle.loads))
    for make in (lambda n: with_balance(Purse(), n), lambda n: with_balance(Row(""), n), RefusalError):
        await clerk.put("k", pickle.dumps(make(5), protocol=3))
        assert not await view.cas("k", make(4), make(0))
        assert await view.cas("k", make(5), make(6))
