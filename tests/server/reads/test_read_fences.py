"""A read fence's closing check notices each change of its keys, and its hold delays only their writers."""

import asyncio
from dataclasses import replace
from random import Random
from unittest import mock

import pytest

from shardkv.client.txn.read_fences import PRIORITIES, RETRY_PRIORITIES, ReadFence, ReadSet
from shardkv.server.contention import fence_holds
from shardkv.wire.kv.frames import MalformedFrame
from shardkv.wire.kv.read_fences import Action, FenceReply, FenceRequest, Outcome, Priority
from tests.client.txn.fencing import (
    BOTH,
    lose_decisions,
    now,
    open_fence,
    ready_clerk,
    timed,
    with_replicas,
    with_two_groups,
)
from tests.gateway.grpc_world import HERE, THERE
from tests.helpers.waiting import eventually

NO_HOLD = (Priority.NONE,)
RANGE = ReadSet([], [(HERE, THERE + b"z")])  # It crosses the boundary between the groups.
OTHER = b"\0other"  # This key is in the group of HERE, and outside the range.


async def shard_of(world, key):
    return (await world.config()).lookup(key)


def leader_of(world, gid):
    return next(each for each in world.of(gid) if each.server and each.group.replica.is_leader)


# ---- The closing check


@with_two_groups
async def test_a_close_fails_after_any_write_to_its_keys_and_after_no_other(world):
    reader, writer = await ready_clerk(world), await ready_clerk(world)
    changes = [
        lambda: writer.put(HERE, "1"),  # This is the value that it has.
        lambda: writer.delete(THERE),
        lambda: writer.delete_range(HERE, HERE + b"z"),
        lambda: writer.atomic().add(HERE, 1).add(THERE, -1).commit(),
    ]
    for read_set in BOTH, RANGE:
        for change in changes:
            await asyncio.gather(writer.put(HERE, "1"), writer.put(THERE, "2"))
            fence = await open_fence(reader, read_set, NO_HOLD)
            await writer.put(OTHER, "x")
            assert await fence.close(now() + 1)
            fence = await open_fence(reader, read_set, NO_HOLD)
            await change()
            assert not await fence.close(now() + 1)


@with_two_groups
async def test_a_close_notices_an_expiry_and_on_request_a_new_deadline(world):
    clerk = await ready_clerk(world)
    await clerk.put(HERE, "1", ttl=60)
    for with_deadlines in False, True:
        fence = await open_fence(clerk, BOTH._replace(with_deadlines=with_deadlines), NO_HOLD)
        await clerk.expire(HERE, 1)
        assert await fence.close(now() + 1) != with_deadlines
    fence = await open_fence(clerk)
    assert fence.values == {HERE: b"1", THERE: None}
    await asyncio.sleep(2)
    assert not await fence.close(now() + 1)


@with_two_groups
async def test_an_acknowledged_transaction_fails_a_close_until_it_is_resolved(world):
    reader, writer = await ready_clerk(world), await ready_clerk(world)
    lose_decisions(world, writer)
    assert await writer.atomic().put(HERE, "1").put(THERE, "1").commit()
    fence = await open_fence(reader, priorities=NO_HOLD)
    assert fence.values == {HERE: None, THERE: None} and not await fence.close(now() + 1)
    fence = ReadFence(reader._core.read_fences)
    assert await fence.open(BOTH, now() + 10, action=Action.READ, needs_hold=True)
    assert fence.values == {HERE: b"1", THERE: b"1"} and await fence.close(now() + 1)


@with_two_groups
async def test_a_read_in_one_group_does_not_miss_an_acknowledged_transaction(world):
    reader, writer = await ready_clerk(world), await ready_clerk(world)
    lose_decisions(world, writer)
    assert await writer.atomic().put(HERE, "1").put(THERE, "1").commit()
    assert await reader.read_atomic([HERE, OTHER]) == {HERE: b"1", OTHER: None}


@with_two_groups
async def test_a_close_fails_if_the_shard_has_left_even_if_it_has_come_back(world):
    clerk, shard = await ready_clerk(world), await shard_of(world, HERE)
    first, second = await open_fence(clerk), await open_fence(clerk)
    await world.move(shard.id, 3 - shard.gid)
    await world.settle()
    assert not await first.close(now() + 1)
    await clerk.put(HERE, "1")
    await world.move(shard.id, shard.gid)
    await world.settle()
    assert not await second.close(now() + 1)


@with_replicas
async def test_a_deposed_leader_confirms_nothing(world):
    reader, writer = await ready_clerk(world), await ready_clerk(world)
    gid = (await shard_of(world, HERE)).gid
    fence, deposed = await open_fence(reader), leader_of(world, gid)
    others = [each.address for each in world.of(gid) if each is not deposed]
    world.network.isolate(deposed.address, others)
    closed, _ = await asyncio.gather(fence.close(now() + 0.5), writer.put(HERE, "1", timeout=30))
    assert not closed


