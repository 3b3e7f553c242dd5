"""Any replica of a simulated cluster serves any gRPC call, and a write is applied once wherever it is
repeated.
"""

import asyncio
from contextlib import suppress
from random import Random

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.gateway.errors import CallFailed, ErrorCode
from shardkv.gateway.principal import PRINCIPAL, Principal
from shardkv.gateway.service import KVService
from shardkv.shardctrler.client import AdminRefused
from tests.gateway.grpc_world import (
    HERE,
    THERE,
    Context,
    failure,
    follower,
    identity,
    leader,
    servers,
    service_at,
)
from tests.helpers.cases import cases
from tests.sim.environment.network import NetworkFaults
from tests.sim.world import World, in_world


@pytest.mark.costly
@in_world()
async def test_every_replica_serves_every_call(world: World) -> None:
    for server in servers(world, 1, 2):
        service, context = service_at(world, server), Context()
        await service.Put(pb.PutRequest(key=HERE, value=b"1", ttl_ms=60_000), context)
        assert (await service.Incr(pb.IncrRequest(key=HERE, by=2), context)).value == 3
        assert (await service.Ttl(pb.TtlRequest(key=HERE), context)).ttl_ms > 50_000
        assert (await service.Get(pb.GetRequest(key=HERE), context)).value == b"3"
        assert (await service.Scan(pb.ScanRequest(end=b"\x02", reverse=True), context)).items[0].key == HERE
        assert (await service.Count(pb.CountRequest(end=b"\x02"), context)).count == 1
        assert (await service.DeleteRange(pb.DeleteRangeRequest(start=HERE, end=b"\x02"), context)).deleted == 1
        assert not (await service.Get(pb.GetRequest(key=THERE + b"never", stale=True), context)).found

        hold = pb.HoldRequest(key=THERE, ttl_ms=60_000)
        fence = (await service.Hold(hold, context)).fence
        renewal = pb.RenewRequest(key=THERE, fence=fence, ttl_ms=60_000)
        assert await service.Renew(renewal, context) == pb.RenewReply(held=True)
        release = pb.ReleaseRequest(key=THERE, fence=fence)
        assert [(await service.Release(release, context)).released for _ in range(2)] == [True, False]
        without_ttl = pb.RenewRequest(key=THERE, fence=(await service.Hold(hold, context)).fence)
        assert await service.Renew(without_ttl, context) == pb.RenewReply(held=True, released=True)
        assert await service.Renew(without_ttl, context) == pb.RenewReply()


@pytest.mark.costly
@in_world()
async def test_errors_have_the_same_reason_at_every_replica(world: World) -> None:
    clerk = world.clerk()
    await clerk.put(HERE, "text")
    await clerk.put(THERE, str(2**63 - 1))
    await service_at(world, leader(world, 1)).Put(
        pb.PutRequest(key=b"\x02", identity=identity(9, 9)), Context()
    )
    for server in (leader(world, 1), follower(world, 1), follower(world, 2)):
        service = service_at(world, server)
        for fields, expected in (
            ({"key": HERE}, ("FAILED_PRECONDITION", "not-a-number")),
            ({"key": THERE}, ("OUT_OF_RANGE", "overflow")),
            ({"key": b""}, ("INVALID_ARGUMENT", "invalid")),
            ({"key": HERE, "ttl_ms": 1 << 62}, ("INVALID_ARGUMENT", "invalid")),
            ({"key": HERE, "identity": identity(1, session=b"short")}, ("INVALID_ARGUMENT", "invalid")),
            ({"key": HERE, "identity": identity(1 << 20)}, ("RESOURCE_EXHAUSTED", "too-many-unacknowledged")),
            ({"key": HERE, "identity": identity(8)}, ("FAILED_PRECONDITION", "session-expired")),
            ({"key": HERE, "identity": identity(9)}, ("FAILED_PRECONDITION", "refused")),  # A put has used it.
        ):
            assert await failure(service.Incr(pb.IncrRequest(by=1, **fields), Context())) == expected
        large = pb.PutRequest(key=HERE, value=bytes(2 << 20))
        assert await failure(service.Put(large, Context())) == ("INVALID_ARGUMENT", "too-large")


@pytest.mark.costly
@in_world()
async def test_a_write_that_times_out_can_be_repeated_elsewhere(world: World) -> None:
    far, append = (
        service_at(world, leader(world, 2)),
        pb.AppendRequest(key=HERE, value=b"x", identity=identity(1)),
    )
    await far.Put(pb.PutRequest(key=HERE), Context())
    others = [each for each in world.of(1) if each.server is not leader(world, 1)]
    for process in others:
        world.kill(process, power=False)
    assert await failure(far.Append(append, Context())) == ("UNAVAILABLE", "outcome-unknown")
    assert await failure(far.Get(pb.GetRequest(key=HERE), Context())) == ("UNAVAILABLE", "not-reachable")
    for process in others:
        await world.start(process)
    for server in servers(world, 1, 2):
        await service_at(world, server).Append(append, Context(30))
    assert await world.clerk().get(HERE) == b"x"


