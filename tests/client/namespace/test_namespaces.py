"""Namespaces translate keys and values, and never reach beyond their prefix. Scans page with `after`."""

import asyncio
import math
import pickle
from datetime import timedelta
from random import Random

import pytest

from shardkv import (
    BYTES,
    JSON,
    TEXT,
    AsyncShardClerk,
    Change,
    DecodeError,
    Entry,
    KeyTooLarge,
    LockTimeout,
    PartlyDeleted,
    Reset,
    ShardClerk,
    SnapshotExpired,
    Synced,
    TransactionConflict,
)
from shardkv.client.namespace.translation import Translator
from shardkv.client.namespace.unknown_fields import PartialReads
from tests.server.four_shards import against_one_group
from tests.sim.world import World, in_world

HOUR = timedelta(hours=1)
LOW, HIGH = b"\x01", b"\xfe"  # In the simulator, these prefixes lie in different groups.


@against_one_group
async def test_expecting_none_advises_expect_absent_unless_the_codec_can_store_it(group, clerk) -> None:
    for view in (clerk, clerk.namespace("n/"), clerk.namespace("n/", codec=TEXT)):
        with pytest.raises(TypeError, match="expect_absent"):
            view.atomic().expect("key", None)
    await clerk.put("n/key", "null")
    assert await clerk.namespace("n/", codec=JSON).atomic().expect("key", None).commit()


@against_one_group
async def test_a_later_write_overtakes_a_comparison_only_if_the_codec_has_several_encodings(group, clerk):
    async def cas_in_a_batch(view, expected):
        async with view.batch() as batch:
            batch.cas("key", expected, "first")
        return batch.results[0]

    async def expect(view, expected):
        return await view.atomic().expect("key", expected).put("key", "first").commit()

    async def cas(view, expected):
        return await view.cas("key", expected, "first")

    stored = '{ "a": 1 }'
    for codec, expected, is_ordered in (TEXT, stored, True), (JSON, {"a": 1}, False):
        view = clerk.namespace("n/", codec=codec)
        for compare in cas, expect, cas_in_a_batch:
            await clerk.put("n/key", stored)
            assert await compare(view, expected)
            await clerk.put("n/key", stored)
            has_matched, _ = await asyncio.gather(compare(view, expected), view.put("key", "second"))
            assert bool(has_matched) == is_ordered
            assert await view.get("key") == "second"


@pytest.mark.processes
def test_values_are_stored_under_the_prefix_and_encoded(shardkv_clerk: ShardClerk) -> None:
    users, names = shardkv_clerk.namespace("u/", codec=JSON), shardkv_clerk.namespace("n/", codec=TEXT)
    users.put("zoë", {"name": "Zoë", "age": 7}, ttl=HOUR)
    names.put("1", "A")
    names.append("1", "da")
    users.namespace("raw/", codec=TEXT).put("k", "v")
    assert dict(shardkv_clerk.scan()) == {
        b"n/1": b"Ada",
        b"u/raw/k": b"v",
        "u/zoë".encode(): '{"age":7,"name":"Zoë"}'.encode(),
    }
    assert users.delete_prefix("raw/") == 1
    zoe = {"name": "Zoë", "age": 7}
    assert (users.get("zoë"), users.get("bob"), users.get("bob", {})) == (zoe, None, {})
    assert users.multi_get(["zoë", b"bob"]) == users.read_atomic(["zoë", b"bob"]) == {"zoë": zoe, b"bob": None}
    assert list(users.scan()) == [("zoë", zoe)] and list(shardkv_clerk.namespace(b"n/").scan()) == [
        (b"1", b"Ada")
    ]
    assert 3500 < users.ttl("zoë") < 3700 and [key for key, _ in users.ttls()] == ["zoë"]
    assert users.expire("zoë", None) and users.get_entry("zoë") == Entry(zoe, None)
    assert list(users.scan_entries()) == [("zoë", Entry(zoe, None))] and users.get_entry("bob") is None
    assert users.incr("n", 2) == users.get("n") == 2 and users.delete("n") and users.count() == 1
    assert users.put_if_absent("null", None) and not users.put_if_absent("null", 1)
    assert users.get("null", "absent") is None


