"""The troubles of a caller. Each starts its calls, and returns for how many seconds the bystanders call."""

import asyncio
from collections import Counter
from random import Random
from types import SimpleNamespace

from shardkv.access.quotas import QuotaEnforcer
from shardkv.gateway.open_calls import LIMITS
from shardkv.shardctrler.access.quotas import Quota
from shardkv.wire.util.tasks import cancel_and_wait
from tests.neighbours.ways import FAILURES, Clerk, Http
from tests.neighbours.world import DOOMED, FAR, NEAR, TROUBLED, now


class Run:
    """The troubled callers of one cell. They use `way`, and the set-up uses `direct`."""

    def __init__(self, world, way):
        self.world, self.way, self.tasks = world, way, []
        self.outcomes, self.rng, self.direct = Counter(), Random(1), Clerk(world)

    def spawn(self, work):
        self.tasks.append(asyncio.create_task(work))

    async def stop(self):
        """End the callers, and raise any unexpected error that one has had."""
        for task in self.tasks:
            if task.done():
                task.result()
        await cancel_and_wait(*self.tasks)

    async def attempt(self, call):
        try:
            await call()
            self.outcomes["ok"] += 1
        except FAILURES:
            self.outcomes["failed"] += 1

    def callers(self, number, call, interval=0.01):
        async def repeat(delay):
            await asyncio.sleep(delay)
            while True:
                began = now()
                await self.attempt(call)
                await asyncio.sleep(began + interval - now())

        for each in range(number):
            self.spawn(repeat(interval * each / number))

    def crowd(self, call):
        """Start more callers than a channel, or a user of the HTTP proxy, may have running calls."""
        self.callers(LIMITS.calls_per_owner + 100 if type(self.way) is Http else 300, call, 0.4)

    def keys(self, number, *prefixes):
        return [prefixes[n % len(prefixes)] + b"/%09d" % self.rng.getrandbits(29) for n in range(number)]

    async def begin_move(self):
        await self.direct.load(self.keys(200, TROUBLED), bytes(20_000))
        self.world.network.bytes_per_second["g1-1:1", "g2-1:1"] = 2e6
        await self.world.move((await self.world.config()).lookup(TROUBLED).id, 2)


async def none(run):
    return 1


async def ttl_load(run):
    """Four callers warm a cache, with 10,000 keys each."""
    for _ in range(4):
        run.spawn(run.attempt(lambda: run.way.load(run.keys(10_000, TROUBLED), b"v", ttl=3600)))
    return 1


async def ttl_puts(run):
    """Two thousand callers warm a cache with single puts, which the HTTP proxy batches."""

    async def warm():
        for key in run.keys(8, TROUBLED):
            await run.way.put_with_ttl(key)

    for _ in range(2000):
        run.spawn(run.attempt(warm))
    return 1


async def move_load(run):
    """Four callers load 2 MB each every 2 s into a moving shard."""
    await run.begin_move()
    run.callers(4, lambda: run.way.load(run.keys(200, TROUBLED), bytes(10_000)), 2)
    return 14


async def move_txns(run):
    """Sixteen callers write 200 KB each into a moving shard, atomically with one key of another shard."""
    await run.begin_move()

    def other():
        return run.keys(1, run.rng.choice((NEAR + b"z", FAR + b"z")))

    run.callers(16, lambda: run.way.txn(other() + run.keys(20, TROUBLED), bytes(10_000)), 0.8)
    return 14


async def large_puts(run):
    """40 callers each put a value of 1 MB."""
    for _ in range(40):
        run.spawn(run.attempt(lambda: run.way.put(*run.keys(1, TROUBLED), bytes(1_000_000))))
    return 1.5


async def large_gets(run):
    """Eight callers read 100 values of 100 KB per call."""
    keys = run.keys(100, TROUBLED)
    await run.direct.load(keys, bytes(100_000))
    run.callers(8, lambda: run.way.read_many(keys))
    return 1


async def scan(run):
    """Four callers scan 20 MB."""
    await run.direct.load(run.keys(2000, TROUBLED), bytes(10_000))
    run.callers(4, lambda: run.way.scan(TROUBLED), 0.5)
    return 1.5