# ---- Holds


@with_replicas
async def test_a_hold_is_confirmed_in_spite_of_an_expiry_but_not_after_its_time_or_an_election(world):
    clerk = await ready_clerk(world)
    await clerk.put(HERE, "1", ttl=0.2)
    for hold_estimate, has_stood in (0.4, True), (0.0, False):
        fence = await open_fence(clerk, seconds=hold_estimate)
        await asyncio.sleep(0.5)
        assert await fence.close(now() + 1, Action.CLOSE_HOLD) == has_stood
    fence, leader = await open_fence(clerk, seconds=0.45), leader_of(world, 1)
    for successor in next(each for each in world.of(1) if each is not leader), leader:
        leader_of(world, 1).group.replica.node.transfer_leadership(successor.group.replica.core.id)
        await asyncio.sleep(0.1)
    assert leader.group.replica.is_leader and not await fence.close(now() + 1, Action.CLOSE_HOLD)


@with_two_groups
async def test_a_hold_delays_only_the_writes_to_its_keys_and_keeps_their_order(world):
    reader, writer = await ready_clerk(world), await ready_clerk(world)
    fence = await open_fence(reader, seconds=0.4)
    held = asyncio.gather(*[writer.append(HERE, str(number)) for number in range(5)])
    transfer = asyncio.create_task(writer.atomic().put(THERE, "1").put(OTHER + b"2", "1").commit())
    for number in range(20):  # The first shares its frame with the held ones.
        assert await timed(writer.put(OTHER, str(number))) < 0.02
    assert not held.done() and not transfer.done()
    assert await fence.close(now() + 1)
    await asyncio.gather(held, transfer)
    assert await reader.multi_get([HERE, THERE]) == {HERE: b"01234", THERE: b"1"}


@with_two_groups
async def test_a_hold_on_a_range_stops_new_keys_and_range_deletions(world):
    reader, writer = await ready_clerk(world), await ready_clerk(world)
    await writer.put(THERE, "1")
    fence = await open_fence(reader, RANGE)
    writes = asyncio.gather(writer.put(HERE + b"new", "1"), writer.delete_range(THERE, THERE + b"z"))
    await asyncio.sleep(0.05)
    assert await fence.close(now() + 1)
    await writes


@with_two_groups
async def test_a_hold_stops_a_range_deletion_that_begins_before_its_key(world):
    reader, writer = await ready_clerk(world), await ready_clerk(world)
    await writer.put(HERE, "1")
    fence = await open_fence(reader)
    deletion = asyncio.create_task(writer.delete_range(OTHER, HERE + b"z"))
    await asyncio.sleep(0.05)
    assert await reader.get(HERE) == b"1" and await fence.close(now() + 1, Action.CLOSE_HOLD)
    await deletion


@with_two_groups
async def test_an_ended_hold_delays_no_write_while_another_stands(world):
    reader, writer = await ready_clerk(world), await ready_clerk(world)
    standing, ended = await open_fence(reader, ReadSet([OTHER])), await open_fence(reader)
    assert standing.is_held and ended.is_held and await ended.close(now() + 1)
    assert await timed(writer.put(HERE, "1")) < 0.02


@with_two_groups
async def test_a_leader_forgets_a_held_write_that_does_not_come_back(world):
    reader, writer = await ready_clerk(world), await ready_clerk(world)
    leader = leader_of(world, (await shard_of(world, HERE)).gid)
    holds = leader.group._writes.fence_holds
    await open_fence(reader)
    write = asyncio.create_task(writer.put(HERE, "1"))
    await eventually(lambda: holds.rejected)
    world.network.isolate(world.host_of(writer).name, [leader.address])
    await asyncio.sleep(3 * fence_holds.OPTIONS.memory_seconds)
    assert not holds.rejected and await reader.get(HERE) is None
    write.cancel()


@with_two_groups
async def test_a_reader_that_never_closes_delays_writers_briefly_and_other_readers_go_on(world):
    careless, reader, writer = [await ready_clerk(world) for _ in range(3)]
    end, delays = now() + 8, []

    async def open_for_ever():
        while now() < end:
            await open_fence(careless, priorities=(Priority.URGENT,), seconds=60)
            await asyncio.sleep(0.2)

    opening = asyncio.create_task(open_for_ever())
    while now() < end:
        delays.append(await timed(writer.put(HERE, "1")))
        await asyncio.sleep(0.05)
    await opening
    assert max(delays) < 1.3 and sum(delay > 0.02 for delay in delays) == 1
    assert (await open_fence(reader)).is_held


@with_two_groups
async def test_readers_give_way_to_a_transaction_whose_parts_arrive_far_apart(world):
    reader, writer = await ready_clerk(world), await ready_clerk(world)
    late_link = world.host_of(writer).name, world.of(2)[0].address
    world.network.distance = lambda *link: 0.2 if link == late_link else 0.0
    commit = asyncio.create_task(timed(writer.atomic().put(HERE, "1").put(THERE, "1").commit()))
    while not commit.done():
        assert len(set((await reader.read_atomic(BOTH.keys)).values())) == 1
    assert await commit < 1


