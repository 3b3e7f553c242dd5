"""The proxies' writes and reads in a simulated cluster, without HTTP parsing."""

import asyncio
from types import SimpleNamespace
from unittest import mock

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.gateway.errors import CallFailed, ErrorCode
from shardkv.gateway.executor import LONG_AGO_MS, _Execution
from shardkv.gateway.principal import PRINCIPAL, Principal
from shardkv.gateway.transactions import Transaction
from shardkv.state.machine import ShardMachine
from shardkv.wire.kv.frames import Status
from shardkv.wire.kv.ttl import MAX_TTL_MS
from shardkv.wire.rpc.interface import Unreachable
from shardkv.wire.security.auth import Login
from shardkv.wire.util.read_meter import READ_METER
from shardkv_addons.http.exchange import Exchange
from shardkv_addons.resp import read_budget
from tests.neighbours.ways import Grpc, Http, Redis, RedisFailure
from tests.neighbours.world import FAR, TROUBLED, make_world
from tests.sim import loop

KEY = b"0/0key"


def simulated(scenario):
    async def run():
        world = await make_world()
        await scenario(world, Http(world), world.clerk(10))
        world.check_failures()

    def test():
        with loop.logging_disabled():
            loop.run(run())

    return test


def keyed_call(http, method, request, idempotency_key):
    """Make a call with this header, in a task of its own as in the proxy."""

    async def call():
        headers = {"Idempotency-Key": idempotency_key}
        Exchange._set_identity(SimpleNamespace(header=headers.get), method, request)
        return await http.call(method, request)

    return asyncio.create_task(call())


def replace(http, value, idempotency_key=None):
    return keyed_call(http, "replace_value", pb.PutIfRequest(key=KEY, value=value), idempotency_key)


def add_in_batch(world, amounts, idempotency_key="a"):
    operations = [{"incr": {"key": key, "by": amount}} for key, amount in amounts.items()]
    return keyed_call(Http(world), "Batch", pb.BatchRequest(operations=operations), idempotency_key)


def outcomes(batch_reply):
    return [each.error.reason or each.incr.value for each in batch_reply.results]


def unreachable(is_affected):
    """Fail the executor's frames for which `is_affected(gid, is_lookup)` holds."""
    exchange = _Execution._exchange

    async def exchange_or_fail(execution, target, frame):
        if is_affected(target.gid, execution._issued_ms == LONG_AGO_MS):
            raise Unreachable("the group is down", was_sent=False)
        return await exchange(execution, target, frame)

    return mock.patch.object(_Execution, "_exchange", exchange_or_fail)


def interfere(http, write, times):
    """Make a write between the read and the put of so many attempts."""
    get, writes = http.service.Get, [write] * times

    async def get_and_write(*arguments):
        reply = await get(*arguments)
        if writes:
            await writes.pop()()
        return reply

    http.service.Get = get_and_write


@simulated
async def test_a_repeated_replacement_gets_the_first_result(world, http, clerk):
    assert not (await replace(http, b"early", "a")).done
    await clerk.put(KEY, b"v")
    assert not (await replace(Http(world), b"early", "a")).done
    interfere(http, lambda: clerk.put(KEY, b"other"), 2)
    first = await replace(http, b"new", "b")
    assert first.done and await clerk.get(KEY) == b"new"
    await clerk.put(KEY, b"later")
    assert await replace(Http(world), b"new", "b") == first and await clerk.get(KEY) == b"later"
    await clerk.delete(KEY)
    assert await replace(Http(world), b"new", "b") == first and await clerk.get(KEY) is None


