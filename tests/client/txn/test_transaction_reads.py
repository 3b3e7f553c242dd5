"""A transaction has the clerk's reads under the clerk's names, and so has a namespace's view of it."""

from random import Random

import pytest

from shardkv.client import NotANumber, ShardClerk, TransactionConflict
from shardkv.client._sync import driver
from shardkv.client.namespace.codecs import JSON
from shardkv.client.txn import buffer
from shardkv.shardctrler.shard_map import inside
from tests.client.one_group import OneGroup
from tests.server.four_shards import against_one_group

KEYS = [bytes([first, second]) for first in b"!9Qi" for second in b"abc"]  # They lie in four shards.


@pytest.fixture
def clerk(monkeypatch):
    group = OneGroup(4)
    monkeypatch.setattr(driver, "TcpDialer", lambda **_: group)
    with ShardClerk(["c:1"]) as clerk:
        yield clerk


@pytest.mark.costly
def test_a_reverse_scan_sees_own_writes_and_protects_exactly_what_it_has_read(monkeypatch):
    monkeypatch.setattr(buffer, "SCAN_PAGE_PAIRS", 2)

    @against_one_group
    async def scenario(group, clerk):
        rng, stored, conflicts = Random(1), {}, 0
        for number in range(150):
            start, end, after = (rng.choice([b"", b"", *KEYS]) for _ in range(3))
            limit, changed, model = rng.choice([None, 1, 2, 5]), rng.choice(KEYS), dict(stored)
            try:
                async with clerk.transaction() as tx:
                    tx[b" always written"] = model[b" always written"] = b""
                    for key in rng.sample(KEYS, rng.randint(0, 3)):
                        tx[key] = model[key] = b"own"
                        if rng.random() < 0.5:
                            del tx[key], model[key]
                    is_wanted = lambda key: inside(key, start, end) and inside(key, b"", after)  # noqa: B023, E731
                    pairs = await tx.scan(start, end, limit, after=after, reverse=True)
                    assert pairs == sorted((p for p in model.items() if is_wanted(p[0])), reverse=True)[:limit]
                    was_read = is_wanted(changed) and (len(pairs) != limit or changed >= pairs[-1][0])
                    await clerk.put(changed, b"%d" % number)
                assert not was_read
            except TransactionConflict:
                assert was_read
                conflicts += 1
            stored = dict([pair async for pair in clerk.scan()])
        assert 0 < conflicts < 150

    scenario()


def test_a_reverse_scan_pages_through_keys_of_the_maximum_size(clerk):
    keys = [letter * 4096 for letter in (b"c", b"b", b"a")]
    for key in keys:
        clerk.put(key, "")
    with clerk.transaction() as tx:
        assert tx.scan(end=keys[0] + b"\0", limit=2, reverse=True) == [(keys[0], b""), (keys[1], b"")]
        assert tx.scan(after=keys[1], reverse=True) == [(keys[2], b"")]
        tx["done"] = "1"


def test_count_multi_get_and_incr_see_own_writes_and_are_validated(clerk):
    clerk.put("a/1", "5")
    clerk.put("a/text", "five")
    with clerk.transaction() as tx:
        assert [tx.incr("a/1"), tx.incr("a/1", -3), tx.incr("a/new", 2, ttl=60)] == [6, 3, 2]
        with pytest.raises(NotANumber):
            tx.incr("a/text")
        assert tx.multi_get(["a/1", "b"]) == tx.get_many(["a/1", "b"]) == {"a/1": b"3", "b": None}
        assert (tx.count(prefix="a/"), tx.count("a/n", "a/o"), tx.count()) == (3, 1, 3)
    assert clerk.get("a/1") == b"3" and clerk.get("a/text") == b"five" and clerk.ttl("a/new") > 50
    for read in (lambda tx: tx.count(prefix="a/"), lambda tx: tx.incr("a/2"), lambda tx: tx.multi_get(["a/2"])):
        with pytest.raises(TransactionConflict), clerk.transaction() as tx:
            read(tx)
            tx["b"] = "1"
            clerk.incr("a/2")
        clerk.delete("a/2")


def test_a_namespace_runs_a_function_as_a_transaction(clerk):
    users, runs = clerk.namespace("users/", codec=JSON), []
    clerk.put("users0", "outside")

    @users.transactional(attempts=2)
    def register(tx, name, *, disturbances=0):
        """Add a user."""
        runs.append(name)
        tx[name] = {"number": tx.incr("#")}
        if len(runs) <= disturbances:
            users.incr("#")
        return tx.count(), tx.scan(limit=1, reverse=True), tx.multi_get([name, "nobody"])

    user = {"number": 2}
    assert register("ada", disturbances=1) == (2, [("ada", user)], {"ada": user, "nobody": None})
    assert users.get("ada") == user and runs == ["ada", "ada"]
    assert (register.__name__, register.__doc__) == ("register", "Add a user.")
    with pytest.raises(TransactionConflict):
        register("bob", disturbances=9)

    async def coroutine(tx): ...

    with pytest.raises(TypeError, match="coroutine must be an ordinary function"):
        users.transactional()(coroutine)


@against_one_group
async def test_an_async_namespace_does_the_same(group, clerk):
    @clerk.namespace("n/").transactional()
    async def count_up(tx, by):
        return await tx.incr("a", by)

    assert [await count_up(2), await count_up(by=3), await clerk.get("n/a")] == [2, 5, b"5"]
