"""The grants of slow clients do not add up, and a transaction of any allowed size gets its grant."""

import asyncio
from random import Random

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.client.core.commit import covers
from shardkv.client.low_level.transaction import MAX_OPERATIONS
from shardkv.server.contention.fairness import PROBATION_SECONDS, TICKET_GAP
from shardkv.server.contention.waiter import Needs
from shardkv.wire.kv import wait_queue as wire
from shardkv.wire.kv.frames import PUT, MalformedFrame
from shardkv.wire.kv.transactions import MAX_KEYS, Body, unpack
from shardkv.wire.kv.wait_queue import GRANT_SECONDS, Action, Outcome, Request
from shardkv.wire.rpc.fairness import CONNECTION
from tests.addons.resp.simulated import SimulatedProxy
from tests.gateway.grpc_world import Context, leader, service_at
from tests.helpers.cases import cases
from tests.server.contention.contention import crowd, in_small_world, request
from tests.sim.contention import MAX_OVERTAKES, ONE_GROUP, TWO_GROUPS, Contention, accounts_in, run_wide
from tests.sim.loop import world_time

# ---- Slow clients


async def longest_fast_call(world, keys, slow_clerks, fast_clerks, seconds, callers=16):
    run, longest = Contention(world, Random(1), keys, ["get"]), 0.0
    slow = asyncio.create_task(run.run_slow_callers(slow_clerks, seconds, callers, duration=4.0))

    async def work(clerk):
        nonlocal longest
        while not slow.done():
            began = world_time()
            await run.transact(clerk)
            longest = max(longest, world_time() - began)
            await asyncio.sleep(0.05)

    await asyncio.gather(slow, *map(work, fast_clerks))
    return longest


@pytest.mark.costly
@pytest.mark.parametrize(
    ("keys", "seconds", "callers"),
    cases(
        [
            (ONE_GROUP[:2], 0.6, 16),
            (TWO_GROUPS, 0.4, 16),
            (ONE_GROUP[:2], 0.1, 100),
            (ONE_GROUP, 0.45, 16),
            (TWO_GROUPS[::3], 0.2, 16),
            (TWO_GROUPS, 0.6, 100),
        ],
        fast=2,
    ),
)
@in_small_world
async def test_a_client_with_many_slow_callers_delays_others_by_less_than_a_second(
    world, *, keys, seconds, callers
):
    slow, *fast = (world.clerk() for _ in range(3))
    assert await longest_fast_call(world, keys, [slow], fast, seconds, callers) < 1.0


@pytest.mark.costly
@in_small_world
async def test_grants_that_run_out_do_not_add_up_for_a_fast_caller_of_the_same_clerk(world):
    clerk = world.clerk()
    assert await longest_fast_call(world, ONE_GROUP[:2], [clerk], [clerk], 0.6) < 1.0


@pytest.mark.costly
@in_small_world
async def test_any_number_of_clients_whose_grants_run_out_cost_two_grants(world):
    fast, *slow = (world.clerk() for _ in range(9))
    assert await longest_fast_call(world, ONE_GROUP[:2], slow, [fast], 0.6) < 2.5 * GRANT_SECONDS


@pytest.mark.costly
@in_small_world
async def test_slow_clients_do_not_starve_their_own_callers(world):
    clerks, rng = [world.clerk() for _ in range(2)], Random(1)

    async def increment(tx, keys):
        await tx.multi_get(keys)
        await asyncio.sleep(0.1)
        for key in keys:
            await tx.incr(key)

    _, overtakes = await crowd(
        lambda worker: clerks[worker % 2].transact(increment, rng.sample(TWO_GROUPS, 2)), 32, 150
    )
    assert overtakes <= MAX_OVERTAKES * 32


@in_small_world
async def test_waiters_go_along_when_another_group_moves_the_one_that_holds_them_up(world):
    for client, name in [("slow", b"1"), ("slow", b"2"), ("other", b"3")]:
        await serve_as(world, client, name)
    await serve_as(world, "slow", b"1", ticket=TICKET_GAP + 4)
    assert await serve_as(world, "other", b"3", ticket=3) == (Outcome.FREE, 3)


async def serve_as(world, client, *arguments, **fields):
    CONNECTION.set(client)
    return await leader(world, 1).wait_queue.serve(request(*arguments, **fields))