@pytest.mark.processes
def test_a_key_that_is_not_utf8_can_be_listed_and_used(shardkv_clerk: ShardClerk) -> None:
    shardkv_clerk.put(b"u/\xff", "1")
    users = shardkv_clerk.namespace("u/", codec=JSON)
    (key,) = users.scan(keys_only=True)
    assert users.get(key) == 1 and not list(users.scan(after=key)) and users.delete(key)


@pytest.mark.processes
def test_bad_input_changes_nothing(shardkv_clerk: ShardClerk) -> None:
    users = shardkv_clerk.namespace("u/", codec=JSON)
    for error, message, call in [
        (TypeError, "not JSON serializable", lambda: users.put("k", {1})),
        (ValueError, "JSON compliant", lambda: users.put("k", math.nan)),
        (TypeError, "must be a str", lambda: users.namespace("t/", codec=TEXT).put("k", b"\xff")),
        (TypeError, "BYTES or TEXT", lambda: users.append("k", 1)),
        (TypeError, "bytes or str", lambda: users.put(7, 1)),
        (KeyTooLarge, "at least 1 byte", lambda: users.put("", 1)),
        (TypeError, "several keys", lambda: users.multi_get("ada")),
        (ValueError, "empty prefix", lambda: users.delete_prefix("")),
        (ValueError, "cannot be combined", lambda: users.scan("a", prefix="a")),
        (ValueError, "from 1 ms", lambda: users.put("k", 1, ttl=timedelta(0))),
        (TypeError, "the codec must be", lambda: shardkv_clerk.namespace("u/", codec="json")),
        (TypeError, "the prefix", lambda: shardkv_clerk.namespace(None)),
        (TypeError, "within takes", lambda: users.within(shardkv_clerk)),
    ]:
        with pytest.raises(error, match=message):
            call()
    assert shardkv_clerk.count() == 0


@pytest.mark.processes
def test_a_value_that_cannot_be_decoded_names_its_key(shardkv_clerk: ShardClerk) -> None:
    shardkv_clerk.put("u/ada", "not JSON")
    users = shardkv_clerk.namespace("u/", codec=JSON)
    for call in (lambda: users.get("ada"), lambda: list(users.scan()), lambda: users.get_entry("ada")):
        with pytest.raises(DecodeError, match="u/ada") as raised:
            call()
        assert isinstance(raised.value.__cause__, ValueError)
    assert pickle.loads(pickle.dumps(raised.value)).key == b"u/ada"
    assert list(users.scan(keys_only=True)) == ["ada"]


@pytest.mark.processes
def test_cas_compares_values_and_not_their_encodings(shardkv_clerk: ShardClerk) -> None:
    users = shardkv_clerk.namespace("u/", codec=JSON)
    shardkv_clerk.put("u/ada", '{ "b": 1, "a": 2 }')
    assert not users.cas("ada", {"b": 1}, 0) and not users.cas("ada", None, 0) and not users.cas("bob", 1, 0)
    assert users.cas("ada", users.get("ada"), {2: "x", 10: "y"})
    assert users.atomic().expect("ada", users.get("ada")).put("ada", 1).commit()


@pytest.mark.processes
def test_a_blocking_transaction_has_item_access(shardkv_clerk: ShardClerk) -> None:
    users = shardkv_clerk.namespace("u/", codec=JSON)
    with users.batch() as batch:
        batch.put("ada", None)
        batch.incr("n", 2)
    assert batch.results == [None, 2]
    with shardkv_clerk.transaction() as tx:
        view = users.within(tx)
        assert "ada" in view and view["ada"] is None and "bob" not in view
        with pytest.raises(KeyError, match=r"^'bob'$"):
            view["bob"]
        view["bob"] = [view["n"]]
        del view["ada"]
    assert dict(users.scan()) == {"bob": [2], "n": 2}