@simulated
async def test_an_idempotency_key_belongs_to_one_request_of_its_user(world, http, clerk):
    await world.wait_for_levels()
    for _ in range(2):
        assert (await keyed_call(http, "Incr", pb.IncrRequest(key=KEY, by=1), "a")).value == 1
    for method, other in (
        ("Incr", pb.IncrRequest(key=KEY, by=2)),
        ("Put", pb.PutRequest(key=KEY + b"2")),
        ("replace_value", pb.PutIfRequest(key=KEY)),
        ("Txn", pb.TxnRequest(write=[{"key": KEY, "add": 1}, {"key": FAR, "add": 1}])),
    ):
        with pytest.raises(CallFailed, match="another request has used"):
            await keyed_call(Http(world), method, other, "a")
    assert await clerk.multi_get([KEY, KEY + b"2", FAR]) == {KEY: b"1", KEY + b"2": None, FAR: None}
    PRINCIPAL.set(Principal("ann", Login("ann", "token")))
    assert (await keyed_call(http, "Incr", pb.IncrRequest(key=KEY, by=2), "a")).value == 3


@simulated
async def test_requests_that_shared_a_key_below_level_14_keep_their_first_replies(world, http, clerk):
    def requests():
        yield "Incr", pb.IncrRequest(key=KEY, by=1)
        yield "Incr", pb.IncrRequest(key=KEY, by=10)
        yield "PutIf", pb.PutIfRequest(key=KEY + b"2", value=b"v", version=0)
        yield "replace_value", pb.PutIfRequest(key=KEY + b"2", value=b"w")
        yield "Txn", pb.TxnRequest(write=[{"key": KEY, "add": 100}], want_results=True)
        yield "Txn", pb.TxnRequest(write=[{"key": KEY, "add": 1000}, {"key": FAR, "add": 1}])

    async def send_all():
        return [await keyed_call(Http(world), method, request, "a") for method, request in requests()]

    with mock.patch.object(ShardMachine, "_check_tag", return_value=Status.OK):  # Those levels ignore tags.
        first_replies = await send_all()
    assert await send_all() == await send_all() == first_replies
    with pytest.raises(CallFailed, match="another request has used"):
        await keyed_call(http, "Incr", pb.IncrRequest(key=KEY, by=5), "a")
    assert await clerk.multi_get([KEY, KEY + b"2", FAR]) == {KEY: b"1111", KEY + b"2": b"w", FAR: b"1"}

    with unreachable(lambda gid, is_lookup: is_lookup), pytest.raises(CallFailed) as raised:
        await keyed_call(http, "Incr", pb.IncrRequest(key=KEY, by=10), "a")
    assert raised.value.code is ErrorCode.UNKNOWN


@simulated
async def test_batches_that_shared_a_key_below_level_14_keep_their_first_results(world, http, clerk):
    def add(amount):
        return add_in_batch(world, {KEY: amount, FAR: amount})

    with mock.patch.object(ShardMachine, "_check_tag", return_value=Status.OK):  # Those levels ignore tags.
        first_replies = [await add(1), await add(10)]
    assert [await add(1), await add(10)] == first_replies
    new = await add(100)
    assert new.errors == 2 and all("another request has used" in each.error.message for each in new.results)
    assert await clerk.multi_get([KEY, FAR]) == {KEY: b"11", FAR: b"11"}


@simulated
async def test_a_partly_applied_batch_with_a_shared_key_calls_only_its_other_writes_refused(world, http, clerk):
    first, second = {FAR: 1, KEY: 1}, {FAR: 10, KEY: 10}
    with mock.patch.object(ShardMachine, "_check_tag", return_value=Status.OK):
        await add_in_batch(world, first)
        with unreachable(lambda gid, is_lookup: gid == 2), pytest.raises(CallFailed):
            await add_in_batch(world, second)
    await add_in_batch(world, first)
    assert outcomes(await add_in_batch(world, second)) == ["refused", 11]
    with unreachable(lambda gid, is_lookup: is_lookup and gid == 1), pytest.raises(CallFailed) as raised:
        await add_in_batch(world, second)
    assert raised.value.code is ErrorCode.UNKNOWN
    assert await clerk.multi_get([KEY, FAR]) == {KEY: b"11", FAR: b"1"}


