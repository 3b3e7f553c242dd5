"""Checks that TTLs run in a healthy cluster. The model lets them pause, because it knows nothing of leaders."""

import asyncio

from tests.sim.shared.checker import WrongReply, describe
from tests.sim.shared.clerk_door import ClerkDoor
from tests.sim.shared.draws import KEYS, LONG_TTL
from tests.sim.shared.history import DONE, Call
from tests.sim.shared.model import Operation
from tests.sim.world import World

CHECKED_KEYS = 3  # This many keys get a long TTL, and as many a short one.
SHORT_TTL = 0.1
LATE_SECONDS = 2.0  # guarantees.md: "keys expire at most 2 s late".
POLL_SECONDS = 0.5
TOLERANCE_SECONDS = 0.05
SLOWEST_CLOCK = 0.9  # guarantees.md: the "clocks differ in speed by at most 10%".
KEEPING_WRITES = ("append", "incr", "put keeping the ttl")


async def check_running_ttls(world: World, door: ClerkDoor) -> None:
    """guarantees.md: "TTLs pause while the group has no working leader." So an election voids the check."""
    leadership, keys = await _leadership(world), door.rng.sample(KEYS, 2 * CHECKED_KEYS)
    problems = await asyncio.gather(
        *(_check_countdown(door, key) for key in keys[:CHECKED_KEYS]),
        *(_check_expiry(door, key) for key in keys[CHECKED_KEYS:]),
    )
    if await _leadership(world) == leadership:
        door.history.counts["checks of running TTLs"] += 1
        if any(problems):
            raise WrongReply("\n".join(filter(None, problems)))


async def _leadership(world: World) -> object:
    config = await world.config()
    return config.num, [(await world.leader(gid)).raft.core.term for gid in config.groups]


async def _check_countdown(door: ClerkDoor, key: bytes) -> str:
    """A TTL must fall, and a write that keeps it must not begin it again."""
    put = await _put(door, key, LONG_TTL)
    await asyncio.sleep(POLL_SECONDS)
    await door.write(door.draws.operation(KEEPING_WRITES, key))
    read, ttl = await _read_ttl(door, key)
    if put.outcome is DONE and ttl > LONG_TTL - SLOWEST_CLOCK * (read.began - put.ended) + TOLERANCE_SECONDS:
        return f"a TTL has not fallen:\n{describe(put)}\n{describe(read)}"
    return ""


async def _check_expiry(door: ClerkDoor, key: bytes) -> str:
    put = await _put(door, key, SHORT_TTL)
    while put.outcome is DONE:
        await asyncio.sleep(POLL_SECONDS)
        read, ttl = await _read_ttl(door, key)
        if ttl is None:
            break
        if SLOWEST_CLOCK * (read.began - put.ended) > SHORT_TTL + LATE_SECONDS:
            return f"a key expires too late:\n{describe(put)}\n{describe(read)}"
    return ""


async def _put(door: ClerkDoor, key: bytes, ttl: float) -> Call:
    with door.calling("put", [Operation("put", key, b"1", ttl)]) as call:
        await door.clerk.put(key, b"1", ttl=ttl)
    return call


async def _read_ttl(door: ClerkDoor, key: bytes) -> tuple[Call, float | None]:
    with door.calling("ttl", [read := Operation("ttl", key)]) as call:
        read.result = await door.clerk.ttl(key)
    assert call.outcome is DONE, describe(call)
    return call, read.result
