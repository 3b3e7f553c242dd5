"""Reads that cannot leave the event loop end their slices by time, and give the same results on a slow disk."""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import count
from unittest import mock

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.client import AsyncShardClerk
from shardkv.raft.replica import Replica
from shardkv.server.migration import source
from shardkv.server.migration.options import MigrationOptions
from shardkv.server.reads.validation import validate_reads
from shardkv.state import commands, journal
from shardkv.state.codec import cursor_to_pb, items_of
from shardkv.state.machine import ShardMachine
from shardkv.state.ownership import JOURNAL, Cursor
from shardkv.state.values import value_in
from shardkv.storage.memory import MemoryEngine, MemoryView
from shardkv.wire.kv.features import LEVEL
from shardkv.wire.kv.frames import PUT, WRITE, pack_frame, pack_section
from shardkv.wire.kv.transactions import Body, pack, pack_as_expected, pack_comparison
from shardkv.wire.util.time_slice import LONG_SLICE_MS, SLICE_MS
from shardkv_addons.backup.source import open_view
from tests.sim.world import World, in_world
from tests.state.one_machine import entry, write
from tests.state.source_group import Source

PAIRS = {b"!%03d" % n: b"%d" % n for n in range(300)}


class SlowReads:
    """Advances the replicas' wall clocks by 1 ms for each client key that is read, except by log entries."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.total_ms = self.longest_ms = self._iteration_ms = 0
        self.is_applying = False
        init, apply, get = Replica.__init__, ShardMachine.apply, MemoryEngine.get

        def init_with_slow_clock(replica, **arguments):
            init(replica, **arguments)
            replica.wall_ms = lambda: arguments["clock_ms"]() + self.total_ms

        def apply_quickly(machine, entries):
            self.is_applying = True
            replies = apply(machine, entries)
            self.is_applying = False
            return replies

        def slow(scan):
            return lambda *given, **named: (self._read(item) for item in scan(*given, **named))

        patch.setattr(Replica, "__init__", init_with_slow_clock)
        patch.setattr(ShardMachine, "apply", apply_quickly)
        patch.setattr(MemoryEngine, "get", lambda engine, key: get(engine, self._read(key)))
        patch.setattr(MemoryEngine, "estimate_bytes", lambda *_: 0)  # RocksDB needs no scan for this.
        patch.setattr(MemoryView, "scan", slow(MemoryView.scan))
        for name in ("scan", "scan_back", "keys"):
            patch.setattr(MemoryEngine, name, slow(getattr(MemoryEngine, name)))

    def _read(self, item):
        if not self.is_applying and (item if isinstance(item, bytes) else item[0]).startswith(b"d"):
            if not self._iteration_ms:
                asyncio.get_running_loop().call_soon(setattr, self, "_iteration_ms", 0)
            self.total_ms, self._iteration_ms = self.total_ms + 1, self._iteration_ms + 1
            self.longest_ms = max(self.longest_ms, self._iteration_ms)
        return item


async def scans(world: World, clerk: AsyncShardClerk) -> None:
    assert [pair async for pair in clerk.scan()] == list(PAIRS.items())
    assert [pair async for pair in clerk.scan(reverse=True)] == list(PAIRS.items())[::-1]
    assert [key async for key in clerk.scan(keys_only=True)] == list(PAIRS)
    assert await clerk.count() == len(PAIRS)


async def many_short_scans(world: World, clerk: AsyncShardClerk) -> None:
    async def first(start: bytes) -> list[tuple[bytes, bytes]]:
        return [pair async for pair in clerk.scan(start, None, 1)]

    assert await asyncio.gather(*map(first, PAIRS)) == [[pair] for pair in PAIRS.items()]


async def validation(world: World, clerk: AsyncShardClerk) -> None:
    for last, is_valid in (b"299", True), (b"other", False):
        atomic = clerk.atomic()
        for key, value in (PAIRS | {b"!299": last}).items():
            atomic.expect(key, value)
        assert bool(await atomic.commit()) == is_valid


async def digests(world: World, clerk: AsyncShardClerk) -> None:
    await world.check_groups()


async def backup(world: World, clerk: AsyncShardClerk) -> None:
    view = await open_view(world._dialer, [(await world.leader(1)).address], world.rng)
    found = {
        key[1:]: value_in(value, True)
        async for page in view.pages()
        for key, value in page
        if key.startswith(b"d")
    }
    assert found == PAIRS


async def sizes(world: World, clerk: AsyncShardClerk) -> None:
    measured = (await world.leader(1)).group._sizes
    while sum(size.keys for size in measured.all().values()) != len(PAIRS):
        await asyncio.sleep(0.1)


async def move(world: World, clerk: AsyncShardClerk) -> None:
    await world.start_group(2)
    await world.join(2)
    await world.leave(1)
    await world.settle()
    assert dict([pair async for pair in clerk.scan()]) == PAIRS


@pytest.mark.costly
@pytest.mark.parametrize(
    ("read", "max_ms"),
    [
        *((read, SLICE_MS) for read in (scans, many_short_scans, digests, backup, sizes)),
        (validation, LONG_SLICE_MS),
        (move, LONG_SLICE_MS),
    ],
)
def test_the_event_loop_keeps_running(
    read: Callable[[World, AsyncShardClerk], Awaitable[None]], max_ms: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = SlowReads(monkeypatch)

    @in_world(groups=(1,), replicas=1, controllers=1, shards=1)
    async def scenario(world: World) -> None:
        clerk = world.clerk()
        await asyncio.gather(*map(clerk.put, PAIRS, PAIRS.values()))
        await read(world, clerk)
        # A page also reads the key at which the next one begins.
        assert disk.total_ms >= len(PAIRS) and disk.longest_ms <= max_ms + 2

    scenario()


def journal_request(position: int) -> pb.PullRequest:
    request = pb.PullRequest(shard=1, epoch=2, gid=1, joined=1, can_finish=True, level=LEVEL)
    getattr(request, "from").CopyFrom(cursor_to_pb(Cursor(JOURNAL, b"", position)))
    return request


def with_journal() -> tuple[ShardMachine, list[bytes]]:
    group, keys = Source(), [b"a%02d" % n for n in range(50)]
    group.apply([write(n, PUT, key, b"new") for n, key in enumerate(keys, 1)])
    return group.machine, [b"d" + key for key in keys]


def test_a_journal_that_is_slow_to_read_comes_in_short_pages_before_the_freeze() -> None:
    (machine, items), options, position, pages = with_journal(), MigrationOptions(), 0, []
    machine.now_ms, descriptor = count().__next__, machine.ownership.descriptors[1]
    for now_ms, is_due in (lambda: 0, True), (machine.now_ms, False):
        policy = source.FreezePolicy(options, now_ms)
        assert policy.should_freeze(descriptor, journal_request(0), machine.engine) == is_due
    while position < descriptor.journal_length:
        reply = source.pull(machine, journal_request(position), options)
        position = reply.next.position
        pages.append(list(items_of(reply)))
    assert max(map(len, pages)) <= LONG_SLICE_MS and set(items) <= {item for page in pages for item in page}


def test_a_page_that_ends_by_time_skips_no_entry_of_the_journal() -> None:
    group, keys = Source(), [b"a%02d" % n for n in range(50)]
    # The keys of one frame have consecutive positions, with no gaps where the session's item used to be.
    section = pack_section(1, b"s" * 16, 0, bytes([PUT]) * 50, range(1, 51), keys, keys)
    group.apply([commands.frame(pack_frame(WRITE, 0, 1000, [section]), 1 << 20)])
    group.machine.now_ms = count().__next__
    reply = source.pull(group.machine, journal_request(0), MigrationOptions())
    passed = [item for at, item in journal.since(group.machine.engine, 1, 0) if at < reply.next.position]
    assert 0 < len(passed) < len(keys) and set(items_of(reply)) == set(passed)


def test_a_slow_disk_does_not_fail_the_second_round_of_a_validation() -> None:
    machine, items = with_journal()
    machine.now_ms, position = count().__next__, (machine.incarnation, machine.applied.index)
    request = pack_comparison(position, pack(Body(tuple((item[1:], b"new") for item in items))))
    _, result, _ = validate_reads(machine, request, lambda index: [entry(index + 1, commands.tick(1, 1))])
    assert result == pack_as_expected(position, [])


def test_the_items_of_the_journal_are_prefetched_while_the_disk_is_slow() -> None:
    machine, items = with_journal()
    prefetcher = machine.engine.prefetcher = mock.AsyncMock(is_active=False)
    asyncio.run(source.prefetch_journal(machine, journal_request(0), MigrationOptions()))
    prefetcher.prefetch.assert_not_called()
    prefetcher.is_active = True
    asyncio.run(source.prefetch_journal(machine, journal_request(0), MigrationOptions()))
    assert set(items) <= set(prefetcher.prefetch.call_args.args[0])


@pytest.mark.costly
@pytest.mark.parametrize("other_key", [b"!other", b"~other"], ids=["one group", "two groups"])
def test_the_ranges_of_a_transaction_are_cached_before_a_follower_applies_it(
    other_key: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk, cached, missed, scan = SlowReads(monkeypatch), set(), list[bytes](), MemoryEngine.scan

    def scan_with_cache(engine, start, end, in_pieces=False):
        if start[1:] in PAIRS:
            missed.extend([start] * (disk.is_applying and (engine, start) not in cached))
            cached.add((engine, start))
        return scan(engine, start, end, in_pieces)

    monkeypatch.setattr(MemoryEngine, "scan", scan_with_cache)

    @in_world(controllers=1, shards=2)
    async def scenario(world: World) -> None:
        clerk = world.clerk()
        await asyncio.gather(*map(clerk.put, PAIRS, PAIRS.values()))
        async with clerk.transaction() as transaction:
            for key in list(PAIRS)[:100]:
                assert await transaction.scan(key, key + b"\0") == [(key, PAIRS[key])]
            transaction.put(other_key, b"new")
        await world.converge(10.0)
        assert await clerk.get(other_key) == b"new"
        assert len(cached) == 3 * 100 and not missed
        assert disk.longest_ms <= 3 * (SLICE_MS + 2)  # The three replicas share one event loop here.

    scenario()
