"""Transactions with thousands of keys in any number of shards, divided into participants that each fit one
operation.
"""

from itertools import pairwise
from random import Random

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.client import AsyncShardClerk
from shardkv.client.core.commit.participants import span_of, split_to_fit
from shardkv.client.errors import TransactionConflict, TransactionTooLarge, ValueTooLarge
from shardkv.shardctrler.shard_map import overlap
from shardkv.wire.kv.frames import APPEND, PUT, Limits
from shardkv.wire.kv.transactions import MAX_PART_KEYS, Body
from tests.gateway.grpc_world import HERE, THERE, Context, leader, service_at
from tests.sim.environment.network import SimDialer
from tests.sim.world import World, in_world

pytestmark = pytest.mark.costly


@pytest.mark.parametrize("seed", range(30))
def test_pieces_have_everything_once_and_no_piece_writes_where_another_reads(seed: int) -> None:
    rng = Random(seed)
    keys = [b"%03d" % n for n in range(600)]
    ranges = []
    for _ in range(rng.randrange(5)):
        first = rng.randrange(600)
        ranges.append((keys[first], keys[min(599, first + rng.randrange(1, 40))] + b"+", b"seen"))
    body = Body(
        tuple((key, rng.choice([None, b"value"])) for key in rng.sample(keys, rng.randrange(300))),
        tuple(ranges),
        tuple((APPEND, key, bytes(rng.randrange(50))) for key in rng.choices(keys, k=rng.randrange(1, 400))),
    )
    max_bytes = rng.choice([2000, 10_000, 1 << 20])
    pieces = split_to_fit(body, max_bytes)
    assert sorted(each for piece in pieces for each in piece.expected) == sorted(body.expected)
    assert sorted(each for piece in pieces for each in piece.ranges) == sorted(body.ranges)
    written = [each for piece in pieces for each in piece.writes]
    for key in keys:
        assert [each for each in written if each[1] == key] == [each for each in body.writes if each[1] == key]
    for piece, after in pairwise(pieces):
        assert not overlap(*span_of(piece), *span_of(after))
    for piece in pieces:
        assert piece.count <= MAX_PART_KEYS
        assert piece.size <= max_bytes or piece.ranges
        for start, end, _ in piece.ranges:
            elsewhere = [key for other in pieces if other is not piece for key in other.keys]
            assert not any(start <= key < end for key in elsewhere)


def test_a_range_whose_keys_are_all_written_has_a_limit() -> None:
    writes = tuple((PUT, b"%d" % n, b"") for n in range(MAX_PART_KEYS))
    with pytest.raises(TransactionTooLarge, match="at most 255"):
        split_to_fit(Body(ranges=((b"", b"", b"seen"),), writes=writes), 1 << 20)


@in_world(replicas=1, controllers=1, shards=32)
async def test_thousands_of_keys_in_many_shards_change_together(world: World) -> None:
    clerk, other = world.clerk(), world.clerk()
    keys = [bytes([0x21 + 90 * n // 4096]) + b"/%04d" % n for n in range(4096)]
    config = await world.config()
    shards = {config.lookup(key).id for key in keys}
    assert len(shards) > 10 and len({config.by_id[shard].gid for shard in shards}) == 2
    steps = clerk.atomic()
    for key in keys:
        steps.put(key, b"1")
    assert await steps.commit()
    assert await other.read_atomic(keys) == dict.fromkeys(keys, b"1")

    async with clerk.transaction() as tx:  # This reads more pairs than one page has.
        pairs = await tx.scan(keys[0], keys[1999] + b"+")
        for key, value in pairs:
            tx[key] = value + b"2"
    assert await other.read_atomic(keys) == {key: b"12" if key <= keys[1999] else b"1" for key in keys}

    with pytest.raises(TransactionConflict):
        async with clerk.transaction() as tx:
            for key in await tx.get_many(keys):
                del tx[key]
            await other.put(keys[4000], b"changed")
    assert await other.count() == 4096

    async with clerk.transaction() as tx:
        tx.put(b"large", bytes(1_000_000))
        for n in range(10):
            tx.put(b"large/%d" % n, bytes(1_000_000))
    assert await other.count(prefix=b"large") == 11


@in_world(groups=(1,), replicas=1, controllers=1)
async def test_a_grpc_transaction_may_be_as_large(world: World) -> None:
    clerk = world.clerk()
    await clerk.get(b"k")
    service = service_at(world, leader(world, 1))
    for session in (b"", b"caller of gRPC.."):
        writes = [pb.TxnRequest.Write(key=b"%04d" % n, add=1) for n in range(4096)]
        identity = pb.Identity(session=session, seq=1)
        assert (await service.Txn(pb.TxnRequest(write=writes, identity=identity), Context())).done
        writes = [pb.TxnRequest.Write(key=b"v%d" % n, put=bytes(600_000)) for n in range(3)]
        identity = pb.Identity(session=session, seq=2)
        assert (await service.Txn(pb.TxnRequest(write=writes, identity=identity), Context())).done
    assert await clerk.multi_get([b"0000", b"4095"]) == {b"0000": b"2", b"4095": b"2"}


@in_world(replicas=1, controllers=1)
async def test_every_value_that_put_accepts_fits_into_a_transaction(world: World) -> None:
    clerk, limits = world.clerk(), Limits()
    here, there = HERE * limits.key_bytes, THERE * limits.key_bytes
    service = service_at(world, leader(world, 1))
    for size in (limits.value_bytes - 30, limits.value_bytes):
        first, second = b"1" * size, b"2" * size
        assert await clerk.atomic().put(here, first).commit()
        assert await clerk.atomic().expect(here, first).put(here, second).put(there, first, ttl=60).commit()
        async with clerk.transaction() as tx:
            tx[here], tx[there] = await tx.get(there), await tx.get(here)
        assert await clerk.read_atomic([here, there]) == {here: first, there: second}
        assert await clerk.atomic().put(here, second).delete(there).append(there, first).execute() == [
            0,
            1,
            size,
        ]
        writes = [pb.TxnRequest.Write(key=key, put=first) for key in (here, there)]
        assert (await service.Txn(pb.TxnRequest(write=writes), Context())).done

    lenient = Limits(value_bytes=2 * limits.value_bytes)
    dialer = SimDialer(world.network, "lenient:1")
    async with AsyncShardClerk(world.controllers, limits=lenient, dialer=dialer, rng=Random(1)) as other:
        for ttl in (None, 60):
            with pytest.raises(ValueTooLarge):
                await other.atomic().put(here, second + b"!", ttl=ttl).put(there, second).commit()
    assert await clerk.multi_get([here, there]) == {here: first, there: first}
