"""Exact TTLs at feature level 3, and TTLs under one second in groups below that level."""

import asyncio
from random import Random

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.client.core.requests import check_ttl
from shardkv.raft.membership.reconfigure import transfer_leadership
from shardkv.server.migration import source
from shardkv.server.migration.options import MigrationOptions
from shardkv.server.migration.ttls import remaining_ttls
from shardkv.server.reads.validation import validate_reads
from shardkv.state import commands, layout
from shardkv.state.codec import items_of
from shardkv.state.expiry import MAX_TICK_MS
from shardkv.state.machine import ShardMachine
from shardkv.state.txn.participant import Participant
from shardkv.storage.memory import MemoryEngine
from shardkv.wire.kv.features import LEVEL
from shardkv.wire.kv.frames import (
    EXPIRE,
    HOLD,
    INCR,
    PREPARE_FULL,
    PUT,
    TRANSACT_FULL,
    WITH_TTL,
    Status,
    pack_delta,
)
from shardkv.wire.kv.transactions import (
    AS_EXPECTED,
    RETRY_COMPARISON,
    Body,
    fingerprint_of_pairs,
    pack,
    pack_comparison,
)
from shardkv.wire.kv.ttl import pack_hold, pack_ttl, pack_with_ttl
from tests.helpers.cases import cases
from tests.sim import lateness, loop
from tests.sim.environment.disk import SimDisk
from tests.sim.world import World, in_world
from tests.state.expiring_group import Group, TimedGroup, commit, prepared, send_to_participant, votes_yes
from tests.state.one_machine import LOST, entry, learn, member, value_at

INCREMENT = Body(writes=((INCR, b"a", pack_delta(1)),))


# ---- The state machine


@pytest.mark.parametrize("ttl_ms", [1, 100, 1000])
def test_a_ttl_starts_at_its_own_entry_and_is_rounded_up(ttl_ms: int) -> None:
    group = TimedGroup()
    group.elapsed_ms = 400
    group.put(b"a", ttl_ms)
    assert group.machine.expiry.next_tick_ms == 400 + ttl_ms + 1
    assert group.tick(ttl_ms) == [b"a"]
    assert group.tick(1) == group.expiry_items() == []


def test_the_ttl_in_a_prepared_transaction_starts_at_its_commit() -> None:
    group = TimedGroup()
    assert votes_yes(group, 1, Body(writes=((WITH_TTL, b"a", pack_with_ttl(50, PUT, b"1")),)))
    group.elapsed_ms = 700
    commit(group, 1)
    assert group.tick(50) == [b"a"] and group.tick(1) == []


def test_a_lock_keeps_its_slack() -> None:
    group = TimedGroup()
    group.write(HOLD, b"a", pack_hold(2000, 0, b"me"))
    assert [group.tick(ms) for ms in (1000, 1000, MAX_TICK_MS - 1, 1)] == [[b"a"]] * 3 + [[]]


def test_the_reported_ttl_excludes_rounding_and_the_slack_of_a_lock() -> None:
    group = TimedGroup()
    group.machine.set_uncounted_time_source(lambda: 29.5)
    group.put(b"a", 2000)
    group.write(HOLD, b"b", pack_hold(2000, 0, b"me"))
    assert [group.machine.expiry.ttl_ms(key) for key in (b"a", b"b")] == [1970, 1970]


def test_the_clerk_rounds_a_ttl_up_to_a_whole_millisecond() -> None:
    assert [check_ttl(ttl) for ttl in (0.001, 0.0011, 0.9999)] == [1, 2, 1000]
    assert all(check_ttl(ms / 1000) == ms for ms in range(1, 5000)), "floating-point error changes nothing"


def test_a_key_that_fell_due_in_a_closed_shard_expires_when_the_shard_opens() -> None:
    group = TimedGroup()
    for key in (b"a", b"b", b"c"):
        group.put(key, 10)
    group.do(learn(LOST))
    group.do(commands.freeze(1, 2))
    assert len(group.tick(500)) == 3
    assert group.machine.expiry.next_tick_ms is None, "blocked keys cause no extra ticks"
    group.do(commands.thaw(1, 2, 1))
    assert group.machine.expiry.next_tick_ms == 0
    group.write(EXPIRE, b"b", pack_ttl(100))
    assert group.tick(max_keys=1) == [b"b", b"c"] and group.tick() == [b"b"]
    assert group.tick(101) == group.expiry_items() == []


