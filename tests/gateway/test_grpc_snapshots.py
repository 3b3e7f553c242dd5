"""Read snapshots over gRPC, in a simulated cluster."""

import asyncio
from itertools import cycle

import pytest

from shardkv import shardkv_pb2 as pb
from tests.gateway.grpc_world import HERE, THERE, Context, failure, follower, identity, servers, service_at
from tests.helpers.cases import cases
from tests.sim.world import World, in_world


@pytest.mark.costly
@in_world()
async def test_any_replica_reads_a_snapshot_after_writes_and_moves(world: World) -> None:
    clerk, pairs = world.clerk(), [(bytes([first]), b"%d" % first) for first in range(1, 256, 9)]
    for key, value in pairs:
        await clerk.put(key, value)
    services = cycle([service_at(world, server) for server in servers(world, 1, 2)])
    token = (await next(services).OpenSnapshot(pb.OpenSnapshotRequest(), Context(30))).snapshot
    versions = {key: entry.version async for key, entry in clerk.scan_entries()}
    await clerk.delete_range(b"\0", b"\xff")
    await world.move((await world.config()).lookup(HERE).id, 2)
    await world.settle()

    for reverse in (False, True):
        request, found = pb.SnapshotScanRequest(snapshot=token, limit=4, reverse=reverse), []
        while True:
            page = await next(services).SnapshotScan(request, Context())
            found += [(item.key, item.value) for item in page.items]
            assert all(item.version == versions[item.key] for item in page.items)
            if not page.more:
                break
            setattr(request, "end" if reverse else "start", page.next)
        assert found == pairs[:: -1 if reverse else 1]
    count = pb.CountReply(more=True)
    total = 0
    while count.more:
        count = await next(services).SnapshotCount(
            pb.SnapshotCountRequest(snapshot=token, start=count.next), Context()
        )
        total += count.count
    assert total == len(pairs)
    get = pb.SnapshotGetRequest(snapshot=token, keys=[HERE, b"absent"] * 50)
    assert [
        each.value if each.found else None for each in (await next(services).SnapshotGet(get, Context())).values
    ] == [b"1", None] * 50

    await next(services).CloseSnapshot(pb.CloseSnapshotRequest(snapshot=token), Context())
    await asyncio.sleep(1)
    assert await failure(next(services).SnapshotGet(get, Context())) == (
        "FAILED_PRECONDITION",
        "snapshot-expired",
    )


@in_world()
async def test_bad_requests_for_snapshots_are_rejected(world: World) -> None:
    service = service_at(world, follower(world, 1))
    token = (await service.OpenSnapshot(pb.OpenSnapshotRequest(start=b"a", end=b"b"), Context(30))).snapshot
    for method, request in (
        (service.OpenSnapshot, pb.OpenSnapshotRequest(start=b"b", end=b"a")),
        (service.SnapshotGet, pb.SnapshotGetRequest(snapshot="nonsense", keys=[b"a"])),
        (service.SnapshotGet, pb.SnapshotGetRequest(snapshot=token, keys=[b"c"])),
        (service.SnapshotGet, pb.SnapshotGetRequest(snapshot=token, keys=[b""])),
        (service.SnapshotScan, pb.SnapshotScanRequest(snapshot=token, start=b"a", end=b"c")),
        (service.CloseSnapshot, pb.CloseSnapshotRequest()),
    ):
        assert await failure(method(request, Context())) == ("INVALID_ARGUMENT", "invalid")


@pytest.mark.costly
@pytest.mark.parametrize("transfers", cases([25, 100], fast=1))
@in_world()
async def test_snapshots_add_up_and_make_no_grpc_write_fail(world: World, *, transfers: int) -> None:
    writer, reader = (service_at(world, follower(world, gid)) for gid in (1, 2))
    transfer = [{"key": HERE, "add": -1}, {"key": THERE, "add": 1}]

    async def write() -> None:
        for seq in range(1, 2 * transfers, 2):
            assert (
                await writer.Txn(pb.TxnRequest(write=transfer, identity=identity(seq, seq)), Context(30))
            ).done
            await writer.Put(pb.PutRequest(key=HERE + b"x", identity=identity(seq + 1, seq + 1)), Context(30))

    writing, seen = asyncio.create_task(write()), set()
    while not writing.done():
        token = (await reader.OpenSnapshot(pb.OpenSnapshotRequest(), Context(30))).snapshot
        reply = await reader.SnapshotGet(pb.SnapshotGetRequest(snapshot=token, keys=[HERE, THERE]), Context())
        seen.add(tuple(int(each.value or 0) for each in reply.values))
        await reader.CloseSnapshot(pb.CloseSnapshotRequest(snapshot=token), Context())
    await writing
    assert len(seen) > 3 and {sum(values) for values in seen} == {0}
    assert await world.clerk().get(THERE) == b"%d" % transfers


@in_world()
async def test_the_reply_to_a_read_of_a_snapshot_is_bounded(world: World) -> None:
    await world.clerk().put(HERE, bytes(1_000_000))
    service = service_at(world, follower(world, 1))
    token = (await service.OpenSnapshot(pb.OpenSnapshotRequest(), Context(30))).snapshot
    assert (await service.SnapshotGet(pb.SnapshotGetRequest(snapshot=token, keys=[HERE] * 3), Context())).values
    call = service.SnapshotGet(pb.SnapshotGetRequest(snapshot=token, keys=[HERE] * 5), Context())
    assert await failure(call) == ("INVALID_ARGUMENT", "too-large")
