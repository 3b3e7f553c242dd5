"""Read snapshots in a simulated cluster: what they show, what a write barrier blocks, and every limit."""

import asyncio
from contextlib import suppress
from unittest import mock

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.client import BeingRestored, Busy, ClerkClosed, DeadlineExceeded, PermissionDenied, SnapshotExpired
from shardkv.client.core.commit.coordinator import Coordinator
from shardkv.client.snapshots.coordinator import SnapshotCoordinator
from shardkv.client.snapshots.handle import SnapshotHandle, SnapshotPart
from shardkv.server.expiry.ticks import MIN_INTERVAL_SECONDS, TICK_SECONDS
from shardkv.server.expiry.ttl_clock import ElapsedTime
from shardkv.server.snapshots.options import DEFAULT_OPTIONS
from shardkv.server.snapshots.service import SnapshotService
from shardkv.state import commands
from shardkv.state.machine import ShardMachine
from shardkv.state.ownership import State
from shardkv.storage.memory import MemoryEngine
from shardkv.wire.kv.key_ranges import EVERY_KEY, KeyRanges
from shardkv.wire.kv.snapshots import IDLE_SECONDS, Action, Outcome, SnapshotReply, SnapshotRequest
from shardkv.wire.rpc.fairness import OWNER
from tests.client.txn.fencing import without_read_fences
from tests.gateway.grpc_world import Context, follower, identity, service_at
from tests.helpers.cases import cases
from tests.server.snapshots.barriers import KEYS, before_release, fill
from tests.sim.loop import world_time
from tests.sim.world import World, in_world


def running(world: World):
    return [process.group for process in world.processes.values() if process.gid and process.server]


def open_counts(world: World) -> set[int]:
    return {group.status().read_snapshots.open for group in running(world)}


def barriers_raised(world: World) -> int:
    return sum(sum(group.snapshots.barrier_counts) for group in running(world))


# ---- What a snapshot shows


@pytest.mark.costly
@in_world()
async def test_reads_ignore_later_writes_moves_and_elections(world):
    clerk, keys = await fill(world)
    async with clerk.snapshot() as snapshot:
        await clerk.delete_range(None, None)
        await clerk.put("new", "1")
        await world.leave(1)
        await world.settle()
        for gid in (1, 2):
            world.kill(await world.leader(gid))
        assert [pair async for pair in snapshot.scan()] == [(key, b"0") for key in KEYS]
        assert [key async for key in snapshot.scan(limit=12, reverse=True, keys_only=True)] == KEYS[::-1][:12]
        assert [key async for key, _ in snapshot.scan(KEYS[2], KEYS[9], after=KEYS[3])] == KEYS[4:9]
        assert await snapshot.multi_get([KEYS[0], "new"]) == {KEYS[0]: b"0", "new": None}
        assert await snapshot.get("new", b"default") == b"default"
        assert (await snapshot.count(), await snapshot.count(prefix=KEYS[0])) == (len(KEYS), 1)
        assert await world.clerk()._snapshot_from_token(snapshot._handle.encode()).get(keys[2]) == b"0"
    with pytest.raises(SnapshotExpired, match="closed"):
        await snapshot.get(KEYS[0])


@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_a_replay_of_the_log_does_not_change_the_ttls_of_a_snapshot(world):
    clerk, (process,) = world.clerk(), world.of(1)
    await clerk.put("key", "0", ttl=100)
    await (await clerk.snapshot()).close()  # The group rises to the feature level of snapshots.
    async with clerk.snapshot() as snapshot:
        before = await snapshot.get_entry("key")
        # This is what a restarted leader measures while it replays a long log.
        with mock.patch.object(ElapsedTime, "_unlogged_ms", return_value=700):
            await world.restart(process)
            await clerk.get("key")
        assert (await snapshot.get_entry("key")).ttl == before.ttl


@in_world(groups=(1,), controllers=1, shards=1)
async def test_all_replicas_give_a_snapshot_the_ttls_of_its_own_time(world):
    clerk = world.clerk()
    await (await clerk.snapshot()).close()  # The group rises to the feature level of snapshots.
    await clerk.put("key", "0", ttl=100)
    for _ in range(3):
        await asyncio.sleep(0.9 * TICK_SECONDS)
        longest = await clerk.ttl("key")
        async with clerk.snapshot() as snapshot:
            shortest = await clerk.ttl("key")
            await asyncio.sleep(TICK_SECONDS)
            views = [view for group in running(world) for view in group.snapshots.store.open.values()]
            ttls_ms = [view.expiry.ttl_of(*view.expiry.entries([b"key"])) for view in views]
            ttl = (await snapshot.get_entry("key")).ttl
            assert ttls_ms == [round(1000 * ttl)] * 3
            assert shortest <= ttl <= longest + MIN_INTERVAL_SECONDS
        await asyncio.sleep(0.05)


