"""For how long a write with an identity is remembered while shards move and the times of groups differ."""

import asyncio

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.raft.machine import STAMP
from shardkv.raft.protocol.messages import Entry, EntryKind
from shardkv.server.migration.sessions import date_kept_sessions, with_target_dates
from shardkv.server.migration.shard_copy import Chunk
from shardkv.state import commands, layout
from shardkv.state.codec import items_of, put_items
from shardkv.wire.kv.features import LEVEL
from shardkv.wire.kv.frames import APPEND
from shardkv.wire.sessions import DEFAULT_TTL_MS, SessionClock, SessionEntry, used_ms_of
from tests.client.one_group import NOW_MS, OneGroup
from tests.gateway.grpc_world import FrontEnd, identity, service_at
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.world import in_world
from tests.state.one_machine import ONE, write

MINUTE_MS = 60_000
NO_CHANGE = commands.learn([])  # This command only carries the time.
SESSION = layout.session_key(1, b"s" * 16)


def session_entry(used_ms):
    entry = SessionEntry(acked_below=3, used_ms=used_ms)
    entry.add(3, b"")
    entry.add(4, b"reply")
    return entry.encode()


# ---- The dates in a chunk


@pytest.mark.parametrize(
    ("used_ms", "target_ms", "expected_ms"),
    [
        (900, 5000, 4900),
        (900, 1001, 901),
        (900, 1000, 900),
        (900, 10, 900),
        (1500, 5000, 5000),
        (7000, 5000, 7000),
    ],
)
def test_a_session_entry_keeps_its_age_at_the_target(used_ms, target_ms, expected_ms):
    items = {
        b"dgone": None,
        layout.session_key(1, b"g" * 16): None,
        SESSION: session_entry(used_ms),
        b"dkey": b"value",
        layout.participant_key(1, b"s" * 16, 1): b"participant",
    }
    reply = pb.PullReply(clock_ms=1000)
    put_items(reply, items)
    chunk = Chunk.parse(ONE, pb.PullRequest(level=LEVEL), reply.SerializeToString(), 0.0)
    dated = items_of(with_target_dates(chunk, target_ms))
    assert dated == items | {SESSION: session_entry(expected_ms)}
    assert list(dated) == chunk.keys  # The chunk lists its TTLs in this order.


@pytest.mark.parametrize(("item", "target_ms"), [(b"dkey", 5000), (SESSION, 1000)])
def test_a_chunk_that_needs_no_new_dates_is_not_packed_again(item, target_ms):
    reply = pb.PullReply(clock_ms=1000)
    put_items(reply, {item: session_entry(900)})
    chunk = Chunk.parse(ONE, pb.PullRequest(level=LEVEL), reply.SerializeToString(), 0.0)
    assert with_target_dates(chunk, target_ms) is chunk.reply


@pytest.mark.parametrize(("now_ms", "expected_ms"), [(5000, 5000), (5999, 5000), (6000, 10)])
def test_a_session_entry_that_a_jump_keeps_leaves_with_the_time_of_the_jump(now_ms, expected_ms):
    items = {SESSION: session_entry(10)}
    date_kept_sessions(items, SessionClock(ttl_ms=1000, now_ms=now_ms, keep_until_ms=6000))
    assert used_ms_of(items[SESSION]) == expected_ms


# ---- Moves

TTL_SECONDS = 40
small_world = in_world(groups=(1,), controllers=1, replicas=1, shards=1, session_ttl_ms=TTL_SECONDS * 1000)


async def incr(world, gid):
    """Send the same write as always, through a replica of this group."""
    front_end = FrontEnd(service_at(world, (await world.leader(gid)).group))
    return (await front_end.call("Incr", pb.IncrRequest(key=b"n", by=1, identity=identity(1)))).value


async def let_group_1_fall_behind(world):
    """Keep the cluster off for two lifetimes of a session. Then start group 2, which gets no shard."""
    await world.wait_for_levels()
    await world.of(1)[0].group.machine.flush()
    await world.crash_all()
    await asyncio.sleep(2 * TTL_SECONDS)
    await world.start_all()
    await world.join(2)
    await world.settle()
    await world.wait_for_levels()


async def move_to(world, gid):
    await world.move(1, gid)
    await world.settle()


@pytest.mark.costly
@pytest.mark.parametrize("has_source_caught_up", [False, True])
@small_world
async def test_a_write_is_remembered_after_a_move_to_a_group_whose_time_is_ahead(
    world, *, has_source_caught_up
):
    await let_group_1_fall_behind(world)
    assert await incr(world, 1) == 1
    source, target = (world.of(gid)[0].group for gid in (1, 2))
    assert target.now_ms() - source.now_ms() > TTL_SECONDS * 1000
    if has_source_caught_up:
        await source.replica.propose(NO_CHANGE, client_ms=target.now_ms())
        assert source.machine.clock.keep_until_ms
    await move_to(world, 2)
    await asyncio.sleep(TTL_SECONDS - 5)
    assert await incr(world, 2) == 1


@pytest.mark.costly
@small_world
async def test_sessions_expire_in_a_shard_that_keeps_moving(world):
    await let_group_1_fall_behind(world)
    assert await incr(world, 1) == 1
    for gid in (2, 1) * 6:
        await move_to(world, gid)
        await asyncio.sleep(TTL_SECONDS / 4)
    assert await incr(world, 1) == 2


# ---- Steps of a group's time


@pytest.mark.parametrize(
    ("level", "step_minutes", "waited_minutes", "has_issue_time", "applied"),
    [
        (14, 0, 59, False, 1),
        (14, 0, 61, False, 2),
        (14, 30, 59, False, 1),
        (14, 30, 61, False, 2),
        (14, 31, 59, False, 1),
        (13, 30, 29, False, 1),
        (13, 30, 31, False, 2),
        (13, 31, 59, False, 1),
        (13, 30, 31, True, 1),
    ],
)
@in_virtual_time
async def test_a_step_up_to_the_wall_time_shortens_the_hour_of_a_write_only_below_level_14(
    level, step_minutes, waited_minutes, has_issue_time, applied
):
    group = OneGroup()
    machine, began_ms = group.machine, NOW_MS + 1000

    def log(command, at_ms):
        data = STAMP.pack(at_ms, max(at_ms, began_ms + step_minutes * MINUTE_MS)) + command
        machine.apply([Entry(machine.applied.index + 1, 1, EntryKind.COMMAND, data)])

    assert machine.clock.ttl_ms == DEFAULT_TTL_MS == 60 * MINUTE_MS
    log(commands.raise_level(level), began_ms)
    assert machine.level == level
    log(write(1, APPEND, b"k", b"x", began_ms), began_ms)
    for minute in range(step_minutes, step_minutes + waited_minutes + 1):
        log(NO_CHANGE, began_ms + minute * MINUTE_MS)
    issued_ms = began_ms if has_issue_time else machine.clock_ms
    log(write(1, APPEND, b"k", b"x", issued_ms), machine.clock_ms)
    assert group.value(b"k") == b"x" * applied
