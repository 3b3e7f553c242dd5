"""The class of a clerk's error depends on the reason of the rejection, never on text that a user has chosen."""

from functools import partial

import pytest

from shardkv.client.errors import Busy, Overloaded
from shardkv.raft import errors
from shardkv.wire.calls import (
    DATA_IS_LOST,
    NOT_A_CONTROLLER,
    OVERLOADED,
    USERS_NOT_LOADED,
    WRONG_LOGIN,
    busy_text,
)
from tests.sim.world import World, in_world

NAMES = (
    "plain",
    OVERLOADED,
    busy_text("", 0.007),
    WRONG_LOGIN,
    DATA_IS_LOST,
    NOT_A_CONTROLLER,
    USERS_NOT_LOADED,
)


def _reject(text: str, data: bytes) -> None:
    raise errors.Busy(text)


@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_keys_and_user_names_do_not_change_the_class_of_an_error(world: World) -> None:
    leader, clerk = await world.leader(1), world.clerk(timeout=1.0)
    await clerk.put("warm", "up")
    for name in NAMES:
        for text, expected in ((f"user {name} has used up its quota", Busy), (OVERLOADED + name, Overloaded)):
            # The clerk retries the first until its timeout, and not the second.
            for retry_after in (0.05, 5.0):
                leader.raft.core.propose = partial(_reject, busy_text(text, retry_after))  # type: ignore[method-assign, assignment]
                with pytest.raises(Busy) as raised:
                    await clerk.put(name, "v")
                assert (type(raised.value), raised.value.retry_after) == (expected, retry_after)
