"""Which replies confirm a watch, and so how old the values of a mirror with `max_age` can be."""

import asyncio
from dataclasses import replace
from math import ceil
from unittest import mock

import pytest

from shardkv import Stale
from shardkv.raft.errors import NotLeader
from shardkv.raft.protocol.messages import Entry, EntryKind
from shardkv.server import confirmations as _confirmations
from shardkv.server import watching
from shardkv.server.confirmations import Confirmations, aligned_deadline, is_plain
from shardkv.state import commands
from shardkv.state.ownership import State
from shardkv.wire.calls import Code, parse_reply
from shardkv.wire.kv.frames import PUT
from shardkv.wire.kv.watches import WATCHER_BYTES, Poll, WatchSegment, pack_poll, unpack_updates
from tests.client.one_clerk import against_one_group
from tests.client.one_group import NOW_MS, OneGroup
from tests.helpers.waiting import eventually
from tests.server.migration.migrations import partition, state_at
from tests.server.retained_changes import restart_without_buffers, retain, synced_token
from tests.sim import loop
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.world import in_world
from tests.state.one_machine import write

MAX_AGE = 3.0


def now():
    return asyncio.get_running_loop().time()


# ---- Single polls


async def poll(group, segment, wait_ms=0, watcher=0):
    """The update for the segment, or None if the poll is rejected."""
    request = Poll(bytes([watcher]) * WATCHER_BYTES, wait_ms, [segment])
    code, body = parse_reply(await group.watches.poll(pack_poll(request)))
    return unpack_updates(body)[0] if code is Code.OK else None


async def listed_segment(group):
    (segment,) = (await poll(group, WatchSegment(((b"a", b"b"),)))).segments
    return segment


def values(update):
    return [value for _, _, value in update.changes]


@pytest.mark.parametrize(
    ("is_leader", "lag_seconds", "is_confirmed"),
    [(False, 0.9, True), (False, 1.1, False), (True, 3.9, True), (True, 4.1, False)],
)
@in_virtual_time
async def test_a_replica_confirms_only_after_it_has_applied_the_acknowledged_writes(
    is_leader, lag_seconds, is_confirmed
):
    group = OneGroup()
    segment = await listed_segment(group)

    async def apply_slowly():
        await asyncio.sleep(lag_seconds)
        group._log(write(2, PUT, b"a/1", b"acknowledged", NOW_MS))

    group._log(write(1, PUT, b"a/1", b"applied", NOW_MS))
    group.is_leader, group.read_barrier = is_leader, apply_slowly
    update = await poll(group, segment)
    assert is_plain(update) == is_confirmed
    assert values(update) == ([b"applied", b"acknowledged"] if is_confirmed else [b"applied"])


@in_virtual_time
async def test_after_a_failed_barrier_a_watcher_gets_its_cursor_and_then_one_rejection():
    group = OneGroup()
    segment = await listed_segment(group)
    group._log(write(1, PUT, b"z", b"", NOW_MS))
    with mock.patch.object(group, "read_barrier", side_effect=NotLeader(0)):
        (successor,) = (await poll(group, segment)).segments
    assert successor.cursor.entry == group.machine.applied.index
    assert is_plain(await poll(group, successor, watcher=1))
    assert await poll(group, successor) is None
    assert is_plain(await poll(group, successor))


@mock.patch.object(watching, "MAX_WAITING_POLLS", 3)
def test_a_replica_remembers_a_limited_number_of_watchers_to_reject():
    async def scenario():
        group = OneGroup()
        segment = await listed_segment(group)
        group.read_barrier = mock.Mock(side_effect=NotLeader(0))
        sizes = []
        for watcher in range(4):
            await poll(group, segment, watcher=watcher)
            sizes.append(len(group.watches._to_reject))
        assert sizes == [1, 2, 3, 1]

    loop.run(scenario())


