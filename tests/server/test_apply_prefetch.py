"""Prefetching parses committed entries, so an exception there would stop every replica at the same entry."""

from __future__ import annotations

import asyncio
from itertools import count
from random import Random
from unittest import mock

import pytest

from shardkv.raft.machine import STAMP
from shardkv.raft.protocol.messages import Entry, EntryKind
from shardkv.server.apply_prefetch import prefetch_entries
from shardkv.state import commands
from shardkv.storage.memory import MemoryEngine
from shardkv.storage.prefetch import Prefetcher
from shardkv.wire.kv import frames, transactions
from shardkv.wire.kv.features import LEVEL
from shardkv.wire.kv.transactions import Body, ParticipantList, Prepare
from shardkv.wire.kv.ttl import pack_ttl, pack_with_ttl
from tests.sim.disk import SimDisk
from tests.state.one_machine import CREATED, entry, learn, member

ENTRIES = 60
KEYS = [b"", b"\0", b"a", b"b", b"c", b"\xff"]
KINDS = [*frames.OPERATIONS, 0, 25, transactions.PUT_KEEP_TTL, frames.FIRST_BUSY, frames.FORBIDDEN]


class Cache:
    """A block cache without any key, whose reads each take `seconds`."""

    def __init__(self, seconds):
        self.now, self.seconds, self.loads = 0.0, seconds, 0

    def cached_bytes(self, key):
        return None

    def load_now(self, key):
        self.now += self.seconds
        return 0

    def load(self, keys, max_bytes, is_urgent):
        self.loads += 1
        return asyncio.ensure_future(asyncio.sleep(0))


def new_machine(level=LEVEL):
    machine = member(MemoryEngine(SimDisk(Random(0)).open()))
    machine.apply([entry(1, learn(CREATED)), entry(2, commands.raise_level(level))])
    return machine


def random_value(rng, kind):
    """An argument for this kind of operation, which is often truncated, corrupt, or meant for another kind."""
    kind, key = rng.choice([kind, kind, kind, rng.choice(KINDS)]), lambda: rng.choice(KEYS)
    if kind in transactions.KINDS_WITH_BODY:
        ranges = [(key(), key(), rng.randbytes(rng.choice([0, 3, 68]))) for _ in range(rng.choice([0, 1, 9]))]
        write = rng.choice([frames.PUT, frames.DELETE, frames.WITH_TTL, frames.EXPIRE])
        writes = ((write, b"a", random_value(rng, frames.WITH_TTL)[: 5000 * (write != frames.DELETE)]),)
        value = transactions.pack(Body(((b"b", None),), tuple(ranges), writes))
        if kind in transactions.PREPARES:
            value = transactions.pack_prepare(Prepare(1000, ParticipantList(1, ((b"a", b"c"),)), value))
        elif kind == frames.COMPARE:
            value = transactions.pack_comparison((0, 0), value)
    elif kind == frames.DELETE_RANGE:
        value = frames.pack_range(key(), 0)
    else:
        value = pack_ttl(1000) if kind == frames.EXPIRE else pack_with_ttl(1000, frames.PUT, b"v")
    damaged = bytearray(value)
    for _ in range(rng.choice([0, 0, 1, 2])):
        damaged[rng.randrange(len(damaged))] = rng.choice([0, 1, 2, 255])
    return bytes(damaged[: rng.choice([None, None, rng.randrange(len(damaged))])])


def random_entry(rng, index, level):
    """An entry as any release may have logged it: with any frame version, and with or without elapsed time."""
    if rng.random() < 0.1:
        return Entry(index, 1, EntryKind.NOOP, b"")
    if rng.random() < 0.3:
        tick = commands.tick(rng.choice([0, 2000, 1 << 31]), rng.choice([0, 1, 100]))
        command = rng.choice([tick if level else learn(), commands.copy_sessions(1, b""), commands.check(b"")])
    else:
        sections = []
        for _ in range(rng.randint(1, 3)):
            kinds = rng.choices(rng.choice([KINDS, [rng.choice(KINDS)]]), k=rng.choice([1, 1, 3, 70]))
            keys, values = rng.choices(KEYS[1:], k=len(kinds)), [random_value(rng, kind) for kind in kinds]
            seqs, session = range(1, len(kinds) + 1), rng.choice([frames.NO_SESSION, rng.randbytes(16)])
            sections.append(
                frames.pack_section(rng.choice([1, 1, 9]), session, 0, bytes(kinds), seqs, keys, values)
            )
        version = rng.randint(frames.FIRST_VERSION, frames.VERSION if level else frames.BASE_VERSION)
        frame = frames.pack_frame(frames.WRITE, 0, 1000, sections, version=version)
        frames.check_frame(frame, frames.WRITE, frames.Limits())
        command = commands.frame(frame, 1 << 20)
    pieces = commands.with_elapsed(b"", command, 5) if level == LEVEL else None
    return Entry(index, 1, EntryKind.COMMAND, STAMP.pack(1000 + index, 0) + b"".join(pieces or [command]))


@pytest.mark.parametrize("read_seconds", [0.0, 0.001], ids=["idle", "active"])
@pytest.mark.parametrize("level", [0, 1, LEVEL])
def test_no_entry_makes_a_prefetch_fail_or_change_a_result(level, read_seconds):
    async def scenario():
        rng, cache = Random(level), Cache(read_seconds)
        machine, plain = new_machine(level), new_machine(level)
        machine.engine.prefetcher, machine.now_ms = Prefetcher(cache, lambda: cache.now), count().__next__
        entries = [random_entry(rng, index, level) for index in range(3, 3 + ENTRIES)]
        while entries:
            ready, loading = prefetch_entries(machine, entries[: rng.randint(1, 5)])
            if loading is not None:
                await loading
            assert machine.apply(entries[:ready]) == plain.apply(entries[:ready]) != []
            entries = entries[ready:]
        assert machine.engine.dump() == plain.engine.dump() and bool(cache.loads) == bool(read_seconds)

    asyncio.run(scenario())


def test_a_frame_waits_only_for_the_ranges_that_its_work_budget_lets_it_read():
    async def scenario():
        machine, keys = new_machine(), [b"k%04d" % number for number in range(frames.MAX_OPERATIONS)]
        machine.now_ms, kinds = count().__next__, bytes([frames.DELETE_RANGE]) * len(keys)
        ends = [frames.pack_range(key + b"z", 0) for key in keys]
        section = frames.pack_section(1, b"s" * 16, 0, kinds, range(1, len(keys) + 1), keys, ends)
        frame = frames.pack_frame(frames.WRITE, 0, 1000, [section], version=frames.BASE_VERSION)
        entries = [entry(3, commands.frame(frame, 1 << 20))]
        with mock.patch.object(machine.engine, "scan", wraps=machine.engine.scan) as scan:
            await prefetch_entries(machine, entries)[1]
        (reply,) = frames.unpack_reply(machine.apply(entries)[0])[1]
        assert 0 < reply.statuses.count(frames.Status.OK) <= scan.call_count < len(keys) / 4

    asyncio.run(scenario())
