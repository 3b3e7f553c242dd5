"""Lets the certificates of simulated replicas expire, and waits until their leader knows it."""

import asyncio

REPORT_SECONDS = 2.5  # A follower of an idle group has reported its certificate after this long.


async def expire(world, *processes):
    for process in processes:
        world.network.expire(process.address)
    await asyncio.sleep(REPORT_SECONDS)