@in_virtual_time
async def test_a_replica_that_stalls_during_a_poll_does_not_confirm_it():
    group = OneGroup()
    waiting = asyncio.create_task(poll(group, await listed_segment(group), 10_000))
    await asyncio.sleep(1)
    group.is_stalled = True
    group.watches.on_state_change()
    assert not is_plain(await waiting)


@in_virtual_time
async def test_a_page_that_ends_with_its_term_does_not_confirm():
    group = OneGroup()
    segment = await listed_segment(group)
    group._log(write(1, PUT, b"a/1", b"old", NOW_MS))
    group.machine.apply([Entry(group.machine.applied.index + 1, 2, EntryKind.NOOP, b"")])
    with mock.patch.object(group, "read_barrier") as barrier:
        update = await poll(group, segment)
    assert values(update) == [b"old"] and not is_plain(update) and not barrier.called
    assert is_plain(await poll(group, *update.segments))


@in_virtual_time
async def test_a_listing_takes_one_barrier_and_a_waiter_for_a_lock_none():
    group = OneGroup()
    segment = await listed_segment(group)
    with mock.patch.object(group, "read_barrier") as barrier:
        request = Poll(bytes(WATCHER_BYTES), 0, [segment, WatchSegment(((b"x", b"y"),))])
        followed, _ = unpack_updates(parse_reply(await group.watches.poll(pack_poll(request)))[1])
        assert is_plain(followed) and barrier.call_count == 1


@pytest.mark.parametrize("seconds", [0.03, 1.0, 9.999])
def test_idle_polls_end_together_and_only_a_little_early(seconds):
    starts = [1000 + seconds * step / 1000 for step in range(1000)]
    deadlines = [aligned_deadline(start, seconds) for start in starts]
    assert len(set(deadlines)) <= 32 * ceil(seconds) + 1
    assert all(
        15 / 16 <= (end - start) / seconds <= 1.0001 for start, end in zip(starts, deadlines, strict=True)
    )


def change_state(group, state):
    group.machine.ownership.descriptors[1].state = state
    group._log(commands.learn([]))


@in_virtual_time
async def test_frozen_keys_get_their_changes_but_no_confirmation_until_they_are_served_again():
    group = OneGroup()
    segment = await listed_segment(group)
    group._log(write(1, PUT, b"a/1", b"last", NOW_MS))
    change_state(group, State.FROZEN)
    began = now()
    update = await poll(group, segment)
    assert values(update) == [b"last"] and now() == began
    update = await poll(group, *update.segments)
    assert update.segments[0].cursor is not None and 0.09 < now() - began <= 0.1
    confirmations = Confirmations(group, group.machine)
    assert confirmations.min_hold_seconds([segment], frozen_polls=2000) == 2.0
    change_state(group, State.LENDING)
    assert confirmations.min_hold_seconds([segment], frozen_polls=2000) == 0.0
    assert is_plain(await poll(group, *update.segments))


@pytest.mark.parametrize(("are_others_frozen", "hold_seconds"), [(False, 0.1), (True, 1.0)])
@mock.patch.object(_confirmations, "FROZEN_POLLS_PER_SECOND", 10)
def test_only_the_polls_of_frozen_keys_prolong_the_hold(are_others_frozen, hold_seconds):
    async def scenario():
        group = OneGroup()
        segment = await listed_segment(group)
        if are_others_frozen:
            change_state(group, State.FROZEN)
        others = asyncio.gather(*[poll(group, segment, 5000, watcher=1 + each) for each in range(10)])
        await eventually(lambda: group.watches.waiting == 10)
        change_state(group, State.FROZEN)
        for expected_seconds in hold_seconds, 0.1:
            began = now()
            await poll(group, segment)
            assert now() - began == pytest.approx(expected_seconds, rel=0.07)
            await others

    loop.run(scenario())


@in_virtual_time
async def test_keys_that_were_dropped_without_an_event_are_listed_again():
    group = OneGroup()
    segment = await listed_segment(group)
    change_state(group, State.ABSENT)
    assert (await poll(group, segment)).segments == (replace(segment, cursor=None),)