@pytest.mark.costly
@in_world()
async def test_a_partitioned_replica_leaves_the_caller_time_for_another_one(world: World) -> None:
    clock, healthy = asyncio.get_running_loop().time, leader(world, 1)
    lonely = next(each for each in world.of(1) if each.server is not healthy)
    everyone = [each.address for gid in (0, 1, 2) for each in world.of(gid)]
    for address in (lonely.address, "lonely:1"):
        world.network.isolate(address, everyone)
    await asyncio.sleep(10)
    service, incr = service_at(world, lonely.server, "lonely:1"), pb.IncrRequest(key=HERE, by=1)
    for timeout, expected in ((None, 5), (8, 4), (600, 10), (2, 2)):
        for method, request in ((service.Incr, incr), (service.Get, pb.GetRequest(key=HERE))):
            began = clock()
            assert await failure(method(request, Context(timeout))) == ("UNAVAILABLE", "not-reachable")
            assert clock() - began == pytest.approx(expected, abs=0.5)
    assert (await service_at(world, healthy).Incr(incr, Context())).value == 1


@pytest.mark.costly
@in_world()
async def test_a_write_that_cannot_be_forwarded_advises_another_node(world: World) -> None:
    world.network.isolate("lonely:1", [each.address for each in world.of(2)])
    put = pb.PutRequest(key=THERE, identity=identity(1))
    with pytest.raises(CallFailed, match="repeat the write with its identity at another node"):
        await service_at(world, leader(world, 1), "lonely:1").Put(put, Context(2))
    await service_at(world, leader(world, 1)).Put(put, Context())


@pytest.mark.costly
@in_world()
async def test_a_group_serves_its_own_keys_without_controllers(world: World) -> None:
    for process in world.of(0):
        world.kill(process, power=False)
    service = service_at(world, follower(world, 1))
    assert (await service.Incr(pb.IncrRequest(key=HERE, by=1), Context())).value == 1
    assert await failure(service.Put(pb.PutRequest(key=THERE), Context())) == ("UNAVAILABLE", "not-reachable")


@pytest.mark.costly
@in_world()
async def test_a_caller_with_only_a_certificate_gets_the_leaders_address(world: World) -> None:
    PRINCIPAL.set(Principal("ann"))
    address = (await world.leader(1)).address
    put, txn = pb.PutRequest(key=HERE), pb.TxnRequest(write=[{"key": HERE, "put": b""}])
    for server, code in (
        (follower(world, 1), ErrorCode.NOT_LEADER),
        (follower(world, 2), ErrorCode.WRONG_GROUP),
    ):
        service = service_at(world, server)
        for method, request, expected in (
            (service.Put, put, code),
            (service.Batch, pb.BatchRequest(operations=[{"put": put}]), code),
            (service.Txn, txn, ErrorCode.DENIED),
        ):
            with pytest.raises(CallFailed) as failed:
                await method(request, Context())
            assert (failed.value.code, failed.value.address) == (expected, address)
    assert await world.clerk().get(HERE) is None
    await service_at(world, leader(world, 1)).Put(put, Context())
    assert (await service_at(world, follower(world, 1)).Get(pb.GetRequest(key=HERE), Context())).found


# ---- Exactly once, under faults

KEYS = [bytes([first]) for first in (0x10, 0x50, 0x90, 0xD0)]
CALLERS, CALLS = 4, 15


