"""A key's value and TTL are read atomically, and transactions validate the deadline at commit."""

import asyncio
import contextlib
from random import Random

import pytest

from shardkv import Entry, TransactionConflict
from shardkv.client.entries import to_entry
from shardkv.state import commands
from shardkv.state.txn.lock_table import deadline_range
from shardkv.storage.memory import MemoryEngine
from shardkv.wire.kv import frames
from shardkv.wire.kv.entries import NO_TTL_STAMP, WireEntry, pack_entry, unpack_entry, unpack_value_and_version
from shardkv.wire.kv.features import LEVEL, Feature
from shardkv.wire.kv.frames import EXPIRE, HOLD, PREPARE, PUT, RENEW, SETTLE, MalformedFrame, Status
from shardkv.wire.kv.transactions import (
    PUT_KEEP_TTL,
    Body,
    ParticipantList,
    Prepare,
    ResolveAction,
    fingerprint,
    fingerprint_of_entry,
    fingerprint_of_pairs,
    pack,
    pack_prepare,
    pack_resolve,
)
from shardkv.wire.kv.ttl import pack_hold, pack_renew, pack_ttl
from tests.helpers.cases import cases
from tests.sim.environment.disk import SimDisk
from tests.sim.world import in_world
from tests.state.expiring_group import Group
from tests.state.one_machine import CREATED, learn, member

LOW, HIGH = b"\x01low", b"\xfehigh"  # With two shards, these keys lie in different groups.


def test_entries_survive_packing_and_truncated_ones_are_rejected():
    rng = Random(1)
    for _ in range(300):
        ttl_ms = rng.choice([None, 0, rng.getrandbits(40)])
        stamp = rng.choice([None, b"", bytes(8), rng.randbytes(24)])
        version = rng.choice([None, 1, 2**53])
        entry = WireEntry(rng.randbytes(rng.randrange(3)), ttl_ms, rng.random() < 0.5, stamp, version)
        packed = pack_entry(entry)
        assert unpack_entry(packed) == entry
        assert unpack_value_and_version(packed) == (entry.value, version)
        truncated = packed[: rng.randrange(len(packed) - len(entry.value))]
        for unpack in (unpack_entry, unpack_value_and_version):
            with pytest.raises(MalformedFrame):
                unpack(truncated)


@in_world(shards=2, controllers=1)
async def test_entries_distinguish_permanent_expiring_absent_and_locked_keys(world):
    clerk = world.clerk()
    await clerk.put(LOW, "")
    await clerk.put(HIGH, "session", ttl=100)
    await clerk.put("street", "12 Main Street", ttl=100)
    async with clerk.lock("lock"), clerk.register("service", "10.0.0.7:80"):
        found = await clerk.get_entries([LOW, HIGH, "absent", "lock", "service", "street"])
        assert found[LOW] == Entry(b"", None) and found["absent"] is None
        assert found[HIGH].value == b"session" and 95 < found[HIGH].ttl <= 100
        assert [key for key, entry in found.items() if entry and entry.is_lock] == ["lock", "service"]
        scanned = [(key, entry.is_lock, entry.ttl is None) async for key, entry in clerk.scan_entries()]
        assert scanned == [
            (LOW, False, True),
            (b"lock", True, False),
            (b"service", True, False),
            (b"street", False, False),
            (HIGH, False, False),
        ]
    backwards = [(key, entry.value) async for key, entry in clerk.scan_entries(limit=2, reverse=True)]
    assert backwards == [(HIGH, b"session"), (b"street", b"12 Main Street")]