@against_one_group
async def test_a_delayed_reply_adds_at_most_a_third_to_the_age_of_a_mirrors_values(group, clerk):
    mirror, serve = await clerk.mirror("a/", max_age=MAX_AGE), group.watches.poll
    polled, replied_at = asyncio.Event(), []

    async def serve_once_with_a_delay(payload):
        if polled.is_set():
            await asyncio.Event().wait()
        polled.set()
        reply = await serve(payload)
        replied_at.append(now())
        await asyncio.sleep(1.5)
        return reply

    await asyncio.sleep(0.5)
    group.watches.poll = serve_once_with_a_delay
    await polled.wait()
    await clerk.put("a/1", "1")
    await asyncio.sleep(2)
    await eventually(lambda: mirror.age > MAX_AGE, poll_seconds=0.01)
    assert MAX_AGE < now() - replied_at[0] < MAX_AGE * 4 / 3 + 0.02


# ---- Mirrors in clusters


async def mirror_at(world, process, prefix="a/", max_age=MAX_AGE):
    """A clerk, and its mirror that begins at this replica."""
    clerk = world.clerk()
    await clerk.get("a/n")
    clerk._core._watches._first_replica = lambda *_: process.address
    return clerk, await clerk.mirror(prefix, max_age=max_age)


def keep_from(world, clerk, processes):
    name = list(world.clerk_hosts)[world.clerks.index(clerk)]
    world.network.blocked_links |= {(name, each.address) for each in processes}


async def count_up(clerk, mirror, seconds, padding=b""):
    """Change a key ten times per second. Returns the longest time for which the mirror has served a replaced
    value, and for how many of those reads it was stale.
    """
    replaced_at, longest, stale_reads = {}, 0.0, 0
    for number in range(10 * seconds):
        await clerk.put("a/n", b"%d" % (number + 1) + padding)
        replaced_at[number] = now()
        await asyncio.sleep(0.1)
        try:
            longest = max(longest, now() - replaced_at.get(int(mirror.get("a/n", b"0")), now()))
        except Stale:
            stale_reads += 1
    return longest, stale_reads


async def slow_down_a_follower(world):
    leader = await world.leader(1)
    follower = next(each for each in world.of(1) if each is not leader)
    world.network.bytes_per_second[leader.address, follower.address] = 20_000
    return follower


@pytest.mark.costly
@pytest.mark.parametrize("replicas", [3, 5])
def test_a_mirror_leaves_a_follower_that_lags_but_makes_progress(replicas):
    @in_world(groups=(1,), controllers=1, shards=1, replicas=replicas)
    async def scenario(world):
        _, mirror = await mirror_at(world, await slow_down_a_follower(world))
        longest, stale_reads = await count_up(world.clerk(), mirror, 12, padding=b" " * 5000)
        assert longest < MAX_AGE and not stale_reads

    scenario()


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, shards=1)
async def test_a_clerk_that_reaches_only_a_lagging_follower_gets_changes_but_no_confirmations(world):
    follower = await slow_down_a_follower(world)
    clerk, mirror = await mirror_at(world, follower)
    await asyncio.sleep(1)
    keep_from(world, clerk, [each for each in world.of(1) if each is not follower])
    longest, stale_reads = await count_up(world.clerk(), mirror, 12, padding=b" " * 5000)
    assert longest <= MAX_AGE * 4 / 3 and stale_reads
    delivered = mirror._feed.updates
    await eventually(lambda: mirror._feed.updates > delivered, seconds=60, poll_seconds=0.1)
    assert mirror.age > MAX_AGE


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, shards=1)
async def test_a_leader_that_is_cut_off_confirms_nothing(world):
    leader = await world.leader(1)
    others = [each for each in world.of(1) if each is not leader]
    clerk, mirror = await mirror_at(world, leader, max_age=0.3)
    await asyncio.sleep(1)
    keep_from(world, clerk, others)
    world.network.isolate(leader.address, [each.address for each in others])
    await asyncio.sleep(0.4)
    assert leader.group.replica.is_leader and mirror.age > 0.3


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, shards=1)
async def test_a_follower_confirms_mirrors_without_waking_its_group(world):
    leader = await world.leader(1)
    _, mirror = await mirror_at(world, next(each for each in world.of(1) if each is not leader))
    await asyncio.sleep(5)
    for _ in range(50):
        await asyncio.sleep(0.1)
        assert leader.group.replica.core.role.quiescent and mirror.age < MAX_AGE / 3 + 0.1