@simulated
async def test_a_partly_refused_batch_keeps_its_results_when_its_shards_merge(world, http, clerk):
    await add_in_batch(world, {TROUBLED: 1})
    reusing = {KEY: 10, TROUBLED: 10}
    assert outcomes(await add_in_batch(world, reusing)) == [10, "refused"]
    config = await world.config()
    await world.merge(config.lookup(KEY).id, config.lookup(TROUBLED).id)
    await world.settle()
    assert outcomes(await add_in_batch(world, reusing)) == [10, "refused"]
    assert await clerk.multi_get([KEY, TROUBLED]) == {KEY: b"10", TROUBLED: b"1"}


@simulated
async def test_an_expired_session_fails_a_whole_batch_that_is_no_lookup(world, http, clerk):
    identity = {"session": b"s" * 16, "seq": 1, "issued_ms": LONG_AGO_MS}
    too_old = pb.BatchRequest(operations=[{"incr": {"key": KEY, "by": 1}}], identity=identity)
    with pytest.raises(CallFailed) as raised:
        await http.call("Batch", too_old)
    assert raised.value.code is ErrorCode.SESSION_EXPIRED
    forgotten_tag = mock.patch.object(ShardMachine, "_check_tag", return_value=Status.SESSION_EXPIRED)
    with forgotten_tag, pytest.raises(CallFailed) as raised:
        await add_in_batch(world, {KEY: 1})
    assert raised.value.code is ErrorCode.SESSION_EXPIRED


@simulated
async def test_a_replacement_makes_64_attempts_and_never_creates_its_key(world, http, clerk):
    await clerk.put(KEY, b"v")
    assert all(reply.done for reply in await asyncio.gather(*(replace(http, b"v") for _ in range(30))))
    interfere(http, lambda: clerk.put(KEY, b"other"), 64 + 63)
    with pytest.raises(CallFailed) as failure:
        await replace(http, b"new")
    assert failure.value.code is ErrorCode.CONFLICT
    assert (await replace(http, b"new")).done
    interfere(http, lambda: clerk.delete(KEY), 1)
    assert not (await replace(http, b"new")).done and await clerk.get(KEY) is None


@simulated
async def test_writes_with_a_ttl_or_a_condition_share_frames(world, http, clerk):
    await http.put(KEY, b"v")
    methods = []
    world.network.work_seconds["g1-1:1"] = lambda method, _: methods.append(method) or 0.0
    ttl, absent = {"ttl_ms": MAX_TTL_MS}, {"version": 0}
    writes = {"Put": ttl, "Incr": ttl, "Expire": ttl, "Cas": {}, "PutIf": absent, "DeleteIf": absent}
    for name, fields in writes.items():
        methods.clear()
        requests = [getattr(pb, f"{name}Request")(key=KEY + f"{name}{n}".encode(), **fields) for n in range(40)]
        await asyncio.gather(*(http.call(name, request) for request in requests))
        assert 0 < methods.count("kv.write") < 10, name


@simulated
async def test_a_write_has_the_same_error_with_and_without_batching(world, http, clerk):
    await clerk.put(KEY, b"text")
    await clerk.put(b"one", b"1")
    await http.call("Put", pb.PutRequest(key=b"largest", value=bytes(1 << 20), ttl_ms=1000))
    for name, request in [
        ("Incr", pb.IncrRequest(key=KEY, ttl_ms=1000)),
        ("Incr", pb.IncrRequest(key=b"one", by=2**63 - 1, ttl_ms=1000)),
        ("Put", pb.PutRequest(key=KEY, ttl_ms=MAX_TTL_MS + 1)),
        ("Put", pb.PutRequest(key=KEY, value=bytes((1 << 20) + 1), ttl_ms=1000)),
        *(("Cas", pb.CasRequest(key=key)) for key in (b"", bytes(4097))),
    ]:
        errors = set()
        for session in b"", world.rng.randbytes(16):
            request.identity.session, request.identity.seq = session, 1
            with pytest.raises(CallFailed) as failure:
                await http.call(name, request)
            errors.add((failure.value.code, str(failure.value)))
        assert len(errors) == 1


