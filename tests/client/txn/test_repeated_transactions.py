"""A transaction with an identity stays atomic, and ends, if the process that repeats it has other parts."""

import asyncio
from contextlib import suppress
from unittest import mock
from unittest.mock import patch

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.client.core.commit.coordinator import Coordinator
from shardkv.client.errors import OutcomeUnknown, OutOfSpace
from shardkv.gateway.idempotent import transact
from shardkv.raft.protocol.space import Space
from shardkv.wire.kv.frames import PUT
from shardkv.wire.kv.transactions import Body, ParticipantStatus
from tests.gateway.grpc_world import HERE, SESSION, THERE, Context, Write, identity, leader, service_at
from tests.sim.world import World, in_world

pytestmark = pytest.mark.costly


@in_world(groups=(1, 2), replicas=1, controllers=1, shards=2)
async def test_a_process_whose_first_part_is_rejected_does_not_complete_the_parts_of_another(world: World):
    keys = [HERE, HERE + b"+", THERE]
    body = Body(writes=tuple((PUT, key, b"1") for key in keys))
    shard = (await world.config()).lookup(HERE)
    await world.split(shard.id, keys[1])
    await world.settle(60)

    # The first process has three parts, and prepares only the first one.
    stalled = world.clerk()
    await stalled.get(HERE)
    has_voted = asyncio.Event()
    stalled._core._coordinator._prepare = lambda *_: has_voted.set()
    first_call = asyncio.create_task(transact(stalled, body, SESSION, 1, 0, 60))
    await has_voted.wait()

    # The second one has two parts, and the group has no space for its first.
    await world.merge(shard.id, force=True)
    world.set_space(world.of(shard.gid)[0], Space.LOW)
    clerk = world.clerk()
    with suppress(OutOfSpace):
        while True:
            await clerk.put(HERE + b"other", b"")
    assert world.undecided(), "the group has aborted the part too early"
    with suppress(OutOfSpace):
        await transact(clerk, body, SESSION, 1, 0, 60)

    first_call.cancel()
    await world.decide_all(60)
    assert await clerk.multi_get(keys) == dict.fromkeys(keys)


@in_world(groups=(1, 2), replicas=1, controllers=1, shards=2)
async def test_txn_reads_the_sizes_of_values_only_after_an_overflow_and_is_applied_once(world: World):
    await world.wait_for_levels()
    clerk = world.clerk()
    keys = [*[HERE + b"%d" % number for number in range(9)], THERE]
    services = [service_at(world, leader(world, gid), f"gateway-{gid}:1") for gid in (1, 2)]

    async def append_at_both(seq):
        request = pb.TxnRequest(write=[Write(key=key, append=b"!") for key in keys], identity=identity(seq))
        replies = await asyncio.gather(*[service.Txn(request, Context(30)) for service in services])
        assert all(reply.done for reply in replies)
        return request

    with patch.object(Coordinator, "_read_value_sizes", side_effect=AssertionError):
        await append_at_both(seq=1)
    assert await clerk.multi_get(keys) == dict.fromkeys(keys, b"!")

    large = bytes(1_000_000)
    for key in keys:
        await clerk.put(key, large)
    request = await append_at_both(seq=2)
    assert await clerk.multi_get(keys) == dict.fromkeys(keys, large + b"!")

    await clerk.delete(keys[0])  # With these sizes, the transaction would have other parts.
    await clerk.delete(keys[1])
    assert (await services[0].Txn(request, Context(30))).done
    assert await clerk.count() == len(keys) - 2


@in_world(groups=(1, 2), replicas=1, controllers=1, shards=2)
async def test_the_first_part_is_repeated_until_the_deadline_and_no_longer(world: World):
    clerk, timeout = world.clerk(), 3.0
    await clerk.multi_get([HERE, THERE])
    prepare = mock.AsyncMock(return_value=(ParticipantStatus.SPREAD, b""))  # No reply is ever overdue.
    clerk._core._coordinator._prepare_first_part = prepare
    call = asyncio.create_task(
        transact(clerk, Body(writes=((PUT, HERE, b"1"), (PUT, THERE, b"1"))), SESSION, 1, 0, timeout)
    )
    await asyncio.sleep(timeout - 0.5)
    early_count = prepare.await_count
    with pytest.raises(OutcomeUnknown):
        await call
    final_count = prepare.await_count
    await clerk.put(HERE, b"2", timeout=1.0)  # It waits for the end of the transaction.
    assert early_count < final_count == prepare.await_count