@pytest.mark.costly
@in_world(controllers=1, shards=2)
async def test_the_source_of_a_move_confirms_only_the_keys_that_it_still_serves(world):
    shard = (await world.config()).lookup(b"a/n")
    source, target = shard.gid, 3 - shard.gid
    await world.split(shard.id, b"b")
    await world.settle()
    clerk = world.clerk()
    moving, staying = [await clerk.mirror(prefix, max_age=MAX_AGE) for prefix in ("a/", "b/")]
    await world.move(shard.id, target)
    await eventually(lambda: State.SERVING in state_at(world, target, shard.id), poll_seconds=0.0002)
    partition(world, source, target)
    longest, stale_reads = await count_up(world.clerk(), moving, 6)
    assert state_at(world, source, shard.id) == {State.FROZEN}
    assert longest <= MAX_AGE and stale_reads and staying.age < MAX_AGE / 3 + 0.1
    world.network.heal()
    await eventually(lambda: moving.age < 1, seconds=30, poll_seconds=0.1)
    assert moving["a/n"] == b"60"


# ---- The entry that ends a move


async def commit_half_of_a_transaction(world):
    """Write "1/k" and "9/k" in a transaction. Returns the shards that then have them, of which only the first
    knows the outcome, and the addresses of the groups of "1/k", "z" and "9/k".
    """
    config, writer = await world.config(), world.clerk()
    left, elsewhere = config.lookup(b"1"), config.lookup(b"z")
    (third,) = {1, 2, 3} - {left.gid, elsewhere.gid}
    here, there, aside = ([each.address for each in world.of(gid)] for gid in (left.gid, elsewhere.gid, third))
    await writer.atomic().put("1/j", "").put("z", "").commit()  # The clerk finds the leaders.

    # The other group prepares too, but its vote reaches nobody.
    world.network.partition(here + aside, there)
    world.network.blocked_links |= {(address, name) for address in there for name in world.clerk_hosts}
    commit = asyncio.ensure_future(writer.atomic().put("1/k", "new").put("9/k", "new").put("z", "new").commit())
    await asyncio.sleep(1)
    await world.kill_clerk(writer)
    await asyncio.gather(commit, return_exceptions=True)

    await world.split(left.id, b"5")
    await world.settle()
    right = (await world.config()).lookup(b"9")
    await world.move(right.id, third)
    await world.settle()
    world.network.heal()
    world.network.partition(aside, there)
    assert await world.clerk().get("1/k") == b"new"
    return left, right, (here, there, aside)


@pytest.mark.costly
@pytest.mark.parametrize("is_from_disk", [False, True])
@in_world(controllers=1, shards=2)
async def test_a_watch_gets_the_write_of_an_entry_that_ends_a_move_and_merges_the_shard(world, *, is_from_disk):
    await world.join(3)
    await world.settle()
    await world.wait_for_levels()
    await retain(world, b"9/")
    token = await synced_token(world.clerk(), "9/")
    left, right, (here, there, aside) = await commit_half_of_a_transaction(world)
    world.network.partition(here, aside)  # The merge has to wait for the move.
    await world.move(right.id, left.gid)
    await world.merge(left.id, force=True)
    await asyncio.sleep(2)
    world.network.heal()
    world.network.partition(aside, there)
    await world.settle()
    world.network.heal()
    if is_from_disk:
        await restart_without_buffers(world)
    clerk = world.clerk()
    await clerk.put("9/last", "")
    async with clerk.watch("9/", after=token, reset=False) as watch:
        assert [(await watch.next(30)).key for _ in range(2)] == [b"9/k", b"9/last"]