@in_small_world
async def test_a_client_that_has_used_its_quantum_goes_to_the_end_in_its_old_order(world):
    for client, name in [("slow", b"1"), ("slow", b"2"), ("slow", b"3"), ("other", b"4")]:
        await serve_as(world, client, name)
    assert await serve_as(world, "slow", b"unrelated", writes=[b"x"]) == (Outcome.FREE, 5)
    await asyncio.sleep(0.3)
    await serve_as(world, "slow", b"1", Action.LEAVE)
    assert await serve_as(world, "other", b"4", Action.WAIT, 4) == (Outcome.FREE, 4)
    began = world_time()
    (_, second), (_, third) = [await serve_as(world, "slow", b"%d" % n, Action.WAIT, n) for n in (2, 3)]
    assert 5 < second < third and world_time() == began, "their other groups need the new tickets at once"
    assert await serve_as(world, "slow", b"unrelated", ticket=5, writes=[b"x"]) == (Outcome.FREE, 5)


@in_small_world
async def test_a_waiter_that_waits_in_another_group_keeps_its_ticket(world):
    for _ in range(5):
        assert await serve_as(world, "patient", b"1", Action.GUARD, 1) == (Outcome.FREE, 1)
        await asyncio.sleep(wire.POLL_SECONDS)


@in_small_world
async def test_after_a_grant_has_run_out_its_client_begins_without_a_grant_for_a_while(world):
    await serve_as(world, "slow", b"1")
    await asyncio.sleep(GRANT_SECONDS / 2)
    await serve_as(world, "other", b"2")
    await asyncio.sleep(GRANT_SECONDS + 0.01)
    outcome, ticket = await serve_as(world, "slow", b"3")
    assert outcome is Outcome.DROPPED
    assert (await serve_as(world, "slow", b"unrelated", writes=[b"x"]))[0] is Outcome.FREE
    assert (await serve_as(world, "slow", b"3", ticket=ticket))[0] is Outcome.FREE
    await asyncio.sleep(PROBATION_SECONDS)
    assert (await serve_as(world, "slow", b"4"))[0] is Outcome.FREE
    assert not leader(world, 1).wait_queue._fairness._probation_bytes, (
        "probation would end for good at the limit"
    )


# ---- Wide transactions

ONE_PREFIX, TWO_PREFIXES = [b"0/"], [b"0/", b"\xf0/"]


@pytest.mark.costly
@pytest.mark.parametrize(
    ("kind", "prefixes", "count"),
    cases(
        [
            ("reads", ONE_PREFIX, 300),
            ("rewrites", TWO_PREFIXES, 600),
            ("overwrites", TWO_PREFIXES, 600),
            ("scans", ONE_PREFIX, 700),
            ("reads", [b"0/" + b"k" * 4000], 200),
            ("reads", TWO_PREFIXES, MAX_KEYS - 1),
        ],
        fast=2,
    ),
)
@in_small_world
async def test_a_wide_transaction_gets_its_grant(world, *, kind, prefixes, count):
    await run_wide(world, Random(1), accounts_in(prefixes, count), kind)


@pytest.mark.costly
@in_small_world
async def test_a_clerks_own_transactions_queue_behind_its_wide_one(world):
    clerk = world.clerk()
    await run_wide(world, Random(1), accounts_in(TWO_PREFIXES, 300), "rewrites", [clerk] * 9)
    assert not clerk._core.wait_queue.wide_writes


@in_small_world
async def test_a_guard_waits_for_a_prepared_transaction_inside_a_range_that_it_writes(world):
    clerk, config, locked = world.clerk(), await world.config(), b"0/locked"
    await clerk.atomic().put(locked, "").put(b"\xf0", "").commit()
    (slow,) = world.of(config.lookup(b"\xf0").gid)
    world.network.slow[slow.address, world.host_of(clerk).name] = 0.1
    commit = asyncio.create_task(clerk.atomic().expect(locked, "").put(b"\xf0", "1").commit())
    await asyncio.sleep(0.05)
    guard = request(b"wide", Action.GUARD, writes=[], ranges=((b"0/", b"00", wire.WRITE_COVER),))
    outcome, _ = await leader(world, config.lookup(locked).gid).wait_queue.serve(guard)
    assert outcome is Outcome.GRANTED and commit.done() and await commit


