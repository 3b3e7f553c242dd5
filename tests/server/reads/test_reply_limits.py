"""Replies are limited in bytes and in time, and each attempt makes progress."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random

import pytest

from shardkv.client import AsyncShardClerk
from shardkv.raft.errors import Stopped
from shardkv.raft.protocol.messages import SnapshotMeta
from shardkv.server.reads.budget import REPLY_BYTES
from shardkv.server.reads.operations import ReadOperations
from shardkv.server.reads.pages import SCAN_PAGE_BYTES
from shardkv.server.reads.reader import Reader
from shardkv.state.ownership import State
from shardkv.storage.engine import Engine, WriteBatch
from shardkv.storage.memory import MemoryEngine
from shardkv.storage.rocks import RocksEngine
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import (
    APPEND,
    GET,
    PUT,
    RANGE,
    RANGE_BACK,
    SCAN_OP,
    Limits,
    MalformedFrame,
    SectionReply,
    Status,
    pack_range,
)
from tests.client.one_group import OneGroup
from tests.helpers.runners import on_a_real_loop
from tests.sim.environment.disk import SimDisk

MEGABYTE = 1 << 20


def fill(group: OneGroup, values: int, size: int) -> list[bytes]:
    keys = [b"key-%04d" % n for n in range(values)]
    value = bytes(size)
    group.machine.engine.write([], {b"d" + key: value for key in keys}, group.machine.applied)
    return keys


def reads(group: OneGroup, kind: int, keys: list[bytes], value: bytes = b"") -> bytes:
    shard = group.config.lookup(keys[0]).id
    kinds = bytes([kind]) * len(keys)
    section = frames.pack_section(shard, frames.NO_SESSION, 0, kinds, [], keys, [value] * len(keys))
    return frames.pack_frame(frames.READ, 0, 0, [section])


async def read_section(group: OneGroup, frame: bytes) -> tuple[int, SectionReply]:
    reply = await group.reader.read(frame)
    (section,) = frames.unpack_reply(reply)[1]
    return len(reply), section


@pytest.mark.parametrize("kind", [GET, SCAN_OP])
@on_a_real_loop
async def test_a_reply_stops_at_its_limit_and_marks_what_is_left(kind: int) -> None:
    group = OneGroup()
    keys = fill(group, 64, MEGABYTE)
    for count in (1, 3, 5, 64):
        packed = frames.pack_scan(b"", 1) if kind == SCAN_OP else b""
        size, section = await read_section(group, reads(group, kind, keys[:count], packed))
        statuses = [Status(status) for status in section.statuses]
        done = statuses.count(Status.OK)
        assert statuses == [Status.OK] * done + [Status.NOT_ANSWERED] * (count - done)
        assert 1 <= done <= 4 and (done >= 3 or done == count)
        assert size <= REPLY_BYTES + SCAN_PAGE_BYTES + 4096


@on_a_real_loop
async def test_the_first_operation_gets_a_result_whatever_its_size() -> None:
    group = OneGroup()
    keys = fill(group, 3, 9 * MEGABYTE)
    _, section = await read_section(group, reads(group, GET, keys))
    assert list(section.statuses) == [Status.OK, Status.NOT_ANSWERED, Status.NOT_ANSWERED]
    assert len(section.values[0]) == 9 * MEGABYTE


@pytest.mark.parametrize("kind", [SCAN_OP, RANGE, RANGE_BACK])
@on_a_real_loop
async def test_a_first_page_above_the_limit_is_returned(kind: int) -> None:
    """Servers may accept values above the size limit of a reply. A page with such a value must still be
    readable.
    """
    group = OneGroup()
    keys = fill(group, 2, REPLY_BYTES + 1)
    look = frames.pack_scan(b"", 1) if kind == SCAN_OP else pack_range(b"", 1)
    start = b"key-0001\0" if kind == RANGE_BACK else keys[0]
    shard = group.config.lookup(keys[0]).id
    packed = frames.pack_section(shard, frames.NO_SESSION, 0, bytes([kind] * 2), [], [start] * 2, [look] * 2)
    _, section = await read_section(
        group, frames.pack_frame(frames.READ, 0, 0, [packed], version=frames.VERSION)
    )
    assert list(section.statuses) == [Status.OK, Status.NOT_ANSWERED]
    assert len(frames.unpack_page(section.values[0])[2]) == 1


@on_a_real_loop
async def test_no_lookup_reads_much_more_than_the_reply_limit() -> None:
    """The values are small at first, so that the lookups grow, and then large."""
    group = OneGroup()
    keys = fill(group, 400, 10)
    large: dict[bytes, bytes | None] = {b"d" + key: bytes(MEGABYTE) for key in keys[200:]}
    engine = group.machine.engine
    engine.write([], large, group.machine.applied)
    asked: list[int] = []
    original = engine.multi_get

    def multi_get(wanted: list[bytes]) -> list[bytes | None]:
        found = original(wanted)
        asked.append(sum(len(value or b"") for value in found))
        return found

    engine.multi_get = multi_get  # type: ignore[method-assign, assignment]
    _, section = await read_section(group, reads(group, GET, keys))
    assert section.statuses.count(Status.OK) >= 200
    assert sum(asked) < 40 * MEGABYTE and max(asked) <= 32 * MEGABYTE


@on_a_real_loop
async def test_long_frames_yield_and_alternate(monkeypatch: pytest.MonkeyPatch) -> None:
    group = OneGroup()
    keys = fill(group, 1000, 900)
    slices = 0
    max_between = 0
    original = ReadOperations.execute

    def counted(*arguments: object) -> None:
        nonlocal slices
        slices += 1
        original(*arguments)  # type: ignore[arg-type]

    monkeypatch.setattr(ReadOperations, "execute", counted)
    frame = reads(group, GET, keys * 4)
    tasks = [asyncio.ensure_future(group.reader.read(frame)) for _ in range(10)]
    await asyncio.sleep(0)
    begun = slices
    while not all(task.done() for task in tasks):
        before = slices
        await asyncio.sleep(0)
        max_between = max(max_between, slices - before)
    assert begun == 10, "each has its first slice at once"
    assert slices >= 30 and max_between <= 2, "callers then wait for one slice, not for all"


@on_a_real_loop
async def test_a_shard_that_leaves_between_two_slices_is_not_read_any_more() -> None:
    group = OneGroup()
    keys = fill(group, 4000, 100)
    reader = asyncio.ensure_future(group.reader.read(reads(group, GET, keys)))
    await asyncio.sleep(0)
    descriptor = group.machine.ownership.descriptors[group.config.lookup(keys[0]).id]
    descriptor.state = State.FROZEN
    group.machine.engine.write([(b"d", b"e")], {}, group.machine.applied)
    (section,) = frames.unpack_reply(await reader)[1]
    read = section.statuses.count(Status.OK)
    assert 0 < read < 4000
    assert list(section.statuses[read:]) == [Status.WRONG_SHARD] * (4000 - read)
    assert all(section.values[:read]) and not any(section.values[read:])


@on_a_real_loop
async def test_a_replica_that_stops_between_slices_reads_no_more_and_releases_the_lock() -> None:
    group = OneGroup()
    keys = fill(group, 4000, 100)

    looks = 0

    @contextmanager
    def looking() -> Iterator[None]:
        nonlocal looks
        looks += 1
        if looks % 2 == 0:
            raise Stopped("this replica has stopped")
        yield

    reader = Reader(group.machine, looking)
    for _ in range(2):
        with pytest.raises(Stopped):
            await asyncio.wait_for(reader.read(reads(group, GET, keys)), 5)


def test_a_frame_has_a_limit_of_operations() -> None:
    for kind, write in ((frames.READ, False), (frames.WRITE, True)):
        for count, passes in ((frames.MAX_OPERATIONS, True), (frames.MAX_OPERATIONS + 1, False)):
            keys = [b"k"] * count
            section = frames.pack_section(
                1,
                b"s" * 16,
                0,
                bytes([PUT if write else GET]) * count,
                range(count) if write else [],
                keys,
                keys,
            )
            frame = frames.pack_frame(kind, 0, 0, [section])
            if passes:
                frames.check_frame(frame, kind, Limits())
            else:
                with pytest.raises(MalformedFrame, match="operations"):
                    frames.check_frame(frame, kind, Limits())


@pytest.mark.costly
def test_a_clerk_fetches_the_remainder_of_a_reply_that_is_too_large() -> None:
    async def main() -> None:
        group = OneGroup()
        keys = fill(group, 64, MEGABYTE)
        async with AsyncShardClerk(["c:1"], dialer=group, rng=Random(1)) as clerk:
            found = await clerk.multi_get(keys)
            assert list(found) == keys and all(found.values())
            assert len(group.frames) <= 16 + 2 * 64, "later frames request only as much as fits into a reply"
            group.frames.clear()
            assert len(await asyncio.gather(*(clerk.get(keys[0]) for _ in range(200)))) == 200
            assert len(group.frames) <= 100
            group.frames.clear()
            scans = [[pair async for pair in clerk.scan(start, keys[40])] for start in keys[:8]]
            assert [len(scan) for scan in scans] == [40 - n for n in range(8)]

            async def scan(n: int) -> int:
                return len([pair async for pair in clerk.scan(keys[n], keys[n + 3])])

            assert await asyncio.gather(*(scan(n % 60) for n in range(100))) == [3] * 100
            # After large replies, the next frames are sized by their own replies.
            small = fill(group, 1, 10)
            for _ in range(30):
                await clerk.get(small[0])
            group.frames.clear()
            await asyncio.gather(*(clerk.get(small[0]) for _ in range(512)))
            assert len(group.frames) <= 4

    asyncio.run(asyncio.wait_for(main(), 60))


def test_a_frame_of_appends_to_large_values_writes_a_bounded_amount_at_once() -> None:
    """An append has a few bytes, but copies the whole value. So the bytes that one entry writes are bounded, in
    order.
    """

    async def main() -> None:
        group = OneGroup()
        keys = fill(group, 40, MEGABYTE - 64)
        async with AsyncShardClerk(["c:1"], dialer=group, rng=Random(1)) as clerk:
            await clerk.put("first", "of all")
            written: list[int] = []
            original = group.machine.engine.write

            def write(deleted, changes, applied):  # type: ignore[no-untyped-def]
                written.append(sum(len(value or b"") for value in changes.values()))
                original(deleted, changes, applied)

            group.machine.engine.write = write  # type: ignore[method-assign]
            calls = [clerk.append(key, text) for key in keys for text in ("one;", "two;")]
            await asyncio.gather(*calls)
            assert all(group.value(key)[-8:] == b"one;two;" for key in keys)  # type: ignore[index]
            assert max(written) < 20 * MEGABYTE

    asyncio.run(asyncio.wait_for(main(), 60))


def test_a_command_of_only_appends_reports_those_that_were_not_applied() -> None:
    group = OneGroup()
    keys = fill(group, 30, MEGABYTE - 64)
    shard = group.config.lookup(keys[0]).id
    section = frames.pack_section(shard, b"s" * 16, 0, bytes([APPEND]) * 30, range(1, 31), keys, [b"x"] * 30)
    frame = frames.pack_frame(frames.WRITE, 0, 1 << 41, [section])
    (reply,) = frames.unpack_reply(group.arrive(frame))[1]
    done = reply.statuses.count(Status.OK)
    assert list(reply.statuses) == [Status.OK] * done + [Status.NOT_ANSWERED] * (30 - done)
    assert 16 <= done < 20
    # The retry gets the first results unchanged, and some more.
    (reply,) = frames.unpack_reply(group.arrive(frame))[1]
    assert reply.statuses.count(Status.OK) > done
    assert group.value(keys[0]) == bytes(MEGABYTE - 64) + b"x"


# ---- The end of a range is exclusive


@pytest.mark.parametrize("kind", ["memory", "rocks"])
def test_a_range_delete_keeps_its_end_key(kind: str, tmp_path: Path) -> None:
    engine: Engine = (
        MemoryEngine(SimDisk(Random(1)).open()) if kind == "memory" else RocksEngine(tmp_path / "db")
    )
    keys = [b"d" + bytes([n]) for n in range(97, 110)]
    engine.write([], dict.fromkeys(keys, b"v"), SnapshotMeta(1, 1))
    start, end = keys[3], keys[7]
    batch = WriteBatch(engine)
    for key in (keys[5], end):
        batch.put(key, b"newer")
    batch.delete_range(start, end)
    left = [key for key in keys if not start <= key < end]
    assert batch.get(start) is None and batch.get(end) == b"newer"
    assert [key for key, _ in batch.scan(b"d", b"e")] == left
    assert [key for key, _ in batch.first(b"d", b"e", 99)] == left
    batch.commit(SnapshotMeta(2, 1))
    assert [key for key, _ in engine.scan(b"d", b"e")] == left
    assert engine.multi_get([start, keys[5], end]) == [None, None, b"newer"]
    batch.delete_range(keys[0], keys[2])  # The same holds if nothing writes the end key again.
    batch.commit(SnapshotMeta(3, 1))
    assert [key for key, _ in engine.scan(b"d", b"e")] == left[2:]
    engine.close()
