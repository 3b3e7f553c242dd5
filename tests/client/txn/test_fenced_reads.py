"""Atomic reads and transactions that only read are quick while their keys change, and spare the writers."""

import asyncio
from contextlib import suppress
from functools import partial
from math import inf

import pytest

from shardkv.client.errors import DeadlineExceeded, PermissionDenied, TransactionConflict, TransactionMisused
from shardkv.client.txn.read_fences import ReadFence, ReadSet
from shardkv.wire.calls import Code, reject
from shardkv.wire.kv.read_fences import MAX_READ_BYTES, METHOD, Priority
from tests.client.txn.fencing import (
    BOTH,
    calls_of,
    deny_writes,
    now,
    ready_clerk,
    timed,
    with_replicas,
    with_two_groups,
    without_read_fences,
)
from tests.gateway.grpc_world import HERE, THERE

KEYS = [HERE, THERE]


async def repeat(calls, seconds):
    """Repeat each call without a pause, and return the durations of all."""
    end, durations = now() + seconds, []

    async def run(call):
        while now() < end:
            durations.append(await timed(call()))

    await asyncio.gather(*map(run, calls))
    return sorted(durations)


async def counting_writers(world):
    return [partial((await ready_clerk(world)).incr, key) for key in KEYS * 2]


@with_two_groups
async def test_an_atomic_read_takes_two_round_trips_or_one_in_a_single_group(world):
    clerk = await ready_clerk(world)
    await clerk.put(HERE, "")
    calls = calls_of(world, clerk)
    assert await clerk.read_atomic([THERE, HERE, HERE]) == {THERE: None, HERE: b""}
    assert calls == [METHOD] * 4
    assert await clerk.read_atomic([HERE, "\1a"]) == {HERE: b"", "\1a": None}
    assert calls == [METHOD] * 5


@with_two_groups
async def test_large_values_and_many_keys_are_read_under_the_fence(world):
    clerk, value = await ready_clerk(world), bytes(MAX_READ_BYTES + 1)
    await clerk.put(HERE, value)
    calls, writers = calls_of(world, clerk), (await counting_writers(world))[1:2]
    many = [THERE + b"%d" % number for number in range(300)]
    writing = asyncio.create_task(repeat(writers, 0.3))
    for keys in KEYS, KEYS + many:
        assert (await clerk.read_atomic(keys))[HERE] == value
    assert not writing.done() and set(calls) == {METHOD, "kv.read"}
    await writing


@with_two_groups
async def test_large_values_are_read_again_if_a_transaction_comes_between_their_reads(world):
    clerk, writer, reads = await ready_clerk(world), await ready_clerk(world), []
    old, new = b"o" * (MAX_READ_BYTES + 1), b"n" * (MAX_READ_BYTES + 1)
    await writer.atomic().put(HERE, old).put(THERE, old).commit()

    async def read_in_turn(keys, timeout):
        here = await clerk.get(HERE)
        if not reads:
            await writer.atomic().put(HERE, new).put(THERE, new).commit()
        reads.append({HERE: here, THERE: await clerk.get(THERE)})
        return reads[-1]

    clerk.multi_get = read_in_turn
    assert await clerk.read_atomic(KEYS) == {HERE: new, THERE: new}
    assert reads == [{HERE: old, THERE: new}, {HERE: new, THERE: new}]


@with_two_groups
async def test_a_reader_gives_up_on_fences_after_its_last_attempt(world):
    clerk = await ready_clerk(world)
    fence = ReadFence(clerk._core.read_fences, [Priority.NONE] * 2)
    for number in range(2):
        assert await fence.open(BOTH, now() + 10)
        await clerk.put(HERE, str(number))
        assert not await fence.close(now() + 1)
    assert not await fence.open(BOTH, now() + 10)


@with_two_groups
async def test_the_small_values_of_a_transaction_that_only_reads_are_validated_by_one_fence(world):
    clerk = await ready_clerk(world)
    calls = calls_of(world, clerk)
    async with clerk.transaction() as tx:
        await tx.get_many(KEYS)
        calls.clear()
    assert calls == [METHOD] * 4