async def locked_key(run):
    """A transaction's clerk and its other group have died, and its key gets many reads."""
    run.direct.clerk._core._coordinator._resolve = lambda *_: None
    await run.direct.txn([TROUBLED + b"/locked", DOOMED + b"/locked"])
    run.world.kill(run.world.of(3)[0])
    run.crowd(lambda: run.way.get(TROUBLED + b"/locked"))
    return 1


async def dead_group(run):
    """Reads wait for a group that refuses connections."""
    run.world.kill(run.world.of(3)[0])
    run.crowd(lambda: run.way.get(*run.keys(1, DOOMED)))
    return 1


async def silent_group(run):
    """Writes wait for a group that is frozen, so that no attempt fails."""
    run.world.network._processes["g3-1:1"].host.pause()
    run.crowd(lambda: run.way.put(*run.keys(1, DOOMED), b"v"))
    return 1


async def dead_participant(run):
    """Transactions have one key in a healthy group, and one in a dead group."""
    run.world.kill(run.world.of(3)[0])
    run.callers(200, lambda: run.way.txn(run.keys(2, TROUBLED, DOOMED)), 0.4)
    return 1


async def long_outage(run):
    """Each second, 300 reads for a dead group arrive, until they exceed what a channel can park."""
    run.world.kill(run.world.of(3)[0])
    run.callers(1500, lambda: run.way.get(*run.keys(1, DOOMED)), 5)
    return 5


async def frozen_shard(run):
    """Writes wait for a shard that its source has frozen, and whose target has then died."""
    world, source = run.world, run.world.of(1)[0].group.machine
    run.spawn(world.move((await world.config()).lookup(TROUBLED).id, 3))
    while source.served_descriptor(TROUBLED) is not None:
        await asyncio.sleep(0.0005)
    world.kill(world.of(3)[0])
    run.crowd(lambda: run.way.put(*run.keys(1, TROUBLED), b"v"))
    return 1


async def held_lock(run):
    """Many callers want a lock that another one holds."""
    await run.direct.clerk.lock(TROUBLED + b"/lock").__aenter__()
    run.callers(300, lambda: run.way.lock(TROUBLED + b"/lock"), 0.4)
    return 1


async def quota(run):
    """Two callers load 5,000 keys per call into a prefix that allows 1,000 operations per second."""

    accounts = SimpleNamespace(
        users={}, quotas=SimpleNamespace(users={}, prefixes={TROUBLED: Quota(operations=1000)})
    )
    enforcer = QuotaEnforcer(lambda: accounts, lambda *_, **__: None, now)
    enforcer._record_prefix_rejection = lambda *_: None
    leader = run.world.network._processes["g1-1:1"]
    handle = leader.handler
    leader.handler = lambda method, data: handle(
        method, enforcer.mark_over_quota("", "", method, data) if method == "kv.write" else data
    )
    run.callers(2, lambda: run.way.load(run.keys(5000, TROUBLED), b"v"), 1)
    return 2


async def slow_watcher(run):
    """A watcher reads one event per second, of a prefix that changes by 5 MB/s."""

    async def read_slowly():
        async for _ in run.way.watch(TROUBLED):
            await asyncio.sleep(1)

    run.spawn(read_slowly())
    run.callers(1, lambda: run.direct.put(TROUBLED + b"/hot", bytes(100_000)), 0.02)
    return 2


async def busy_watcher(run):
    """A watcher with a link of 100 Mbit/s follows a prefix that gets a load of 16 MB/s for 2 s."""

    async def read():
        async for _ in run.way.watch(TROUBLED):
            pass

    async def load():
        for _ in range(200):
            run.spawn(run.direct.put(TROUBLED + b"/hot", bytes(160_000)))
            await asyncio.sleep(0.01)

    run.world.network.bytes_per_second["g1-1:1", run.way.address] = 12.5e6
    run.spawn(read())
    await asyncio.sleep(0.1)
    run.spawn(load())
    return 2


# The troubled calls of these are only slowed, and so must not fail either.
SLOWED = (none, ttl_load, large_puts, large_gets, scan)
# Those of these may fail, because they demand more than there is.
THROTTLED = (move_load, move_txns, quota, held_lock)
# None of the troubled calls of these can succeed.
BLOCKED = (locked_key, dead_group, silent_group, dead_participant, long_outage, frozen_shard)
WATCHERS = (slow_watcher, busy_watcher)
