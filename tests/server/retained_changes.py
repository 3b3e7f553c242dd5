"""Makes a simulated cluster retain changes, and reads them from its change logs."""

import asyncio

from shardkv import Synced
from shardkv.shardctrler import shardctrler_pb2 as ctl


async def retain(world, *prefixes, minutes=60, max_bytes=1 << 30):
    rule = ctl.Retention(prefixes=prefixes, minutes=minutes, max_bytes=max_bytes)
    await world.controller.admin(ctl.AdminRequest(retain=rule), 60)
    await asyncio.sleep(2)


def machines(world, gid=1):
    return [process.server.machine for process in world.of(gid)]


async def synced_token(clerk, prefix):
    async with clerk.watch(prefix, synced=True) as events:
        while not isinstance(event := await events.next(60), Synced):
            pass
        return event.token


async def restart_without_buffers(world):
    await world.settle()
    for gid in (await world.config()).groups:
        for machine in machines(world, gid):
            await machine.flush()
    await world.crash_all()
    await world.start_all()
    await world.settle()


async def listed(clerk, prefix, since=0, **options):
    return [(c.key, c.previous, c.value) async for c in clerk.history(prefix, since=since, **options)]


async def passed_time(world):
    """A wall time that is after all earlier changes and before all later ones, although the clocks differ."""
    processes = [process for gid in (await world.config()).groups for process in world.of(gid)]

    def clocks():
        return [process.group.cluster_time.now_ms() for process in processes]

    # A shard may arrive at the latest clock's time, and a listing adds the lead of its source's clock to that.
    spread_ms = max(clocks()) - min(clocks())
    time_ms = max(clocks()) + spread_ms + 500
    while min(clocks()) < time_ms + 500:  # A clock that a shard has pushed ahead stands still for a while.
        await asyncio.sleep((time_ms + 501 - min(clocks())) / 1000)
    return time_ms / 1000