@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_frequent_snapshots_share_their_ticks_and_cause_none_afterwards(world):
    clerk = world.clerk()
    await (await clerk.snapshot()).close()
    await clerk.put("key", "0", ttl=100)
    with mock.patch.object(commands, "tick", wraps=commands.tick) as tick:
        began = world_time()
        for _ in range(20):
            await (await clerk.snapshot()).close()
        assert 0 < tick.call_count <= 1 + (world_time() - began) / MIN_INTERVAL_SECONDS
        await asyncio.sleep(2 * MIN_INTERVAL_SECONDS)
        tick.reset_mock()
        await asyncio.sleep(4 * TICK_SECONDS)
        assert tick.call_count == 4


@pytest.mark.costly
@in_world()
async def test_a_read_outside_the_range_is_an_error(world):
    clerk, _ = await fill(world)
    snapshot = await clerk.snapshot(KEYS[2], KEYS[9])
    assert await snapshot.count(KEYS[4]) == 5
    for read in (snapshot.get(KEYS[9]), snapshot.count(KEYS[1]), snapshot.count(KEYS[3], KEYS[10])):
        with pytest.raises(ValueError, match="outside the range"):
            await read
    async with clerk.snapshot("b", "a") as empty:
        assert await empty.count() == 0


@pytest.mark.costly
@in_world()
async def test_a_transaction_that_was_acknowledged_but_not_resolved_is_included(world):
    clerk, keys = await fill(world)
    for bounds in ((), (keys[1], keys[1] + b"\0")):
        writer, value = world.clerk(), b"%d" % len(bounds)
        with mock.patch.object(Coordinator, "_resolve"):
            assert await writer.atomic().put(keys[1], value + b"!").put(keys[2], value).commit()
            await world.kill_clerk(writer)
        before = barriers_raised(world)
        async with clerk.snapshot(*bounds) as snapshot:
            assert await snapshot.get(keys[1]) == value + b"!"
        # No barrier waited for the overdue transaction, and one group needed none once that was resolved.
        assert barriers_raised(world) - before == (0 if bounds else 2)


@in_world()
async def test_a_shard_under_restore_raises(world):
    shard = next(each for each in (await world.config()).by_id.values() if each.gid == 1)
    begin = pb.RestoreStep(kind=pb.RestoreStep.BEGIN, shard=shard.id, run="run", generation=1)

    async def begin_restore():
        reply = await (await world.leader(1)).raft.propose(commands.restore(begin.SerializeToString()))
        return pb.RestoreReply.FromString(reply).outcome

    async def try_under_barrier():
        assert await begin_restore() == pb.RestoreReply.NOT_SERVED

    with before_release(try_under_barrier):
        await world.clerk().snapshot()
    assert await begin_restore() == pb.RestoreReply.DONE
    with pytest.raises(BeingRestored):
        await world.clerk().snapshot()


# ---- Write barriers


@pytest.mark.costly
@in_world()
async def test_a_barrier_delays_writes_expiry_and_migration_but_not_reads(world):
    clerk, keys = await fill(world)
    await clerk.put(KEYS[1], "0", ttl=0.2)
    shard, writes = (await world.config()).lookup(keys[1]), []

    async def meanwhile():
        await world.move(shard.id, 2)
        writes.extend(
            asyncio.ensure_future(write)
            for write in (
                world.clerk().put(KEYS[2], "1"),
                world.clerk().delete_range(b"\1", KEYS[0] + b"\0"),
                world.clerk().atomic().put(KEYS[3], "1").put(KEYS[3] + b"2", "1").commit(),
                world.clerk().atomic().put(keys[1], "1").put(keys[2], "1").commit(),
            )
        )
        await clerk.put("~outside", "1")
        await asyncio.sleep(0.5)
        assert not any(write.done() for write in writes)
        assert await clerk.multi_get(KEYS) == dict.fromkeys(KEYS, b"0")
        assert (await world.leader(1)).group.machine.ownership.descriptors[shard.id].state is State.LENDING

    with before_release(meanwhile):
        snapshot = await world.clerk().snapshot(KEYS[0], "~")
    assert await asyncio.gather(*writes) == [None, 1, True, True]
    await world.settle()
    assert await clerk.get(KEYS[1]) is None
    assert await snapshot.multi_get(KEYS) == dict.fromkeys(KEYS, b"0")