class Reversed:
    def encode(self, value: str) -> str:
        return value[::-1]

    def decode(self, data: bytes) -> str:
        return data.decode()[::-1]


@pytest.mark.costly
@in_world()
async def test_namespaces_share_transactions_and_batches_across_groups(world: World) -> None:
    clerk = world.clerk()
    users, index = clerk.namespace(LOW, codec=JSON), clerk.namespace(HIGH, codec=Reversed())
    async with clerk.batch() as batch:
        users.within(batch).put_if_absent("ada", {"city": "Rome"})
        index.within(batch).cas("Rome", None, "ada", ttl=HOUR)
    assert batch.results == [True, True] and await clerk.get(HIGH + b"Rome") == b"ada"

    async def move(tx, city: str) -> None:
        user = await users.within(tx).get("ada")
        index.within(tx).delete(user["city"])
        index.within(tx).put(city, "Ada", ttl=HOUR)
        users.within(tx)["ada"] = {"city": city}
        assert await index.within(tx).scan() == [(city.encode(), "Ada")]
        assert await index.within(tx).get_entry(city) == Entry("Ada", 3600.0)

    await clerk.transact(move, "Oslo")
    assert await clerk.get(HIGH + b"Oslo") == b"adA"
    with pytest.raises(TransactionConflict):
        async with clerk.transaction() as tx:
            await move(tx, "Bern")
            await users.put("ada", {"city": "Oslo", "age": 36})
    atomic = clerk.atomic()
    users.within(atomic).delete("ada")
    assert not await index.within(atomic).expect_absent("Oslo").commit()
    assert atomic.unexpected == index.full_key("Oslo")
    atomic = clerk.atomic()
    users.within(atomic).add("moves", 3, ttl=HOUR)
    assert await index.within(atomic).expect("Oslo", "Ada").expire("Oslo", None).execute() == [3, 1]
    assert await users.count() == 2 and await index.ttl("Oslo") == math.inf


@pytest.mark.costly
@in_world()
async def test_random_ranges_agree_with_a_sorted_list(world: World) -> None:
    clerk, rng = world.clerk(), Random(1)

    def word(shortest: int = 0) -> bytes:
        return bytes(rng.choices(b"\x00\x01\xfe\xff", k=rng.randint(shortest, 2)))

    stored = sorted({word() + word(1) for _ in range(200)})
    async with clerk.batch() as batch:
        for key in stored:
            batch.put(key, key)
    for _ in range(150):
        outer, after, limit, reverse = word()[:1], word(), rng.choice([None, 3]), rng.random() < 0.5
        bounds = rng.choice([{"prefix": word()}, {"start": word(), "end": word()}])
        view = clerk.namespace(outer) if outer or rng.random() < 0.5 else clerk
        keys = [key[len(outer) :] for key in stored if key.startswith(outer) and key != outer]
        keys = [
            key for key in keys if key.startswith(bounds.get("prefix", b"")) and key >= bounds.get("start", b"")
        ]
        keys = [key for key in keys if not bounds.get("end") or key < bounds["end"]]
        assert await view.count(**bounds) == len(keys)
        rest = [key for key in keys if not after or (key < after if reverse else key > after)]
        pairs = [(key, outer + key) for key in sorted(rest, reverse=reverse)[:limit]]
        options = {**bounds, "after": after, "limit": limit}
        assert [pair async for pair in view.scan(**options, reverse=reverse)] == pairs
        assert [
            (key, entry.value) async for key, entry in view.scan_entries(**options, reverse=reverse)
        ] == pairs
        if not reverse and view is not clerk:
            async with clerk.transaction() as tx:
                assert await view.within(tx).scan(**options) == pairs
    await clerk.namespace(b"\x01\xff").delete_range(None, None)
    kept = [key for key in stored if not key.startswith(b"\x01\xff") or len(key) == 2]
    assert [key async for key in clerk.scan(keys_only=True)] == kept != stored


