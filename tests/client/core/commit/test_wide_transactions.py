"""Transactions over more shards than they may have parts, so that the shards of a group share a part."""

import pytest

from shardkv.wire.kv.transactions import MAX_PARTS
from tests.client.wide_cluster import begin_slow_move, key_in_each_shard
from tests.gateway.grpc_world import Context, leader, request, service_at
from tests.sim.world import World, in_world

pytestmark = pytest.mark.costly


@in_world(groups=(1, 2, 3), replicas=1, controllers=1, shards=MAX_PARTS + 2)
async def test_a_wide_transaction_commits_before_during_and_after_a_move(world: World) -> None:
    keys = await key_in_each_shard(world)
    config = await world.config()
    # The shard is bound for the first part, which a transaction with an identity prepares before the others.
    first_gid = config.lookup(keys[0]).gid
    moving = [key for key in keys if config.lookup(key).gid != first_gid][-1]
    clerk = world.clerk(timeout=1)
    service = service_at(world, leader(world, 1))

    async def add_to_all(clerk, service, seq):
        atomic = clerk.atomic()
        for key in keys:
            atomic.add(key)
        assert await atomic.commit()
        assert (await service.Txn(request(seq, *keys), Context(1))).done

    await add_to_all(clerk, service, seq=1)
    await begin_slow_move(world, moving, first_gid)
    # The old callers have the previous map, and the new ones only know the target.
    await add_to_all(clerk, service, seq=2)
    clerk, service = world.clerk(timeout=1), service_at(world, leader(world, 1), "gateway-2:1")
    await add_to_all(clerk, service, seq=3)
    assert world.leftovers(), "the move has ended too early"
    await world.settle(300)
    await add_to_all(clerk, service, seq=4)  # Their redirects to the source are outdated.
    assert await clerk.multi_get(keys) == dict.fromkeys(keys, b"8")