@pytest.mark.costly
@in_world(controllers=1)
async def test_a_write_does_not_overtake_a_transaction_that_a_barrier_blocks_at_its_last_key(world):
    clerk, keys = await fill(world)
    outside, frozen, writes = keys[1], keys[1] + b"/frozen", []

    async def meanwhile():
        writes.append(asyncio.ensure_future(clerk.atomic().put(outside, "1").put(frozen, "1").commit()))
        writes.append(asyncio.ensure_future(clerk.put(outside, "2")))
        await asyncio.sleep(0.3)
        assert not any(write.done() for write in writes)

    with before_release(meanwhile):
        await world.clerk().snapshot(frozen)
    await asyncio.gather(*writes)
    assert await clerk.multi_get([outside, frozen]) == {outside: b"2", frozen: b"1"}


@pytest.mark.costly
@in_world(controllers=1)
async def test_a_key_that_comes_due_under_a_barrier_expires_at_its_release(world):
    clerk, _ = await fill(world)
    await clerk.put(KEYS[1], "0", ttl=0.2)
    with before_release(lambda: asyncio.sleep(0.5)):
        snapshot = await world.clerk().snapshot()
    await asyncio.sleep(0.15)
    assert (await snapshot.get(KEYS[1]), await clerk.get(KEYS[1])) == (b"0", None)


@pytest.mark.costly
@in_world(groups=(1, 2, 3), shards=6, controllers=1)
async def test_a_shard_that_migrates_between_the_probes_and_the_barriers_is_not_missed(world):
    clerk, config = world.clerk(30.0), await world.config()
    first, *others = config.shards(b"")
    last = next(shard for shard in others if shard.gid != first.gid)
    moves, key = [(last.id, 6 - first.gid - last.gid)], last.start + b"/key"
    await clerk.put(key, "1")
    raise_barriers = SnapshotCoordinator._open_behind_barriers

    async def move_first(*arguments):
        if moves:
            await world.move(*moves.pop())
            await world.settle()
        return await raise_barriers(*arguments)

    with mock.patch.object(SnapshotCoordinator, "_open_behind_barriers", move_first):
        snapshot = await clerk.snapshot(None, last.end)
    assert not moves and [pair async for pair in snapshot.scan()] == [(key, b"1")]


@pytest.mark.costly
@pytest.mark.parametrize("has_identity", [False, True])
@pytest.mark.parametrize("frozen_group", cases([1, 2], fast=1))
@in_world(controllers=1)
async def test_grpc_writes_outlast_a_barrier_and_are_applied_once(world, *, has_identity, frozen_group):
    """A transaction with an identity prepares its first part alone, so it matters which group votes no."""
    clerk, keys = await fill(world)
    service, frozen, calls = service_at(world, follower(world, 1)), keys[frozen_group], []
    transfer = [{"key": keys[1], "add": -1}, {"key": keys[2], "add": 1}]
    requests = [
        (service.Put, pb.PutRequest(key=frozen + b"/put", value=b"1")),
        (service.Txn, pb.TxnRequest(write=[{"key": frozen + b"/add", "add": 1}])),
        (service.Txn, pb.TxnRequest(write=transfer)),
        (service.Txn, pb.TxnRequest(write=transfer, read=[frozen], want_results=True)),
    ]

    async def meanwhile():
        for seq, (method, request) in enumerate(requests, 1):
            if has_identity:
                request.identity.CopyFrom(identity(seq))
            calls.append(asyncio.ensure_future(method(request, Context(10))))
        await asyncio.sleep(0.8)
        assert not any(call.done() for call in calls)

    with before_release(meanwhile), mock.patch.object(SnapshotCoordinator, "_open_alone", return_value=()):
        snapshot = await world.clerk().snapshot(prefix=frozen)
    assert all(reply.done for reply in (await asyncio.gather(*calls))[1:])
    assert [pair async for pair in snapshot.scan()] == [(frozen, b"0")]
    found = await clerk.multi_get([keys[1], keys[2], frozen + b"/put", frozen + b"/add"])
    assert list(found.values()) == [b"-2", b"2", b"1", b"1"]


