"""The proofs that confirm watches neither delay changes nor end many idle polls at once."""

import asyncio
from collections import Counter
from dataclasses import replace
from random import Random
from statistics import median
from unittest import mock

import pytest

from shardkv.client import Synced
from shardkv.client.watches.manager import LONG_POLL_SECONDS
from shardkv.raft.errors import NotLeader
from shardkv.server.confirmations import is_plain
from shardkv.server.watching import LINGER_SECONDS, RESPITE_SECONDS
from shardkv.state.ownership import State
from shardkv.wire.kv.frames import PUT
from shardkv.wire.kv.watches import (
    WATCHER_BYTES,
    Poll,
    WatchCursor,
    WatchSegment,
    WatchUpdate,
    pack_poll,
    pack_updates,
    unpack_updates,
)
from tests.client.one_clerk import against_one_group
from tests.client.one_group import NOW_MS, OneGroup
from tests.helpers.waiting import eventually
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.world import in_world
from tests.state.one_machine import write

KEYS = ((b"a", b"b"),)


def now():
    return asyncio.get_running_loop().time()


def slow_down_barriers(group, seconds):
    """As at a follower, one request is in flight at a time, and later barriers share the next one."""
    ends = [0.0]

    async def barrier():
        if now() >= ends[-1] - seconds:
            ends.append(max(now(), ends[-1]) + seconds)
        await asyncio.sleep(ends[-1] - now())

    group.read_barrier = barrier
    return ends


def request(segment, wait_ms, watcher=0):
    return pack_poll(Poll(watcher.to_bytes(WATCHER_BYTES), wait_ms, [segment]))


async def timed_poll(group, segment, wait_ms):
    began = now()
    (update,) = unpack_updates((await group.watches.poll(request(segment, wait_ms)))[1:])
    return update, round(now() - began, 2)


async def confirmed_segment(barrier_seconds):
    """A group, and a segment that it has just confirmed."""
    group = OneGroup()
    listing, _ = await timed_poll(group, WatchSegment(KEYS), 0)
    slow_down_barriers(group, barrier_seconds)
    update, _ = await timed_poll(group, *listing.segments, 0)
    assert is_plain(update)
    return group, listing.segments[0]


def change(group, number=1):
    group._log(write(number, PUT, b"a/1", b"new", NOW_MS))


@pytest.mark.parametrize("barrier_seconds", [0.001, 0.2])
@in_virtual_time
async def test_few_of_4000_idle_polls_end_at_one_instant(barrier_seconds):
    group, segment = await confirmed_segment(barrier_seconds)

    async def end_of_poll(watcher):
        await asyncio.sleep(watcher / 400)
        await group.watches.poll(request(segment, 10_000, watcher))
        return round(now(), 4)

    ends = sorted(await asyncio.gather(*map(end_of_poll, range(4000))))
    settled = [end for end in ends if end > ends[0] + 3 * barrier_seconds]  # The first ones have no proof.
    assert len(settled) > 3600 and max(Counter(settled).values()) <= 13


@pytest.mark.parametrize(
    ("barrier_seconds", "idle_seconds", "wait_ms", "age_ms", "seconds"),
    [
        (0.04, 0, 1000, 0, 0.04),
        (0.06, 0, 1000, 100, 0),
        (0.21, 5, 1000, 5250, 0),
        (0.21, 0, 0, 0, 0.21),
    ],
)
@in_virtual_time
async def test_changes_wait_only_for_a_fast_barrier_or_one_that_is_due(
    barrier_seconds, idle_seconds, wait_ms, age_ms, seconds
):
    group, segment = await confirmed_segment(barrier_seconds)
    await asyncio.sleep(idle_seconds)
    change(group)
    update, waited = await timed_poll(group, segment, wait_ms)
    assert len(update.changes) == 1 and (update.proof_age_ms, waited) == (age_ms, seconds)
    assert update.segments == ((replace(segment, cursor=update.cursor),) if age_ms else ())


@pytest.mark.parametrize(("quiet_seconds", "age_ms"), [(0.32, 400), (2, 0)])
@in_virtual_time
async def test_a_change_ends_a_wait_without_a_barrier(quiet_seconds, age_ms):
    group, segment = await confirmed_segment(0.04)
    waiting = asyncio.create_task(timed_poll(group, segment, 10_000))
    await asyncio.sleep(quiet_seconds)
    change(group)
    group.watches.on_state_change()
    update, waited = await waiting
    assert len(update.changes) == 1 and not is_plain(update)
    assert (update.proof_age_ms, waited) == (age_ms, quiet_seconds)


