"""`settle` keeps its claim through every failure, and confirms only a transaction whose writes were applied."""

import asyncio
import math
from unittest import mock

import pytest

from shardkv import DeadlineExceeded, OutcomeUnknown, PermissionDenied, SessionExpired, TransactionTooLarge
from shardkv.client.errors import Claim
from shardkv.client.txn import buffer
from shardkv.wire.calls import Code
from shardkv.wire.kv.frames import ABANDON
from shardkv.wire.kv.transactions import MAX_KEYS
from tests.client.one_clerk import against_one_group, fates
from tests.client.one_group import DONE, LOST, MUTE, operations
from tests.client.txn.fencing import without_read_fences
from tests.sim.world import in_world

LOW, HIGH = "1/a", "z/a"
with_two_groups = in_world(groups=(1, 2), shards=2, replicas=1, controllers=1)


async def unknown_of(call):
    with pytest.raises(OutcomeUnknown) as raised:
        await call
    return raised.value


def lose_replies_to_writes(world):
    def lose(message):
        is_lost = message.caller in world.clerk_hosts and message.is_reply and message.method == "kv.write"
        if is_lost:
            message.break_connection()
        return is_lost

    world.network.hold_back = lose


@against_one_group
async def test_the_error_of_a_settle_that_times_out_or_is_rejected_can_be_settled(group, clerk):
    group.fate = lambda frame: MUTE
    first = error = await unknown_of(clerk.atomic().put("a", "1").commit(timeout=1))
    for fate in (LOST, Code.OUT_OF_SPACE, Code.BAD_REQUEST):
        group.fate = lambda frame, fate=fate: fate
        error = await unknown_of(clerk.settle(error, timeout=1))
        assert error.claim == first.claim
    group.fate = lambda frame: DONE
    assert await clerk.settle(error)


@against_one_group
async def test_a_settle_keeps_its_claim_if_the_clerk_is_closed(group, clerk):
    group.fate = lambda frame: MUTE
    error = await unknown_of(clerk.atomic().put("a", "1").commit(timeout=1))
    settling = asyncio.ensure_future(unknown_of(clerk.settle(error)))
    await asyncio.sleep(1)
    await clerk.close()
    assert (await settling).claim == error.claim


@against_one_group
async def test_a_forgotten_transaction_has_no_claim(group, clerk):
    with pytest.raises(SessionExpired) as raised:
        await clerk.settle(Claim(b"s" * 16, 1, b"a", issued_ms=1))
    assert raised.value.claim is None


@against_one_group
async def test_a_transaction_that_failed_with_another_error_is_settled_as_not_committed(group, clerk):
    group.fate = fates(Code.DENIED)
    for error, keys in ((PermissionDenied, 1), (TransactionTooLarge, MAX_KEYS + 1)):
        with pytest.raises(error):
            async with clerk.transaction() as tx:
                for number in range(keys):
                    tx[str(number)] = ""
        assert await tx.settle() is False


@with_two_groups
async def test_a_settle_that_times_out_without_a_shard_map_abandons_no_part(world):
    clerk, other = world.clerk(), world.clerk()
    await clerk.atomic().put(LOW, "old").put(HIGH, "old").commit()
    await asyncio.sleep(1)
    lose_replies_to_writes(world)
    error = await unknown_of(clerk.atomic().put(LOW, "new").put(HIGH, "new").commit(timeout=0.3))
    await world.kill_clerk(clerk)
    world.network.hold_back = None
    call, kinds = world.network.call, set()

    async def record_kinds(source, address, method, payload, timeout):
        if method == "kv.write":
            kinds.update(kind for kind, *_ in operations(payload))
        elif method.startswith("ctl.") and source in world.clerk_hosts:
            await asyncio.sleep(0.2)
        return await call(source, address, method, payload, timeout)

    world.network.call = record_kinds
    error = await unknown_of(other.settle(error, timeout=0.1))
    await asyncio.sleep(30)
    assert await other.multi_get([LOW, HIGH]) == {LOW: b"new", HIGH: b"new"}
    assert await other.settle(error)
    assert ABANDON not in kinds


@mock.patch.object(buffer, "MAX_VALIDATION_ATTEMPTS", 0)  # As for keys that keep changing, a commit validates.
@with_two_groups
async def test_execute_has_an_unknown_outcome_only_if_it_has_sent_its_writes(world):
    without_read_fences(world)
    clerk = world.clerk()
    clerk._no_reports_until = math.inf  # As below level 15, it reads the keys before it sends the writes.
    version = await clerk.put_if(LOW, "0", 0)
    for atomic in (clerk.atomic().expect(LOW, "1"), clerk.atomic().expect_version(LOW, version)):
        lose_replies_to_writes(world)
        with pytest.raises(DeadlineExceeded) as raised:
            await atomic.append(HIGH, "order").execute(timeout=2)
        assert not isinstance(raised.value, OutcomeUnknown)
        world.network.hold_back = None
        await asyncio.sleep(10)
        assert await clerk.get(HIGH) is None
    lose_replies_to_writes(world)
    error = await unknown_of(clerk.atomic().expect(LOW, "0").put(HIGH, "order").execute(timeout=2))
    world.network.hold_back = None
    assert await clerk.settle(error) and await clerk.get(HIGH) == b"order"
