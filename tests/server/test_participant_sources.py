"""Transaction recovery asks the source of a move about a participant, if the shard's owner does not reply."""

import asyncio
from random import Random

from shardkv.server.participant_client import ParticipantClient, Request
from shardkv.shardctrler.client import ControllerClient
from shardkv.shardctrler.locating.shard_search import BACKOFF_SECONDS
from shardkv.wire.kv.transactions import ParticipantStatus, ResolveAction
from tests.doubles import cluster_time_double
from tests.sim.environment.network import SimDialer
from tests.sim.world import World, in_world

SOURCE, TARGET, OWN = 1, 2, 3
SETTINGS = {"groups": (SOURCE, TARGET, OWN), "replicas": 1, "controllers": 1, "shards": 3}
MIDDLE, KEY = b"\x02", b"\x03"  # Both are in shard 1, at the source.


async def query_source(world: World, client: ParticipantClient) -> ParticipantStatus | None:
    """Ask about a participant that was never prepared, as recovery does."""
    issued_ms = (await world.leader(OWN)).group.replica.wall_ms()
    request = Request(b"s" * 16, 1, issued_ms, KEY, ResolveAction.QUERY_OR_ABORT)
    assert not (await client.query([request])).statuses
    return await client.query_source(request)


async def new_client(world: World) -> ParticipantClient:
    dialer, rng = SimDialer(world.network, "recovery:1"), Random(1)
    controller = ControllerClient(world.controllers, dialer, rng)
    return ParticipantClient(
        OWN, (await world.leader(OWN)).group.replica, controller, dialer, rng, cluster_time_double()
    )


@in_world(**SETTINGS)
async def test_a_source_that_has_yet_to_learn_of_a_split_is_asked_under_the_old_id(world):
    await world.settle()
    source = await world.leader(SOURCE)
    world.network.isolate(source.address, world.controllers)
    world.kill(await world.leader(TARGET))
    await world.split(1, MIDDLE, force=True)
    shard = (await world.config()).lookup(KEY).id
    await world.move(shard, TARGET)
    client = await new_client(world)
    assert await query_source(world, client) is ParticipantStatus.ABORTED


@in_world(**SETTINGS)
async def test_a_source_that_has_handed_the_shard_over_decides_nothing_and_is_not_asked_again(world):
    await world.move(1, TARGET)
    await world.settle()
    world.kill(await world.leader(TARGET))
    client, source, calls = await new_client(world), await world.leader(SOURCE), []
    world.network.on_arrival = lambda method, caller, callee, payload: calls.append((method, callee))
    for _ in range(2):
        assert await query_source(world, client) is None
        await asyncio.sleep(BACKOFF_SECONDS[1])
    assert calls.count(("kv.status", source.address)) == 1
    assert ("shard.settle", source.address) not in calls


@in_world(**SETTINGS | {"groups": (SOURCE, TARGET, OWN, 4)})
async def test_a_source_that_has_left_is_found_behind_a_chain_of_moves_and_remembered(world):
    source, calls = await world.leader(SOURCE), []
    world.kill(await world.leader(TARGET))
    await world.move(1, TARGET)
    await world.move(1, 4)
    await world.leave(SOURCE)
    client = await new_client(world)
    world.network.on_arrival = lambda method, caller, callee, payload: calls.append((method, callee))
    for _ in range(2):
        assert await query_source(world, client) is ParticipantStatus.ABORTED
        await asyncio.sleep(BACKOFF_SECONDS[1])
    assert calls.count(("kv.status", source.address)) == 1

    await world.start_all()
    await world.settle()
    request = Request(b"s" * 16, 1, source.group.replica.wall_ms(), KEY, ResolveAction.QUERY_OR_ABORT)
    assert [await client.query_source(request) for _ in range(2)] == [None, ParticipantStatus.ABORTED]