@pytest.mark.parametrize("caller", cases(["grpc", "redis"], fast=0))
@in_small_world
async def test_a_wide_transaction_of_a_gateway_or_proxy_gets_its_grant(world, *, caller):
    keys = accounts_in(TWO_PREFIXES if caller == "grpc" else ONE_PREFIX, 300)
    rng, clerk, is_over = Random(1), world.clerk(), False

    async def disturb(other):
        while not is_over:
            await other.incr(rng.choice(keys))

    others = asyncio.gather(*(disturb(world.clerk()) for _ in range(4)))
    await asyncio.sleep(0.05)
    began = world_time()
    if caller == "grpc":
        service = service_at(world, leader(world, 1), "gateway:1")
        writes = [pb.TxnRequest.Write(key=key, add=1000) for key in keys]
        assert (await service.Txn(pb.TxnRequest(write=writes, read=keys), Context(10.0))).done
    else:
        names = [key.removeprefix(b"0/") for key in keys]  # The proxy adds the database's prefix.
        commands = [("MULTI",), ("MGET", *names), *(("INCRBY", key, "1000") for key in names), ("EXEC",)]
        assert len((await SimulatedProxy(world).connect().pipeline(commands))[-1]) == 1 + len(keys)
    assert world_time() - began < GRANT_SECONDS
    is_over = True
    await others
    assert {int(value) // 1000 for value in (await clerk.multi_get(keys)).values()} == {1}


@pytest.mark.parametrize("seed", range(20))
def test_a_footprint_is_small_and_conflicts_wherever_its_transaction_does(seed):
    rng = Random(seed)
    stem = b"k" * rng.choice([0, 0, 4000])
    writes, reads, starts = (
        list({stem + rng.randbytes(rng.randint(1, 3)): None for _ in range(rng.choice([0, 1, 100, 300]))})
        for _ in range(3)
    )
    ranges = [(start, start + b"\x80") for start in starts] + [(stem + b"\xff", b"")]
    packed = covers.pack_footprint(writes, reads, ranges)
    needs = Needs(unpack(packed))
    assert len(packed) < 2 * covers.MAX_BYTES
    for key in writes + reads + starts + [stem + b"\xff\xff\xff\xff"]:
        assert needs.conflicts_with(Needs(Body(writes=((PUT, key, b""),))))
    for key in writes:
        assert Needs(Body(expected=((key, None),))).conflicts_with(needs)
        assert needs.conflicts_with(Needs(Body(ranges=((key, key + b"\0", b""),))))


@in_small_world
async def test_a_wide_transaction_has_a_longer_grant_even_where_it_has_one_key(world):
    wait_queue = leader(world, 1).wait_queue
    await wait_queue.serve(
        Request(Action.WAIT, bytes(16), 0, covers.pack_footprint([b"a"], [], [], is_wide=True))
    )
    await asyncio.sleep(0.85)
    assert len(wait_queue) == 1
    await asyncio.sleep(0.1)
    assert not len(wait_queue)


def test_covers_leave_out_the_keys_between_distant_prefixes():
    needs = Needs(unpack(covers.pack_footprint([], accounts_in([b"account/", b"order/"], 2000), [])))
    assert not needs.conflicts_with(Needs(Body(writes=((PUT, b"customer/1", b""),))))
    assert not needs.conflicts_with(needs), "readers share their keys"


@in_small_world
async def test_after_checksums_only_the_holders_own_commit_passes_its_guard(world):
    clerk = world.clerk()
    await clerk.put(b"0", b"")
    serve = leader(world, (await world.config()).lookup(b"0").gid).wait_queue.serve
    guard = request(b"wide", Action.GUARD, writes=[b"0"])
    await serve(guard)
    await serve(Request(Action.COMMIT, guard.waiter, 1, wire.pack_checksums([(PUT, b"0", b"own")])))
    other = asyncio.create_task(world.clerk().atomic().put(b"0", b"other").put(b"1", b"").commit())
    await asyncio.sleep(0.1)
    assert await clerk.atomic().expect(b"0", b"").put(b"0", b"own").commit() and not other.done()
    await serve(request(b"wide", Action.LEAVE))
    assert await other


def test_the_checksums_of_the_largest_transaction_of_a_proxy_are_accepted():
    writes = [(PUT, b"%d" % number, b"") for number in range(MAX_OPERATIONS)]
    assert wire.write_checksum(*writes[-1]) in wire.unpack_checksums(wire.pack_checksums(writes))


@pytest.mark.parametrize("data", [b"", b"\1" * 10, bytes(7), bytes(6 + 4 * (MAX_OPERATIONS + 1))], ids=len)
def test_malformed_checksums_are_rejected(data):
    with pytest.raises(MalformedFrame):
        wire.unpack_checksums(data)