def test_deferred_keys_leave_with_their_shard() -> None:
    group = TimedGroup()
    group.put(b"a", 10)
    group.do(learn(LOST))
    group.do(commands.freeze(1, 2))
    group.tick(500)
    group.do(commands.release(1, 2))
    assert group.tick() == group.expiry_items() == [] and not group.machine.expiry.any_ttls


@pytest.mark.parametrize(
    "body",
    [INCREMENT, Body(((b"a", b"1"),)), Body(ranges=((b"a", b"b", fingerprint_of_pairs([(b"a", b"1")])),))],
    ids=["write", "read", "range"],
)
def test_back_to_back_transactions_do_not_keep_a_key_alive(body: Body) -> None:
    group = TimedGroup()
    group.put(b"a", 10)
    assert votes_yes(group, 1, body)
    assert group.tick(20) == [b"a"]
    commit(group, 1)
    assert not votes_yes(group, 3, body), "the key would be locked again at the next tick"
    assert group.tick() == []
    assert votes_yes(group, 5, INCREMENT)


@pytest.mark.parametrize("seed", cases(range(8), fast=1))
def test_replicas_agree_on_deferred_keys_however_they_batch_and_restart(seed: int) -> None:
    group, rng, attempt = TimedGroup(), Random(seed), 0
    group.do(learn(LOST))
    for number in range(1, 600, 2):
        key, choice = rng.choice([b"a", b"b", b"c", b"d"]), rng.random()
        group.elapsed_ms += rng.randrange(8)
        if choice < 0.3 and group.machine.served_descriptor(key):
            group.write(WITH_TTL, key, pack_with_ttl(rng.randrange(1, 30), PUT, b"1"))
        elif choice < 0.45 and group.machine.served_descriptor(key):
            votes_yes(group, number, Body(writes=((INCR, key, pack_delta(1)),)))
        elif choice < 0.55:
            for part in (
                list(group.machine.participants.by_shard.get(1, ()))
                if group.machine.served_descriptor(key)
                else ()
            ):
                commit(group, part.number)
        elif choice < 0.6:
            group.do(commands.freeze(1, 2, attempt))
        elif choice < 0.7:
            group.do(commands.thaw(1, 2, attempt := attempt + 1))
        else:
            group.tick(max_keys=rng.randint(1, 3))
    entries = [entry(index, command) for index, command in enumerate(group.history, 1)]
    machine = member(MemoryEngine(SimDisk(Random(1)).open()))
    while entries:
        count = rng.randint(1, 5)
        machine.apply(entries[:count])
        machine, entries = ShardMachine(1, machine.engine), entries[count:]
    assert list(machine.engine.scan(b"", b"\xff")) == list(group.machine.engine.scan(b"", b"\xff"))
    assert group.machine.expiry.expired > 10


def test_a_tick_disturbs_a_read_only_transaction_only_if_it_expires_one_of_its_keys() -> None:
    group = TimedGroup()
    group.put(b"a", 100)
    group.put(b"b", 10)
    since = group.machine.incarnation or 1, group.machine.applied.index
    group.machine.incarnation = since[0]

    def outcome() -> int:
        entries = [entry(index, command) for index, command in enumerate(group.history, 1)]
        question = pack_comparison(since, pack(Body(((b"a", b"1"),))))
        return validate_reads(group.machine, question, lambda index: entries[index:])[1][0]

    assert group.tick(50) == [b"a"] and outcome() == AS_EXPECTED
    assert group.tick(60) == [] and outcome() == RETRY_COMPARISON


# ---- Groups below feature level 3

SHORT_PUT = (WITH_TTL, b"a", pack_with_ttl(999, PUT, b"1"))


@pytest.mark.parametrize(
    ("kind", "argument"),
    [
        (WITH_TTL, pack_with_ttl(1, PUT, b"1")),
        (WITH_TTL, pack_with_ttl(999, INCR, pack_delta(1))),
        (EXPIRE, pack_ttl(999)),
        (TRANSACT_FULL, pack(Body(writes=(SHORT_PUT,)))),
        (TRANSACT_FULL, pack(Body(((b"b", None),), (), ((EXPIRE, b"a", pack_ttl(5)),)))),
        (PREPARE_FULL, prepared(1, Body(writes=(SHORT_PUT,)))),
    ],
)
def test_below_level_3_a_short_ttl_is_rejected_as_in_0_3(kind: int, argument: bytes) -> None:
    group = Group(2)
    if kind == EXPIRE or argument.endswith(pack_ttl(5)):
        group.write(PUT, b"a", b"1")
    assert (
        send_to_participant(group, 7 if kind != PREPARE_FULL else 1, kind, argument)[0] == Status.BAD_OPERATION
    )


