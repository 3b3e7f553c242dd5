"""Every kind of call on the longest keys and the largest values, for simulated and for real clusters.

Each case begins with `old` stored under `key`, and ends with `new` stored there.
"""

import asyncio
import json
from itertools import count
from typing import NamedTuple
from urllib.parse import quote

from shardkv import Change, Synced
from shardkv.wire.kv.transactions import MAX_PARTICIPANT_BYTES, MAX_RANGES_BYTES, PARTICIPANT_OVERHEAD_BYTES
from tests.limits.cluster import check_equal, listed
from tests.limits.front_ends import HTTP_LINE_BYTES, REDIS_PREFIX, path_of
from tests.sim.shared.http_door import bytes_of

TTL = 3600
TTL_MS = TTL * 1000
FENCING_TOKEN_BYTES = 21  # A lock's value begins with a token of up to 20 digits, and a space.
# A byte takes three characters in a URL. A watch's token has several keys.
KEY_BYTES_IN_URL = {"http_put_and_get": HTTP_LINE_BYTES // 3 - 100, "http_scan_and_watch": 4096}
SESSIONS = count(1)
CASES = {}


class Data(NamedTuple):
    key: bytes
    next_key: bytes  # It is in the shard of `key`, and differs only in its last byte.
    far_key: bytes  # It is in another group.
    old: bytes
    new: bytes

    @classmethod
    def of(cls, key_bytes, value_bytes):
        """Keys and values are not UTF-8, so that URLs and JSON need their longest encodings."""
        stem = (REDIS_PREFIX + b"a").ljust(key_bytes - 1, b"\xfe")
        far_key = (REDIS_PREFIX + b"b").ljust(key_bytes, b"\xff")
        return cls(stem + b"\xfd", stem + b"\xfe", far_key, b"\xfa" * value_bytes, b"\xfb" * value_bytes)

    def for_redis(self):
        keys = [key.removeprefix(REDIS_PREFIX) for key in (self.key, self.next_key, self.far_key)]
        return Data(*keys, self.old, self.new)

    def __repr__(self):
        return f"Data.of({len(self.key)}, {len(self.old)})"


def data_for(name, limits):
    """The largest data of a case. For a few cases, another row of the table sets a lower limit."""
    key_bytes = min(limits.key_bytes, KEY_BYTES_IN_URL.get(name, limits.key_bytes))
    if name == "clerk_scan_in_a_transaction":
        return Data.of(key_bytes, min(limits.value_bytes, MAX_RANGES_BYTES - key_bytes))
    if name.endswith("across_groups"):
        # A participant holds several keys besides its own, such as the bounds of all participants.
        overhead = 7 * key_bytes + 2 * PARTICIPANT_OVERHEAD_BYTES
        return Data.of(key_bytes, min(limits.value_bytes, MAX_PARTICIPANT_BYTES - overhead))
    return Data.of(key_bytes, limits.value_bytes)


def case(function):
    CASES[function.__name__] = function
    return function


# ---- The clerk


@case
async def clerk_put_and_get(caller, data):
    clerk, key = caller.clerk, data.key
    await clerk.put(key, data.new, ttl=TTL)
    check_equal(await clerk.get(key), data.new)
    check_equal((await clerk.get_entry(key)).value, data.new)
    check_equal(await clerk.multi_get([key, data.far_key]), {key: data.new, data.far_key: None})
    assert await clerk.exists(key)
    assert await clerk.expire(key, 2 * TTL)
    assert await clerk.ttl(key) > TTL


@case
async def clerk_cas(caller, data):
    assert await caller.clerk.cas(data.key, data.old, data.new, ttl=TTL)


@case
async def clerk_put_if(caller, data):
    clerk, key = caller.clerk, data.key
    assert await clerk.put_if(key, data.old, (await clerk.get_entry(key)).version, ttl=TTL)
    assert await clerk.delete_if(key, (await clerk.get_entry(key)).version)
    assert await clerk.put_if_absent(key, data.new, ttl=TTL)


@case
async def clerk_pop_and_append(caller, data):
    check_equal(await caller.clerk.pop(data.key), data.old)
    await caller.clerk.append(data.key, data.new[:-1])
    await caller.clerk.append(data.key, data.new[-1:])


@case
async def clerk_keep_ttl(caller, data):
    assert await caller.clerk.expire(data.key, TTL)
    await caller.clerk.put(data.key, data.new, keep_ttl=True)
    assert await caller.clerk.ttl(data.key) <= TTL


@case
async def clerk_batch(caller, data):
    await caller.clerk.limits()
    async with caller.clerk.batch() as batch:
        batch.cas(data.key, data.old, data.new, ttl=TTL)
        batch.put(data.far_key, data.new)
        batch.incr(data.next_key, 5)
    assert batch.results == [True, None, 5]


@case
async def clerk_atomic_in_one_group(caller, data):
    await caller.clerk.limits()
    atomic = caller.clerk.atomic().expect(data.key, data.old).put(data.key, data.new, ttl=TTL)
    assert await atomic.add(data.next_key, 5).commit()


@case
async def clerk_transaction_across_groups(caller, data):
    async def swap(transaction):
        transaction.put(data.far_key, await transaction.get(data.key))
        transaction.put(data.key, data.new)

    await caller.clerk.transact(swap)
    found = await caller.clerk.read_atomic([data.key, data.far_key])
    check_equal(found, {data.key: data.new, data.far_key: data.old})


@case
async def clerk_scans(caller, data):
    clerk, key, next_key = caller.clerk, data.key, data.next_key
    await clerk.put(next_key, data.new)
    pairs = [(key, data.old), (next_key, data.new)]
    check_equal(await listed(clerk.scan(key, data.far_key)), pairs)
    check_equal(await listed(clerk.scan(key, data.far_key, reverse=True)), pairs[::-1])
    check_equal(await listed(clerk.scan(prefix=key)), pairs[:1])
    check_equal(await listed(clerk.list_keys(REDIS_PREFIX)), [key, next_key])
    assert await clerk.count(key, data.far_key) == 2
    assert await clerk.delete_range(key, data.far_key) == 2
    await clerk.put(key, data.new)


@case
async def clerk_scan_in_a_transaction(caller, data):
    async def replace_first(transaction):
        ((key, value),) = await transaction.scan(data.key, data.far_key, limit=1)
        check_equal(value, data.old)
        transaction.put(key, data.new)

    await caller.clerk.put(data.next_key, b"next")
    await caller.clerk.transact(replace_first)


@case
async def clerk_snapshot(caller, data):
    await caller.clerk.put(data.next_key, b"next")
    async with caller.clerk.snapshot(data.key, data.far_key) as snapshot:
        await caller.clerk.put(data.key, data.new)
        pairs = [(data.key, data.old), (data.next_key, b"next")]
        check_equal(await snapshot.get(data.key), data.old)
        check_equal(await listed(snapshot.scan()), pairs)
        check_equal(await listed(snapshot.scan(reverse=True)), pairs[::-1])


@case
async def clerk_watch_resumes_at_each_event(caller, data):
    clerk, prefix = caller.clerk, data.key[:-1]
    await clerk.put(data.next_key, b"next")
    tokens = []
    async with clerk.watch(prefix, synced=True) as watch:
        while not isinstance(event := await watch.next(60), Synced):
            tokens.append(event.token)
    await clerk.put(data.key, data.new)
    for token in (*tokens, event.token):
        async with clerk.watch(prefix, after=token) as watch:
            while not (isinstance(event := await watch.next(60), Change) and event.value == data.new):
                pass


@case
async def clerk_history(caller, data):
    clerk, key = caller.clerk, data.key
    await clerk.put(key, data.new)
    changes = await listed(clerk.history(key, since=0, allow_gaps=True))
    check_equal((changes[-1].previous, changes[-1].value), (data.old, data.new))


@case
async def clerk_undo(caller, data):
    clerk, key = caller.clerk, data.key
    await clerk.put(key, data.new)
    await asyncio.sleep(5)  # The clocks of simulated replicas differ by less, so the times are in order.
    await clerk.put(key, data.old)
    last_change = (await listed(clerk.history(key, since=0, allow_gaps=True)))[-1]
    await clerk.undo(key, since=last_change.time)


@case
async def clerk_mirror(caller, data):
    with await caller.clerk.mirror(data.key) as mirror:
        check_equal(mirror[data.key], data.old)
        assert await mirror.put_if(data.key, data.new, mirror.get_entry(data.key).version)


@case
async def clerk_lock(caller, data):
    clerk = caller.clerk
    await clerk.limits()
    text = "t" * (len(data.new) - FENCING_TOKEN_BYTES)
    async with clerk.lock(data.next_key, text=text) as lock:
        check_equal((await clerk.holder(data.next_key)).text, text)
        assert await clerk.atomic().require(lock).put(data.key, data.new).commit()


@case
async def clerk_registration(caller, data):
    clerk = caller.clerk
    await clerk.limits()
    async with clerk.register(data.next_key, data.old) as registration:
        await registration.update(data.new)
        await clerk.put(data.key, await clerk.get(data.next_key))


@case
async def clerk_waits_for_a_lock(caller, data):
    async def take_turn():
        async with caller.clerk.lock(data.next_key, wait=30):
            await caller.clerk.put(data.key, data.new)

    await asyncio.gather(take_turn(), take_turn())


# ---- The gRPC service, directly and through the HTTP proxy


def new_identity():
    return {"session": next(SESSIONS).to_bytes(16), "seq": 1}


def service_case(function):
    CASES[f"grpc_{function.__name__}"] = lambda caller, data: function(caller.grpc, data)
    CASES[f"connect_{function.__name__}"] = lambda caller, data: function(caller.http.connect_call, data)
    return function


@service_case
async def put_and_get(call, data):
    await call("Put", key=data.key, value=data.old, ttl_ms=TTL_MS)
    found = await call("Get", key=data.key, want_version=True)
    check_equal(found.value, data.old)
    assert (await call("PutIf", key=data.key, value=data.new, version=found.version, ttl_ms=TTL_MS)).done
    assert (await call("Expire", key=data.key, ttl_ms=2 * TTL_MS)).existed
    assert (await call("Ttl", key=data.key)).ttl_ms > TTL_MS


@service_case
async def cas(call, data):
    assert (await call("Cas", key=data.key, expected=data.old, value=data.new, ttl_ms=TTL_MS)).swapped


@service_case
async def batch(call, data):
    operations = [
        {"delete": {"key": data.key}},
        {"append": {"key": data.key, "value": data.new}},
        {"get": {"key": data.key}},
        {"incr": {"key": data.far_key, "by": 1}},
    ]
    reply = await call("Batch", operations=operations, identity=new_identity())
    assert not reply.errors
    check_equal(reply.results[2].get.value, data.new)


@service_case
async def txn_across_groups(call, data):
    writes = [{"key": data.key, "put": data.new, "ttl_ms": TTL_MS}, {"key": data.far_key, "add": 1}]
    assert (await call("Txn", write=writes, identity=new_identity())).done


@service_case
async def txn_that_reads(call, data):
    reply = await call("Txn", read=[data.key], write=[{"key": data.key, "put": data.new}])
    assert reply.done
    check_equal(reply.read[0].value, data.old)


async def scan_pages(call, method, start, end, reverse=False, **fields):
    keys = []
    while True:
        page = await call(method, start=start, end=end, limit=1, reverse=reverse, **fields)
        keys += [item.key for item in page.items]
        if not page.more:
            return keys
        start, end = (start, page.next) if reverse else (page.next, end)


@service_case
async def scans(call, data):
    keys, bounds = [data.key, data.next_key], {"start": data.key, "end": data.far_key}
    await call("Put", key=data.next_key, value=b"next")
    check_equal(await scan_pages(call, "Scan", **bounds), keys)
    check_equal(await scan_pages(call, "Scan", **bounds, reverse=True), keys[::-1])
    first = await call("List", prefix=REDIS_PREFIX + b"a", delimiter=b"/", limit=1)
    second = await call("List", prefix=REDIS_PREFIX + b"a", delimiter=b"/", start=first.next)
    check_equal([*first.keys, *second.keys], keys)
    first = await call("DeleteRange", **bounds, limit=1)
    second = await call("DeleteRange", start=first.next, end=data.far_key)
    assert (first.deleted, second.deleted) == (1, 1)
    await call("Put", key=data.key, value=data.new)


@service_case
async def snapshot(call, data):
    bounds = {"start": data.key, "end": data.far_key}
    await call("Put", key=data.next_key, value=b"next")
    name = (await call("OpenSnapshot", **bounds)).snapshot
    await call("Put", key=data.key, value=data.new)
    check_equal((await call("SnapshotGet", snapshot=name, keys=[data.key])).values[0].value, data.old)
    check_equal(await scan_pages(call, "SnapshotScan", **bounds, snapshot=name), [data.key, data.next_key])
    await call("CloseSnapshot", snapshot=name)


@service_case
async def lock(call, data):
    text = data.new[FENCING_TOKEN_BYTES:]
    fence = (await call("Hold", key=data.next_key, text=text, ttl_ms=60_000)).fence
    assert (await call("Renew", key=data.next_key, fence=fence, ttl_ms=60_000)).held
    assert (await call("Release", key=data.next_key, fence=fence)).released
    assert (await call("Hold", key=data.key, text=data.new, ttl_ms=TTL_MS, registers=True)).fence


# ---- The routes of the HTTP proxy


@case
async def http_put_and_get(caller, data):
    http, path = caller.http, path_of(data.key)
    found = await http("GET", path)
    check_equal(found.body, data.old)
    version = found.headers["etag"]
    assert (await http("PUT", f"{path}?ttl_ms={TTL_MS}", data.old, If_Match=version)).status == 204
    assert (await http("PUT", path, data.old, If_Match="*", Idempotency_Key="once")).status == 204
    assert (await http("DELETE", path)).status == 204
    assert (await http("PUT", path, data.new)).status == 204


@case
async def http_scan_and_watch(caller, data):
    http, prefix = caller.http, quote(data.key[:-1])
    await http("PUT", path_of(data.next_key), b"next")
    entries = json.loads((await http("GET", f"/v1/scan?prefix={prefix}")).body)
    check_equal([bytes_of(entry["value"]) for entry in entries], [data.old, b"next"])
    entries = json.loads((await http("GET", f"/v1/scan?prefix={prefix}&after={quote(data.key)}")).body)
    check_equal([bytes_of(entry["key"]) for entry in entries], [data.next_key])
    *_, change = await http.watch_until(f"prefix={prefix}", lambda event: "value" in event)
    check_equal(bytes_of(change["value"]), data.old)
    await http("PUT", path_of(data.key), data.new)
    query = f"prefix={prefix}&after={change['token']}"
    await http.watch_until(query, lambda event: bytes_of(event.get("value")) == data.new)


# ---- The Redis proxy


def redis_case(function):
    CASES[f"redis_{function.__name__}"] = lambda caller, data: function(caller.redis, data.for_redis())
    return function


@redis_case
async def set_and_get(redis, data):
    check_equal(await redis("SET", data.key, data.new, "EX", TTL, "GET"), data.old)
    check_equal(await redis("GETEX", data.key, "EX", 2 * TTL), data.new)
    assert await redis("SET", data.key, data.new, "XX", "KEEPTTL") == "+OK"
    assert await redis("TTL", data.key) > TTL
    assert await redis("STRLEN", data.key) == len(data.new)


@redis_case
async def getdel_and_append(redis, data):
    check_equal(await redis("GETDEL", data.key), data.old)
    assert await redis("APPEND", data.key, data.new[:-1]) == len(data.new) - 1
    assert await redis("APPEND", data.key, data.new[-1:]) == len(data.new)


@redis_case
async def rename_across_groups(redis, data):
    assert await redis("RENAME", data.key, data.far_key) == "+OK"
    assert await redis("SETNX", data.key, data.new) == 1
    check_equal(await redis("MGET", data.key, data.far_key), [data.new, data.old])


@redis_case
async def watched_transaction_across_groups(redis, data):
    await redis("WATCH", data.key)
    replies = await redis.transaction(["SET", data.key, data.new], ["INCR", data.far_key])
    assert replies == ["+OK", 1]


@redis_case
async def scan(redis, data):
    assert await redis("MSET", data.key, data.new, data.next_key, b"next") == "+OK"
    cursor, keys = None, []
    while cursor != b"0":
        cursor, page = await redis("SCAN", cursor or 0, "COUNT", 1)
        keys += page
    check_equal(keys, [data.key, data.next_key])
    check_equal(await redis("KEYS", "*"), keys)
