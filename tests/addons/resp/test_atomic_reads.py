"""MGET and EXISTS see one instant, and validate their reads only if one frame does not prove that."""

import asyncio
from functools import partial, partialmethod
from itertools import count
from unittest import mock

import pytest

from shardkv.client.errors import Busy, OutcomeUnknown, OutOfSpace, SnapshotExpired
from shardkv.client.txn import buffer
from shardkv.server.reads.budget import Budget
from shardkv.server.reads.reader import Reader
from shardkv.server.snapshots.service import SnapshotService
from shardkv.wire.calls import Code, reject
from shardkv.wire.kv.frames import SLICE_BYTES, SLICE_PAIRS
from shardkv_addons.resp.clerk import ProxyClerk
from shardkv_addons.resp.read_budget import SMALL_BYTES, ReadBudget
from tests.addons.resp.concurrency import alongside, spread
from tests.addons.resp.simulated import SimulatedProxy
from tests.client.txn.fencing import without_read_fences
from tests.helpers.cases import cases
from tests.sim.world import in_world

without_snapshots = mock.patch.object(
    SnapshotService, "_on_snapshot", mock.AsyncMock(return_value=reject(Code.OUT_OF_SPACE, "no space"))
)


@pytest.mark.costly
@in_world(shards=1)
async def test_keys_of_one_group_are_read_in_one_frame(world):
    await spread(world)
    client = SimulatedProxy(world).connect()
    await client("MSET", "a", 1, "b", "", "h", 3)
    with mock.patch.object(Reader, "read", autospec=True, side_effect=Reader.read) as read:
        assert await client("MGET", "a", "h", "b", "c", "a") == [b"1", b"3", b"", None, b"1"]
        assert await client("EXISTS", "a", "b", "c", "a") == 3
    assert read.call_count == 2


@pytest.mark.costly
@pytest.mark.parametrize("keys", cases(["az", "ab", "ah"], fast=1))
@in_world(shards=1, controllers=1)
async def test_reads_never_see_half_of_a_write(world, *, keys):
    await spread(world)
    writer, reader = (SimulatedProxy(world).connect() for _ in range(2))
    numbers, counts = count(), set()

    async def write():
        number = next(numbers)
        await writer("MSET", keys[0], number, keys[1], number)
        await writer("DEL", *keys)
        await asyncio.sleep(world.rng.uniform(0, 0.02))

    async def read():
        for attempt in count():
            if attempt >= 10 and len(counts) > 1:
                return
            first, second = await reader("MGET", *keys)
            assert first == second
            counts.add(await reader("EXISTS", *keys))
            await asyncio.sleep(world.rng.uniform(0, 0.01))

    await alongside([write], read())
    assert counts == {0, 2}


