"""On every write path, the error for a value that is neither bytes nor text points to codecs."""

from inspect import isawaitable

import pytest

from shardkv import BYTES, JSON, TEXT
from tests.server.four_shards import against_one_group

ADVICE = r": to store other types, use a codec, as in `clerk.namespace\(prefix, codec=JSON\)`$"
# These are the methods that take a value, each with a function that returns its arguments.
WRITES = {
    "put": lambda value: ("key", value),
    "append": lambda value: ("key", value),
    "cas": lambda value: ("key", "old", value),
    "put_if_absent": lambda value: ("key", value),
    "put_if": lambda value: ("key", value, 0),
    "expect": lambda value: ("key", value),
    "__setitem__": lambda value: ("key", value),
}


async def check_writes(writer: object) -> None:
    names = [name for name in WRITES if hasattr(writer, name)]
    assert names
    for name in names:
        for value in ({"a": 1}, 7, 1.5):
            with pytest.raises(TypeError, match=f"^[a-zA-Z ]+, not {type(value).__name__}{ADVICE}"):
                result = getattr(writer, name)(*WRITES[name](value))
                if isawaitable(result):
                    await result


@against_one_group
async def test_a_dict_or_a_number_points_to_codecs(group, clerk) -> None:
    for view in (clerk, clerk.namespace("n/", codec=BYTES), clerk.namespace("n/", codec=TEXT)):
        await check_writes(view)
        await check_writes(view.atomic())
        await view.transact(check_writes)
        async with view.batch() as batch:
            await check_writes(batch)
        with await view.mirror("") as mirror:
            await check_writes(mirror)
    assert await clerk.count() == 0


@against_one_group
async def test_a_key_of_the_wrong_type_does_not_point_to_codecs(group, clerk) -> None:
    with pytest.raises(TypeError, match=r"must be bytes or str, not int$"):
        await clerk.put(7, "value")


def test_an_object_that_is_not_json_points_to_the_typed_codec() -> None:
    with pytest.raises(TypeError, match=r"^Object of type set is not JSON serializable: .*`TypedJson`"):
        JSON.encode({"tags": {1}})
