"""`list_keys` lists one level of a key hierarchy: in clerks, snapshots and namespaces, and through gRPC."""

import asyncio
from bisect import bisect_left
from random import Random

import pytest

from shardkv import TransactionConflict
from shardkv import shardkv_pb2 as pb
from shardkv.client.ranges.listing import KEYS_PER_RESULT, ListPager
from shardkv.wire.kv import frames
from tests.gateway.grpc_world import Context, follower, service_at
from tests.server.four_shards import against_one_group
from tests.sim.world import in_world


def expected(keys, prefix, delimiter, after=b""):
    names = {
        prefix + b"".join(key[len(prefix) :].partition(delimiter)[:2]) for key in keys if key.startswith(prefix)
    }
    return sorted(name for name in names if name > after)


def listed(keys, pages, rng=None):
    """Return the results of a pager and the number of keys that it read. With `rng`, pages end early."""
    results, read = [], 0
    while request := pages.next_request():
        end, limit, _ = frames.unpack_range(request[2])
        first, last = bisect_left(keys, request[1]), bisect_left(keys, end) if end else len(keys)
        stop = min(last, first + (rng.randint(1, 3) if rng else limit))
        read += stop - first
        cursor = keys[stop] if stop < last else b""
        results += pages.on_page(
            frames.pack_page(stop == last, cursor, [(key, b"") for key in keys[first:stop]])
        )
    return results, read


@pytest.mark.costly
def test_a_listing_equals_the_cut_keys_however_its_pages_end():
    rng = Random(1)

    def word(most):
        return bytes(rng.choices(b"\0/a\xff", k=rng.randint(0, most)))

    for _ in range(2000):
        keys = sorted({word(5) for _ in range(30)} - {b""})
        prefix, delimiter, after, limit = word(2), word(2) or b"/", word(3), rng.choice([None, 0, 1, 3])
        pages = ListPager(prefix, delimiter, after, limit)
        assert listed(keys, pages, rng)[0] == expected(keys, prefix, delimiter, after)[:limit]
        if limit and not after and not pages.is_finished:
            rest = listed(keys, ListPager(prefix, delimiter, None, None, pages.start), rng)[0]
            assert rest == expected(keys, prefix, delimiter)[limit:]


def test_the_cost_follows_the_number_of_results():
    keys = [b"%d/%06d" % (subtree, number) for subtree in range(5) for number in range(20_000)]
    results, read = listed(keys, ListPager("", "/", None, None))
    assert results == [b"%d/" % subtree for subtree in range(5)] and read <= 5 * KEYS_PER_RESULT


def test_bad_arguments_are_rejected():
    with pytest.raises(ValueError, match="delimiter must not be empty"):
        ListPager("a", "", None, None)
    with pytest.raises(ValueError, match="limit"):
        ListPager("a", "/", None, -1)


@pytest.mark.costly
@against_one_group
async def test_a_transaction_lists_its_own_writes_and_commits_only_if_the_listing_still_holds(group, clerk):
    rng, keys, conflicts = Random(1), set(), 0

    def word(fewest, most):
        return bytes(rng.choices(b"\0/a\xff", k=rng.randint(fewest, most)))

    for _ in range(150):
        prefix, after, limit = word(0, 1), word(0, 2), rng.choice([None, None, 0, 1, 3])
        added, removed, other = {word(1, 4) for _ in range(3)}, word(1, 3), word(1, 3)
        try:
            async with clerk.transaction() as tx:
                for key in added:
                    tx[key] = ""
                del tx[removed]
                names = await tx.list_keys(prefix, after=after, limit=limit)
                assert names == expected((keys | added) - {removed}, prefix, b"/", after)[:limit]
                await (clerk.delete(other) if other in keys else clerk.put(other, ""))
                keys ^= {other}
        except TransactionConflict:
            conflicts += 1
        else:
            keys = (keys | added) - {removed}
            assert names == expected(keys, prefix, b"/", after)[:limit]
    assert 10 < conflicts < 140


@against_one_group
async def test_a_transaction_skips_a_large_subtree(group, clerk):
    await asyncio.gather(
        *(clerk.put(f"n/big/{number:03}", "1") for number in range(300)), clerk.put("n/z", "1")
    )

    async def function(tx):
        names = await tx.list_keys()
        await clerk.append("n/big/150", "1")  # This is no conflict.
        tx["seen"] = b"1"
        return names, await tx.scan(prefix="big/", limit=2, reverse=True, keys_only=True)

    assert await clerk.namespace("n/").transact(function) == (["big/", "z"], ["big/299", "big/298"])
    assert await clerk.multi_get(["n/big/150", "n/seen"]) == {"n/big/150": b"11", "n/seen": b"1"}


@pytest.mark.costly
@in_world(shards=1)
async def test_every_front_end_lists_across_groups(world):
    clerk, keys = world.clerk(), [b"n/", b"n/a", b"n/z/", b"o", *(b"n/b/%03d" % n for n in range(300))]
    await asyncio.gather(*(clerk.put(key, "1") for key in keys))
    await world.split(1, b"n/b/150")  # A subtree spans both groups.
    for gid, shard in enumerate((await world.config()).shards(), 1):
        if shard.gid != gid:
            await world.move(shard.id, gid)
    await world.settle()
    level, service = [b"n/", b"n/a", b"n/b/", b"n/z/"], service_at(world, follower(world, 1))

    async def all_of(keys):
        return [key async for key in keys]

    async def paged(call, limit):
        request, found = pb.ListRequest(prefix=b"n/", limit=limit), []
        while True:
            reply = await call(request)
            found += reply.keys
            assert len(reply.keys) <= (limit or 4)
            if not reply.more:
                return found
            request.start = reply.next

    assert await all_of(clerk.list_keys()) == [b"n/", b"o"]
    assert await all_of(clerk.list_keys("n/", after="n/a", limit=1)) == [b"n/b/"]
    assert await all_of(clerk.namespace("n/").list_keys()) == ["a", "b/", "z/"]
    token = (await service.OpenSnapshot(pb.OpenSnapshotRequest(), Context())).snapshot
    async with clerk.snapshot(prefix="n/") as snapshot:
        for limit in (0, 1):
            assert await paged(lambda request: service.List(request, Context()), limit) == level
        await clerk.put("n/new/1", "1")
        assert await all_of(snapshot.list_keys("n/")) == level
        assert await all_of(snapshot.list_keys()) == [b"n/"]
        assert await all_of(clerk.namespace("n/").within(snapshot).list_keys(after="a")) == ["b/", "z/"]
        assert len(await all_of(snapshot.list_keys("n/b/"))) == 300
        with pytest.raises(ValueError, match="snapshot"):
            snapshot.list_keys("o")

    def in_snapshot(request):
        return service.SnapshotList(pb.SnapshotListRequest(snapshot=token, list=request), Context())

    assert await paged(in_snapshot, 0) == await paged(in_snapshot, 1) == level


def test_a_listing_reads_larger_pages_only_while_they_have_many_results() -> None:
    pager = ListPager("", "/", None, None, keys_per_result=4)
    assert pager.page_keys == 4
    pager.on_keys([b"a", b"b", b"c", b"d/1"], b"d/2")
    assert pager.page_keys == 16
    pager.on_keys([], b"f")
    assert pager.page_keys == 4
