"""`max_age` bounds the time for which a mirror shows only a part of a cross-group transaction."""

import asyncio

import pytest

from shardkv import Stale
from shardkv.wire.kv.frames import SETTLE
from tests.client.one_group import operations
from tests.sim.world import in_world

LOW, HIGH = b"0", b"\xf0"  # These lie in different groups.


async def commit_but_resolve_only_low(world):
    world.network.partition(*[[process.address for process in world.of(gid)] for gid in (1, 2)])

    def is_decision_for_high(message):
        is_write = message.method == "kv.write" and not message.is_reply
        return is_write and any(
            (kind, key) == (SETTLE, HIGH) for kind, _, key, _ in operations(message.request)
        )

    world.network.hold_back = is_decision_for_high
    assert await world.clerk().atomic().put(LOW, "new").put(HIGH, "new").commit()


@pytest.mark.costly
@in_world(shards=2, controllers=1, replicas=1)
async def test_only_the_mirrors_of_an_unresolved_transactions_keys_become_stale(world):
    await world.wait_for_levels()
    both, other = [await world.clerk().mirror(prefix, max_age=2) for prefix in (b"", b"\xf1")]
    await commit_but_resolve_only_low(world)
    await asyncio.sleep(4)
    with pytest.raises(Stale):
        both.get(LOW)
    assert dict(other) == {}
    world.network.hold_back = None
    world.network.heal()
    await asyncio.sleep(20)
    assert dict(both) == {LOW: b"new", HIGH: b"new"}


@pytest.mark.costly
@in_world(shards=2, controllers=1, replicas=1)
async def test_the_end_of_a_long_idle_poll_does_not_confirm_half_of_a_transaction(world):
    await world.wait_for_levels()
    mirror = await world.clerk().mirror(b"", max_age=30)
    await asyncio.sleep(1)
    await commit_but_resolve_only_low(world)
    await asyncio.sleep(30.5)
    with pytest.raises(Stale):
        mirror.get(LOW)
    world.network.hold_back = None
    world.network.heal()


@pytest.mark.costly
@in_world(shards=2, controllers=1, replicas=1)
async def test_a_stream_of_transactions_does_not_make_a_mirror_stale(world):
    await world.wait_for_levels()
    writer, mirror = world.clerk(), await world.clerk().mirror(b"", max_age=0.3)
    for number in range(300):
        await writer.atomic().put(LOW, str(number)).put(HIGH, str(number)).commit()
        await asyncio.sleep(0.002)
        assert len(mirror) <= 2


@pytest.mark.costly
@in_world(shards=2, controllers=1, replicas=1)
async def test_overlapping_transactions_of_distant_clerks_do_not_make_a_mirror_stale(world):
    await world.wait_for_levels()
    mirror, near = await world.clerk().mirror(b"", max_age=3), set(world.clerk_hosts)
    writers = [world.clerk() for _ in range(4)]
    far = set(world.clerk_hosts) - near
    world.network.distance = lambda source, target: 0.15 if far & {source, target} else 0

    async def write(position, writer):
        await asyncio.sleep(0.07 * position)
        for number in range(25):
            suffix = b"%d.%d" % (position, number)
            await writer.atomic().put(LOW + suffix, "").put(HIGH + suffix, "").commit()
            assert mirror.age < 3

    await asyncio.gather(*(write(*each) for each in enumerate(writers)))
