"""Conditional writes on the versions of keys, in clerks, namespaces and gRPC, on a simulated cluster."""

import asyncio
import copy
import pickle

import pytest

from shardkv import ANY_VERSION, JSON, Entry
from shardkv import shardkv_pb2 as pb
from shardkv.wire.calls import Code, reject
from tests.gateway.grpc_world import HERE, THERE, FrontEnd, failure, follower, identity, leader, service_at
from tests.sim.world import World, in_world


def test_entries_keep_their_constructor_equality_and_pickles() -> None:
    old, new = Entry(b"v", 1.5, True), Entry(b"v", 1.5, True, 7)
    assert old == new and hash(old) == hash(new) and repr(old) == repr(new)
    assert (old.version, pickle.loads(pickle.dumps(new)).version, copy.deepcopy(new).version) == (None, 7, 7)


@in_world(groups=(1,), replicas=1, controllers=1)
async def test_conditional_writes_notice_a_key_that_was_created_again(world: World) -> None:
    clerk = world.clerk()
    users = clerk.namespace("users/", codec=JSON)
    first = await users.put_if("ada", {"born": 1815}, 0, ttl=60)
    entry = await users.get_entry("ada")
    assert (entry.value, entry.version) == ({"born": 1815}, first) and entry.ttl > 50
    assert await users.put_if("ada", {}, 0) is None
    assert not await users.delete_if("ada", first + 1) and await users.delete_if("ada", first)
    assert not await users.delete_if("ada", 0) and not await users.delete_if("ada", ANY_VERSION)
    second = await users.put_if("ada", {"born": 1815}, ANY_VERSION)
    assert second > first and [(each.version, each.ttl) async for _, each in users.scan_entries()] == [
        (second, None)
    ]
    assert not await users.atomic().expect_version("ada", first).put("bob", 1).commit()
    assert await users.atomic().expect_version("ada", second).expect_version("bob", 0).put("bob", 1).commit()
    racing = await asyncio.gather(*(users.put_if("ada", number, second) for number in range(5)))
    assert racing[0] > second and racing[1:] == [None] * 4
    assert await clerk.put_if("large", bytes(1 << 20), 0, ttl=60)

    with pytest.raises(TypeError, match="None, which means unknown: pass 0 for an absent key"):
        await users.put_if("eve", 1, None)
    for bad in (None, -1, True, 1.0, "1", 1 << 64):
        with pytest.raises((TypeError, ValueError), match="version"):
            await users.put_if("eve", 1, bad)
        with pytest.raises((TypeError, ValueError), match="version"):
            await users.delete_if("ada", bad)
        with pytest.raises((TypeError, ValueError), match="version"):
            users.atomic().expect_version("ada", bad)


@in_world(groups=(1, 2), replicas=1, controllers=1)
async def test_a_retry_returns_the_first_version_after_a_move(world: World) -> None:
    clerk, server = world.clerk(), leader(world, 1)
    await clerk.put(HERE, "1")
    version, call, is_applied = (await clerk.get_entry(HERE)).version, world.network.call, asyncio.Event()

    async def lose_replies(source: str, address: str, method: str, *rest: object) -> bytes:
        reply = await call(source, address, method, *rest)
        if method == "kv.write" and server.machine.served_descriptor(HERE) is not None:
            is_applied.set()
            return reject(Code.RETRY, "the reply is lost")
        return reply

    world.network.call = lose_replies
    put = asyncio.create_task(clerk.put_if(HERE, "2", version))
    await is_applied.wait()
    written = (await world.clerk().get_entry(HERE)).version
    await world.move(server.machine.served_descriptor(HERE).shard, 2)
    assert await put == written == (await clerk.get_entry(HERE)).version


@in_world(groups=(1, 2), replicas=1, controllers=1)
async def test_transactions_over_two_groups_check_versions(world: World) -> None:
    clerk = world.clerk()
    old = await clerk.put_if(HERE, "1", 0)
    version = await clerk.put_if(HERE, "1", old)
    for expected, results in ((old, None), (0, None), (version, [1]), (ANY_VERSION, [2])):
        atomic = clerk.atomic().expect_version(HERE, expected).add(THERE)
        assert (await atomic.execute(), atomic.unexpected) == (results, None if results else HERE)
    for expected in (old, version):
        assert await clerk.atomic().expect_version(HERE, expected).add(THERE).commit() is (expected == version)
        only_reads = clerk.atomic().expect_version(HERE, expected).expect(THERE, await clerk.get(THERE))
        assert await only_reads.commit() is (expected == version)


@pytest.mark.costly
@in_world(groups=(1, 2), controllers=1)
async def test_grpc_reads_and_checks_versions(world: World) -> None:
    first, second = (FrontEnd(service_at(world, follower(world, gid), f"gateway:{gid}")).call for gid in (1, 2))
    absent = await first("Get", pb.GetRequest(key=HERE, want_version=True))
    assert absent == pb.GetReply(version=0) and not (await first("Get", pb.GetRequest(key=HERE))).ByteSize()
    put = pb.PutIfRequest(key=HERE, value=b"1", version=0, ttl_ms=900_000, identity=identity(1))
    reply = await first("PutIf", put)
    assert reply.done and await second("PutIf", put) == reply
    assert await first("PutIf", pb.PutIfRequest(key=HERE, version=0)) == pb.PutIfReply()
    assert (await failure(first("PutIf", pb.PutIfRequest(key=HERE))))[1] == "invalid"
    version, get = reply.version, pb.GetRequest(key=HERE, want_version=True)
    assert await second("Get", get) == pb.GetReply(found=True, value=b"1", version=version)
    assert (await second("Batch", pb.BatchRequest(operations=[{"get": get}]))).results[0].get.version == version
    assert list((await second("Scan", pb.ScanRequest())).items) == [
        pb.Item(key=HERE, value=b"1", version=version)
    ]

    shapes = [
        (key, reads, wants)
        for key in (HERE + b"2", THERE)
        for reads in ([], [THERE])
        for wants in (False, True)
    ]
    for number, (key, reads, wants) in enumerate(shapes, 1):
        for case, expected in enumerate((version + 1000, 0, version)):
            writes = [{"key": HERE, "expect_version": expected}, {"key": key, "add": 1}]
            txn = pb.TxnRequest(
                write=writes, read=reads, want_results=wants, identity=identity(3 * number + case)
            )
            reply = await first("Txn", txn)
            assert (reply.done, reply.unexpected) == ((True, b"") if expected == version else (False, HERE))
            assert list(reply.results) == ([0, (number - 1) % 4 + 1] if wants and reply.done else [])
            assert await second("Txn", txn) == reply
    for expected in (version + 1000, version):
        for reads in ([], [THERE], [HERE, THERE]):
            txn = pb.TxnRequest(write=[{"key": HERE, "expect_version": expected}], read=reads)
            assert (await second("Txn", txn)).done is (expected == version)
    delete = pb.DeleteIfRequest(key=HERE, version=version, identity=identity(100))
    assert (await second("DeleteIf", delete)).done and (await first("DeleteIf", delete)).done
