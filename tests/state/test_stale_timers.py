"""A dropped shard leaves no expiry timers behind."""

import asyncio
from random import Random
from unittest import mock

import pytest

from shardkv.state import commands, layout, timers
from shardkv.state.machine import ShardMachine
from shardkv.wire.kv.features import LEVEL, Feature
from shardkv.wire.kv.frames import DELETE, DELETE_RANGE, HOLD, PUT, pack_range
from shardkv.wire.kv.transactions import Body, fingerprint
from shardkv.wire.kv.ttl import TAKES_OVER, pack_hold
from tests.sim.checks.timer_rules import check_timers
from tests.sim.world import World, in_world
from tests.state.expiring_group import Group, commit, votes_yes
from tests.state.moving_group import CLOSE_RIGHT, MIGRATE_RIGHT, SPLIT

HOUR = 3_600_000
FEW = 2


@pytest.fixture(autouse=True)
def small_shards_are_swept(monkeypatch):
    monkeypatch.setattr(timers, "MAX_KEYS_WITHOUT_SWEEP", FEW)
    monkeypatch.setattr(timers, "MIN_RANGE_TOMBSTONE_KEYS", FEW)


def timed_keys(machine):
    return sorted(layout.parse_timer_key(item)[1] for item in machine.engine.keys(b"y", b"z"))


def group_with(keys, level=LEVEL):
    group = Group(level)
    for key in keys:
        group.put(key, HOUR)
    return group


def release_right_half(group):
    for step in (SPLIT, MIGRATE_RIGHT, CLOSE_RIGHT, commands.release(2, 3)):
        group.do(step)


def sweep(group, page=3):
    """Returns the number of ticks that the sweep has taken."""
    for ticks in range(100):
        check_timers(group.machine)
        if not group.machine.expiry.sweep.is_running:
            assert group.machine.engine.get(layout.TIMER_SWEEP) is None
            return ticks
        assert group.machine.expiry.any_ttls and group.machine.expiry.next_tick_ms == 0
        group.do(commands.tick(0, 200, page))
    raise AssertionError("the sweep does not end")


@pytest.mark.parametrize(("moved", "ticks"), [(0, 0), (FEW, 0), (FEW + 1, 2), (30, 11)])
def test_a_released_shard_loses_its_timers_in_bounded_steps(moved, ticks):
    group = group_with([b"a", *(b"m" * (1 + n) for n in range(moved))])
    release_right_half(group)
    assert sweep(group) == ticks and timed_keys(group.machine) == [b"a"]


def test_the_sweep_reads_only_the_entries_of_the_dropped_range():
    group = group_with([b"a", b"b", b"c", b"d", b"e"])
    expiry = group.machine.expiry
    assert expiry.sweep.next_reads(10) == []
    expiry.drop_range(b"b", b"e")
    assert expiry.sweep.next_reads(10) == [b"xb", b"xc", b"xd"]


def test_the_sweep_reads_no_entries_while_the_dropped_range_has_none():
    group = group_with([b"a", b"m", b"n", b"o"])
    release_right_half(group)
    engine = group.machine.engine
    assert group.machine.expiry.sweep.next_reads(10) == []
    with mock.patch.object(engine, "multi_get", wraps=engine.multi_get) as multi_get:
        group.do(commands.tick(0, 200, 10))
    assert not any(call.args[0] for call in multi_get.call_args_list)
    assert timed_keys(group.machine) == [b"a"]


@pytest.mark.parametrize("is_committed", [False, True])
def test_the_sweep_keeps_the_timer_of_a_key_that_has_returned(is_committed):
    group = group_with([b"m", b"n", b"o"])
    expiry = group.machine.expiry
    expiry.drop_range(b"m", b"")
    group.do(commands.tick(0, 200))
    expiry.install_new(group.machine.ownership.descriptors[1], [b"dn"], [2 * HOUR], [])
    if is_committed:
        group.do(commands.tick(0, 200))
    expiry.sweep.step(10)
    group.do(commands.tick(0, 200))
    assert timed_keys(group.machine) == [b"n"]