@pytest.mark.costly
@in_world()
async def test_an_interrupted_range_delete_continues_from_its_rest(world: World) -> None:
    clerk = world.clerk()
    items, reported = clerk.namespace("items/"), list[bytes]()
    async with items.batch() as batch:
        for number in range(1200):
            batch.put(f"{number:04}", b"", ttl=3600)  # With TTLs, a page has only 1,000 keys.

    def cut_off(count: int, next_key: bytes) -> None:
        reported.append(next_key)
        world.host_of(clerk).alive = False

    with pytest.raises(PartlyDeleted) as raised:
        await items.delete_range(None, None, timeout=5, on_progress=cut_off)
    assert [raised.value.rest] == reported and b"0999" < reported[0] <= b"1000"
    assert await world.clerk().namespace("items/").delete_range(raised.value.rest, None) == 200


@pytest.mark.processes
def test_snapshots_of_one_namespace_and_of_several(shardkv_clerk: ShardClerk) -> None:
    users, names = shardkv_clerk.namespace("u/", codec=JSON), shardkv_clerk.namespace("v/", codec=TEXT)
    users.atomic().put("a", 1).put("b", 2).put("c", 3).commit()
    names.put("a", "Ada")
    with shardkv_clerk.snapshot() as everything, users.snapshot("b") as part:
        users.delete_range(None, None)
        view = users.within(everything)
        assert dict(view.scan()) == {"a": 1, "b": 2, "c": 3} and names.within(everything).count() == 1
        assert list(view.scan(after="c", reverse=True, keys_only=True)) == ["b", "a"]
        assert view.multi_get(["a", "z"]) == {"a": 1, "z": None} and view.get("z", 0) == 0
        assert list(part.scan()) == [("b", 2), ("c", 3)] and part.count(prefix="c") == 1 and part.get("b") == 2
        with pytest.raises(ValueError, match="outside the range"):
            part.count("a")
    with pytest.raises(SnapshotExpired):
        part.get("b")
    with shardkv_clerk.snapshot(prefix="u/b") as narrow, pytest.raises(ValueError, match="outside the range"):
        users.within(narrow).count()


@pytest.mark.processes
def test_a_watch_and_a_mirror_are_typed(shardkv_clerk: ShardClerk) -> None:
    users = shardkv_clerk.namespace("u/", codec=JSON)
    users.put("ada", [1])
    shardkv_clerk.put("v", "outside")
    with users.mirror() as mirror, users.watch(synced=True) as watch:
        mirror["ada"].append("changes only this copy")
        assert dict(mirror) == dict(mirror.items()) == {"ada": [1]} and [1] in mirror.values()
        assert mirror.get("bob") is None and "" not in mirror and "u/ada" not in mirror
        reset, change, synced = (watch.next(timeout=15) for _ in range(3))
        assert isinstance(reset, Reset) and reset.start <= "ada" and reset.end == ""
        assert isinstance(change, Change) and (change.key, change.value) == ("ada", [1])
        assert isinstance(synced, Synced)
        shardkv_clerk.put("u/ada", "not JSON")
        with users.mirror() as undecodable:
            assert "ada" in undecodable and list(undecodable) == ["ada"]
        users.delete("ada")
        for events in (watch, users.watch(after=synced.token)):
            with pytest.raises(DecodeError, match="u/ada"):
                events.next(timeout=15)
            change = events.next(timeout=15)
            assert (change.key, change.value) == ("ada", None)


@pytest.mark.costly
@in_world()
async def test_an_async_watch_and_mirror_follow_a_part_of_a_namespace(world: World) -> None:
    users = world.clerk().namespace("u/", codec=JSON)
    with await users.mirror("a") as mirror, users.watch("a") as watch:
        reset = await watch.next()
        assert (reset.start, reset.end) == ("a", "b")
        await users.put("bob", 1)
        await users.put("ada", 2)
        change = await watch.next()
        await asyncio.sleep(1)
        assert (change.key, change.value) == ("ada", 2) and dict(mirror) == {"ada": 2}


