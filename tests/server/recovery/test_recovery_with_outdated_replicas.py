"""A recovered group deletes no copy because of a status that is older than the entries which it has lost.

Group `n` begins with shard `n`, and has three replicas. `KEYS` are in shard 1.
"""

import asyncio
from types import SimpleNamespace

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.server.migration.options import MigrationOptions
from shardkv.server.recovery.peer_recoveries import PeerRecoveries
from shardkv.server.recovery.reconciler import Reconciler
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.state.values import HEADER_BYTES
from shardkv.wire.calls import Code, Unreachable, ok_reply
from shardkv.wire.status import ReplicaStatus
from tests.doubles import dialer_double
from tests.helpers.cases import cases
from tests.helpers.runners import run_with
from tests.sim import loop
from tests.sim.faults.disasters import Operator, Survivor
from tests.sim.processes import Settings
from tests.sim.world import World

pytestmark = pytest.mark.costly

KEYS = [b"1/%02d" % number for number in range(40)]
OLD, NEW = b"old".ljust(4000), b"new".ljust(4000)


def simulate(scenario):
    async def main():
        settings = Settings(controllers=1, replicas=3, shards=2, migration=MigrationOptions(chunk_bytes=20_000))
        world = World(1, settings)
        await world.start_all()
        await world.join(1, 2)
        await world.settle()
        await world.wait_for_levels()
        await write(world, OLD)
        await scenario(world)
        await world.close()

    loop.run(main(), 1000)


async def write(world, value):
    async with world.clerk().batch() as batch:
        for key in KEYS:
            batch.put(key, value)
    await asyncio.sleep(1)  # The followers apply the writes meanwhile.


async def values(world):
    return set((await world.clerk().multi_get(KEYS)).values())


async def move(world, gid):
    await world.move(1, gid)
    await world.settle()


async def begin_slow_move(world, gid):
    await world.controller.admin(ctl.AdminRequest(set_move_rate={"bytes_per_second": 100_000}), 10.0)
    await world.move(1, gid)
    await asyncio.sleep(0.6)


async def cut_off(world, gid, role):
    """Let a replica keep its state and its role from now on. Returns it, and the other replicas."""
    leader = await world.leader(gid)
    replica = leader if role == "leader" else next(each for each in world.of(gid) if each is not leader)
    others = [each for each in world.of(gid) if each is not replica]
    if role == "leader":  # Its timers stand still, as in a process that is paused.
        replica.raft.core.tick = lambda *_: None
    world.network.isolate(replica.address, world.processes.keys() - {replica.address})
    return replica, others


async def wait_for_release(replicas):
    async with asyncio.timeout(60):
        while any(1 in each.group.machine.ownership.descriptors for each in replicas):
            await asyncio.sleep(0.1)


async def recover_without(world, survivor, replicas):
    """Recover a group while these replicas are down, so that only the one that was cut off replies."""
    for each in replicas:
        world.kill(each)
    survivor.lose_others()
    world.network.heal()
    await survivor.recover()
    await asyncio.sleep(15)


def stored_values(world, gid):
    """The values of the `KEYS` on the disk of a recovered group."""
    (survivor,) = world.of(gid)
    return [value[HEADER_BYTES:] for _, value in survivor.group.machine.engine.scan(b"d1/", b"d10")]


async def status(world):
    return (await Operator(world).type("status")).output


async def bring_back(world, replica):
    await world.restart(replica)
    await world.start_all()
    await asyncio.sleep(10)


@pytest.mark.parametrize("role", cases(["follower", "leader"], fast=1))
@pytest.mark.parametrize("knows_of_return", cases([False, True], fast=1))
@run_with(simulate)
async def test_the_last_complete_copy_stays_although_an_outdated_replica_shows_a_newer_one(
    world, *, role, knows_of_return
):
    """The newer copy has returned to the recovered group, and was lost with its majority."""
    survivor = Survivor(world, 1)
    await move(world, 2)
    await write(world, NEW)
    if knows_of_return:
        await begin_slow_move(world, 1)
    outdated, others = await cut_off(world, 2, role)
    if not knows_of_return:
        await world.move(1, 1)
    await wait_for_release(others)
    await recover_without(world, survivor, others)
    assert outdated.group.machine.ownership.descriptors[1].is_complete
    assert outdated.raft.is_leader == (role == "leader")
    assert stored_values(world, 1) == [OLD] * len(KEYS)
    assert "holds back shard 1 until group 2 confirms" in await status(world)
    assert world.of(1)[0].group.status().recovery.silent_groups == [2]

    await bring_back(world, outdated)
    assert "`shardkv admin rebuild-map --data-is-lost`" in await status(world)
    await Operator(world).repair()
    assert await values(world) == {OLD}


