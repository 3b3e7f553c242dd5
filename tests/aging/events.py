"""The kinds of event. Each gets a `worlds.Cluster` and a new number, and leaves the live data as it was."""

import asyncio
from contextlib import suppress

from shardkv import LockTimeout
from shardkv.shardctrler import nodes_pb2
from tests.aging.worlds import HIGH, HOUR, LOW, skip

# ---- Calls


async def _write_to_both_groups(clerk):
    await clerk.atomic().put(LOW, "x").put(HIGH, "x").commit()


async def short_lived_clerk(cluster, n):
    async with cluster.world.clerk() as clerk:
        await _write_to_both_groups(clerk)


async def killed_clerk(cluster, n):
    """It dies with a lock, a snapshot and a watch, in the middle of a commit."""
    victim = cluster.world.clerk()
    await victim.lock(f"held/{n}", ttl=2).acquire()
    await victim.snapshot().__aenter__()
    watch = await victim.watch(f"watch/{n}").__aenter__()
    await watch.next(5)
    commit = asyncio.create_task(victim.atomic().delete(b"0/%d" % n).delete(b"\xf0/%d" % n).commit())
    await asyncio.sleep(0.001 * (n % 20))
    victim._core._dialer.host.alive = False
    await victim.close()
    await asyncio.gather(commit, return_exceptions=True)
    await skip(60)


async def ttls(cluster, n):
    clerk = cluster.clerk
    await clerk.put(f"short/{n}", "x", ttl=1)
    await clerk.put(f"long/{n}", "x", ttl=1e7)
    await clerk.expire(f"long/{n}", 1e6)
    await (clerk.delete_prefix("long/") if n % 2 else clerk.pop(f"long/{n}"))


async def locks(cluster, n):
    async def contend(clerk, wait):
        with suppress(LockTimeout):
            async with clerk.lock(f"lock/{n}", wait=wait), clerk.semaphore(f"slots/{n}", 2):
                await asyncio.sleep(0.15)

    first, second = cluster.clerk, cluster.other_clerk
    await asyncio.gather(contend(first, 9), contend(second, 9), contend(second, 0.1))
    async with first.register(f"service/{n}", "x"):
        pass


async def watches(cluster, n):
    async with cluster.clerk.watch(f"watch/{n}") as watch:
        with await cluster.clerk.mirror(f"mirror/{n}"):
            await watch.next(5)


async def conflicting_transactions(cluster, n):
    keys = [b"0/txn/%d" % n, b"\xf0/txn/%d" % n][: 1 + n % 2]

    async def overwrite(transaction):
        for key in keys:
            await transaction.get(key)
            transaction.put(key, str(cluster.world.rng.random()))

    await asyncio.gather(*(clerk.transact(overwrite) for clerk in [cluster.clerk, cluster.other_clerk] * 2))
    for key in keys:
        await cluster.clerk.delete(key)


async def snapshot(cluster, n):
    async with cluster.clerk.snapshot() as opened:
        await opened.get(LOW)


async def queue(cluster, n):
    jobs = cluster.clerk.queue(f"queue/{n}")
    await jobs.put("x")
    await jobs.retry(*await jobs.take(1, wait=5))
    await jobs.finish(*await jobs.take(1, wait=5))
    await jobs.take(1, wait=0.1)


async def cancelled_calls(cluster, n):
    clerk = cluster.clerk
    for call in clerk.put(f"key/{n}", "x", ttl=1), clerk.get(f"key/{n}"), clerk.count(prefix="key/"):
        with suppress(TimeoutError):
            await asyncio.wait_for(call, 0.0005)


async def proxy_calls(cluster, n):
    keys = [b"0/proxy/%d/a" % n, b"0/proxy/%d/b" % n]
    for proxy in cluster.proxies:
        await proxy.lock(b"0/lock/%d" % n)
        await proxy.txn(keys)
        await proxy.load(keys, b"x", ttl=1)
        await proxy.read_many(keys)
        await proxy.scan(b"0/proxy/%d" % n)


# ---- Changes of the cluster


async def short_lived_shard(cluster, n):
    """A shard is split off, is written in both groups, and is merged again."""
    world, key = cluster.world, b"0/%06d" % n
    left = (await world.config()).lookup(key)
    await world.split(left.id, key)
    right = (await world.config()).lookup(key)
    for gid in 3 - left.gid, left.gid:
        await world.move(right.id, gid)
        await world.settle()
        await cluster.use()
    await world.merge(left.id)
    await world.settle()
    await skip(0.4 * HOUR, awake_seconds=0.1)  # The balancer remembers the moves of an hour.


async def short_lived_group(cluster, n):
    world, gid = cluster.world, 10 + n
    shard = (await world.config()).lookup(LOW)
    await world.join(gid)
    await world.move(shard.id, gid)
    await world.settle()
    await cluster.use()
    await skip(10)  # The group reports its load, and the archiver finds it.
    await world.leave(gid)
    await world.settle()
    await cluster.use()
    for _ in range(2):
        await skip(10, awake_seconds=0.3)  # The archiver reads the rest of its log.
    for process in world.of(gid):
        world.kill(process)
        del world.processes[process.address]


async def election(cluster, n):
    leader = await cluster.world.leader(n % 2)  # Group 0 stands for the controllers.
    leader.host.pause()
    await asyncio.sleep(2)
    leader.host.resume()
    await _write_to_both_groups(cluster.clerk)


async def replaced_replica(cluster, n):
    world = cluster.world
    leader = await world.leader(2)
    # The first replica has the gateway.
    follower = next(each for each in world.of(2)[1:] if each is not leader)
    await world.replace_disk(follower, 60)
    await _write_to_both_groups(cluster.clerk)


async def short_lived_node(cluster, n):
    world = cluster.world
    node = world.add_node()

    def state():
        return next((each.state for each in world.table.nodes.values() if each.address == node.address), None)

    await world.until(lambda: state() is not None)
    await world.admin(decommission=node.address)
    await world.until(lambda: state() == nodes_pb2.Node.REMOVED)
    world.lose_node(node)


# ---- The passing of time


async def idle_hours(cluster, n):
    for _ in range(4):
        await skip(HOUR, awake_seconds=0.5)


async def idle_with_a_ttl(cluster, n):
    """The leader logs ticks all the time."""
    if n == 0:
        await cluster.clerk.put(b"0/expiring", "x", ttl=1e8)
    await asyncio.sleep(6)


async def hourly_job(cluster, n):
    await short_lived_clerk(cluster, n)
    for _ in range(10):
        await skip(HOUR / 10, awake_seconds=0.1)