@pytest.mark.costly
@pytest.mark.parametrize("cause", ["bytes", "pairs", "probes of two shards"])
@in_world(shards=1, controllers=1)
async def test_a_write_between_two_slices_of_a_frame_is_noticed(world, *, cause):
    await spread(world)
    client, writer = SimulatedProxy(world).connect(), world.clerk()
    await client("MSET", "a", "old", "h", "old")
    between, slice_pairs = ["b", "c"], 3 if cause == "pairs" else SLICE_PAIRS
    if cause == "bytes":
        for key in between:
            await client("SET", key, bytes(SLICE_BYTES // 2))
    pause, writes = Reader._yield, [writer.atomic().delete("0/a").delete("0/h")]

    async def write_meanwhile(self, *arguments):
        if writes and self._machine.loads[1].reads > reads_before[self._machine]:
            await writes.pop().commit()
        await pause(self, *arguments)

    machines = [process.group.machine for process in world.of(1)]
    reads_before = {machine: machine.loads[1].reads for machine in machines}
    with mock.patch.object(Reader, "_yield", write_meanwhile):
        if cause == "probes of two shards":
            # Act as if each replica had just spent a slice on another frame.
            for process in world.of(1):
                process.group._reads._reader._ran_full_slice = True
            assert await client("EXISTS", "a", "h") == 0
        else:
            with (
                mock.patch("shardkv.wire.kv.frames.SLICE_PAIRS", slice_pairs),
                mock.patch("shardkv.server.reads.operations.Budget", partial(Budget, slice_pairs=slice_pairs)),
            ):
                assert (await client("MGET", "a", *between, "h"))[::3] == [None, None]
    assert not writes


@pytest.mark.costly
@in_world(shards=1, controllers=1, replicas=1)
async def test_reads_never_see_half_of_a_write_on_a_slow_disk(world):
    writer, reader = (SimulatedProxy(world).connect() for _ in range(2))
    keys, numbers = [f"a{number}" for number in range(30)], count()
    for process in world.of(1):
        process.reads.seconds, process.reads.cache_keys = 0.002, 8

    async def write():
        number = next(numbers)
        await writer("MSET", *(word for key in keys for word in (key, number)))
        await asyncio.sleep(world.rng.uniform(0, 0.1))
        if number % 2:
            await writer("DEL", *keys)

    async def read():
        for _ in range(30):
            assert len(set(await reader("MGET", *keys))) == 1
            assert await reader("EXISTS", *keys) in (0, len(keys))

    await alongside([write], read())


@pytest.mark.costly
@in_world(shards=1, controllers=1)
async def test_exists_works_on_values_that_are_too_large_to_validate(world):
    await spread(world)
    client = SimulatedProxy(world).connect()
    await client("MSET", "a", bytes(100), "z", bytes(100))
    with (
        mock.patch.object(ReadBudget, "__init__", partialmethod(ReadBudget.__init__, 50)),
        mock.patch.object(ProxyClerk, "validate_reads") as verify,
    ):
        assert await client("EXISTS", "a", "z", "absent") == 2
    verify.assert_not_called()


@pytest.mark.costly
@without_snapshots
@in_world(shards=1, controllers=1, replicas=1)
async def test_reads_never_see_half_of_a_write_in_groups_without_snapshots(world):
    without_read_fences(world)
    await spread(world)
    writer, reader = (SimulatedProxy(world).connect() for _ in range(2))
    numbers = count()

    async def write():
        number = next(numbers)
        await writer("MSET", "a", number, "z", number)

    async def read():
        for _ in range(20):
            first, second = await reader("MGET", "a", "z")
            assert first == second

    await alongside([write], read())


@in_world(shards=1, controllers=1, replicas=1)
async def test_a_read_whose_validation_gets_no_reply_is_not_an_unknown_write(world):
    without_read_fences(world)
    await spread(world)
    client = SimulatedProxy(world).connect()
    with (
        mock.patch.object(ProxyClerk, "validate_reads", return_value=False),
        mock.patch.object(ProxyClerk, "_get_from_snapshot", side_effect=Busy("too many snapshots")),
        mock.patch.object(ProxyClerk, "_transact", side_effect=OutcomeUnknown("no reply")),
    ):
        failed, written = await client.pipeline([["MGET", "a", "z"], ["SET", "b", 1]])
    assert str(failed).startswith("-UNAVAILABLE")
    assert written == "+OK"


@in_world(shards=1, controllers=1, replicas=1)
async def test_a_read_that_loses_or_gets_no_snapshot_uses_a_transaction(world):
    without_read_fences(world)
    await spread(world)
    client = SimulatedProxy(world).connect()
    await client("MSET", "a", 1, "z", 2)
    for error in SnapshotExpired("a restart"), Busy("too many"), OutOfSpace("a full disk"):
        with (
            mock.patch.object(ProxyClerk, "validate_reads", return_value=False),
            mock.patch.object(ProxyClerk, "_get_from_snapshot", side_effect=error),
        ):
            assert await client("MGET", "a", "z") == [b"1", b"2"]
            assert await client("EXISTS", "a", "b", "z") == 2


@in_world(shards=1, controllers=1, replicas=1)
async def test_exists_fails_if_the_reads_of_others_leave_no_memory_to_validate_it(world):
    without_read_fences(world)
    await spread(world)
    client = SimulatedProxy(world).connect()
    await client("MSET", "a", bytes(SMALL_BYTES + 1), "b", 1, "z", 1)
    with mock.patch("shardkv_addons.resp.read_budget.MAX_TOTAL_BYTES", 0):
        assert str(await client("EXISTS", "a", "z")).startswith("-UNAVAILABLE")
        assert await client("EXISTS", "b", "z") == 2
        assert await client("EXISTS", "a", "b") == 2  # One frame needs no validation.
    assert await client("EXISTS", "a", "z") == 2


@mock.patch.object(buffer, "MAX_VALIDATION_ATTEMPTS", 0)  # Reads alone never validate anything.
@without_snapshots
@in_world(shards=1, controllers=1, replicas=1)
async def test_a_reader_that_gets_no_snapshot_is_denied_only_if_it_may_not_read(world):
    without_read_fences(world)
    await spread(world)
    client = SimulatedProxy(world).connect()
    call, denied = world.network.call, {"kv.write"}

    async def call_as_reader(source, address, method, payload, timeout):
        if method not in denied or not source.startswith("proxy"):
            return await call(source, address, method, payload, timeout)
        return reject(Code.DENIED, "this user may not do that")

    world.network.call = call_as_reader
    for command in "MGET", "EXISTS":
        assert str(await client(command, "a", "z")).startswith("-OOM")
    denied.add("kv.read")
    assert str(await client("MGET", "a", "z")).startswith("-NOAUTH")


@in_world(shards=1, controllers=1, replicas=1)
async def test_keys_of_two_groups_are_read_under_one_read_fence_and_within_the_budget(world):
    await spread(world)
    client = SimulatedProxy(world).connect()
    await client("MSET", "a", bytes(20), "z", "")
    with mock.patch.object(Reader, "read") as read:
        assert await client("MGET", "a", "z", "absent", "a") == [bytes(20), b"", None, bytes(20)]
    read.assert_not_called()
    with mock.patch.object(ReadBudget, "__init__", partialmethod(ReadBudget.__init__, 50)):
        assert str(await client("MGET", "a", "a", "a", "z")).startswith("-")
