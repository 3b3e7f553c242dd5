"""Transactions of gRPC callers at any server of a simulated cluster: each is applied once, and every failure
has a reason.
"""

import asyncio

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.gateway.errors import CallFailed
from shardkv.wire.sessions import MAX_SEQ_WINDOW
from tests.gateway.grpc_world import (
    HERE,
    THERE,
    Context,
    Write,
    failure,
    follower,
    identity,
    leader,
    lock_keys,
    request,
    service_at,
)
from tests.sim.world import World, in_world


@pytest.mark.costly
@in_world()
async def test_a_session_can_continue_indefinitely_if_it_acknowledges_replies(world: World) -> None:
    """This also holds over several groups, where servers see the session only through the gateway."""
    service = service_at(world, leader(world, 1))
    for seq in (1, MAX_SEQ_WINDOW, 1_000_000):
        for _ in range(2):
            assert (await service.Txn(request(seq, HERE, THERE, acked_below=seq), Context())).done
    assert await world.clerk().multi_get([HERE, THERE]) == {HERE: b"3", THERE: b"3"}
    for keys in ([HERE, THERE], [HERE]):
        call = service.Txn(request(2_000_000, *keys, acked_below=1_000_001), Context())
        assert await failure(call) == ("RESOURCE_EXHAUSTED", "refused")


@pytest.mark.costly
@in_world()
async def test_a_rejection_by_a_group_has_a_machine_readable_reason(world: World) -> None:
    await world.clerk().put(HERE, "no number")
    service = service_at(world, leader(world, 1))
    for seq, keys, reads in ((0, [HERE], []), (1, [HERE, THERE], []), (2, [HERE, THERE], [THERE])):
        call = service.Txn(request(seq, *keys, read=reads), Context())
        assert await failure(call) == ("FAILED_PRECONDITION", "refused")
    for write in (Write(key=HERE), Write(key=HERE, append=b"x", ttl_ms=5)):
        call = service.Txn(pb.TxnRequest(write=[write]), Context())
        assert await failure(call) == ("INVALID_ARGUMENT", "invalid")

    await lock_keys(world, HERE, THERE)
    for process in world.of(2):
        world.kill(process, power=False)
    assert await failure(service.Txn(request(0, HERE), Context())) == ("ABORTED", "conflict")


@pytest.mark.costly
@pytest.mark.parametrize("other", [HERE + b"x", THERE], ids=["one group", "two groups"])
@pytest.mark.parametrize("has_identity", [False, True])
@in_world()
async def test_a_grpc_transaction_returns_its_reads_and_results_and_sets_ttls(
    world: World, *, other: bytes, has_identity: bool
) -> None:
    clerk = world.clerk()
    await clerk.put(HERE, "41")
    await clerk.put(other, "ab")
    services = [service_at(world, follower(world, gid)) for gid in (1, 2)]

    async def run(seq: int, **fields: object) -> pb.TxnReply:
        sent = pb.TxnRequest(identity=identity(seq) if has_identity else None, **fields)
        reply = await services[0].Txn(sent, Context())
        if has_identity:
            assert await services[1].Txn(sent, Context()) == reply, "a repetition gets the first reply"
        return reply

    writes = [
        Write(key=HERE, add=1),
        Write(key=other, append=b"c"),
        Write(key=other, expire=True, ttl_ms=90_000),
        Write(key=HERE + b"new", put=b"v", ttl_ms=60_000),
        Write(key=HERE + b"none", delete=True),
    ]
    reply = await run(1, write=writes, read=[other, HERE, HERE + b"new"], want_results=True)
    assert reply.done and list(reply.results) == [42, 3, 1, 0, 0]
    assert [(each.found, each.value) for each in reply.read] == [(True, b"ab"), (True, b"41"), (False, b"")]
    assert 80 < await clerk.ttl(other) <= 90 and 50 < await clerk.ttl(HERE + b"new") <= 60

    reply = await run(2, write=writes[:2], want_results=True)
    assert reply == pb.TxnReply(done=True, results=[43, 4])
    assert await run(3, write=writes[1:4]) == pb.TxnReply(done=True)

    wrong = [pb.TxnRequest.Expectation(key=other, value=b"ab")]
    refused = pb.TxnReply(unexpected=other, read=[pb.GetReply(found=True, value=b"43")])
    assert await run(4, expect=wrong, write=writes[:1], read=[HERE]) == refused
    assert await run(5, expect=wrong, read=[HERE]) == refused
    assert await run(6, expect=wrong, write=writes[:1]) == pb.TxnReply(unexpected=other)
    assert [each.value for each in (await run(7, read=[HERE, other])).read] == [b"43", b"abccc"]


@pytest.mark.costly
@in_world()
async def test_a_repetition_never_reports_reads_that_its_transaction_did_not_make(world: World) -> None:
    await world.clerk().put(HERE, bytes(5000))
    service = service_at(world, leader(world, 1))
    sent = pb.TxnRequest(write=[Write(key=HERE, append=b"x")], read=[HERE], identity=identity(1))
    assert (await service.Txn(sent, Context())).read[0].value == bytes(5000)
    assert await service.Txn(sent, Context()) == pb.TxnReply(done=True, incomplete=True)
    assert await world.clerk().get(HERE) == bytes(5000) + b"x"