@with_two_groups
async def test_a_distant_writers_retry_passes_younger_holds_and_ends_them(world):
    reader, writer = await ready_clerk(world), await ready_clerk(world)
    world.network.distance = lambda *link: 0.1 if world.host_of(writer).name in link else 0.0
    for priority in Priority.RETRY, Priority.URGENT:
        first = await open_fence(reader, seconds=0.1)
        write = asyncio.create_task(timed(writer.put(HERE, "1")))
        await asyncio.sleep(0.11)
        assert await first.close(now() + 1)
        await asyncio.sleep(0.1)
        second = await open_fence(reader, priorities=(priority,), seconds=0.4)
        assert second.is_held and 0.4 < await write < 0.45
        assert not await second.close(now() + 1, Action.CLOSE_HOLD)


@with_two_groups
async def test_readers_of_quiet_keys_delay_no_write(world):
    reader, writer = await ready_clerk(world), await ready_clerk(world)
    fence = await open_fence(reader, priorities=PRIORITIES)
    assert await timed(writer.put(HERE, "1")) < 0.01 and not await fence.close(now() + 1)


@with_two_groups
async def test_a_key_that_a_dead_group_keeps_locked_gets_no_hold(world):
    reader, writer = await ready_clerk(world), await ready_clerk(world)
    lose_decisions(world, writer)
    assert await writer.atomic().put(HERE, "1").put(THERE, "1").commit()
    await world.crash(world.of(2)[0])
    await asyncio.sleep(2)
    assert not await ReadFence(reader._core.read_fences).open(ReadSet([HERE, OTHER]), now() + 10)
    assert (await open_fence(reader, ReadSet([OTHER]))).is_held


@with_replicas
async def test_an_opening_does_not_wait_for_a_write_that_full_disks_keep_from_committing(world):
    reader, writer = await ready_clerk(world), await ready_clerk(world)
    gid = (await shard_of(world, HERE)).gid
    leader = leader_of(world, gid)
    world.network.isolate(leader.address, [each.address for each in world.of(gid) if each is not leader])
    write = asyncio.create_task(writer.put(HERE, "1"))
    await asyncio.sleep(0.02)
    leader.group._full_quorum.blocks_commits = True
    assert await timed(open_fence(reader)) < 0.02
    write.cancel()


@with_two_groups
async def test_a_late_close_ends_the_probation(world):
    reader, writer = await ready_clerk(world), await ready_clerk(world)
    late = await open_fence(reader)
    await writer.put(HERE, "1")
    await asyncio.sleep(0.5)
    assert not (await open_fence(reader)).is_held
    assert not await late.close(now() + 1)
    assert (await open_fence(reader)).is_held


@with_two_groups
async def test_after_a_delay_of_writes_a_reader_waits_three_times_as_long_for_its_hold(world):
    reader, writer = await ready_clerk(world), await ready_clerk(world)
    fence = await open_fence(reader, seconds=0.4)
    write = asyncio.create_task(writer.put(HERE, "1"))
    await asyncio.sleep(0.2)
    assert await fence.close(now() + 1)
    fence = ReadFence(reader._core.read_fences, RETRY_PRIORITIES)
    assert 0.5 < await timed(fence.open(BOTH, now() + 10, needs_hold=True)) < 0.65
    assert fence.is_held and write.done()


@with_two_groups
async def test_a_leader_keeps_a_limited_number_of_holds(world):
    clerk = await ready_clerk(world)
    for limit in {"max_holds": 1}, {"max_bytes": 150}:
        with mock.patch.object(fence_holds, "OPTIONS", replace(fence_holds.OPTIONS, **limit)):
            fences = [await open_fence(clerk), await open_fence(clerk)]
        assert [fence.is_held for fence in fences] == [True, False]
        assert all([await fence.close(now() + 1) for fence in fences])


# ---- The format


@pytest.mark.parametrize(
    "message",
    [
        FenceRequest(Action.READ, b"i" * 16, [b"a", b"bc"], [(b"", b"z")], True, Priority.RETRY, 100),
        FenceReply(Outcome.HELD, 7, values=[None, b"", b"value"]),
    ],
)
def test_a_damaged_message_is_either_valid_or_malformed(message):
    packed, rng = message.pack(), Random(0)
    assert message.unpack(packed) == message
    for size in range(len(packed)):
        with pytest.raises(MalformedFrame):
            message.unpack(packed[:size])
    for _ in range(500):
        damaged = bytearray(packed)
        damaged[rng.randrange(len(packed))] = rng.randrange(256)
        try:
            parsed = message.unpack(bytes(damaged))
        except MalformedFrame:
            continue
        assert message.unpack(parsed.pack()) == parsed
