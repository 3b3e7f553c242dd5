"""Transactions on hot keys queue: fairly, with little waste, and without waiting long for a lost one."""

import asyncio
from random import Random

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.client import DeadlineExceeded, TransactionConflict
from shardkv.server.contention import waiter_list
from shardkv.wire.calls import Code, parse_reply
from shardkv.wire.kv import wait_queue
from shardkv.wire.kv.frames import MalformedFrame
from shardkv.wire.kv.wait_queue import GRANT_SECONDS, Action, Outcome
from tests.addons.resp.simulated import SimulatedProxy
from tests.gateway.grpc_world import Context, identity, leader, service_at
from tests.helpers.cases import cases
from tests.server.contention.contention import WORKERS, crowd, in_small_world, request
from tests.sim import contention
from tests.sim.cluster.hosts import group_handler
from tests.sim.contention import MAX_OVERTAKES, ONE_GROUP, TWO_GROUPS, Contention, started_world
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import world_time
from tests.sim.world import in_world


@pytest.mark.costly
@pytest.mark.parametrize("seed", cases(range(9), fast=1))
def test_grants_are_fair_and_serializable_with_each_fault(seed):
    assert contention.run_seed(seed)["commits"] >= 18


@pytest.mark.costly
@pytest.mark.parametrize(
    ("keys", "kind", "clerks"),
    cases(
        [
            (ONE_GROUP, "get", WORKERS),
            (TWO_GROUPS, "get", WORKERS),
            (TWO_GROUPS, "get", 1),
            (TWO_GROUPS, "multi_get", WORKERS),
            (TWO_GROUPS, "scan", WORKERS),
            (TWO_GROUPS, "execute", WORKERS),
        ],
        fast=2,
    ),
)
@in_virtual_time
async def test_a_crowd_commits_almost_as_fast_as_one_worker(keys, kind, clerks):
    world = await started_world(1, replicas=1)
    alone = await Contention(world, Random(1), [key + b"1" for key in keys], [kind]).run(1, 15)
    run = Contention(world, Random(1), [key + b"2" for key in keys], [kind])
    await run.run(WORKERS, 5 * WORKERS, clerk_count=clerks)
    assert run.rate >= 0.7 * alone.rate
    assert run.runs <= 2.5 * len(run.commit_times)
    assert run.max_overtakes <= MAX_OVERTAKES * WORKERS
    await world.close()


@pytest.mark.costly
@in_small_world
async def test_transactions_that_read_nothing_queue_across_groups(world):
    clerks = [world.clerk() for _ in range(WORKERS)]
    low, high = TWO_GROUPS[::3]
    _, overtakes = await crowd(lambda worker: clerks[worker].atomic().add(low, -1).add(high, 1).commit())
    assert overtakes <= MAX_OVERTAKES * WORKERS
    assert sum(map(int, (await clerks[0].multi_get([low, high])).values())) == 0


@pytest.mark.costly
@in_small_world
async def test_an_expectation_that_keeps_holding_does_not_starve_a_transaction(world):
    clerks = [world.clerk() for _ in range(WORKERS)]
    low, high = TWO_GROUPS[::3]

    async def call(worker):
        assert await clerks[worker].atomic().expect_absent("stop").add(low, -1).add(high, 1).commit()

    assert (await crowd(call))[1] <= MAX_OVERTAKES * WORKERS


@pytest.mark.costly
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("reverse", [False, True])
def test_workers_take_the_first_job_one_at_a_time(reverse, seed):
    """With some seeds, one worker never loses, and so does not queue until a guard has stopped it."""

    @in_world(controllers=1, replicas=1, shards=2, seed=seed)
    async def scenario(world):
        clerks, taken, runs = [world.clerk() for _ in range(8)], [], 0
        await asyncio.gather(*(clerks[0].put(b"job/%02d" % number, b"") for number in range(60)))

        async def take(tx):
            nonlocal runs
            runs += 1
            ((key, _),) = await tx.scan(prefix="job/", limit=1, reverse=reverse)
            del tx[key]
            return key

        async def call(worker):
            taken.append(await clerks[worker].transact(take))

        _, overtakes = await crowd(call, workers=8, commits=48)
        assert len(set(taken)) == len(taken) and runs < 1.5 * len(taken) and overtakes <= MAX_OVERTAKES * 8

    scenario()


@pytest.mark.costly
@in_small_world
async def test_many_callers_of_one_clerk_all_commit_and_delay_no_other_key(world):
    clerk, other = world.clerk(), world.clerk()

    async def count_up(tx, key, disturbances=()):
        await tx.incr(key)
        if disturbances:
            await other.incr(disturbances.pop())

    hot = asyncio.gather(*(clerk.transact(count_up, "hot") for _ in range(300)))
    await asyncio.sleep(0.1)
    began = world_time()
    await clerk.transact(count_up, "warm", ["warm"])
    assert world_time() - began < 0.1
    await hot
    assert await clerk.get("hot") == b"300"