@run_with(simulate)
async def test_the_last_partial_copy_stays_although_an_outdated_replica_shows_a_complete_one(world):
    outdated, others = await cut_off(world, 1, "follower")
    await begin_slow_move(world, 2)
    survivor = Survivor(world, 2)
    await wait_for_release(others)
    await recover_without(world, survivor, others)
    assert 0 < len(stored_values(world, 2)) < len(KEYS)

    await bring_back(world, outdated)
    assert 0 < len(stored_values(world, 2)) < len(KEYS)
    assert "Any partial copy stays on its disk" in await status(world)


@run_with(simulate)
async def test_a_follower_suffices_to_show_a_copy_that_is_where_the_map_wants_it(world):
    survivor = Survivor(world, 1)
    await move(world, 2)
    await write(world, NEW)
    leader = await world.leader(2)
    world.network.isolate(leader.address, [each.address for each in world.of(1)])
    await survivor.recover()
    await asyncio.sleep(15)
    assert leader.raft.is_leader
    assert not stored_values(world, 1)
    assert not world.of(1)[0].group.gate.is_recovering


@run_with(simulate)
async def test_an_older_copy_goes_by_itself_once_a_leader_confirms_a_newer_one_that_is_moving(world):
    survivor = Survivor(world, 1)
    await move(world, 2)
    await write(world, NEW)
    await begin_slow_move(world, 1)
    follower, others = await cut_off(world, 2, "follower")
    await recover_without(world, survivor, others)
    assert stored_values(world, 1) == [OLD] * len(KEYS)

    await bring_back(world, follower)
    await world.settle()
    assert not await Operator(world).follow_advice()
    assert await values(world) == {NEW}


@pytest.mark.parametrize("late", ["reply", "commit"])
@run_with(simulate)
async def test_two_groups_do_not_delete_their_copies_because_of_each_other(world, *, late):
    """The shard has moved to group 2 and back. As group 2 deletes its copy, group 1 forgets both moves."""
    survivor = Survivor(world, 1)
    await move(world, 2)
    call, is_confirmed = world.network.call, asyncio.Event()

    async def delay_the_deletion(source, target, method, *arguments, **options):
        reply = await call(source, target, method, *arguments, **options)
        is_to_source = source.startswith("g2-") and method == "shard.serves" and reply[0] == Code.OK
        if is_to_source and pb.ServesReply.FromString(reply[1:]).yes and not is_confirmed.is_set():
            is_confirmed.set()
            if late == "reply":
                await asyncio.sleep(1.9)
            else:
                slow_down_for_one_sync(world.of(2), 1.9)
        return reply

    world.network.call = delay_the_deletion
    await world.move(1, 1)
    await is_confirmed.wait()
    await survivor.recover()
    await asyncio.sleep(30)
    await Operator(world).repair()
    assert await values(world) == {OLD}


def slow_down_for_one_sync(processes, seconds):
    for process in processes:
        process.disk.faults.extra_sync_seconds = seconds
        asyncio.get_running_loop().call_later(0.1, setattr, process.disk.faults, "extra_sync_seconds", 0.0)


def test_a_peer_interrupts_a_group_once_for_each_term_of_its_recovery():
    recoveries, counts = PeerRecoveries(), []
    for gid, term in (2, 5), (2, 5), (3, 5), (2, 6):
        recoveries.on_announced(gid, term)
        counts.append(recoveries.count)
    assert counts == [1, 1, 2, 3]


def reconciler_with(call):
    return SimpleNamespace(
        dialer=dialer_double(call), machine=SimpleNamespace(gid=1), replica=SimpleNamespace(term=1)
    )


@pytest.mark.parametrize(
    ("role", "term", "is_current"), [("leader", 5, True), ("follower", 5, False), ("leader", 6, False)]
)
def test_a_status_is_not_current_if_the_leader_may_have_restarted_since_the_barrier(role, term, is_current):
    async def call(address, method, payload, timeout):
        return ok_reply(ReplicaStatus(gid=2, role=role, term=term).encode() if method == "kv.status" else b"")

    reconciler = reconciler_with(call)
    before = ReplicaStatus(gid=2, role="leader", leader="g2-1:1", term=5)
    status = loop.run(Reconciler._current_status(reconciler, before))
    assert (status is not None) == is_current


@pytest.mark.parametrize("failing", ["shard.serves", "kv.status"])
def test_a_status_is_not_current_if_the_barrier_or_the_poll_after_it_fails(failing):
    leader = ReplicaStatus(gid=2, role="leader", leader="g2-1:1", term=5)

    async def call(address, method, payload, timeout):
        if method == failing:
            raise Unreachable(f"{address}: no reply", was_sent=True)
        return ok_reply(leader.encode() if method == "kv.status" else b"")

    reconciler = reconciler_with(call)
    assert loop.run(Reconciler._current_status(reconciler, leader)) is None