@with_two_groups
async def test_concurrent_readers_share_a_fence_but_not_a_denial(world):
    clerk = await ready_clerk(world)
    calls, pairs = calls_of(world, clerk), [[HERE + b"%d" % number, THERE] for number in range(30)]
    assert await asyncio.gather(*map(clerk.read_atomic, pairs)) == list(map(dict.fromkeys, pairs))
    assert calls == [METHOD] * 4
    call = world.network.call

    async def deny_one_key(source, address, method, payload, timeout):
        if method.startswith("kv.") and b"secret" in payload:
            return reject(Code.DENIED, "this user may not use that key")
        return await call(source, address, method, payload, timeout)

    world.network.call = deny_one_key
    reads = map(clerk.read_atomic, [KEYS, [HERE + b"secret", THERE]])
    allowed, denied = await asyncio.gather(*reads, return_exceptions=True)
    assert allowed == dict.fromkeys(KEYS) and isinstance(denied, PermissionDenied)


@with_two_groups
async def test_an_atomic_read_is_rejected_inside_a_transaction(world):
    clerk = await ready_clerk(world)
    async with clerk.transaction():
        with pytest.raises(TransactionMisused):
            await clerk.read_atomic(KEYS)


@pytest.mark.costly
@with_two_groups
async def test_readers_without_pauses_are_quick_and_leave_writers_half_of_their_rate(world):
    writers, readers = await counting_writers(world), [await ready_clerk(world) for _ in range(15)]
    alone = await repeat(writers, 0.5)
    reads = [partial(reader.read_atomic, KEYS) for reader in readers * 20]
    read_seconds, writes = await asyncio.gather(repeat(reads, 0.5), repeat(writers, 0.5))
    assert len(writes) > len(alone) / 2
    assert read_seconds[len(read_seconds) // 2] < 0.04 and read_seconds[-1] < 0.25


@with_two_groups
async def test_a_read_only_users_transactions_end_while_their_keys_are_rewritten(world):
    reader, writer = await ready_clerk(world), await ready_clerk(world)
    deny_writes(world, reader)

    async def read(tx):
        return await tx.get_entry(HERE), await tx.scan(THERE, THERE + b"z")

    for write in partial(writer.put, value="1"), writer.incr:
        writing = asyncio.create_task(repeat([partial(write, key) for key in KEYS * 2], 0.5))
        assert max(await repeat([partial(reader.transact, read)], 0.3)) < 0.2
        await writing


@with_two_groups
async def test_a_function_that_leaves_its_fence_is_validated_as_usual(world):
    clerk, writer, runs = await ready_clerk(world), await ready_clerk(world), []

    async def read(tx):
        runs.append(await tx.get_many(KEYS if not runs else [*KEYS, "unfenced"]))
        if len(runs) < 3:
            await writer.incr(HERE if len(runs) == 1 else "unfenced")
        else:
            tx.put(THERE, "written")

    assert await timed(clerk.transact(read)) < 0.1, "the commit does not wait for the transaction's own hold"
    assert len(runs) == 3 and await clerk.get(THERE) == b"written"


async def follow_moving_pointer(world, clerk, seconds):
    """Return the durations of the clerk's reads, and of the writes that keep moving the record."""
    writer = await ready_clerk(world)

    async def read(tx):
        return await tx.get(THERE + await tx.get(HERE, b"0"))

    async def move(tx):
        number = await tx.incr(HERE)
        tx.delete(THERE + b"%d" % (number - 1))
        tx.put(THERE + b"%d" % number, "record")

    return await asyncio.gather(
        repeat([partial(clerk.transact, read)], seconds), repeat([partial(writer.transact, move)] * 3, seconds)
    )


@with_two_groups
async def test_a_reader_whose_keys_vary_does_not_deadlock_with_the_writers_that_it_holds_back(world):
    reads, writes = await follow_moving_pointer(world, await ready_clerk(world), seconds=2)
    assert max(reads + writes) < 0.25


@with_two_groups
async def test_a_reader_whose_keys_vary_keeps_its_hold_if_it_may_not_queue(world):
    clerk, writer = await ready_clerk(world), await ready_clerk(world)
    clerk._wait_queue.rejects_until.update({1: inf, 2: inf})
    deny_writes(world, clerk)

    async def read(tx):
        number = await tx.get(HERE, b"0")
        await asyncio.sleep(0.02)
        await tx.get(THERE + number)

    reads, _ = await asyncio.gather(
        repeat([partial(clerk.transact, read)], 1), repeat([partial(writer.incr, HERE)], 2)
    )
    assert max(reads) < 0.5


@with_two_groups
async def test_a_rerun_takes_its_values_from_the_opening_and_validates_even_a_single_one(world):
    clerk, writer, runs = await ready_clerk(world), await ready_clerk(world), []
    calls = calls_of(world, clerk)

    async def read(tx):
        calls.clear()
        if len(runs) == 1:
            await writer.incr(HERE)  # It outwaits the hold, so the opening's value is outdated.
        runs.append(await (tx.get(HERE) if runs else tx.get_many(KEYS)))
        assert len(runs) == 1 or not calls
        if len(runs) == 1:
            await writer.incr(HERE)

    await clerk.transact(read)
    assert runs[1:] == [b"1", b"2"]


def test_a_read_set_covers_its_keys_and_ranges_and_the_deadlines_of_its_keys():
    fenced = ReadSet([b"a"], [(b"m", b"p")])
    assert fenced.covers(ReadSet([b"a", b"n"], [(b"m", b"o")]))
    assert not fenced.covers(ReadSet([b"b"])) and not fenced.covers(ReadSet([], [(b"m", b"")]))
    assert not fenced.covers(ReadSet([b"a"], with_deadlines=True))
    with_deadlines = fenced._replace(with_deadlines=True)
    assert with_deadlines.covers(ReadSet([b"a"], with_deadlines=True))
    assert not with_deadlines.covers(ReadSet([b"n"], with_deadlines=True))


@with_replicas
async def test_a_clerk_that_cannot_reach_a_leader_reads_from_its_followers(world):
    clerk = await ready_clerk(world)
    await clerk.put(HERE, "1")
    world.network.isolate(world.host_of(clerk).name, [(await world.leader(1)).address])

    async def read():
        # The time suffices for one wait for the leader, but not for two.
        assert await clerk.read_atomic(KEYS, timeout=1.6) == {HERE: b"1", THERE: None}

    await read()
    assert len(await repeat([read], 1)) > 20


@with_two_groups
async def test_a_call_with_too_little_time_costs_no_other_call_its_read_fence(world):
    clerk = await ready_clerk(world)
    with suppress(DeadlineExceeded):
        await clerk.read_atomic(KEYS, timeout=0.001)
    await asyncio.sleep(0.1)
    calls = calls_of(world, clerk)
    await clerk.read_atomic(KEYS)
    assert calls == [METHOD] * 4


@with_two_groups
async def test_servers_without_read_fences_are_asked_only_now_and_then(world):
    clerk, writers = await ready_clerk(world), await counting_writers(world)
    without_read_fences(world)
    calls = calls_of(world, clerk)
    await asyncio.gather(repeat([partial(clerk.read_atomic, KEYS)], 0.5), repeat(writers, 0.5))
    assert calls.count(METHOD) <= 4 and "kv.snapshot" in calls


@pytest.mark.costly
@with_two_groups
async def test_transactions_that_only_read_a_shared_key_stay_parallel_after_it_has_changed(world):
    clerk, writer = await ready_clerk(world), await ready_clerk(world)

    async def in_one_read(tx, own):
        tx.put(own, (await tx.get_many(["config", own]))["config"] or "")

    async def in_a_block(own):
        with suppress(TransactionConflict):
            async with clerk.transaction() as tx:
                tx.put(own, await tx.get("config", b""))

    async def change():
        await asyncio.sleep(0.02)
        await writer.incr("config")

    for call in in_a_block, partial(clerk.transact, in_one_read):
        calls = [partial(call, f"own/{number}") for number in range(20)]
        before = await repeat(calls, 0.1)
        await asyncio.gather(repeat(calls, 0.6), change())
        assert len(await repeat(calls, 0.1)) > len(before) / 2
        await asyncio.sleep(30)
