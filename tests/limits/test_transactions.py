"""Both sides of the limits of transactions, in simulated clusters."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from shardkv import Change, Synced, TransactionConflict, TransactionTooLarge, ValueTooLarge
from shardkv import shardkv_pb2 as pb
from shardkv.client.low_level.transaction import MAX_OPERATIONS as MAX_REDIS_OPERATIONS
from shardkv.gateway.errors import CallFailed
from shardkv.gateway.transactions import MAX_READ_BYTES
from shardkv.wire.kv.frames import Limits
from shardkv.wire.kv.transactions import MAX_KEYS, MAX_PART_KEYS, MAX_PARTS, MAX_RANGES_BYTES
from tests.addons.resp.simulated import SimulatedProxy
from tests.client.wide_cluster import begin_slow_move, key_in_each_shard
from tests.gateway.grpc_world import HERE, THERE, Context, Write, failure, identity, leader, service_at
from tests.limits.rows import above, below
from tests.server.retained_changes import retain
from tests.sim.world import in_world

pytestmark = pytest.mark.costly

COUNT = "Transaction's reads and writes"
SIZE = "Transaction's size"
GROUPS = "Transaction's groups"
SHARD_DATA = "Transaction's data in one shard"
GROUP_DATA = "Transaction's data in one group"
VALUE = "Value in a transaction"
GRPC_READS = "Values that a gRPC `Txn` reads"

MIB = 1 << 20
MAX_BYTES = 16 * MIB
ITEM_BYTES = 9  # The overhead of one read or write. A transaction has another 6 bytes.
HIGHEST = Limits(65_535, 16 * MIB, 64 * MIB)
QUICK_SECONDS = 1.0  # A refusal takes less virtual time than this.


def cluster(groups=2, shards=2, **settings):
    """Its replicas never compact their logs, because copying the large states would take most of the time."""
    gids = range(1, groups + 1)
    return in_world(
        gids, shards=shards, replicas=1, controllers=1, compact_bytes=1 << 32, segment_bytes=1 << 26, **settings
    )


wide_cluster = cluster(groups=3, shards=MAX_PARTS + 2)


def keys_under(prefixes, count, length=0):
    """Distinct keys of at least this length, spread evenly over the prefixes."""
    return [(prefixes[n % len(prefixes)] + b"/%05d" % n).ljust(length, b"x") for n in range(count)]


def atomic_of(clerk, write, keys, *arguments):
    atomic = clerk.atomic()
    for key in keys:
        getattr(atomic, write)(key, *arguments)
    return atomic


async def store(clerk, keys, value):
    async with clerk.batch() as batch:
        for key in keys:
            batch.put(key, value)


async def txn(world, writes, seq=0, **fields):
    """Call gRPC's `Txn`, with an identity unless `seq` is 0."""
    request = pb.TxnRequest(write=writes, identity=identity(seq) if seq else None, **fields)
    return await service_at(world, leader(world, 1), f"gateway-{seq}:1").Txn(request, Context(10))


@asynccontextmanager
async def watched_during_move(world, keys):
    """Run the block during a move of the last key's shard, with retention. A watch must see all keys change."""
    await world.wait_for_levels()
    gid = (await world.config()).lookup(keys[-1]).gid
    await begin_slow_move(world, keys[-1][:100], 1 if gid != 1 else 2)
    await retain(world, b"")
    async with world.clerk().watch(b"", synced=True) as events:
        while not isinstance(await events.next(60), Synced):
            pass
        yield
        assert world.leftovers(), "the move has ended too early"
        unseen = set(keys)
        while unseen:
            event = await events.next(60)
            assert isinstance(event, Change | Synced)
            if isinstance(event, Change):
                unseen.discard(event.key)


@asynccontextmanager
async def refused(world, reason, error=TransactionTooLarge):
    """The block must raise the error quickly, and leave no key locked."""
    began_at = asyncio.get_running_loop().time()
    with pytest.raises(error, match=reason) as raised:
        yield raised
    assert asyncio.get_running_loop().time() - began_at < QUICK_SECONDS
    await world.decide_all(QUICK_SECONDS)


# ---- Reads and writes