def test_ttls_migrate_exactly() -> None:
    group = TimedGroup()
    group.machine.set_uncounted_time_source(lambda: 30.0)
    group.put(b"b", 100)
    group.write(HOLD, b"c", pack_hold(2000, 0, b"me"))
    assert votes_yes(group, 1, Body(writes=((WITH_TTL, b"a", pack_with_ttl(50, PUT, b"1")),)))
    group.do(learn(LOST))
    request = pb.PullRequest(shard=1, epoch=2, gid=1, joined=1, can_finish=True, level=LEVEL)
    reply = source.pull(group.machine, request, MigrationOptions())
    items = items_of(reply)
    left = dict(zip(items, reply.left_ms, strict=True))
    assert (left[b"db"], left[b"dc"]) == (71, 3000)
    stored = items[layout.participant_key(1, b"t" * 16, 1)]
    assert stored is not None and Participant.decode(b"t" * 16, 1, stored).ttls_ms == {b"a": 50}
    later = dict(zip(items, remaining_ttls(reply, 0.05), strict=True))
    assert later == left | {b"db": 21}, "the target deducts its wait, except from locks"


# ---- The leader


@pytest.mark.costly
@pytest.mark.parametrize("seed", cases(range(3), fast=1))
def test_keys_expire_on_time(seed: int) -> None:
    assert loop.run(lateness.scenario(seed))


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, shards=1)
async def test_ticks_are_rare_while_deadlines_are_far_and_bounded_while_they_are_near(world: World) -> None:
    clerk, machine = world.clerk(), (await world.leader(1)).group.machine

    async def entries_in(seconds: float) -> int:
        before = machine.applied.index
        await asyncio.sleep(seconds)
        return machine.applied.index - before

    await clerk.put("far", "1", ttl=3600)
    await asyncio.sleep(1)
    assert await entries_in(10) <= 20
    async with clerk.batch() as batch:
        for ms in range(1, 2001):
            batch.put(f"near/{ms}", "1", ttl=ms / 1000)
    assert 80 < await entries_in(2) <= 101
    await clerk.delete("far")
    await asyncio.sleep(1)
    assert await clerk.count() == 0 and await entries_in(10) == 0


@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_writes_that_pile_up_behind_a_hung_disk_do_not_advance_the_time(world: World) -> None:
    clerk, (process,) = world.clerk(), world.of(1)
    await clerk.put("a", "1", ttl=5)
    process.disk.faults.sync_seconds, original = (20.0, 20.0), process.disk.faults.sync_seconds
    writes = []
    for _ in range(30):
        writes.append(asyncio.ensure_future(process.raft.propose(commands.learn([]))))
        await asyncio.sleep(0.5)
    process.disk.faults.sync_seconds = original
    await asyncio.gather(*writes)
    assert (await clerk.ttl("a") or 0) > 2


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, shards=1)
async def test_a_change_of_leader_expires_no_key_early(world: World) -> None:
    clerk = world.clerk()
    await clerk.put("far", "1", ttl=3600)
    for _ in range(4):  # So at least one replica leads for the second time.
        old = await world.leader(1)
        new = world.of(1)[(world.of(1).index(old) + 1) % 3]
        earliest = loop.world_time() + 0.9 / (1 + world.settings.drift)
        await clerk.put("a", "1", ttl=0.9)
        transfer_leadership(old.raft, new.raft.core.id)
        await asyncio.sleep(earliest - 0.05 - loop.world_time())
        assert new.raft.is_leader and value_at(new.group.machine, b"a") == b"1"
        await asyncio.sleep(1.5)
        assert await clerk.get("a") is None


@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_the_reported_ttl_deducts_the_time_in_uncommitted_entries(world: World) -> None:
    clerk, (process,) = world.clerk(), world.of(1)
    await clerk.put("a", "1", ttl=5)
    await asyncio.sleep(0.1)
    process.disk.faults.sync_seconds = (1.0, 1.0)
    await asyncio.sleep(0.2)
    write = asyncio.ensure_future(process.raft.propose(commands.learn([])))
    await asyncio.sleep(0.1)
    assert not write.done() and (process.group.machine.expiry.ttl_ms(b"a") or 0) == pytest.approx(4600, abs=50)
    await write
