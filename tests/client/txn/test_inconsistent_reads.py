"""A `transactional` function runs again if it has failed after reads that no state of the database had."""

import asyncio

import pytest

from shardkv import (
    JSON,
    CounterOverflow,
    DeadlineExceeded,
    DecodeError,
    KeyTooLarge,
    NotANumber,
    ValueTooLarge,
)
from shardkv.wire.kv.frames import Limits
from tests.client.one_group import LOST
from tests.server.four_shards import A, B, C, against_one_group
from tests.sim.world import in_world

KIND, FIELD = b"\x01kind", b"\xfefield"  # These keys lie in different groups.


async def add(clerk, tx):
    tx.add(FIELD)  # Only the commit rejects this.


async def append(clerk, tx):
    tx.append(FIELD, "more")
    await tx.get(FIELD)


async def follow(clerk, tx):
    await tx.get(await tx.get(FIELD))


# Each use works if the field is 1, and raises the error if it has the value.
FAILURES = [
    (lambda clerk, tx: tx.incr(FIELD), b"text", NotANumber),
    (lambda clerk, tx: tx.incr(FIELD), b"%d" % (2**63 - 1), CounterOverflow),
    (lambda clerk, tx: clerk.namespace(FIELD[:1], codec=JSON).within(tx).get(FIELD[1:]), b"text", DecodeError),
    (add, b"text", NotANumber),
    (append, bytes(Limits().value_bytes), ValueTooLarge),
    (follow, b"", KeyTooLarge),
]


@pytest.mark.costly
@in_world(controllers=1, replicas=1, shards=2)
async def test_an_error_of_the_clerk_reaches_the_caller_only_after_consistent_reads(world):
    clerk, other = world.clerk(), world.clerk()
    await clerk.limits()

    async def function(tx, use, value):
        kind = await tx.get(KIND)
        if kind == b"good":
            await other.atomic().put(KIND, "bad").put(FIELD, value).commit()
        if kind != b"bad":
            await use(clerk, tx)
        return kind

    # The field's group rejects a commit long before the other one reports the changed read.
    (slow,) = world.of(next((await world.config()).shards()).gid)
    world.network.slow[slow.address, world.host_of(clerk).name] = 0.05
    for use, value, error in FAILURES:
        await other.atomic().put(KIND, "good").put(FIELD, "1").commit()
        assert await clerk.transact(function, use, value) == b"bad"
        await other.put(KIND, "wrong")
        with pytest.raises(error):
            await clerk.transact(function, use, value)


@against_one_group
async def test_a_timeout_is_not_followed_by_a_validation_that_would_wait_again(group, clerk):
    @clerk.transactional(timeout=1)
    async def function(tx):
        await tx.get_many([A, B])
        group.fate = lambda frame: LOST
        await tx.get(C)

    began = asyncio.get_running_loop().time()
    with pytest.raises(DeadlineExceeded):
        await function()
    assert asyncio.get_running_loop().time() - began < 1.5


@against_one_group
async def test_a_function_that_has_handled_its_own_timeout_still_runs_again_after_a_conflict(group, clerk):
    async def function(tx):
        if (value := await tx.get(A)) is None:
            await clerk.put(A, "changed")
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0):
                    await tx.get(B)
        tx[C] = "1"
        return value

    assert await clerk.transact(function) == b"changed"
