"""Sessions expire in groups and controllers to which nobody writes."""

import asyncio

import pytest

from shardkv.state import layout
from shardkv.wire.kv.features import Feature
from tests.sim.world import World, in_world

pytestmark = pytest.mark.costly

TTL_SECONDS = 10
quiet_world = in_world(groups=(1,), controllers=1, shards=1, session_ttl_ms=1000 * TTL_SECONDS)


async def run_job(world: World, clerks: int) -> None:
    for _ in range(clerks):
        clerk = world.clerk()
        await clerk.put("report", "done")
        await clerk.close()


async def stored_sessions(world: World) -> int:
    engine = (await world.leader(1)).group.machine.engine
    return len(list(engine.scan(*layout.ALL_SESSIONS)))


@pytest.mark.parametrize("period_ttls", [0.3, 0.6, 1, 3])
@quiet_world
async def test_a_periodic_job_leaves_only_its_recent_sessions(world: World, *, period_ttls):
    for _ in range(7):
        await run_job(world, 2)
        await asyncio.sleep(period_ttls * TTL_SECONDS)
    assert await stored_sessions(world) <= 2 * int(1.4 / period_ttls)


def test_all_sessions_expire_after_a_change_of_leader_and_then_nothing_is_logged(monkeypatch):
    monkeypatch.setattr("shardkv.state.deduplication.SWEEP_PAGE_SESSIONS", 3)

    @quiet_world
    async def scenario(world: World) -> None:
        await run_job(world, 20)
        await world.crash(await world.leader(1))
        await asyncio.sleep(0.7 * TTL_SECONDS)
        assert await stored_sessions(world) == 20
        await asyncio.sleep(TTL_SECONDS)
        assert await stored_sessions(world) == 0

        await asyncio.sleep(60)  # The controllers check their sessions once a minute.
        machines = [(await world.leader(1)).group.machine, (await world.leader(0)).controller.machine]
        assert not machines[1]._sessions
        applied = [machine.applied for machine in machines]
        await asyncio.sleep(TTL_SECONDS)
        assert [machine.applied for machine in machines] == applied

    scenario()


@quiet_world
async def test_a_group_with_regular_writes_logs_nothing_else(world: World) -> None:
    await world.wait_for_levels()
    clerk = world.clerk()
    await clerk.put("key", "value")
    machine = (await world.leader(1)).group.machine
    before = machine.applied.index
    for _ in range(10):
        await asyncio.sleep(TTL_SECONDS / 10)
        await clerk.put("key", "value")
    assert machine.applied.index == before + 10


@quiet_world
async def test_a_real_jump_of_the_clock_still_keeps_the_sessions_for_their_ttl(world: World) -> None:
    await run_job(world, 2)
    leader = await world.leader(1)
    before_ms = leader.group.machine.clock_ms
    day_ms = 86_400_000
    leader.skew_ms += 2 * day_ms
    await leader.group.replica.propose(leader.group.machine.session_tick(), client_ms=before_ms + day_ms)
    assert leader.group.machine.clock_ms == before_ms + day_ms
    await asyncio.sleep(0.9 * TTL_SECONDS)
    assert await stored_sessions(world) == 2
    await asyncio.sleep(0.5 * TTL_SECONDS)
    assert await stored_sessions(world) == 0


@quiet_world
async def test_no_tick_is_logged_while_a_replica_may_not_know_ticks(world: World) -> None:
    await run_job(world, 1)
    machine = (await world.leader(1)).group.machine
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(machine, "level", Feature.TTLS.level)
        assert machine.session_tick()
        patch.setattr(machine, "level", Feature.TTLS.level - 1)
        assert machine.session_tick() is None
