"""The times of log entries in a simulated cluster with one wrong clock."""

import asyncio
from unittest import mock

import pytest

from shardkv.server.cluster_time import service
from shardkv.server.cluster_time.voted_clock import AGREEMENT_MS
from shardkv.state.locks import token_ceiling
from shardkv.wire.calls import Unreachable
from shardkv.wire.kv.features import Feature
from tests.server.feature_levels import request_level, settled_levels, supporting
from tests.sim.backups.writers import true_ms
from tests.sim.checks.entry_times import check_every_cut
from tests.sim.faults.clocks import FAULTS, HOUR_MS, set_apart, set_clocks_right, wrong_clock
from tests.sim.faults.disasters import Survivor
from tests.sim.world import CONTROLLER, World, in_world

DAY_MS = 24 * HOUR_MS


async def key_in(world: World, gid: int) -> bytes:
    return next(shard.start for shard in (await world.config()).in_order if shard.gid == gid) + b"!"


async def dating_error_ms(world: World, clerk) -> int:
    """Write a key in group 1. Returns how far its entry is dated outside the time of the call."""
    before_ms = true_ms()
    await clerk.put("key", "value")
    after_ms = true_ms()
    wall_ms = (await world.leader(1)).group.machine.wall_ms
    return wall_ms - max(before_ms, min(wall_ms, after_ms))


async def logs_of(world: World, *gids: int):
    return {gid: (await world.leader(gid)).raft.stored_entries() for gid in gids}


@pytest.mark.costly
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize(
    ("place", "replicas", "controllers"),
    [("leader", 3, 3), ("follower", 3, 1), ("leader", 1, 3), ("leader", 1, 1), ("controller", 1, 1)],
)
def test_one_wrong_clock_does_not_change_the_times_of_entries(fault, place, replicas, controllers):
    @in_world(groups=(1,), replicas=replicas, controllers=controllers)
    async def scenario(world):
        await set_clocks_right(world)
        clerk = world.clerk()
        leader = await world.leader(1)
        follower = next((each for each in world.of(1) if each is not leader), None)
        process = {"leader": leader, "follower": follower, "controller": world.of(CONTROLLER)[0]}[place]
        errors_ms = []
        async with wrong_clock(process, fault):
            for round in range(12):
                if round == 6 and replicas > 1:
                    world.kill(leader)
                await asyncio.sleep(0.45)
                errors_ms.append(await dating_error_ms(world, clerk))
        errors_ms.append(await dating_error_ms(world, clerk))
        assert max(map(abs, errors_ms)) <= 3 * AGREEMENT_MS, errors_ms

    scenario()


@pytest.mark.parametrize("wrong_ms", [DAY_MS, -DAY_MS])
@in_world(groups=(), replicas=1)
async def test_a_group_that_is_founded_with_a_wrong_clock_gets_the_controllers_time(world, *, wrong_ms):
    for process in world.processes.values():
        process.skew_ms = 0
    process = world._add(1, 1, {1: "g1-1:1"})
    process.skew_ms = wrong_ms
    await world.start(process)
    await world.join(1)
    await world.wait_for_levels()
    assert abs(await dating_error_ms(world, world.clerk())) <= AGREEMENT_MS


@pytest.mark.parametrize("wrong_ms", [DAY_MS, 0, -DAY_MS])
@pytest.mark.parametrize("restarts", [False, True])
@in_world(groups=(1,), replicas=1, controllers=1)
async def test_a_group_without_controllers_serves_and_dates_nothing_in_the_future(world, *, wrong_ms, restarts):
    await set_clocks_right(world)
    clerk = world.clerk()
    await clerk.put("key", "value")
    (process,) = world.of(1)
    world.kill(*world.of(CONTROLLER))
    if restarts:
        world.kill(process)
    process.skew_ms = wrong_ms
    await asyncio.sleep(20)
    await world.start(process)
    assert (-25_000 if restarts else -AGREEMENT_MS) <= await dating_error_ms(world, clerk) <= AGREEMENT_MS
    await world.start_all()
    await asyncio.sleep(3)
    assert abs(await dating_error_ms(world, clerk)) <= AGREEMENT_MS


@in_world(groups=(1,), replicas=1, controllers=1)
async def test_the_first_write_after_a_shutdown_or_a_suspension_has_the_right_time(world):
    await set_clocks_right(world)
    for process in list(world.processes.values()):
        world.kill(process)
    await asyncio.sleep(300)
    await world.start_all()
    clerk = world.clerk()
    assert abs(await dating_error_ms(world, clerk)) <= AGREEMENT_MS
    for process in world.processes.values():
        process.skew_ms = HOUR_MS  # The monotonic clocks have stood still meanwhile.
    assert abs(await dating_error_ms(world, clerk) - HOUR_MS) <= 1000


@pytest.mark.parametrize("ahead", [1, 2])
@in_world(replicas=1, controllers=1, shards=4)
async def test_no_cut_divides_a_transaction_or_a_move_although_the_groups_disagree(world, *, ahead):
    await set_clocks_right(world)
    payer, payee = await key_in(world, 1), await key_in(world, 2)
    clerk = world.clerk()
    set_apart(world, ahead, 20_000)
    for _ in range(5):
        assert await clerk.atomic().add(payer, -1).add(payee, 1).commit()
        await asyncio.sleep(0.3)
    shard = (await world.config()).lookup(payer)
    for gid in (2, 1):
        await asyncio.sleep(30)
        await world.move(shard.id, gid)
        await world.settle()
    check_every_cut(await logs_of(world, 1, 2))