@pytest.mark.costly
@in_world()
async def test_a_watch_tells_a_json_null_from_a_deletion(world: World) -> None:
    clerk = world.clerk()
    users = clerk.namespace("u/", codec=JSON)
    with users.watch(synced=True) as typed, clerk.watch("u/", synced=True) as plain:
        for watch in (typed, plain):
            while not isinstance(await watch.next(), Synced):
                pass
        await users.put("ada", None)
        await users.delete("ada")
        for watch, null in ((typed, None), (plain, b"null")):
            changes = [await watch.next(), await watch.next()]
            assert [(each.value, each.is_deleted) for each in changes] == [(null, False), (None, True)]


@pytest.mark.costly
@in_world()
async def test_a_watch_of_text_keys_reports_a_key_that_is_not_utf8_and_goes_on(world: World) -> None:
    clerk = world.clerk()
    await clerk.put(b"u/\x80", "1")
    await clerk.put("u/é", "2")
    with clerk.namespace("u/").watch() as text, clerk.namespace(b"u/").watch() as binary:
        assert isinstance(await text.next(), Reset) and isinstance(await binary.next(), Reset)
        with pytest.raises(DecodeError, match="give the namespace a `bytes` prefix"):
            await text.next()
        assert ((await text.next()).key, (await binary.next()).key) == ("é", b"\x80")


def test_a_reset_that_ends_inside_a_character_covers_the_same_keys() -> None:
    rng, translator = Random(1), Translator("u/", TEXT, PartialReads())
    keys = ["".join(rng.choices("aëÿ€語😀", k=3)) for _ in range(50)]
    for bound in {key.encode()[:size] for key in keys for size in range(1, 9)} | {b"\xc3\xc0", b"\xff"}:
        end = translator.event(Reset(b"u/", b"u/" + bound, None, 0)).end
        assert [key < end for key in keys] == [key.encode() < bound for key in keys]


@in_world(shards=1)
async def test_a_timedelta_keeps_its_days_and_fractions(world: World) -> None:
    users = world.clerk().namespace("u/")
    for ttl in (timedelta(days=2), timedelta(milliseconds=900)):
        await users.put("ada", b"1", ttl=ttl)
        assert await users.ttl("ada") == pytest.approx(ttl.total_seconds(), rel=0.5)


@in_world(shards=1)
async def test_a_listing_continues_after_a_key_of_the_maximum_size(world: World) -> None:
    clerk = world.clerk()
    keys = [letter * (await clerk.limits()).key_bytes for letter in (b"a", b"b")]
    for key in keys:
        await clerk.put(key, "v")
    assert [key async for key in clerk.scan(after=keys[0], keys_only=True)] == keys[1:]
    assert [key async for key, _ in clerk.scan(after=keys[1], reverse=True)] == keys[:1]
    assert [key async for key, _ in clerk.scan_entries(after=keys[0], limit=1)] == keys[1:]


@in_world(shards=1)
async def test_locks_and_registrations_stay_inside_their_namespace(world: World) -> None:
    clerk = world.clerk()
    ours, theirs = clerk.namespace("a/"), clerk.namespace("b/")
    rival = world.clerk().namespace("a/")
    async with ours.lock("job", ttl=100, text="me") as lock, theirs.lock("job", wait=0):
        holder = await ours.holder("job")
        assert holder == await clerk.holder("a/job") and holder.fence == lock.fence
        assert holder != await theirs.holder("job") and await clerk.ttl("a/job") > 50
        with pytest.raises(LockTimeout):
            await rival.lock("job", wait=0).acquire()
        assert await ours.atomic().require(lock).put("done", "yes").commit()
    assert await ours.holder("job") is None
    async with ours.semaphore("pool", 1, ttl=100), ours.register("api", "h:80", ttl=100):
        assert await ours.holder("pool/0") and await clerk.get("a/api") == b"h:80"
        assert min(await clerk.ttl("a/pool/0"), await clerk.ttl("a/api")) > 50
        with pytest.raises(LockTimeout):
            await rival.semaphore("pool", 1, wait=0).acquire()
    with pytest.raises(KeyTooLarge):
        ours.lock("")