@below(COUNT)
@below(SIZE)
@wide_cluster
async def test_the_most_writes_with_the_most_bytes_commit_in_many_shards(world):
    keys = keys_under(await key_in_each_shard(world), MAX_KEYS, MAX_BYTES // MAX_KEYS - ITEM_BYTES - 1)
    clerk = world.clerk(timeout=10)
    atomic = atomic_of(clerk, "put", keys[6:], b"1")
    for key in keys[:6]:
        atomic.put(key, b"")
    async with watched_during_move(world, keys):
        assert await atomic.commit()


@below(COUNT)
@cluster()
async def test_a_scan_counts_as_one_read_however_many_of_its_keys_are_used(world):
    clerk = world.clerk(timeout=10)
    keys = keys_under([HERE, THERE], (MAX_KEYS - 2) // 2)
    await store(clerk, keys, b"old")
    async with clerk.transaction() as tx:
        await tx.count(prefix=HERE)
        await tx.count(prefix=THERE)
        for key in keys:
            tx.put(key, b"new")
            tx.expire(key, 1000)
    assert await clerk.multi_get(keys) == dict.fromkeys(keys, b"new")


@below(COUNT)
@pytest.mark.parametrize("reverse", [False, True])
def test_a_transaction_can_take_the_first_key_of_a_range_again_and_again(reverse):
    @cluster()
    async def scenario(world):
        clerk = world.clerk(timeout=10)
        keys = keys_under([HERE], 300)
        await store(clerk, keys, bytes(1000))  # The scans read 45 MB together.

        async def take_all(tx):
            while first := await tx.scan(prefix=HERE, limit=1, reverse=reverse):
                tx.delete(first[0][0])

        with pytest.raises(TransactionConflict):
            async with clerk.transaction() as tx:
                await take_all(tx)
                await clerk.put(keys[150] + b"+", b"phantom")
        await clerk.transact(take_all)
        assert await clerk.count() == 0

    scenario()


@below(COUNT)
@cluster()
async def test_one_key_may_have_the_most_writes_beside_others(world):
    clerk = world.clerk(timeout=10)
    assert await atomic_of(clerk, "add", [HERE] * MAX_PART_KEYS + [HERE + b"+", THERE]).commit()
    results = await atomic_of(clerk, "add", [HERE] * MAX_PART_KEYS + [THERE]).execute()
    assert results[-2:] == [2 * MAX_PART_KEYS, 2]


@below(COUNT)
@cluster()
async def test_thousands_of_writes_return_their_results_across_groups(world):
    clerk = world.clerk(timeout=10)
    keys = keys_under([HERE, THERE], MAX_KEYS)
    assert await atomic_of(clerk, "put", keys, b"1").execute() == [0] * MAX_KEYS
    assert await atomic_of(clerk, "add", keys[:8000]).execute() == [2] * 8000
    reply = await txn(world, [Write(key=key, add=1) for key in keys[:8000]], seq=1, want_results=True)
    assert list(reply.results) == [3] * 8000


@below(COUNT)
@above(COUNT)
@cluster(groups=1, shards=1)
async def test_a_redis_transaction_may_have_twice_as_many(world):
    client = SimulatedProxy(world).connect()

    async def increment(count):
        commands = [["INCR", f"{number}"] for number in range(count)]
        return (await client.pipeline([["MULTI"], *commands, ["EXEC"]]))[-1]

    assert f"the limits are {MAX_REDIS_OPERATIONS}" in str(await increment(MAX_REDIS_OPERATIONS // 2 + 1))
    assert await increment(MAX_REDIS_OPERATIONS // 2) == [1] * (MAX_REDIS_OPERATIONS // 2)


@above(COUNT)
@cluster()
async def test_one_more_read_or_write_is_refused(world):
    clerk = world.clerk(timeout=10)
    keys = keys_under([HERE, THERE], MAX_KEYS + 1)
    async with refused(world, "has 8193 expectations and writes"):
        await atomic_of(clerk, "put", keys, b"").commit()
    async with refused(world, "has 8193 expectations and writes"), clerk.transaction() as tx:
        await tx.count()
        for key in keys[1:]:
            tx.put(key, b"")
    async with refused(world, "at most 256 for one key"):
        await atomic_of(clerk, "add", [HERE] * (MAX_PART_KEYS + 1)).commit()
    async with refused(world, "at most 256 for one key"):
        await atomic_of(clerk, "add", [HERE] * (MAX_PART_KEYS + 1) + [THERE]).execute()
    _, reason = await failure(txn(world, [Write(key=key, add=1) for key in keys]))
    assert reason == "too-large"
    assert await clerk.count() == 0


# ---- Size


@below(SIZE)
@cluster()
async def test_the_most_bytes_commit_if_large_and_small_values_alternate(world):
    clerk = world.clerk(timeout=10)
    keys = sorted(keys_under([HERE, THERE], 200))
    atomic = clerk.atomic()
    for number, key in enumerate(keys):
        atomic.put(key, bytes(MIB // 2 - 10 if number % 6 == 1 and number < 186 else 1))
    async with watched_during_move(world, keys):
        assert await atomic.commit()


@below(SIZE)
@cluster(limits=Limits(key_bytes=65_535))
async def test_the_most_bytes_commit_in_the_longest_keys(world):
    clerk = world.clerk(timeout=10)
    await clerk.limits()
    keys = keys_under([HERE, THERE], 255, 65_535)
    assert await atomic_of(clerk, "put", keys, b"1").commit(timeout=QUICK_SECONDS)
    assert await clerk.count() == 255


@below(SIZE)
@above(SIZE)
@cluster()
async def test_scans_may_read_as_much_again(world):
    clerk = world.clerk(timeout=10)
    keys = keys_under([HERE, THERE], 256)
    size = MAX_RANGES_BYTES // 256 - len(keys[0])
    await store(clerk, keys, bytes(size))

    async def rewrite(tx):
        await tx.list_keys(HERE)
        for key, value in await tx.scan():
            tx.put(key, value[100:])

    await clerk.append(keys[0], b"!")
    async with refused(world, f"has read {MAX_RANGES_BYTES + 1} bytes"):
        await clerk.transact(rewrite)
    await clerk.put(keys[0], bytes(size))
    await clerk.transact(rewrite)
    assert await clerk.multi_get(keys) == dict.fromkeys(keys, bytes(size - 100))


@below(SIZE)
@above(SIZE)
@cluster()
async def test_the_writes_to_one_key_must_fit_into_one_request(world):
    clerk = world.clerk(timeout=10)
    for count in (6, 8):
        async with refused(world, "part .* bytes.* it may have at most"):
            await atomic_of(clerk, "put", [HERE] * count, bytes(MIB)).commit()
    assert await clerk.count() == 0
    assert await atomic_of(clerk, "put", [HERE] * 5, bytes(MIB)).commit()


@above(SIZE)
@cluster()
async def test_one_more_byte_is_refused(world):
    clerk = world.clerk(timeout=10)
    keys = keys_under([HERE, THERE], 16)
    size = MIB - ITEM_BYTES - len(keys[0])
    async with refused(world, f"has {MAX_BYTES + 1} bytes"):
        await atomic_of(clerk, "put", keys[1:], bytes(size)).put(keys[0], bytes(size - 5)).commit()
    assert await clerk.count() == 0


# ---- Groups


@below(GROUPS)
@above(GROUPS)
@cluster(groups=MAX_PARTS + 1, shards=2 * (MAX_PARTS + 1))
async def test_a_transaction_may_span_64_groups(world):
    clerk, config = world.clerk(timeout=10), await world.config()
    keys = keys_under(await key_in_each_shard(world), 2 * (MAX_PARTS + 1), Limits().key_bytes)
    assert len({config.lookup(key).gid for key in keys}) == MAX_PARTS + 1
    async with refused(world, "needs 65 parts"):
        await atomic_of(clerk, "add", keys).commit()
    fewer = [key for key in keys if config.lookup(key).gid != MAX_PARTS + 1]
    async with watched_during_move(world, fewer):
        assert await atomic_of(clerk, "add", fewer).commit()
    assert await clerk.multi_get(keys) == dict.fromkeys(keys) | dict.fromkeys(fewer, b"1")


@below(GROUPS)
@above(GROUPS)
@cluster(groups=48, shards=48, limits=Limits(key_bytes=65_535))
async def test_the_longest_keys_leave_room_for_fewer_groups(world):
    clerk = world.clerk(timeout=10)
    await clerk.limits()
    keys = keys_under(await key_in_each_shard(world), 48, 65_535)
    for error in (TransactionTooLarge, ValueTooLarge):
        async with refused(world, "a part of the transaction has .* at most 6291456", error):
            await atomic_of(clerk, "add", keys).commit()
    assert await atomic_of(clerk, "add", keys[:40]).commit()
    assert await clerk.count() == 40


# ---- Stored values


@below(SHARD_DATA)
@cluster()
async def test_large_stored_values_can_be_expired_and_appended_to(world):
    clerk = world.clerk(timeout=10)
    keys = keys_under([HERE], 300)
    await store(clerk, keys, bytes(40_000))
    async with watched_during_move(world, keys):
        assert await atomic_of(clerk, "expire", keys, 1000).commit()
        assert await atomic_of(clerk, "append", keys, b"1").put(THERE, b"").commit()
    assert await atomic_of(clerk, "append", keys[:250], b"2").delete(THERE).execute() == [40_002] * 250 + [1]
    appends = [Write(key=key, append=b"3") for key in keys]
    for seq in (0, 1, 1):  # The third call is a repetition.
        assert (await txn(world, appends, seq)).done
    assert (await clerk.get(keys[0]))[40_000:] == b"1233"
    assert await clerk.ttl(keys[-1]) > 900


@below(SHARD_DATA)
@above(SHARD_DATA)
@cluster()
async def test_a_transaction_may_fill_a_shard_but_does_not_wait_for_itself(world):
    clerk = world.clerk(timeout=10)
    # The large values overflow a part, and the small ones only the shard.
    large, small = keys_under([HERE], 73), keys_under([THERE], 10 * MAX_PART_KEYS)
    await store(clerk, large, bytes(MIB))
    await store(clerk, small, bytes(30_000))
    for keys in (large, small):
        async with refused(world, "bytes in the shard of the key"):
            await atomic_of(clerk, "expire", keys, 1000).delete(THERE).commit()
    expires = [Write(key=key, expire=True, ttl_ms=5000) for key in [*large, THERE]]
    _, reason = await failure(txn(world, expires, seq=1))
    assert reason == "too-large"
    assert await clerk.ttl(large[0]) == await clerk.ttl(small[0]) == await clerk.ttl(small[-1]) == float("inf")
    assert await atomic_of(clerk, "expire", large[:64], 1000).delete(THERE).commit()
    assert await clerk.ttl(large[63]) < 1001


@below(SHARD_DATA)
@above(SHARD_DATA)
@cluster()
async def test_the_new_values_of_one_operation_are_limited_at_every_front_end(world):
    await world.wait_for_levels()
    clerk, redis = world.clerk(timeout=10), SimulatedProxy(world).connect()
    names = [b"%d" % number for number in range(65)]
    keys = [b"0/" + name for name in names]
    await store(clerk, keys, bytes(MIB - 9))
    assert await atomic_of(clerk, "expire", keys, 1000).commit()
    for write, argument in (("append", b"1"), ("expire", None)):
        async with refused(world, "new values of the transaction would exceed 64 MiB"):
            await atomic_of(clerk, write, keys, argument).commit()
    assert (await failure(txn(world, [Write(key=key, append=b"1") for key in keys], seq=1)))[1] == "too-large"
    appends = [["APPEND", name, "1"] for name in names]
    assert "64 MiB" in (await redis.pipeline([["MULTI"], *appends, ["EXEC"]]))[-1]
    assert await redis.pipeline(appends) == [MIB - 8] * 65, "nothing was appended, and a pipeline has no limit"
    assert await atomic_of(clerk, "append", keys[:64], b"2").execute() == [MIB - 7] * 64


@below(GROUP_DATA)
@above(GROUP_DATA)
@cluster(groups=1, shards=24)
async def test_small_parts_cannot_fill_many_shards_of_a_group(world):
    await world.wait_for_levels()
    clerk, prefixes = world.clerk(timeout=10), await key_in_each_shard(world)
    keys, counters = keys_under(prefixes, 7 * 24), keys_under([prefix + b"n" for prefix in prefixes], 300)
    await store(clerk, keys, bytes(MIB - 9))

    def append(keys):  # The counters make it more than one operation.
        atomic = atomic_of(clerk, "append", keys, b"1")
        for counter in counters:
            atomic.add(counter)
        return atomic.commit()

    async with refused(world, "more than 128 MiB in one group"):
        await append(keys)
    writes = [Write(key=key, append=b"1") for key in keys] + [Write(key=key, add=1) for key in counters]
    assert (await failure(txn(world, writes, seq=1)))[1] == "too-large"
    assert await append(keys[:127])
    assert [len(await clerk.get(key)) for key in keys[126:128]] == [MIB - 8, MIB - 9]


@below(VALUE)
@cluster(limits=HIGHEST)
async def test_the_largest_values_work_in_one_operation_and_half_of_them_across_groups(world):
    clerk = world.clerk(timeout=10)
    await clerk.put(HERE, b"", ttl=1000)
    await clerk.put(HERE, bytes(16 * MIB), keep_ttl=True)  # The clerk has not learned the limits yet.
    assert 900 < await clerk.ttl(HERE) < 1001
    await clerk.limits()
    assert await clerk.atomic().put(HERE, b"1" * 16 * MIB).put(HERE + b"+", bytes(4 * MIB - 100)).commit()
    assert (await txn(world, [Write(key=HERE, put=b"2" * 16 * MIB)], seq=1)).done
    assert await clerk.get(HERE) == b"2" * 16 * MIB
    assert await atomic_of(clerk, "put", [HERE, THERE], bytes(8 * MIB - 1100)).commit()
    # These two values fill half of an operation, which is more than a part can hold.
    assert await atomic_of(clerk, "put", [HERE, HERE + b"+"], bytes(4 * MIB - 100)).put(THERE, b"").commit()


@above(VALUE)
@cluster(limits=HIGHEST)
async def test_a_larger_value_is_refused_in_a_transaction_with_parts(world):
    clerk = world.clerk(timeout=10)
    await clerk.limits()
    await clerk.put(HERE, bytes(8 * MIB))
    for atomic in (
        clerk.atomic().put(HERE, b"1" * 8 * MIB).put(THERE, b""),
        clerk.atomic().append(HERE, b"1").put(THERE, b""),
        clerk.atomic().put(HERE, b"1" * 16 * MIB).put(HERE + b"+", bytes(4 * MIB)),
    ):
        async with refused(world, "part with the key .* may have at most 8388608") as raised:
            await atomic.commit()
        assert isinstance(raised.value, ValueTooLarge)  # A program may catch either.
    assert await clerk.count() == 1 and await clerk.get(HERE) == bytes(8 * MIB)


@above(VALUE)
@cluster()
async def test_the_limit_for_a_value_holds_in_a_transaction(world):
    clerk = world.clerk(timeout=10)
    await clerk.put(HERE, bytes(MIB))
    async with refused(world, "would make the value larger.* must also fit into 8 MiB", ValueTooLarge):
        await clerk.atomic().append(HERE, b"1").put(THERE, b"").commit()
    async with refused(world, "a value may have at most", ValueTooLarge):  # The clerk asks for the limits late.
        await world.clerk().put(THERE, bytes(7 * MIB), keep_ttl=True)
    assert await clerk.count() == 1


@below(GRPC_READS)
@above(GRPC_READS)
@cluster()
async def test_txn_reads_more_for_its_results_than_fits_into_a_reply(world):
    clerk = world.clerk(timeout=10)
    keys = keys_under([HERE, THERE], MAX_READ_BYTES // MIB + 1)
    await store(clerk, keys[1:], bytes(MIB))
    await clerk.put(keys[0], b"1")
    deletes = [Write(key=key, delete=True) for key in keys]
    async with refused(world, f"reads exceed {MAX_READ_BYTES} bytes", CallFailed):
        await txn(world, deletes, seq=1, want_results=True)
    assert list((await txn(world, deletes[1:], seq=2, want_results=True)).results) == [1] * 16
    assert await clerk.count() == 1