@pytest.mark.parametrize("is_at_leader", [True, False])
@pytest.mark.parametrize("pause_seconds", [0, 0.07, 3])
@in_world(groups=(1,), controllers=1, shards=1)
async def test_an_event_follows_its_put_at_once(world, *, is_at_leader, pause_seconds):
    leader = await world.leader(1)
    replica = next(each for each in world.of(1) if (each is leader) == is_at_leader)
    world.network.distance = lambda *ends: 0.002
    clerk = world.clerk()
    await clerk.get("a")
    clerk._core._watches._first_replica = lambda *_: replica.address
    async with clerk.watch("a", synced=True) as events:
        while not isinstance(await events.next(), Synced):
            pass
        put_seconds, event_seconds = [], []
        for number in range(8):
            await asyncio.sleep(pause_seconds)
            began, event = now(), asyncio.ensure_future(events.next())
            event.add_done_callback(lambda _, began=began: event_seconds.append(now() - began))
            await clerk.put("a", str(number))
            put_seconds.append(now() - began)
            assert (await event).value == b"%d" % number
    assert median(event_seconds) <= median(put_seconds) + (0.001 if is_at_leader else 0.004)
    assert max(event_seconds) <= 2 * max(put_seconds)
    await asyncio.sleep(2.5 * LINGER_SECONDS + LONG_POLL_SECONDS)
    assert not replica.group.replica.core.health.awaits_commits


@pytest.mark.parametrize(
    ("watchers", "pause_seconds", "key", "has_respite"),
    [
        (300, 0.001, b"b", True),
        (300, 0.02, b"b", False),
        (3, 0.001, b"b", False),
        (300, 0.001, b"a/1", False),
    ],
)
@in_virtual_time
async def test_only_frequent_scans_for_many_idle_watchers_stop_the_notices_of_commits(
    watchers, pause_seconds, key, has_respite
):
    group, segment = await confirmed_segment(0.001)
    requests = []
    group.await_commits = requests.append
    polls = [group.watches.poll(request(segment, 10_000, watcher)) for watcher in range(watchers)]
    waiting = asyncio.gather(*polls)
    for number in range(1, 50):
        await asyncio.sleep(pause_seconds)
        group._log(write(number, PUT, key, b"new", NOW_MS))
    assert (False in requests) == has_respite
    await asyncio.sleep(RESPITE_SECONDS + 0.01)
    assert requests[-1:] != [False]
    await waiting


@pytest.mark.parametrize(
    ("wait_seconds", "age_seconds", "is_backdated"),
    [(1, 0.4, True), (1, 0.6, False), (10, 0.9, True), (10, 1.1, False)],
)
@in_virtual_time
async def test_an_idle_poll_is_backdated_only_to_a_recent_proof(wait_seconds, age_seconds, is_backdated):
    group, segment = await confirmed_segment(0.1)
    idle = asyncio.create_task(timed_poll(group, segment, 1000 * wait_seconds))
    await asyncio.sleep(wait_seconds - age_seconds)
    await group.watches.poll(request(segment, 0, watcher=1))
    update, _ = await idle
    assert is_plain(update) != is_backdated
    assert update.proof_age_ms == pytest.approx(1000 * age_seconds * is_backdated, abs=50)


@in_virtual_time
async def test_backdated_replies_are_shared_and_renew_the_proof_once():
    group, segment = await confirmed_segment(0.21)
    await asyncio.sleep(5)
    change(group)
    group.read_barrier = mock.Mock(side_effect=group.read_barrier)
    first, second = [await group.watches.poll(request(segment, 1000, each)) for each in range(2)]
    await asyncio.sleep(0.31)
    assert first is second and group.read_barrier.call_count == 1
    update, _ = await timed_poll(group, segment, 1000)
    assert update.proof_age_ms == 350
    await asyncio.sleep(0.01)
    assert group.read_barrier.call_count == 2
    running = len(asyncio.all_tasks())
    await group.watches.stop()
    await asyncio.sleep(0.01)
    assert len(asyncio.all_tasks()) == running - 1