COORDINATION = {
    "queue": lambda namespace: namespace.queue("x"),
    "lock": lambda namespace: namespace.lock("x"),
    "semaphore": lambda namespace: namespace.semaphore("x", 2),
    "register": lambda namespace: namespace.register("x", "80"),
}


@pytest.mark.parametrize("method", COORDINATION)
@pytest.mark.parametrize("codec", [BYTES, TEXT, JSON], ids=repr)
def test_a_typed_namespace_and_those_inside_it_store_only_records(method, codec) -> None:
    outer = AsyncShardClerk(["c:1"]).namespace("t/").namespace("a/", codec=codec)
    inner = outer.namespace("b/", codec=BYTES).namespace("c/")
    for namespace in (outer, inner, pickle.loads(pickle.dumps(outer)).namespace("b/")):
        if codec is BYTES or (method, codec) == ("register", TEXT):
            COORDINATION[method](namespace)
            continue
        with pytest.raises(TypeError, match=f"'t/a/'.*'{namespace.prefix}x' to the clerk's `{method}`"):
            COORDINATION[method](namespace)


@in_world(shards=1)
async def test_a_tenants_records_jobs_and_registrations_stay_apart(world: World) -> None:
    tenant = world.clerk().namespace("t/")
    orders, hosts = tenant.namespace("orders/", codec=JSON), tenant.namespace("hosts/", codec=TEXT)
    shipping = tenant.queue("shipping", codec=JSON)
    like_a_job = "ship/jobs/" + "0" * 36
    await orders.put(like_a_job, 30)
    await shipping.put({"total": 30})
    async with hosts.register("a", "h:80"), tenant.lock("report"):
        (job,) = await shipping.take()
        assert job.payload == {"total": 30}
        assert [pair async for pair in orders.scan()] == [(like_a_job, 30)]
        assert [pair async for pair in hosts.scan()] == [("a", "h:80")]


@against_one_group
async def test_inner_namespaces_share_the_writes_of_their_tenant(group, clerk) -> None:
    tenant = clerk.namespace("t/")
    users, emails = tenant.namespace("users/", codec=JSON), clerk.namespace(b"t/emails/", codec=TEXT)

    async def write(view, name):
        users.within(view).put(name, [name])
        emails.within(view).put(name, name)

    await tenant.transact(write, "a")
    atomic = tenant.atomic()
    await write(atomic, "b")
    assert await tenant.count() == 2 and await atomic.commit()
    async with tenant.batch() as batch:
        await write(batch, "c")
    assert await users.multi_get(["a", "b", "c"]) == {"a": ["a"], "b": ["b"], "c": ["c"]}
    assert await emails.count() == 3 and await clerk.count() == 6


@against_one_group
async def test_a_view_refuses_a_namespace_that_reaches_beyond_it(group, clerk) -> None:
    tenant = clerk.namespace("t/")

    async def refuse(view):
        for prefix in ("", "t", "t0", "u/t/"):
            with pytest.raises(TypeError, match=r"does not enclose.*call the clerk's `transact`"):
                clerk.namespace(prefix).within(view)

    await tenant.transact(refuse)
    async with tenant.batch() as batch:
        await refuse(batch)
    atomic = tenant.atomic()
    await refuse(atomic)
    atomic.close()


@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_an_inner_namespace_reads_only_its_own_keys_in_a_snapshot_of_its_tenant(world: World) -> None:
    tenant = world.clerk().namespace("t/")
    users = tenant.namespace("u/", codec=JSON)
    await tenant.atomic().put("a", "x").put("u/a", "1").put("u/b", "2").put("z", "x").commit()
    async with tenant.snapshot() as whole, users.snapshot("b") as part:
        await users.delete("a")
        assert [pair async for pair in users.within(whole).scan()] == [("a", 1), ("b", 2)]
        assert await users.within(whole).count() == 2 and await users.within(part).count() == 1
        with pytest.raises(TypeError, match="does not enclose"):
            tenant.within(part)