@pytest.mark.costly
@in_world()
async def test_a_lock_is_renewed_under_a_barrier(world):
    def renewals():
        return sum(group.machine.locks.renewals for group in running(world))

    async def wait_for_renewal():
        before = renewals()
        await asyncio.sleep(0.9)
        assert renewals() > before

    async with world.clerk().lock("job", ttl=2.0):
        with before_release(wait_for_renewal):
            await world.clerk().snapshot()


@pytest.mark.costly
@in_world()
async def test_a_new_leader_releases_a_stored_barrier_at_once_and_the_attempt_does_not_count(world):
    clerk, keys = await fill(world)

    async def restart_group():
        await world.converge(1.0)
        for process in world.of(1):
            await process.group.machine.flush()
            world.kill(process, power=False)
            assert ShardMachine(1, MemoryEngine(process.disk.open())).barriers.standing
        await world.start_all()
        await world.leader(1)
        began = world_time()
        await clerk.put(keys[1], "1")
        assert world_time() - began < 0.5

    with before_release(restart_group):
        snapshot = await world.clerk().snapshot()
    assert await snapshot.get(keys[1]) == b"1"


@in_world()
async def test_a_release_confirms_only_its_own_barrier_and_only_once(world):
    raft = (await world.leader(1)).raft

    async def log(action, barrier=0):
        request = SnapshotRequest(action, bytes(16), EVERY_KEY, barrier)
        return SnapshotReply.unpack(await raft.propose(commands.read_snapshot(request.pack())))

    with mock.patch.object((await world.leader(1)).group.snapshots, "on_state_change"):
        first, second = (await log(Action.BARRIER)).index, (await log(Action.BARRIER)).index
        assert (await log(Action.OPEN, first)).outcome is Outcome.OK
        assert (await log(Action.OPEN, first)).outcome is Outcome.RELEASED
        assert list(raft.machine.barriers.standing) == [second]


@pytest.mark.costly
@in_world()
async def test_the_barriers_of_a_dead_clerk_end_by_themselves(world):
    clerk, keys = await fill(world)
    mortal = world.clerk()

    async def die(self, reports):
        await world.kill_clerk(mortal)
        raise ClerkClosed("dead")

    with mock.patch.object(SnapshotCoordinator, "_release", die), pytest.raises(ClerkClosed):
        await mortal.snapshot()
    began = world_time()
    assert await clerk.atomic().put(keys[1], "1").put(keys[2], "1").commit()
    assert 0.05 < world_time() - began < 0.4


# ---- Limits


@pytest.mark.costly
@in_world(groups=(1, 2, 3), shards=6, controllers=1)
async def test_twenty_greedy_clerks_all_get_snapshots_within_five_percent_of_the_time(world):
    await fill(world)
    seconds, taken, paused = 8.0, [0] * 20, dict.fromkeys((1, 2, 3), 0.0)
    leaders = {gid: (await world.leader(gid)).group.machine for gid in paused}
    world.network.distance = lambda source, target: 0.004 if "clerk-20:1" in (source, target) else 0.0
    end = world_time() + seconds

    async def take(number):
        clerk, bounds = world.clerk(10.0), [(), (KEYS[0], KEYS[9]), (KEYS[6], None)][number % 3]
        while world_time() < end:
            async with clerk.snapshot(*bounds):
                taken[number] += 1

    callers = asyncio.gather(*map(take, range(20)))
    while world_time() < end:
        await asyncio.sleep(0.001)
        for gid, machine in leaders.items():
            paused[gid] += 0.001 * bool(machine.barriers.standing)
    await callers
    assert min(taken) >= 3, taken
    assert 0.01 < max(paused.values()) / seconds <= 0.05, paused


@pytest.mark.costly
@in_world()
async def test_a_group_that_is_down_fails_the_call_in_time_and_pauses_nobody(world):
    clerk, keys = await fill(world)
    leader = await world.leader(2)
    for dead in ([each for each in world.of(2) if each is not leader], [leader]):
        for process in dead:
            world.kill(process)
        began = world_time()
        with pytest.raises(DeadlineExceeded, match="group 2"):
            await clerk.snapshot(timeout=3.0)
        assert world_time() - began <= 3.01
    async with clerk.snapshot(prefix=keys[1]) as snapshot:
        assert await snapshot.get(keys[1]) == b"0"
    assert not barriers_raised(world)