@pytest.mark.costly
@in_world(groups=(1,), shards=1, controllers=1)
async def test_a_value_is_never_read_with_the_ttl_of_another_write(world):
    writer, reader, seen = world.clerk(), world.clerk(), set()

    async def write():
        while True:
            await writer.put("k", "expiring", ttl=50)
            await asyncio.sleep(world.rng.uniform(0.05, 0.1))
            await writer.delete("k")
            await writer.put("k", "permanent")
            await asyncio.sleep(world.rng.uniform(0.05, 0.1))

    writing = asyncio.ensure_future(write())
    for _ in range(150):
        entries = [await reader.get_entry("k"), *[entry async for _, entry in reader.scan_entries()]]
        seen.update((entry.value, entry.ttl is None) for entry in entries if entry)
    writing.cancel()
    assert seen == {(b"expiring", False), (b"permanent", True)}


@pytest.mark.costly
@pytest.mark.parametrize(
    "written", cases([HIGH, None, LOW], fast=1), ids=["two groups", "read-only", "one group"]
)
@pytest.mark.parametrize(("before", "after"), [(100, 200), (100, None), (None, 100), (100, "unchanged")])
@in_world(shards=2, controllers=1)
async def test_a_commit_fails_if_and_only_if_the_deadline_has_changed(world, *, written, before, after):
    clerk, other = world.clerk(), world.clerk()
    await clerk.put(LOW, "v", ttl=before)
    with contextlib.nullcontext() if after == "unchanged" else pytest.raises(TransactionConflict):
        async with clerk.transaction() as tx:
            assert (await tx.get_entry(LOW)).value == b"v"
            await tx.get("another")
            await asyncio.sleep(3)
            if after != "unchanged":
                await other.expire(LOW, after)
            if written:
                tx.put(written, "new")
    assert not written or (await clerk.get(written) == b"new") == (after == "unchanged")


@in_world(groups=(1,), shards=1, controllers=1)
async def test_a_key_that_was_absent_between_two_reads_does_not_become_permanent(world):
    clerk, other = world.clerk(), world.clerk()
    await clerk.put("k", "1", ttl=100)
    with pytest.raises(TransactionConflict):
        async with clerk.transaction() as tx:
            await tx.get("k")
            await other.delete("k")
            await tx.get_entry("k")
            await other.put("k", "1", ttl=100)
            tx.put("k", "2", keep_ttl=True)
    assert (await clerk.get_entry("k")).ttl is not None


@in_world(groups=(1,), shards=1, controllers=1)
async def test_a_value_and_a_ttl_that_were_read_apart_are_validated(world):
    clerk, other = world.clerk(), world.clerk()
    await clerk.put("k", "permanent")
    with pytest.raises(TransactionConflict):
        async with clerk.transaction() as tx:
            await tx.get("k")
            await other.put("k", "expiring", ttl=100)
            await tx.get_entry("k")


@in_world(shards=2, controllers=1)
async def test_a_transaction_sees_the_ttls_of_its_own_writes(world):
    clerk = world.clerk()
    await clerk.put("a", "1", ttl=100)
    async with clerk.transaction() as tx:
        tx.add("a", ttl=7)
        tx.add("new", ttl=7)
        tx.put("b", "1", ttl=8)
        tx.append("b", "2")
        assert (await tx.get_entry("a")).ttl > 90
        assert await tx.get_entries(["new", "b"]) == {"new": Entry(b"1", 7), "b": Entry(b"12", 8)}
        tx.expire("a", None)
        tx.delete("b")
        assert await tx.get_entries(["a", "b"]) == {"a": Entry(b"2", None), "b": None}


@pytest.mark.costly
@pytest.mark.parametrize("keys", cases([[LOW, HIGH], [LOW]], fast=1), ids=["two groups", "one group"])
@in_world(shards=2, controllers=1)
async def test_puts_that_keep_the_ttl_do_not_move_the_deadline(world, *, keys):
    clerk, clock = world.clerk(), asyncio.get_running_loop().time
    for key in keys:
        await clerk.put(key, "v", ttl=10)
    began = clock()

    async def rewrite(tx):
        entries = await tx.get_entries(keys)
        await asyncio.sleep(0.5)
        for key in keys if all(entries.values()) else ():
            tx.put(key, "new", keep_ttl=True)
        return entries[LOW]

    values = set()
    while (entry := await clerk.transact(rewrite)) and clock() < began + 60:
        values.add(entry.value)
    assert values == {b"v", b"new"} and 9 < clock() - began < 20