@pytest.mark.costly
@in_world()
async def test_a_failed_expectation_is_final_for_its_identity(world: World) -> None:
    service = service_at(world, leader(world, 1))
    sent = request(1, HERE, expect=[pb.TxnRequest.Expectation(key=THERE, value=b"later")])
    assert await service.Txn(sent, Context()) == pb.TxnReply(unexpected=THERE)
    await world.clerk().put(THERE, "later")
    assert await service.Txn(sent, Context()) == pb.TxnReply(unexpected=THERE)
    assert await world.clerk().get(HERE) is None


@pytest.mark.costly
@in_world()
async def test_a_prepare_that_finds_its_keys_locked_is_retried(world: World) -> None:
    services = [service_at(world, follower(world, gid)) for gid in (1, 2)]
    await lock_keys(world, HERE + b"x", THERE)  # The first part votes yes, and the second no.
    calls = [each.Txn(request(1, HERE, THERE), Context(60)) for each in services]
    assert all(reply.done for reply in await asyncio.gather(*calls))
    assert (await services[0].Txn(request(1, HERE, THERE), Context(60))).done
    assert await world.clerk().get(HERE) == b"1"


@pytest.mark.costly
@in_world()
async def test_a_transaction_with_results_is_not_repeated_after_its_keys_were_separated(world: World) -> None:
    service, other = service_at(world, leader(world, 1)), HERE + b"x"
    call = request(1, HERE, other, want_results=True)
    assert (await service.Txn(call, Context())).results == [1, 1]
    await world.split((await world.config()).lookup(other).id, other)
    await world.move((await world.config()).lookup(other).id, 2)
    await world.settle()
    assert (await service_at(world, leader(world, 1)).Txn(call, Context())).results == [1, 1]
    assert await world.clerk().multi_get([HERE, other]) == {HERE: b"1", other: b"1"}


@pytest.mark.costly
@in_world()
async def test_a_transaction_without_writes_reads_one_state_of_all_groups(world: World) -> None:
    clerk = world.clerk()

    async def write() -> None:
        for number in range(1, 60):
            await clerk.put(HERE, str(number))
            await clerk.put(THERE, str(number))

    service, writing = service_at(world, leader(world, 1)), asyncio.create_task(write())
    forward, seen = service._gateway.forwarder.call, set()

    async def forward_late(*arguments: object) -> bytes:
        await asyncio.sleep(0.05)
        return await forward(*arguments)

    service._gateway.forwarder.call = forward_late
    while not writing.done():
        reply = await service.Txn(pb.TxnRequest(read=[HERE, THERE]), Context(30))
        here, there = (int(each.value or 0) for each in reply.read)
        seen.add(here - there)
    await writing
    assert seen and seen <= {0, 1}


@in_world()
async def test_a_transaction_that_reuses_the_identity_of_an_incr_is_refused(world: World) -> None:
    service = service_at(world, leader(world, 1))
    await service.Incr(pb.IncrRequest(key=HERE, by=1, identity=identity(1)), Context())
    call = service.Txn(request(1, HERE, want_results=True), Context())
    assert await failure(call) == ("FAILED_PRECONDITION", "refused")
    assert await world.clerk().get(HERE) == b"1"


@pytest.mark.costly
@pytest.mark.parametrize("has_identity", [False, True])
@in_world(groups=(1, 2, 3), shards=3, replicas=1, controllers=1)
async def test_a_transaction_that_waits_for_a_dead_group_does_not_block_another(
    world: World, *, has_identity: bool
) -> None:
    keys = {shard.gid: shard.start + b"\1" for shard in (await world.config()).shards()}
    shared, healthy, dead = sorted(keys, key=keys.get)
    service = service_at(world, leader(world, shared))
    world.kill(world.of(dead)[0], power=False)
    await failure(service.Txn(request(0, keys[shared] + b"probe", keys[dead]), Context(4)))
    stuck = asyncio.create_task(service.Txn(request(int(has_identity), keys[shared], keys[dead]), Context(90)))
    await asyncio.sleep(1)
    assert (await service.Txn(request(2 * has_identity, keys[shared], keys[healthy]), Context(1))).done
    await world.start(world.of(dead)[0])
    assert (await stuck).done


@in_world(shards=2, replicas=1, controllers=1)
async def test_a_boundary_that_divides_a_transactions_record_is_named_with_its_remedy(world: World) -> None:
    boundary = HERE + b"\0\0\1"
    await world.split((await world.config()).lookup(HERE).id, boundary)
    await world.settle()
    config = await world.config()
    shard, near, far = config.lookup(boundary).id, config.lookup(HERE).gid, config.lookup(THERE).gid
    service = service_at(world, leader(world, near))
    await world.move(shard, far)
    await world.settle()
    with pytest.raises(CallFailed, match=r"a shard boundary .*x01.x00.x00'.* to one group"):
        await service.Txn(request(1, HERE, read=[HERE]), Context())
    await world.move(shard, near)
    await world.settle()
    assert (await service.Txn(request(1, HERE, read=[HERE]), Context())).done
    assert await world.clerk().get(HERE) == b"1"