@simulated
async def test_a_transaction_with_an_idempotency_key_needs_no_write_to_bind_its_login(world, http, clerk):
    PRINCIPAL.set(Principal("ann", Login("ann", "token")))
    request = pb.TxnRequest(write=[{"key": KEY, "add": 1}, {"key": FAR, "add": 1}])
    Exchange._set_identity(SimpleNamespace(header={"Idempotency-Key": "first"}.get), "Txn", request)
    with mock.patch.object(Transaction, "_agree") as agree:
        for _ in range(2):
            assert (await http.call("Txn", request)).done
    assert not agree.called and await clerk.get(KEY) == b"1"


@simulated
async def test_a_transaction_with_a_false_delete_changes_nothing(world, http, clerk):
    await clerk.put(KEY, b"v", ttl=600)
    request = pb.TxnRequest(write=[{"key": KEY, "append": b"x"}, {"key": KEY, "delete": False}])
    for way in http, Grpc(world):
        with pytest.raises(Exception, match="`delete` is false"):
            await way.call("Txn", request)
    assert await clerk.get(KEY) == b"v" and await clerk.ttl(KEY) <= 600


@simulated
async def test_a_transaction_sets_or_removes_a_ttl_whatever_the_value_of_expire(world, http, clerk):
    await clerk.put(KEY, b"v")
    for way in http, Grpc(world):
        for flag in True, False:
            await way.call("Txn", pb.TxnRequest(write=[{"key": KEY, "expire": flag, "ttl_ms": 600_000}]))
            assert 590 < await clerk.ttl(KEY) <= 600
            await way.call("Txn", pb.TxnRequest(write=[{"key": KEY, "expire": flag}]))
            assert await clerk.ttl(KEY) == float("inf")


@simulated
async def test_reads_of_several_keys_report_their_results(world, http, clerk):
    await clerk.put(KEY, bytes(5000))
    token = (await http.call("OpenSnapshot", pb.OpenSnapshotRequest())).snapshot
    for name, request in [
        ("Batch", pb.BatchRequest(operations=[{"get": {"key": KEY}}])),
        ("Txn", pb.TxnRequest(read=[KEY])),
        ("SnapshotGet", pb.SnapshotGetRequest(snapshot=token, keys=[KEY])),
    ]:
        sizes = []
        READ_METER.set(sizes.append)
        await http.call(name, request)
        assert 5000 <= max(sizes) < 5100, name


@simulated
async def test_a_watch_reports_only_its_unconsumed_events(world, http, clerk):
    sizes = []
    READ_METER.set(sizes.append)
    events = http.watch(KEY)
    await anext(events)
    for count in 3, 1:
        for number in range(count):
            await clerk.put(KEY + b"%d" % number, bytes(10_000))
            await asyncio.sleep(0.5)
        assert sizes[-1] // 10_000 == count
        for _ in range(count):
            await anext(events)
    await events.aclose()


@simulated
async def test_the_matches_of_redis_keys_share_the_budget_of_large_reads(world, http, clerk):
    redis, before = Redis(world), read_budget.ReadBudget.total_bytes
    await redis.load([(b"0/k%d-" % number).ljust(4000, b"x") for number in range(70)], b"v")
    others = read_budget.ReadBudget()
    others.add(read_budget.MAX_TOTAL_BYTES)
    try:
        assert len((await redis.run(("KEYS", "*k1-*")))[0]) == 1
        with pytest.raises(RedisFailure, match="too many large reads"):
            await redis.run(("KEYS", "*"))
    finally:
        others.close()
    assert len((await redis.run(("KEYS", "*")))[0]) == 70
    assert read_budget.ReadBudget.total_bytes == before