@in_world()
async def test_a_shard_whose_new_owner_is_down_is_read_at_its_old_owner(world):
    _, keys = await fill(world)
    for process in world.of(2):
        world.kill(process)
    await world.move((await world.config()).lookup(keys[1]).id, 2)
    async with world.clerk(10.0).snapshot(prefix=keys[1]) as snapshot:
        assert await snapshot.get(keys[1]) == b"0"


@pytest.mark.costly
@in_world(groups=(1,), controllers=1)
async def test_the_number_of_open_snapshots_is_bounded(world):
    clerk = world.clerk()
    snapshots = await asyncio.gather(*(clerk.snapshot() for _ in range(DEFAULT_OPTIONS.max_open)))
    with pytest.raises(Busy, match="128 snapshots are open"):
        await clerk.snapshot(timeout=0.5)
    await snapshots[0].close()
    await clerk.snapshot(timeout=0.5)
    await clerk.close()
    await world.converge(1.0)
    assert open_counts(world) == {0}


@pytest.mark.costly
@in_world(groups=(1,), controllers=1)
async def test_one_user_cannot_take_all_snapshots(world):
    clerk, service = world.clerk(), (await world.leader(1)).group.snapshots
    handle, user = service.handle, "greedy"

    async def handle_as_user(request):
        OWNER.set(user)
        return await handle(request)

    with mock.patch.object(service, "handle", handle_as_user):
        calls = [clerk.snapshot(timeout=2.0) for _ in range(DEFAULT_OPTIONS.max_open_per_user + 3)]
        results = await asyncio.gather(*calls, return_exceptions=True)
        errors = [each for each in results if isinstance(each, Exception)]
        assert len(errors) == 3 and all(
            isinstance(each, Busy) and "greedy has 64" in str(each) for each in errors
        )
        user = "modest"
        await clerk.snapshot(timeout=0.5)


@pytest.mark.costly
@in_world(controllers=1)
async def test_a_cancelled_call_leaves_no_barrier_and_no_snapshot(world):
    clerk, _ = await fill(world)
    world.network.distance = lambda source, target: 0.002
    for milliseconds in range(1, 60, 2):
        with suppress(TimeoutError):
            async with asyncio.timeout(milliseconds / 1000) as timeout, clerk.snapshot():
                timeout.reschedule(None)
        await asyncio.sleep(0.08)  # A leader may hold a barrier for longer than this sleep.
        assert not any(group.machine.barriers.standing for group in running(world) if group.replica.is_leader)
        await asyncio.sleep(0.5)
        assert open_counts(world) == {0}
    assert barriers_raised(world)


@pytest.mark.costly
@in_world(controllers=1)
async def test_an_idle_snapshot_expires_but_reading_one_group_keeps_all_replicas_alive(world):
    clerk, keys = await fill(world)
    mortal = world.clerk()
    idle, read, kept, _ = [await each.snapshot() for each in (clerk, clerk, clerk, mortal)]
    await kept.__aenter__()
    await world.kill_clerk(mortal)
    for seconds in (9.0, IDLE_SECONDS, 20.0):
        await asyncio.sleep(seconds)
        assert await read.get(keys[1]) == b"0"
    assert open_counts(world) == {2}
    assert await read.get(keys[2]) == await kept.get(keys[2]) == b"0"
    with pytest.raises(SnapshotExpired):
        await idle.get(keys[1])


@in_world(groups=(1,), replicas=1, controllers=1, shards=2)
async def test_a_snapshot_lives_while_its_block_or_an_iterator_is_open(world):
    clerk = world.clerk()
    await clerk.atomic().put(b"a/1", "").put(b"\xf0", "").commit()
    iterated, dropped, exhausted = [await clerk.snapshot() for _ in range(3)]
    begun, not_begun = iterated.scan(keys_only=True), (await clerk.namespace("a/").snapshot()).scan()
    assert await anext(begun) == b"a/1" and await anext(dropped.scan()) == (b"a/1", b"")
    finished, listing = exhausted.scan(), (await clerk.snapshot()).list_keys()
    assert len([pair async for pair in finished]) == 2
    async with clerk.snapshot() as block, clerk.namespace("a/").snapshot() as typed:
        await asyncio.sleep(2.5 * IDLE_SECONDS)
        assert open_counts(world) == {5}
        assert (await block.count(), await typed.count()) == (2, 1)
    assert await anext(begun) == b"\xf0" and await anext(not_begun) == ("1", b"")
    assert [key async for key in listing] == [b"a/", b"\xf0"]


