"""What locks, semaphores, registrations and claims survive: slow replies, pauses and outages."""

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest

from shardkv.client import AsyncShardClerk, LockLost
from shardkv.client.coordination.leases import OPTIONS
from shardkv.client.coordination.renewals import CHECK_SECONDS, RenewalScheduler
from shardkv.wire.kv.frames import has_kind
from shardkv.wire.util import platform
from tests.client.one_clerk import against_one_group
from tests.client.one_group import DONE, LOST, RELEASES, OneGroup
from tests.sim.loop import run
from tests.sim.world import SimDialer, World, in_world


@asynccontextmanager
async def lock(clerk: AsyncShardClerk, name: str, ttl: float):
    async with clerk.lock(name, ttl=ttl) as held:
        yield lambda: held.held


@asynccontextmanager
async def semaphore(clerk: AsyncShardClerk, name: str, ttl: float):
    async with clerk.semaphore(name, 1, ttl=ttl) as slot:
        yield lambda: slot.held


@asynccontextmanager
async def registration(clerk: AsyncShardClerk, name: str, ttl: float):
    async with clerk.register(name, "here", ttl=ttl):
        (lease,) = [lease for lease in clerk._core.keep_alive._leases if lease.is_registration]
        yield lambda: platform.boot_time() < lease.valid_until


@asynccontextmanager
async def claim(clerk: AsyncShardClerk, name: str, ttl: float):
    async with clerk.queue(name, ttl=ttl) as queue:
        (job,) = await queue.take()
        yield lambda: job.held


KINDS = [lock, semaphore, registration, claim]


def test_the_scheduler_calls_by_the_earliest_time_and_never_after_its_stop() -> None:
    class Holder:
        def renew_due(self, now: float) -> float:
            calls.append(now)
            return now + 100

    async def main() -> None:
        scheduler, began = RenewalScheduler(), platform.boot_time()
        scheduler.add(Holder())
        scheduler.call_by(began + 0.25)
        scheduler.call_by(began + 0.5)
        await asyncio.sleep(0.5 + CHECK_SECONDS)
        scheduler.stop()
        scheduler.call_by(began)
        await asyncio.sleep(5)
        assert calls == pytest.approx([began + 0.25, began + 0.25 + CHECK_SECONDS])

    calls: list[float] = []
    run(main())


@pytest.mark.costly
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("slow_write", "seconds"), [(0, 1.2), (0, 1.75), (1, 1.1)])
def test_one_slow_acquisition_or_renewal_loses_nothing(
    kind, slow_write: int, seconds: float, monkeypatch
) -> None:
    delays, start_call = [], SimDialer.start_call

    def start_slowly(dialer: SimDialer, address: str, method: str, *rest) -> None:
        if method == "kv.write" and delays:
            asyncio.get_running_loop().call_later(delays.pop(0), start_call, dialer, address, method, *rest)
        else:
            start_call(dialer, address, method, *rest)

    monkeypatch.setattr(SimDialer, "start_call", start_slowly)

    @in_world(groups=[1], shards=1, controllers=1)
    async def scenario(world: World) -> None:
        await world.wait_for_levels()
        clerk = world.clerk()
        await clerk.queue("a").put("job")
        await clerk.lock("other", ttl=600).acquire()  # The scheduler's timer is running.
        await asyncio.sleep(0.9)
        delays.extend([0] * slow_write + [seconds])
        async with kind(clerk, "a", ttl=2) as is_held:
            for _ in range(80):
                await asyncio.sleep(0.05)
                assert is_held()
        assert not delays

    scenario()


@pytest.mark.costly
@pytest.mark.parametrize("kind", KINDS)
@in_world(groups=[1], shards=1, controllers=1)
async def test_a_release_outlasts_an_outage_that_is_longer_than_the_ttl(world: World, *, kind) -> None:
    await world.wait_for_levels()
    clerk, ttl = world.clerk(5), 90
    await clerk.queue("a").put("job")
    keys_before = await clerk.count()
    async with kind(clerk, "a", ttl):
        for process in world.of(1):
            world.kill(process, power=False)
    await asyncio.sleep(ttl + 2 * OPTIONS.outcome_timeout_seconds)
    await world.start_all()
    await asyncio.sleep(20)
    stamps = 1 if kind is claim else 0
    assert await clerk.count() == keys_before + stamps


@pytest.mark.parametrize("is_closed", [False, True])
@against_one_group
async def test_a_release_is_repeated_until_a_reply_or_the_clerks_end(
    group: OneGroup, clerk: AsyncShardClerk, *, is_closed: bool
) -> None:
    keep_alive = clerk._core.keep_alive
    async with clerk.lock("a", ttl=600):
        group.fate = lambda frame: LOST
    await asyncio.wait(keep_alive._releases)
    if is_closed:
        await clerk.close()
    group.fate = lambda frame: DONE
    group.frames.clear()
    await asyncio.sleep(30)
    releases = [frame for frame in group.frames if has_kind(frame, RELEASES)]
    assert len(releases) == (0 if is_closed else 1) and not keep_alive._releases


# ---- The bounds in the manual

RECONNECT_SECONDS = 2


@pytest.mark.costly
@pytest.mark.parametrize(
    ("ttl", "seconds"), [(6, 3 - RECONNECT_SECONDS), (15, 7.5 - RECONNECT_SECONDS), (15, 10)]
)
@in_world(groups=[1], shards=1, controllers=1)
async def test_a_lock_survives_an_outage_of_half_its_ttl_with_the_reconnection(
    world: World, *, ttl: float, seconds: float
) -> None:
    await world.wait_for_levels()
    clerk, losses = world.clerk(), 0
    for tenths in range(1, 11):  # The outage begins at each point between two renewals.
        held = clerk.lock(f"a{tenths}", ttl=ttl)
        with suppress(LockLost):
            async with held:
                await asyncio.sleep(tenths / 10 * ttl / OPTIONS.renewals_per_ttl - 0.1)
                world.network.isolate(world.host_of(clerk).name, list(world.processes))
                asyncio.get_running_loop().call_later(seconds, world.network.heal)
                await asyncio.sleep(ttl)
        losses += held.lost.is_set()
        await asyncio.sleep(5)
    assert bool(losses) == (seconds > ttl / 2)


@pytest.mark.costly
@in_world(shards=2, controllers=1)
async def test_tokens_of_a_semaphore_rise_in_one_group_and_for_each_slot(world: World) -> None:
    await world.wait_for_levels()
    clerk, tokens_by_slot = world.clerk(), {}

    async def take_turns() -> list[int]:
        tokens = []
        for _ in range(12):
            async with clerk.semaphore("1/gpu", 4) as slot:
                (key,) = [key async for key, _ in clerk.scan(prefix="1/gpu/")]
                tokens_by_slot.setdefault(key, []).append(slot.fence)
                tokens.append(slot.fence)
        return tokens

    in_one_group = await take_turns()
    assert in_one_group == sorted(set(in_one_group))
    await world.split((await world.config()).lookup(b"1/gpu/1").id, b"1/gpu/1", force=True)
    await world.settle()
    shard = (await world.config()).lookup(b"1/gpu/0")
    await world.move(shard.id, 3 - shard.gid)
    await world.settle()
    await take_turns()
    assert len({(await world.config()).lookup(key).gid for key in tokens_by_slot}) == 2
    assert all(tokens == sorted(set(tokens)) for tokens in tokens_by_slot.values())
