"""A simulated cluster of three groups, with the default tuning values. The first has a limited capacity."""

import asyncio

from shardkv.wire.kv import frames
from tests.sim.world import Settings, World

TIMEOUT = 10.0
# Group 1 has the first two shards, group 2 the third, and group 3 the last.
NEAR, TROUBLED, FAR, DOOMED = b"0/0", b"0/a", b"0/m", b"0/t"


def now():
    return asyncio.get_running_loop().time()


def work_seconds(method, payload):
    """A leader needs 25 µs per operation, and writes 25 MB/s."""
    if method not in ("kv.write", "kv.read"):
        return 0.0
    return 25e-6 * frames.count_operations(payload) + len(payload) / 25e6


async def make_world(seed=0):
    world = World(
        seed, Settings(controllers=1, replicas=1, shards=1, compact_bytes=1 << 40, segment_bytes=1 << 20)
    )
    world.invariants.watch = lambda *_: None  # Other simulations check the logs, which is costly.
    await world.start_all()
    await world.join(1, 2, 3)
    await world.settle()
    await world.wait_for_levels()
    for key in TROUBLED, FAR, DOOMED:
        await world.split((await world.config()).lookup(key).id, key)
        await world.settle()
    for key, gid in (FAR, 2), (DOOMED, 3):
        await world.move((await world.config()).lookup(key).id, gid)
    await world.settle()
    world.network.work_seconds["g1-1:1"] = work_seconds
    return world