@in_world(groups=(1,), controllers=1, shards=1)
async def test_a_new_leader_knows_who_may_close_a_snapshot(world):
    handle, user = SnapshotService.handle, "ann"

    async def handle_as_user(service, request):
        is_tagged = request.action in (Action.OPEN, Action.CLOSE)
        return await handle(service, request.by_user(user) if is_tagged else request)

    with mock.patch.object(SnapshotService, "handle", handle_as_user):
        clerk = world.clerk()
        snapshot = await clerk.snapshot()
        await world.converge(1.0)
        await world.crash(await world.leader(1))
        await clerk.put("k", "v")
        user = "bob"
        with pytest.raises(PermissionDenied):
            await clerk._core.snapshots.release(snapshot._handle)
        assert await snapshot.get("k") is None
        user = "ann"
        await snapshot.close()
    await asyncio.sleep(1)
    assert open_counts(world) == {0}


def test_every_truncated_token_is_rejected():
    parts = tuple(SnapshotPart(gid, 7, KeyRanges.of([(b"%d" % gid, b"%dzz" % gid)])) for gid in (1, 2, 3))
    for handle in (SnapshotHandle(bytes(16), parts), SnapshotHandle(bytes(16), (), True)):
        token = handle.encode()
        assert SnapshotHandle.decode(token) == handle
        for size in range(len(token)):
            with pytest.raises(ValueError, match="not the token of a snapshot"):
                SnapshotHandle.decode(token[:size])


@in_world(groups=(1,))
async def test_a_snapshot_that_holds_too_much_space_is_closed(world):
    clerk, keys = await fill(world)
    old = await clerk.snapshot()
    await world.converge(1.0)
    with mock.patch.object(MemoryEngine, "pinned_bytes", return_value=3_000_000) as pinned:
        new = await clerk.snapshot()
        await asyncio.sleep(2.0)
        assert {group.snapshots.store.held_bytes for group in running(world)} == {3_000_000}
        pinned.return_value = 6_000_000  # The pinned bytes now exceed half of the free space.
        await asyncio.sleep(2.0)
        assert await new.get(keys[1]) == b"0"
        with pytest.raises(SnapshotExpired):
            await old.get(keys[1])


@in_world(groups=(1,), replicas=1)
async def test_snapshots_share_a_memory_budget_that_spares_the_oldest_and_the_newest(world):
    clerk, keys = await fill(world)
    (group,), flushed = running(world), set()
    store = group.snapshots.store

    def pinned(engine):
        return len(flushed & store.open.keys()) * (64 << 20)

    with mock.patch.object(MemoryEngine, "pinned_memory_bytes", pinned):
        snapshots = []
        for _ in range(6):
            flushed |= store.open.keys()  # A flush leaves each open snapshot with its own memtables.
            snapshots.append(await clerk.snapshot())
            assert pinned(None) <= DEFAULT_OPTIONS.max_held_memory_bytes
        for kept in (0, 4, 5):
            assert await snapshots[kept].get(keys[1]) == b"0"
        with pytest.raises(SnapshotExpired):
            await snapshots[1].get(keys[1])
        assert store.evicted == 3


@in_world(groups=(1,))
async def test_a_snapshot_expires_when_the_last_replica_has_lost_it(world):
    clerk, keys = await fill(world)
    snapshot = await clerk.snapshot()
    await world.converge(1.0)
    for process in world.of(1):
        assert await snapshot.get(keys[1]) == b"0"
        await process.group.machine.flush()
        await world.restart(process)
    with pytest.raises(SnapshotExpired):
        await snapshot.get(keys[1])


# ---- Reads that fall back on a snapshot


@pytest.mark.costly
@in_world(controllers=1)
async def test_read_atomic_does_not_starve_without_read_fences(world):
    clerk, keys = await fill(world)
    without_read_fences(world)
    is_over = False

    async def transfer():
        writer = world.clerk()
        while not is_over:
            await writer.atomic().add(keys[1], 1).add(keys[2], -1).commit()

    transfers = asyncio.gather(transfer(), transfer())
    for _ in range(5):
        assert sum(map(int, (await clerk.read_atomic(KEYS, timeout=3.0)).values())) == 0
    is_over = True
    await transfers
    assert barriers_raised(world)