@in_virtual_time
async def test_a_watcher_leaves_a_replica_whose_background_barrier_has_failed():
    group, segment = await confirmed_segment(0.21)
    change(group)
    group.read_barrier = mock.Mock(side_effect=NotLeader(0))
    assert (await timed_poll(group, segment, 1000))[0].proof_age_ms
    await asyncio.sleep(0.01)
    update, _ = await timed_poll(group, segment, 1000)
    assert not update.proof_age_ms and not is_plain(update) and group.watches._to_reject


@in_virtual_time
async def test_frozen_keys_get_no_backdated_confirmation():
    group, segment = await confirmed_segment(0.21)
    change(group)
    group.machine.ownership.descriptors[1].state = State.FROZEN
    group.machine.steps += 1
    update, waited = await timed_poll(group, segment, 1000)
    assert update.changes and not update.proof_age_ms and not is_plain(update) and not waited


@in_virtual_time
async def test_a_poll_without_a_wait_gets_a_new_proof_although_it_also_has_frozen_keys():
    """`Synced` relies on that confirmation."""
    group = OneGroup(shards=2)
    listing, _ = await timed_poll(group, WatchSegment(((b"!", b"#"),)), 0)  # These keys are in shard 1.
    (segment,) = listing.segments
    slow_down_barriers(group, 0.21)
    await timed_poll(group, segment, 0)
    other = group.machine.ownership.descriptors[2]
    other.state = State.FROZEN
    group.machine.steps += 1
    group._log(write(1, PUT, b"!", b"new", NOW_MS))
    frozen = replace(segment, ranges=((other.start, other.end),))
    reply = await group.watches.poll(pack_poll(Poll(bytes(WATCHER_BYTES), 0, [segment, frozen])))
    update, frozen_update = unpack_updates(reply[1:])
    assert update.changes and is_plain(update) and not is_plain(frozen_update)


def test_each_update_keeps_the_age_of_its_proof_in_a_reply_without_versions():
    updates = [WatchUpdate([]), WatchUpdate([], WatchCursor(1, 2, 3), proof_age_ms=50)]
    assert unpack_updates(pack_updates(updates)) == updates


@against_one_group
async def test_a_backdated_confirmation_counts_from_the_start_of_its_barrier(group, clerk):
    slow_down_barriers(group, 0.2)
    mirror = await clerk.mirror("a/", max_age=9)
    await asyncio.sleep(2)
    proved_at = now() - mirror.age
    group.read_barrier = mock.Mock(side_effect=group.read_barrier)
    await clerk.put("a/1", "new")
    await asyncio.sleep(0.05)
    assert mirror["a/1"] == b"new" and now() - mirror.age == pytest.approx(proved_at, abs=0.05)
    await eventually(lambda: mirror.age < 1, poll_seconds=0.01)
    assert now() - proved_at == pytest.approx(3.2, abs=0.1) and group.read_barrier.call_count == 2


@pytest.mark.costly
@pytest.mark.parametrize("write_interval", [0.1, 0.6])
@in_world(groups=(1,), controllers=1, shards=1)
async def test_a_follower_100_ms_away_delivers_changes_without_waiting_for_its_barrier(
    world, *, write_interval
):
    leader = await world.leader(1)
    follower = next(each for each in world.of(1) if each is not leader)
    world.network.distance = lambda *ends: 0.1 if follower.address in ends else 0.0

    async def mirror_at_follower(prefix, max_age):
        clerk = world.clerk()
        await clerk.get(prefix)
        clerk._core._watches._first_replica = lambda *_: follower.address
        return await clerk.mirror(prefix, max_age=max_age)

    idle = [await mirror_at_follower("idle/", 3) for _ in range(4)]  # They keep a barrier in flight.
    mirror, writer, rng = await mirror_at_follower("a/", 30), world.clerk(), Random(1)
    await asyncio.sleep(2)

    async def delivery_seconds(number):
        await asyncio.sleep(rng.uniform(0, 60 * write_interval))
        await writer.put(f"a/{number}", "")
        written_at = now()
        await eventually(lambda: f"a/{number}" in mirror, poll_seconds=0.01)
        assert all(each.age < 2 for each in idle)
        return now() - written_at

    seconds = sorted(await asyncio.gather(*map(delivery_seconds, range(60))))
    # At worst, the follower learns of a commit (0.1 s) just after a reply. The next poll arrives 0.2 s
    # later, and its reply takes 0.1 s.
    assert seconds[-1] <= 0.41