class Callers:
    """Callers that increment counters, and send each call to several replicas at once until one replies."""

    def __init__(self, world: World, rng: Random) -> None:
        self._world, self._rng = world, rng
        self._services: dict[object, KVService] = {}
        self.seen: dict[bytes, list[int]] = {key: [] for key in KEYS}  # The values that increments produced.
        self.increments = dict.fromkeys(KEYS, 0)
        self.stragglers: list[asyncio.Task[object]] = []

    async def _send(self, method: str, request: object) -> object:
        server = self._rng.choice(servers(self._world, 1, 2))
        if server not in self._services:
            self._services[server] = service_at(self._world, server, f"gateway-{len(self._services)}:1")
        try:
            return await getattr(self._services[server], method)(request, Context(self._rng.choice((0.02, 3))))
        except CallFailed as error:
            if error.code not in (
                ErrorCode.UNKNOWN,
                ErrorCode.NOT_REACHABLE,
                ErrorCode.LOCKED,
                ErrorCode.CONFLICT,
            ):
                raise
            return None

    async def _call(self, method: str, request: object) -> object:
        while True:
            copies = [asyncio.create_task(self._send(method, request)) for _ in range(2)]
            self.stragglers += copies
            for copy in asyncio.as_completed(copies):
                if (reply := await copy) is not None:
                    return reply

    async def run(self, number: int) -> None:
        for seq in range(1, CALLS + 1):
            own, keys = identity(seq, session=bytes([number + 1]) * 16), self._rng.sample(KEYS, 2)
            adds = [{"key": key, "add": 1} for key in keys]
            match self._rng.randrange(5):
                case 0:
                    reply = await self._call("Incr", pb.IncrRequest(key=keys.pop(), by=1, identity=own))
                    keys, values = [adds[1]["key"]], [reply.value]
                case 1:
                    keys += keys
                    operations = [{"incr": {"key": key, "by": 1}} for key in keys]
                    reply = await self._call("Batch", pb.BatchRequest(operations=operations, identity=own))
                    values = [result.incr.value for result in reply.results]
                case 2:
                    reply = await self._call("Txn", pb.TxnRequest(write=adds, want_results=True, identity=own))
                    values = list(reply.results)
                case 3:
                    reply = await self._call("Txn", pb.TxnRequest(write=adds, read=keys, identity=own))
                    values = [int(each.value or 0) + 1 for each in reply.read]
                case _:
                    assert (await self._call("Txn", pb.TxnRequest(write=adds, identity=own))).done
                    values = []
            for key in keys:
                self.increments[key] += 1
            for key, value in zip(keys, values, strict=bool(values)):
                self.seen[key].append(value)
            await asyncio.sleep(self._rng.uniform(0, 0.3))


async def disturb(world: World, rng: Random) -> None:
    """Kill leaders, and move, split and merge shards."""
    while True:
        await asyncio.sleep(rng.uniform(0, 0.4))
        key = rng.choice(KEYS)
        shard, fault = (await world.config()).lookup(key), rng.randrange(4)
        if fault == 0:
            await world.restart(await world.leader(shard.gid))
            continue
        with suppress(AdminRefused):
            if fault == 1:
                await world.move(shard.id, 3 - shard.gid)
            else:
                await (world.split(shard.id, key) if fault == 2 else world.merge(shard.id))


@pytest.mark.costly
@pytest.mark.parametrize("seed", cases(range(3), fast=1))
def test_repeated_calls_are_applied_once_through_leader_changes_moves_and_splits(seed: int) -> None:
    @in_world(seed=seed, controllers=1, network_faults=NetworkFaults(loss=0.01, long_delay=0.05))
    async def scenario(world: World) -> None:
        callers = Callers(world, Random(seed))
        faults = asyncio.create_task(disturb(world, Random(seed)))
        await asyncio.gather(*map(callers.run, range(CALLERS)))
        await asyncio.gather(*callers.stragglers)
        assert not faults.done(), faults.exception()
        faults.cancel()
        for key, value in (await world.clerk().multi_get(KEYS)).items():
            assert int(value or 0) == callers.increments[key]
            assert len(set(callers.seen[key])) == len(callers.seen[key]), "each increment saw its own value"

    scenario()


@pytest.mark.costly
@pytest.mark.parametrize("is_applied", [False, True])
@in_world()
async def test_a_write_without_an_identity_survives_the_death_of_the_leader(
    world: World, *, is_applied: bool
) -> None:
    service = service_at(world, follower(world, 2))
    calls = [asyncio.create_task(service.Incr(pb.IncrRequest(key=HERE, by=1), Context(30))) for _ in range(9)]
    dying = await world.leader(1)
    log, machine = dying.server.replica.core.log, dying.server.machine

    def progress() -> int:
        return machine.operations if is_applied else log.last_index

    before = progress()
    while progress() == before:
        await asyncio.sleep(0.0001)
    world.kill(dying, power=False)
    assert sorted(reply.value for reply in await asyncio.gather(*calls)) == list(range(1, 10))


@in_world(controllers=1)
async def test_a_replica_that_has_applied_nothing_yet_returns_the_versions_of_a_scan(world: World) -> None:
    clerk = world.clerk()
    await clerk.put(HERE, "1")
    addresses = await world.start_group(3)
    world.network.partition(*([address] for address in addresses))
    server = servers(world, 3)[0]
    (item,) = (await service_at(world, server).Scan(pb.ScanRequest(end=b"\x02"), Context())).items
    assert not server.machine.has_versions and item.version == (await clerk.get_entry(HERE)).version


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_a_range_delete_has_a_large_page_only_with_a_limit(world: World) -> None:
    await world.wait_for_levels()
    async with world.clerk().batch() as batch:
        for number in range(2500):
            batch.put(b"k%04d" % number, b"")
    (server,) = servers(world, 1)
    for limit, deleted in (0, 1000), (10_000, 1500):
        request = pb.DeleteRangeRequest(start=b"k", end=b"l", limit=limit)
        assert (await service_at(world, server).DeleteRange(request, Context())).deleted == deleted