@in_world(replicas=1, controllers=1)
async def test_a_leader_dates_the_commit_of_an_abandoned_transaction_after_its_votes(world):
    await set_clocks_right(world)
    payer, payee = await key_in(world, 1), await key_in(world, 2)
    set_apart(world, 1, 50_000)
    clerk = world.clerk()
    call = world.network.call

    async def without_decisions(source, target, method, *others, **named):
        if method == "kv.write" and all(world.of(gid)[0].group.machine.participants.by_shard for gid in (1, 2)):
            await asyncio.sleep(1)
            raise Unreachable("the clerk is cut off", was_sent=False)
        return await call(source, target, method, *others, **named)

    world.network.call = without_decisions
    assert await clerk.atomic().add(payer, -1).add(payee, 1).commit()
    assert await world.clerk().get(payee, timeout=30) == b"1"
    assert world.of(2)[0].group.machine.wall_ms > true_ms() + 20_000


@in_world(groups=(1,), replicas=1, controllers=1)
async def test_a_time_that_is_ahead_of_every_clock_is_ignored(world):
    await set_clocks_right(world)
    world.of(1)[0].group.cluster_time.observe(true_ms() + HOUR_MS)
    assert abs(await dating_error_ms(world, world.clerk())) <= AGREEMENT_MS


@pytest.mark.costly
@pytest.mark.parametrize("wrong_ms", [DAY_MS, -DAY_MS])
@in_world(groups=(1,))
async def test_a_recovery_on_a_machine_with_a_wrong_clock_moves_neither_the_time_nor_the_versions_too_far(
    world, *, wrong_ms
):
    await set_clocks_right(world)
    await world.clerk().put("key", "old")
    await asyncio.sleep(5)
    survivor = Survivor(world, 1)
    (process,) = [each for each in world.of(1) if each.server is None]
    process.skew_ms = wrong_ms
    await asyncio.sleep(100)
    before_ms = true_ms()
    await survivor.recover(before_ms + wrong_ms)
    version = (await world.clerk().get_entry("key", timeout=30)).version
    assert token_ceiling(before_ms - AGREEMENT_MS) <= version <= token_ceiling(true_ms() + AGREEMENT_MS)
    assert abs(await dating_error_ms(world, world.clerk())) <= AGREEMENT_MS


@pytest.mark.costly
@in_world()
async def test_a_shard_that_a_recovered_group_copies_again_gets_higher_versions(world):
    await world.wait_for_levels()
    key, clerk = await key_in(world, 1), world.clerk()
    await clerk.put(key, "old")
    await asyncio.sleep(5)
    survivor = Survivor(world, 2)
    call = world.network.call

    async def keeping_the_copy(source, target, method, *others, **named):
        if method == "shard.serves":
            await asyncio.sleep(1)
            raise Unreachable("the source cannot learn that the move has ended", was_sent=False)
        return await call(source, target, method, *others, **named)

    world.network.call = keeping_the_copy
    await world.move((await world.config()).lookup(key).id, 2)
    await asyncio.sleep(10)
    await clerk.put(key, "lost")
    lost = await clerk.get_entry(key)
    await survivor.recover()
    world.network.call = call
    for _ in range(2):  # The source may serve the shard again, until the target has copied it.
        entry = await world.clerk().get_entry(key, timeout=60)
        assert entry.value == b"old" and entry.version > lost.version
        await world.settle()


@in_world(groups=(1,), replicas=1, controllers=1)
async def test_a_recovery_ends_although_no_other_clock_can_be_read(world):
    await set_clocks_right(world)
    await world.clerk().put("key", "value")
    survivor = Survivor(world, 1)
    before_ms = true_ms()
    with mock.patch.object(service, "read_clock", return_value=None):
        await survivor.recover()
        assert (await world.clerk().get_entry("key", timeout=30)).version > token_ceiling(before_ms)


async def join_below_the_cluster_time(world):
    """Until it restarts, the group serves at that level."""
    with supporting(Feature.CLUSTER_TIME.level - 1):
        await world.join(1)
        assert await settled_levels(world) == {Feature.CLUSTER_TIME.level - 1}


@in_world(groups=(), replicas=1, controllers=1)
async def test_a_wrong_time_from_before_the_feature_level_binds_no_later_entry(world):
    await join_below_the_cluster_time(world)
    world.of(CONTROLLER)[0].skew_ms = 0
    (process,) = world.of(1)
    process.skew_ms = DAY_MS
    clerk = world.clerk()
    await clerk.put("key", "value")
    await asyncio.gather(request_level(process, Feature.CLUSTER_TIME.level), clerk.put("key", "value"))
    assert abs(await dating_error_ms(world, clerk)) <= 1000


@in_world(groups=(), replicas=1, controllers=1)
async def test_a_recovery_ignores_a_wrong_time_from_before_the_feature_level(world):
    await join_below_the_cluster_time(world)
    world.of(CONTROLLER)[0].skew_ms = 0
    (process,) = world.of(1)
    process.skew_ms = DAY_MS
    await world.clerk().put("key", "value")
    await request_level(process, Feature.CLUSTER_TIME.level)
    process.skew_ms = 0
    await process.group.machine.flush()  # The log still has the entries, but the stored state is past them.
    await Survivor(world, 1).recover()
    assert abs(await dating_error_ms(world, world.clerk())) <= 1000