@pytest.mark.costly
@in_small_world
async def test_a_callers_own_retry_loop_waits_for_its_grant(world):
    clerks, runs = [world.clerk() for _ in range(WORKERS)], 0

    async def call(worker):
        nonlocal runs
        while True:
            runs += 1
            try:
                async with clerks[worker].transaction() as tx:
                    return await tx.incr("counter")
            except TransactionConflict:
                continue

    _, overtakes = await crowd(call)
    assert runs <= 2 * int(await clerks[0].get("counter")) and overtakes <= MAX_OVERTAKES * WORKERS


@pytest.mark.costly
@in_small_world
async def test_redis_transactions_queue_across_proxies(world):
    proxies = [SimulatedProxy(world) for _ in range(3)]
    clients = [proxies[worker % 3].connect() for worker in range(WORKERS)]
    commands = [("MULTI",), ("GET", "a"), ("INCR", "a"), ("GET", "b"), ("DECR", "b"), ("EXEC",)]
    counts = []

    async def call(worker):
        before, after, _, _ = (await clients[worker].pipeline(commands))[-1]
        assert int(before or 0) + 1 == after
        counts.append(after)

    alone, _ = await crowd(call, workers=1, commits=10)
    rate, overtakes = await crowd(call)
    assert sorted(counts) == list(range(1, len(counts) + 1))
    assert overtakes <= MAX_OVERTAKES * WORKERS and rate >= 0.7 * alone


@pytest.mark.costly
@pytest.mark.parametrize("has_identity", cases([True, False], fast=1))
@pytest.mark.parametrize(
    ("keys", "has_reads"),
    cases([(ONE_GROUP[::3], True), (TWO_GROUPS[::3], True), (TWO_GROUPS[::3], False)], fast=1),
)
@in_small_world
async def test_grpc_transactions_queue_across_gateways(world, *, keys, has_reads, has_identity):
    gid = (await world.config()).lookup(keys[0]).gid
    services = [service_at(world, leader(world, gid), f"gateway-{number}:1") for number in range(3)]
    writes, seqs = [pb.TxnRequest.Write(key=key, add=1) for key in keys], [0] * WORKERS

    async def call(worker):
        seqs[worker] += 1
        request = pb.TxnRequest(write=writes, read=keys if has_reads else [])
        if has_identity:
            request.identity.CopyFrom(identity(seqs[worker], seqs[worker], b"%016d" % worker))
        assert (await services[worker % 3].Txn(request, Context(10.0))).done

    _, overtakes = await crowd(call)
    assert await world.clerk().multi_get(keys) == dict.fromkeys(keys, b"%d" % sum(seqs))
    assert overtakes <= MAX_OVERTAKES * WORKERS


@pytest.mark.costly
@pytest.mark.parametrize("keys", cases([[*TWO_GROUPS], [*ONE_GROUP]], fast=1))
@in_virtual_time
async def test_neither_transactions_nor_plain_calls_starve_each_other(keys):
    world = await started_world(2, replicas=1)
    run = await Contention(world, Random(2), keys, ["get"]).run(6, 30, plain_pauses=(0.0,) * 4)
    assert run.max_overtakes <= MAX_OVERTAKES * 6 and run.runs <= 4 * len(run.commit_times)
    assert run.longest_plain_call < 0.2 and run.plain_calls > len(run.commit_times)
    await world.close()


@in_small_world
async def test_a_transaction_without_a_conflict_reserves_nothing(world):
    calls, clerk, other = [], world.clerk(), world.clerk()
    note = world.network.on_arrival
    world.network.on_arrival = lambda method, *rest: calls.append(method) or note(method, *rest)

    async def transfer(tx, disturbances):
        await tx.incr(TWO_GROUPS[0])
        await tx.incr(TWO_GROUPS[3])
        if disturbances:
            await other.incr(disturbances.pop())

    async def reserves(*disturbances):
        calls.clear()
        await clerk.transact(transfer, list(disturbances))
        await asyncio.sleep(0.1)
        return wait_queue.METHOD in calls

    assert not await reserves()
    assert await reserves(TWO_GROUPS[0])
    await reserves()  # It finds nobody waiting, so the keys are no longer hot.
    assert not await reserves()


@in_small_world
async def test_a_waiter_for_a_dead_group_holds_up_nobody_elsewhere(world):
    low, high = TWO_GROUPS[::3]
    stuck, other = world.clerk(timeout=8.0), world.clerk()

    async def across(tx):
        await tx.multi_get([low, high])
        tx[low] = tx[high] = "1"
        await other.incr(low)
        await world.crash(await world.leader((await world.config()).lookup(high).gid))
        raise TransactionConflict("as if it had lost", low)

    async def local(tx, disturbances):
        await tx.incr(low)
        if disturbances:
            await stuck.incr(disturbances.pop())

    waiting = asyncio.create_task(stuck.transact(across))
    await asyncio.sleep(1.5)
    began = world_time()
    await other.transact(local, [low])
    assert world_time() - began < 0.1
    with pytest.raises(DeadlineExceeded):
        await waiting


