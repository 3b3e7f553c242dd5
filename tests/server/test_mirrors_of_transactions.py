"""`max_age` bounds the time for which a mirror shows only a part of a cross-group transaction."""

import asyncio

import pytest

from shardkv import Stale
from shardkv.wire.kv.frames import SETTLE
from tests.client.one_group import operations
from tests.sim.world import in_world

LOW, HIGH = b"0", b"\xf0"  # These lie in different groups.


@pytest.mark.costly
@in_world(shards=2, controllers=1, replicas=1)
async def test_only_the_mirrors_of_an_unresolved_transactions_keys_become_stale(world):
    await world.wait_for_levels()
    writer = world.clerk()
    both, other = [await world.clerk().mirror(prefix, max_age=2) for prefix in (b"", b"\xf1")]
    world.network.partition(*[[process.address for process in world.of(gid)] for gid in (1, 2)])

    def is_decision_for_high(message):
        is_write = message.method == "kv.write" and not message.is_reply
        return is_write and any(
            (kind, key) == (SETTLE, HIGH) for kind, _, key, _ in operations(message.request)
        )

    world.network.hold_back = is_decision_for_high
    assert await writer.atomic().put(LOW, "new").put(HIGH, "new").commit()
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
async def test_a_stream_of_transactions_does_not_make_a_mirror_stale(world):
    await world.wait_for_levels()
    writer, mirror = world.clerk(), await world.clerk().mirror(b"", max_age=0.3)
    for number in range(300):
        await writer.atomic().put(LOW, str(number)).put(HIGH, str(number)).commit()
        await asyncio.sleep(0.002)
        assert len(mirror) <= 2
