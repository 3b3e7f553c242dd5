"""Bulk writers create TTLs no faster than the group can expire them, and no other write waits for that."""

import asyncio

import pytest

from shardkv.raft.errors import Busy
from shardkv.server.expiry.throttle import TtlThrottle
from tests.sim.virtual_time import in_virtual_time
from tests.sim.world import World, in_world
from tests.state.expiring_group import Group


async def duration_of(call):
    clock = asyncio.get_running_loop().time
    began = clock()
    await call
    return clock() - began


async def write(throttle, machine, keys):
    for _ in range(keys // 1000):
        throttle.admit()
        machine.expiry.new_timers += 1000
        await throttle.hold_reply()


@pytest.mark.parametrize(
    ("key_seconds", "quiet_seconds", "rate"), [(10e-6, 0, 60_000), (120e-6, 0, 5000), (120e-6, 600, 20_000)]
)
@in_virtual_time
async def test_the_rate_follows_the_recent_cost_of_expiry(key_seconds, quiet_seconds, rate):
    machine = Group().machine
    throttle = TtlThrottle(machine)
    await asyncio.sleep(600)
    throttle.record_expiry(10**8, 10**8 * key_seconds)
    await asyncio.sleep(quiet_seconds)
    assert await duration_of(write(throttle, machine, rate)) < 0.01, "one second's worth is free"
    assert await duration_of(write(throttle, machine, 3 * rate)) == pytest.approx(3, rel=0.01)


@in_virtual_time
async def test_a_large_debt_rejects_frames_for_a_bounded_time():
    machine = Group().machine
    throttle = TtlThrottle(machine)
    machine.expiry.new_timers += 10**9
    assert await duration_of(throttle.hold_reply()) == pytest.approx(0.5)
    await asyncio.sleep(0.99)
    with pytest.raises(Busy, match="faster than this group can expire them; come back in"):
        throttle.admit()
    await asyncio.sleep(0.02)
    throttle.admit()


@in_virtual_time
async def test_a_new_leader_owes_nothing_for_the_moderate_load_that_it_has_followed():
    machine = Group().machine
    throttle = TtlThrottle(machine)
    await asyncio.sleep(100)
    machine.expiry.new_timers += 1_000_000
    assert await duration_of(write(throttle, machine, 1000)) == 0


def test_a_renewal_is_not_charged():
    group = Group()
    for key in (b"a", b"a", b"b"):
        group.put(key, 5000)
    assert (group.machine.expiry.new_timers, group.machine.expiry.ttls_set) == (2, 3)


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_only_bulk_frames_with_ttls_wait(world: World):
    clerk = world.clerk()
    await clerk.put("first", "1", ttl=60)
    expiry = (await world.leader(1)).group.machine.expiry

    async def put_many(ttl):
        await asyncio.gather(*(clerk.put(b"%d" % n, "1", ttl=ttl) for n in range(40)))

    async def lock():
        async with clerk.lock("lock"):
            pass

    held = clerk.lock("held")
    await held.acquire()
    expiry.new_timers += 10**9
    renew_claim = clerk.atomic().put("claim", "", ttl=60).commit
    for call in (lambda: put_many(None), lambda: clerk.expire("first", 60), renew_claim, lock):
        assert await duration_of(call()) < 0.2
    bulk = asyncio.ensure_future(duration_of(put_many(60)))
    await asyncio.sleep(0.1)
    other_claim = world.clerk().atomic().put("claim", "", ttl=60).commit
    for call in (held.release, lambda: clerk.get("first"), other_claim):
        assert await duration_of(call()) < 0.2 and not bulk.done()
    # The same clerk's other writes share the backoff of the rejected frame.
    own_seconds = await duration_of(clerk.atomic().put("claim", "", ttl=60).commit())
    assert own_seconds < await bulk and bulk.result() >= 1.99
