"""Bulk writers create TTLs no faster than the group can expire them, and no other write waits for that."""

import asyncio

import pytest

from shardkv.raft.errors import Busy
from shardkv.server.expiry.throttle import ExpiryMeter, count_ttls
from shardkv.server.throttle import WriteThrottle
from shardkv.wire.kv.frames import (
    EXPIRE,
    PUT,
    RENEW,
    TTL_VERSION,
    WITH_TTL,
    WRITE,
    pack_frame,
    pack_section,
    read_header,
)
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.world import World, in_world
from tests.state.expiring_group import Group


async def duration_of(call):
    clock = asyncio.get_running_loop().time
    began = clock()
    await call
    return clock() - began


def frame_of(*kinds_of_sections):
    sections = [
        pack_section(1, bytes(16), 0, bytes(kinds), range(len(kinds)), *2 * [[bytes([WITH_TTL])] * len(kinds)])
        for kinds in kinds_of_sections
    ]
    return pack_frame(WRITE, 0, 0, sections, version=TTL_VERSION)


class Leader:
    def __init__(self):
        self.machine = Group().machine
        self.meter = ExpiryMeter(self.machine)
        self.throttle = WriteThrottle([self.meter.bills])

    async def write(self, keys, frames=1, are_new=True):
        frame = frame_of([WITH_TTL] * keys)
        for _ in range(frames):
            delays = self.throttle.admit(frame, read_header(frame))
            self.machine.expiry.new_timers += keys if are_new else 0
            await self.throttle.delay_reply(delays)


@pytest.mark.parametrize(
    ("key_seconds", "quiet_seconds", "rate"), [(10e-6, 0, 60_000), (120e-6, 0, 5000), (120e-6, 600, 20_000)]
)
@in_virtual_time
async def test_the_rate_follows_the_recent_cost_of_expiry(key_seconds, quiet_seconds, rate):
    leader = Leader()
    await asyncio.sleep(600)
    leader.meter.record_expiry(10**8, 10**8 * key_seconds)
    await asyncio.sleep(quiet_seconds)
    assert await duration_of(leader.write(1000, rate // 1000 + 1)) < 0.01, "one second's worth is free"
    assert await duration_of(leader.write(1000, 3 * rate // 1000)) == pytest.approx(3, rel=0.01)


@in_virtual_time
async def test_a_large_debt_rejects_bulk_frames_for_a_bounded_time():
    leader = Leader()
    leader.machine.expiry.new_timers += 10**9
    with pytest.raises(Busy, match="faster than this group can expire them; come back in"):
        await leader.write(40_000)
    assert 0 < await duration_of(leader.write(10)) < 0.01, "a frame with few TTLs waits only for its share"
    await asyncio.sleep(8.01)
    assert await duration_of(leader.write(4000, frames=2)) == pytest.approx(0.2, abs=0.02)


@in_virtual_time
async def test_extended_ttls_are_not_slowed():
    assert await duration_of(Leader().write(1000, frames=100, are_new=False)) == 0


@pytest.mark.parametrize(
    ("kinds", "ttls"),
    [([PUT], 0), ([WITH_TTL, PUT, EXPIRE], 4), ([WITH_TTL] * 129, 258), ([WITH_TTL, RENEW], 0)],
)
def test_the_ttls_of_all_sections_count(kinds, ttls):
    assert count_ttls(frame_of(kinds, kinds)) == ttls


@in_virtual_time
async def test_a_new_leader_owes_nothing_for_the_moderate_load_that_it_has_followed():
    leader = Leader()
    await asyncio.sleep(100)
    leader.machine.expiry.new_timers += 1_000_000
    assert await duration_of(leader.write(1000)) == 0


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

    async def put_many(ttl, keys=256):
        await asyncio.gather(*(clerk.put(b"%d" % n, "1", ttl=ttl) for n in range(keys)))

    async def lock():
        async with clerk.lock("lock"):
            pass

    held = clerk.lock("held")
    await held.acquire()
    expiry.new_timers += 10**9
    renew_claim = clerk.atomic().put("claim", "", ttl=60).commit
    for call in (lambda: put_many(None), lambda: clerk.expire("first", 60), renew_claim, lock):
        assert await duration_of(call()) < 0.2
    bulk = asyncio.ensure_future(duration_of(put_many(60, keys=16_000)))
    await asyncio.sleep(0.1)
    other_claim = world.clerk().atomic().put("claim", "", ttl=60).commit
    for call in (held.release, lambda: clerk.get("first"), other_claim):
        assert await duration_of(call()) < 0.2 and not bulk.done()
    assert await bulk >= 1.5


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_a_shared_clerk_with_few_ttls_does_not_pay_for_a_bulk_load(world: World):
    clerk = world.clerk()
    await clerk.put("first", "1", ttl=60)
    (await world.leader(1)).group.machine.expiry.new_timers += 10**9
    plain_puts = [clerk.put(b"%d" % n, "1") for n in range(40)]
    assert await duration_of(asyncio.gather(clerk.expire("first", 60), *plain_puts)) < 0.1
    assert await duration_of(clerk.put("large", bytes(20_000), ttl=60)) < 0.1


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_short_locks_and_claims_outlast_a_throttled_load_of_their_own_clerk(world: World):
    clerk = world.clerk()
    queue = clerk.queue("q", ttl=2)
    await queue.put("job")
    (job,) = await queue.take()
    async with clerk.lock("lock", ttl=2) as lock:
        (await world.leader(1)).group.machine.expiry.new_timers += 10**9
        load = asyncio.gather(*(clerk.put(b"%d" % n, "1", ttl=60) for n in range(4000)))
        while not load.done():
            assert job.held and lock.held
            await asyncio.sleep(0.02)
        await load
    await queue.finish(job)


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_only_a_backlog_of_expiry_gives_the_throttle_a_measurement(world: World):
    clerk = world.clerk()
    throttle = (await world.leader(1)).group._ticker.on_full_round.__self__
    for count, is_measured in (10, False), (2000, True):
        async with clerk.batch() as batch:
            for n in range(count):
                batch.put(b"%d" % n, "1", ttl=0.001)
        await asyncio.sleep(2)
        assert await clerk.count() == 0
        assert (throttle._keys > 0) == is_measured