@pytest.mark.parametrize("reads_deadline", [False, True])
def test_only_a_prepared_read_of_the_deadline_blocks_expire_and_renew(reads_deadline):
    group = Group()
    assert group.write(HOLD, b"lock", pack_hold(10_000, 0, b"me")) is Status.OK
    renewal = pack_renew(group.machine.locks.last_token, 10_000)
    stamp = group.machine.expiry.deadline_version(b"lock")
    expected = fingerprint_of_entry(b"me", stamp) if reads_deadline else fingerprint(b"me")
    share = pack(Body(((b"lock", expected),), (), ((PUT, b"other", b"1"),)))
    group.send_to_participant(
        PREPARE, b"lock", pack_prepare(Prepare(1000, ParticipantList(1, ((b"l", b"p"), (b"x", b"y"))), share))
    )
    status = Status.LOCKED if reads_deadline else Status.OK
    assert group.write(RENEW, b"lock", renewal) is group.write(EXPIRE, b"lock", pack_ttl(9000)) is status
    group.send_to_participant(SETTLE, b"lock", pack_resolve(ResolveAction.COMMIT, 1000))
    assert group.write(RENEW, b"lock", renewal) is Status.OK
    assert group.keys() == [b"lock", b"other"]


def test_below_level_3_a_range_of_one_key_does_not_block_expire():
    """Replicas of 0.3 let it pass, and all replicas must agree."""
    group = Group(level=Feature.PACKED_PAGES.level)
    group.write(PUT, b"k", b"v")
    scanned = (*deadline_range(b"k"), fingerprint_of_pairs([(b"k", b"v")]))
    share = pack(Body((), (scanned,), ((PUT, b"other", b"1"),)))
    group.send_to_participant(
        PREPARE, b"k", pack_prepare(Prepare(1000, ParticipantList(1, ((b"k", b"p"), (b"x", b"y"))), share))
    )
    assert group.write(PUT, b"k", b"w") is Status.LOCKED
    assert group.write(EXPIRE, b"k", pack_ttl(9000)) is Status.OK


def test_a_stamp_changes_with_the_holder_even_if_the_deadline_does_not():
    group = Group()
    group.write(HOLD, b"lock", pack_hold(10_000, 0, b"me"))
    held = group.machine.expiry.deadline_version(b"lock")
    assert group.write(frames.APPEND, b"lock", b"") is Status.OK
    assert group.machine.expiry.deadline_version(b"lock") not in (held, NO_TTL_STAMP)
    assert group.machine.expiry.deadline_version(b"permanent") == NO_TTL_STAMP


def test_a_key_with_no_time_left_is_not_permanent():
    assert to_entry(unpack_entry(pack_entry(WireEntry(b"v", 0)))) == Entry(b"v", 0.0)


def test_below_level_3_a_group_applies_new_transactions_as_03_does():
    group = Group()
    group.machine = member(MemoryEngine(SimDisk(Random(1)).open()))
    group.do(learn(CREATED))
    group.do(commands.raise_level(Feature.PACKED_PAGES.level))
    group.write(PUT, b"k", b"v")
    reading_deadline = pack(Body(((b"k", fingerprint_of_entry(b"v", b"")),), (), ((PUT, b"j", b"1"),)))
    keeping_ttl = pack(Body(writes=((PUT_KEEP_TTL, b"k", b"v"),)))
    for statuses in ([Status.CAS_FAILED, Status.BAD_OPERATION], [Status.OK, Status.OK]):
        assert [
            group.write(frames.TRANSACT_FULL, b"k", each) for each in (reading_deadline, keeping_ttl)
        ] == statuses
        group.do(commands.raise_level(LEVEL))
