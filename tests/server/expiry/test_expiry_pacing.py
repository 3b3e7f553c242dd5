"""Expiry keeps up with steady loads. The real ticker runs against a model of a leader's CPU and disk."""

import asyncio
from collections import deque
from dataclasses import dataclass, field

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.server.expiry.pacing import ExpiryPacer
from shardkv.server.expiry.ticks import ExpiryTicker
from tests.doubles import keeping_time, replica_double
from tests.sim import loop
from tests.sim.world import World, in_world
from tests.state.expiring_group import Group

BATCH = 50  # The model handles keys in units of this many.
SECONDS = 12


def now():
    return asyncio.get_running_loop().time()


@dataclass
class Leader:
    """Commits each entry after a sync, and applies the entries one after the other."""

    sync_seconds: float = 0.003
    key_seconds: float = 20e-6  # The time to expire a key.
    write_seconds: float = 20e-6
    deadlines: deque = field(default_factory=deque)
    busy_until: float = 0.0
    max_late: float = 0.0
    max_tick: float = 0.0
    latencies: list = field(default_factory=list)

    async def commit(self, apply_seconds):
        self.busy_until = max(self.busy_until, now() + self.sync_seconds) + apply_seconds
        await asyncio.sleep(self.busy_until - now())

    async def tick(self, command):
        limit = pb.Tick.FromString(command[1:]).most_keys
        keys, proposed_at, deadline = 0, now(), now()
        while keys < limit and self.deadlines and self.deadlines[0] <= proposed_at:
            deadline = self.deadlines.popleft()
            keys += BATCH
        await self.commit(keys * self.key_seconds)
        self.max_late = max(self.max_late, now() - deadline)
        self.max_tick = max(self.max_tick, keys * self.key_seconds)
        self.machine.tick_ms += round(keys * self.key_seconds * 1000)
        self.machine.expiry.late_ms = int((proposed_at - deadline) * 1000)
        return b"1" if keys >= limit else b""

    def run(self, callers, ttl=None, earlier=()):
        """Run callers that write in a loop. `earlier` has the remaining times of older batches of keys."""

        async def scenario():
            group = Group(level=2)  # Its ticker needs no clock of the server's.
            group.put(b"a", 1000)
            self.machine, began = group.machine, now()
            self.deadlines.extend(began + seconds for seconds in earlier)
            ticker = ExpiryTicker(replica_double(propose=self.tick), self.machine)
            ticker.on_state_change()
            with keeping_time(ticker):
                while (sent_at := now()) < began + SECONDS:
                    await self.commit(callers * self.write_seconds)
                    self.latencies.append(now() - sent_at)
                    if ttl:
                        self.deadlines.extend([sent_at + ttl] * (callers // BATCH))
                        self.machine.expiry.ttls_set += callers

        loop.run(scenario())
        return self


@pytest.mark.costly
@pytest.mark.parametrize(
    ("callers", "costs"),
    [(1000, {}), (10_000, {}), (1000, {"key_seconds": 40e-6}), (10_000, {"sync_seconds": 0.2})],
)
def test_writers_cannot_outrun_expiry(callers, costs):
    leader = Leader(**costs).run(callers, ttl=1)
    assert 0 < leader.max_late < 2.5 and leader.max_tick <= 0.04  # A tick may wait 0.5 s at this level.


@pytest.mark.parametrize("callers", [1, 1000, 4000])
@pytest.mark.costly
def test_ttls_from_long_ago_expire_in_time_under_another_load(callers):
    rate = 30_000  # Expiry needs 60% of the time.
    leader = Leader().run(callers, earlier=[n / rate for n in range(0, SECONDS * rate, BATCH)])
    assert leader.max_late < 2 and max(leader.latencies) < 0.35


def test_a_backlog_shrinks_even_if_a_key_takes_ten_times_as_long_to_expire_as_to_write():
    leader = Leader(key_seconds=200e-6).run(callers=1000, ttl=0.001)
    assert leader.max_late > 2 and len(leader.deadlines) * BATCH <= 25_000


def test_a_burst_does_not_slow_other_writes():
    leader = Leader().run(callers=1, earlier=[n / 1e6 for n in range(0, 1_000_000, BATCH)])
    assert leader.deadlines and max(leader.latencies) < 0.012


def test_a_round_takes_two_keys_for_each_new_ttl_up_to_a_limit():
    pacer, planned = ExpiryPacer(), []
    for new_ttls in (99, 1, 0, 300, 10**9):
        seconds = 0.005 * pacer.ticks
        pacer.record_full_round(seconds, seconds, 0.0, new_ttls)
        planned.append(pacer.ticks)
        assert pacer.sleep_seconds == pytest.approx(0.005)
    assert planned == [1, 2, 1, 4, 80]
    pacer.end_backlog()
    assert (pacer.has_backlog, pacer.ticks, pacer.sleep_seconds) == (False, 1, 0)


@pytest.mark.parametrize("key_seconds", [25e-6, 1e-3])
@pytest.mark.parametrize(("other_seconds", "round_seconds"), [(0.0, 0.4), (0.3, 0.4), (0.6, 0.6)])
def test_a_round_leaves_time_to_renew_a_short_lock(key_seconds, other_seconds, round_seconds):
    pacer = ExpiryPacer()
    seconds = pacer.max_keys * key_seconds
    for _ in range(5):
        pacer.record_full_round(seconds + other_seconds, seconds, late_seconds=0.0, new_ttls=10**6)
        seconds = pacer.ticks * pacer.max_keys * key_seconds
    assert seconds == pytest.approx(round_seconds)


def test_a_round_has_a_tick_however_slow_that_is():
    pacer = ExpiryPacer()
    pacer.record_full_round(60.0, 60.0, late_seconds=0.0, new_ttls=10**6)
    assert pacer.ticks == 1


@pytest.mark.parametrize(("other_seconds", "first", "last"), [(0.01, 2, 16), (0.04, 4, 20)])
def test_the_share_of_a_backlog_grows_with_its_age_up_to_a_limit(other_seconds, first, last):
    pacer, planned = ExpiryPacer(), []
    for _ in range(60):
        seconds = pacer.ticks * pacer.max_keys * 25e-6
        pacer.record_full_round(seconds + other_seconds, seconds, late_seconds=9.0, new_ttls=0)
        assert bool(pacer.sleep_seconds) == (pacer.ticks == 1)
        planned.append(pacer.ticks)
    assert planned == sorted(planned) and sorted(set(planned))[:2] == [1, first] and planned[-1] == last


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, shards=1)
async def test_a_new_leader_finishes_a_round_that_a_crash_has_interrupted(world: World):
    clerk, leader = world.clerk(), await world.leader(1)
    pacer = leader.group._ticker._pacer
    await clerk.put("stays", "1", ttl=3600)
    async with clerk.batch() as batch:
        for n in range(2000):
            batch.put(b"%d" % n, "1", ttl=0.001)
    async with asyncio.timeout(5):
        while pacer.ticks == 1:
            await asyncio.sleep(0.001)
    await asyncio.sleep(pacer.sleep_seconds)
    await world.crash(leader)
    await world.leader(1)
    await asyncio.sleep(2)
    assert await clerk.count() == 1