def test_each_tick_has_the_same_effect_whether_or_not_a_replica_knows_the_range_to_be_empty():
    knowing, reading = (group_with([b"a", b"b", b"m", b"n", b"o", b"p", b"\xff"]) for _ in range(2))
    release_right_half(knowing)
    release_right_half(reading)
    while knowing.machine.expiry.sweep.is_running:
        knowing.do(commands.tick(0, 200, 3))
        with mock.patch.object(timers.WriteBatch, "is_known_empty", return_value=False):
            reading.do(commands.tick(0, 200, 3))
        assert knowing.machine.engine.dump() == reading.machine.engine.dump()


def test_raising_the_level_frees_the_timers_of_earlier_moves():
    group = group_with([b"a", b"m", b"\xff"], Feature.TIMER_SWEEP.level - 1)
    release_right_half(group)
    assert not sweep(group) and len(timed_keys(group.machine)) == 3
    group.do(commands.raise_level(Feature.TIMER_SWEEP.level))
    assert sweep(group) and timed_keys(group.machine) == [b"a"]
    group.do(commands.raise_level(LEVEL))
    assert not sweep(group)


def test_a_group_without_ttls_needs_no_ticks():
    group = Group()
    release_right_half(group)
    assert not sweep(group) and not group.machine.expiry.any_ttls


def test_a_deferred_key_between_stale_timers_still_expires():
    group = group_with([b"x", b"y"])
    group.write(HOLD, b"z", pack_hold(HOUR, 0, b""))
    group.put(b"a", 1000)
    assert votes_yes(group, 1, Body(((b"a", fingerprint(b"1")),), (), ()))
    group.pass_time(3000)
    group.machine.expiry.drop_range(b"x", b"")
    assert sweep(group) and timed_keys(group.machine) == [b"a"]
    commit(group, 1)
    group.pass_time(500)
    assert group.machine.engine.get(b"da") is None


@pytest.mark.costly
@pytest.mark.parametrize("seed", range(4))
def test_replicas_agree_and_keep_the_live_timers_whatever_happens_during_a_sweep(seed):
    states = []
    for restarts in (False, True):
        group, rng = Group(), Random(seed)
        for _ in range(150):
            key, end = sorted(bytes([n]) for n in rng.sample(range(1, 25), 2))
            ttl_ms = rng.choice([1000, HOUR, HOUR, 2 * HOUR])
            match rng.randrange(12):
                case 0:  # The range migrates away and back.
                    group.machine.expiry.drop_range(key, rng.choice([end, b""]))
                    group.do(commands.tick(0, 2))
                case 1 | 2:
                    group.do(commands.tick(rng.choice([0, 1000]), 2, 3))
                case 3:
                    kind, value = rng.choice([(PUT, b""), (DELETE, b""), (DELETE_RANGE, pack_range(end, 0))])
                    group.write(kind, key, value)
                case 4 | 5:
                    group.write(HOLD, key, pack_hold(ttl_ms, TAKES_OVER, b""))
                case _:
                    group.put(key, ttl_ms)
            check_timers(group.machine)
            if restarts:
                group.machine = ShardMachine(1, group.machine.engine)
        sweep(group)
        states.append(group.machine.engine.dump())
    assert states[0] == states[1]


@pytest.mark.costly
@in_world(groups=(1, 2), controllers=1, shards=1)
async def test_leaders_sweep_after_moves_there_and_back(world: World):
    clerk, keys = world.clerk(), [b"%02d" % n for n in range(20)]
    await asyncio.gather(*(clerk.put(key, "1", ttl=3600) for key in keys))
    shard = (await world.config()).lookup(b"0")
    for gid in (3 - shard.gid, shard.gid):
        await world.move(shard.id, gid)
        await world.settle()
    await asyncio.sleep(2)
    for gid, expected in ((shard.gid, keys), (3 - shard.gid, [])):
        for process in world.of(gid):
            assert timed_keys(process.group.machine) == expected
            assert process.group.machine.expiry.any_ttls == bool(expected)