@pytest.mark.costly
@pytest.mark.parametrize("pause", cases([0.06, 0.0, 0.12, 0.18], fast=1))
def test_a_waiter_that_freezes_with_locks_delays_the_others_only_briefly(pause):
    """The pauses vary the time from the freeze to the next scan for abandoned transactions."""

    class FreezeAfterPrepare(Contention):
        async def lose_waiter(self, fault):
            await asyncio.sleep(0.3 + pause)
            clerk, is_committing = self.world.clerk(), asyncio.Event()
            host = self.world.host_of(clerk)

            async def before_commit(tx):
                if tx._has_read_with_grant:
                    is_committing.set()

            async def call():
                while not is_committing.is_set():
                    await self.transact(clerk, before_commit)

            task = host.context.run(asyncio.create_task, call())
            await is_committing.wait()
            await asyncio.sleep(0.0001)  # The prepares are on their way.
            host.pause()
            await self.wait_for_commits(3)
            host.resume()
            await task
            await clerk.close()

    @in_small_world
    async def scenario(world):
        run = await FreezeAfterPrepare(world, Random(1), TWO_GROUPS[::3], ["get"]).run(3, 9, "freezes")
        assert GRANT_SECONDS < run.longest_gap < contention.LOST_WAITER_SECONDS

    scenario()


@pytest.mark.costly
@group_handler(wait_queue.METHOD, None)
@in_small_world
async def test_servers_without_reservations_are_not_asked_again(world):
    calls, note = [], world.network.on_arrival
    world.network.on_arrival = lambda method, *rest: calls.append(method) or note(method, *rest)
    await Contention(world, Random(1), TWO_GROUPS).run(4, 40, clerk_count=2)
    assert 0 < calls.count(wait_queue.METHOD) <= 8


# ---- The protocol


@in_small_world
async def test_only_conflicting_waiters_with_lower_tickets_go_first(world):
    serve = leader(world, 1).wait_queue.serve
    assert await serve(request(b"first", ticket=10)) == (Outcome.FREE, 10)
    assert await serve(request(b"unrelated", writes=[b"x"], reads=[b"shared"])) == (Outcome.FREE, 11)
    assert await serve(request(b"sharing", writes=[b"y"], reads=[b"shared"])) == (Outcome.FREE, 12)
    assert await serve(request(b"range", writes=[], ranges=((b"", b"b", b""),))) == (Outcome.WAITING, 13)
    assert await serve(request(b"older", ticket=5)) == (Outcome.FREE, 5)
    assert await serve(request(b"first", ticket=10)) == (Outcome.WAITING, 10)
    await serve(request(b"older", Action.LEAVE))
    assert await serve(request(b"first", ticket=10)) == (Outcome.FREE, 10)
    await asyncio.sleep(GRANT_SECONDS + 0.01)
    assert not len(leader(world, 1).wait_queue)


@in_small_world
async def test_a_guard_holds_back_only_conflicting_writes_and_only_for_a_grant(world):
    clerk = world.clerk()
    await clerk.put(b"0", b"")
    serve = leader(world, (await world.config()).lookup(b"0").gid).wait_queue.serve
    await serve(request(b"dead", Action.GUARD, writes=[b"0"]))
    began, held = world_time(), asyncio.create_task(clerk.put(b"0", b"1"))
    await world.clerk().put(b"1", b"")
    assert await clerk.get(b"0") == b"" and not held.done()
    await held
    assert world_time() - began < GRANT_SECONDS + 0.05
    began = world_time()
    await clerk.put(b"0", b"2")
    assert world_time() - began < 0.05, "the guard has ended with its holder's grant"


def test_waiters_that_have_left_take_no_room_in_the_queue(monkeypatch):
    monkeypatch.setattr(waiter_list, "MAX_RESERVED_BYTES", 1500)

    @in_small_world
    async def scenario(world):
        serve, keys = leader(world, 1).wait_queue.serve, [b"k" * 1000]
        for _ in range(3):
            assert (await serve(request(b"first", writes=keys)))[0] is Outcome.FREE
            assert (await serve(request(b"second", writes=keys)))[0] is Outcome.DROPPED
            await serve(request(b"first", Action.LEAVE))

    scenario()


@pytest.mark.costly
def test_the_queue_is_bounded_and_malformed_requests_are_rejected(monkeypatch):
    monkeypatch.setattr(waiter_list, "MAX_WAITERS", 8)

    @in_small_world
    async def scenario(world):
        server, rng = leader(world, 1), Random(1)
        outcomes = [(await server.wait_queue.serve(request(b"%d" % number)))[0] for number in range(20)]
        assert outcomes[-1] is Outcome.DROPPED and len(server.wait_queue) <= 8
        await asyncio.sleep(GRANT_SECONDS + 0.01)
        valid = wait_queue.pack_request(request(b"valid", ticket=(1 << 64) - 1))
        for _ in range(300):
            payload = bytearray(valid[: rng.choice([len(valid), rng.randint(1, len(valid))])])
            payload[rng.randrange(len(payload))] = rng.choice([0, 1, 3, 255])
            assert parse_reply(await server.handle(wait_queue.METHOD, bytes(payload)))[0] in (
                Code.OK,
                Code.BAD_REQUEST,
            )
        with pytest.raises(MalformedFrame):
            wait_queue.unpack_reply(b"\x09" * 9)

    scenario()
