"""No result or error of a call depends on whether its keys are in one group or in several."""

import asyncio
from math import inf
from random import Random
from unittest import mock

import pytest

from shardkv import JSON, ShardKVError, TransactionConflict, TransactionMisused
from shardkv.client.txn.buffer import DEFAULT_ATTEMPTS
from tests.helpers.cases import cases
from tests.helpers.runners import run_with
from tests.server.retained_changes import retain
from tests.sim.world import in_world

# The two shards have the first two keys and the last two.
KEYS = ["1/a", "1/b", "z/a", "z/b"]
LOW, _, HIGH, _ = KEYS
VALUES = ["1", "2", "text", str(2**63 - 1)]


def in_groups(*groups):
    return in_world(groups=groups, shards=2, replicas=1, controllers=1)


async def outcome(call):
    try:
        return await call
    except ShardKVError as error:
        return type(error)


async def stored(clerk):
    """Each key's value, and its TTL in thousands of seconds."""
    entries = {key: await clerk.get_entry(key) for key in KEYS}
    return {
        key: entry and (entry.value, entry.ttl and round(entry.ttl / 1000)) for key, entry in entries.items()
    }


def results_in(groups, scenario):
    results = []

    @in_groups(*groups)
    async def run(world):
        config = await world.config()
        assert len({config.lookup(key.encode()).gid for key in KEYS}) == len(groups)
        results.extend(await scenario(world))

    run()
    return results


def same_results(scenario):
    """Run the scenario with one group and with two, and return its results."""
    together, apart = results_in((1,), scenario), results_in((1, 2), scenario)
    assert apart == together
    return together


# ---- Random transactions


def add_random_writes(rng, target):
    """Add writes to an atomic builder, a transaction or a batch. Only one key gets increments."""
    counter = rng.choice(KEYS)
    for _ in range(rng.randint(1, 5)):
        key, value, ttl = rng.choice(KEYS), rng.choice(VALUES), rng.choice([None, 10_000, 20_000])
        add = target.add if hasattr(target, "add") else target.incr
        match rng.randrange(6):
            case 0:
                target.put(key, value, ttl=ttl)
            case 1 if hasattr(target, "add"):
                target.put(key, value, keep_ttl=True)
            case 2:
                target.append(key, "0")
            case 3:
                target.delete(key)
            case 4:
                target.expire(key, ttl)
            case _:
                add(counter, ttl=ttl)


async def random_atomic(rng, clerk):
    atomic, key = clerk.atomic(), rng.choice(KEYS)
    match rng.randrange(6):
        case 0:
            atomic.expect(key, rng.choice(VALUES))
        case 1:
            atomic.expect_absent(key)
        case 2:
            entry = await clerk.get_entry(key)
            atomic.expect_version(key, entry.version - rng.randrange(2) if entry else 0)
    add_random_writes(rng, atomic)
    return await (atomic.commit() if rng.randrange(2) else atomic.execute()), atomic.unexpected


async def random_transaction(rng, clerk):
    async with clerk.transaction() as tx:
        found = await tx.get_many(rng.sample(KEYS, 2)), await tx.scan(limit=rng.randint(1, 4))
        add_random_writes(rng, tx)
    return found


async def random_batch(rng, clerk):
    batch = clerk.batch()
    add_random_writes(rng, batch)
    return await batch.execute()


async def nested_atomic(rng, clerk):
    async with clerk.transaction():
        return await random_atomic(rng, clerk)


@pytest.mark.costly
@pytest.mark.parametrize("seed", cases(range(5), fast=2))
@run_with(same_results)
async def test_random_transactions_and_batches_give_the_same_results_in_one_group_and_in_two(world, *, seed):
    rng, clerk, results = Random(seed), world.clerk(), []
    for _ in range(150):
        call = rng.choice([random_atomic, random_atomic, nested_atomic, random_transaction, random_batch])
        results.append((await outcome(call(rng, clerk)), await stored(clerk)))
    return results


# ---- Other calls


async def fenced(clerk, is_lost):
    async with clerk.lock("1/lock") as lock:
        if is_lost:
            await clerk.delete("1/lock")
        commit = await outcome(clerk.atomic().require(lock).put(HIGH, "3").commit())
        return commit, await outcome(clerk.atomic().require(lock).add(HIGH).execute())


async def job_with_writes(clerk):
    queue = clerk.queue("mail")
    atomic = clerk.atomic().add(LOW).add(HIGH)
    await queue.put("job", within=atomic)
    return await atomic.execute(), [job.payload for job in await queue.take(1, wait=5)]


async def equal_values(clerk):
    await clerk.put(LOW, " 1")
    numbers = clerk.namespace(b"", codec=JSON)
    return await numbers.atomic().expect(LOW, 1).add(HIGH).execute(), await numbers.cas(LOW, 1, 2)


async def undone(clerk):
    return (await clerk.undo("z/", since=0, partial=True)).counts


CALLS = [
    lambda clerk: clerk.atomic().add(LOW).add(HIGH).execute(),
    lambda clerk: clerk.atomic().expect(LOW, "1").expect(HIGH, "1").execute(),
    lambda clerk: clerk.atomic().expect(LOW, "1").expect(HIGH, "2").commit(),
    lambda clerk: clerk.read_atomic(KEYS),
    lambda clerk: clerk.multi_get(KEYS),
    lambda clerk: clerk.pop(HIGH),
    lambda clerk: clerk.put(HIGH, "2", keep_ttl=True),
    lambda clerk: clerk.count("1/a", "z/b"),
    lambda clerk: clerk.delete_range("1/a", "z/b"),
    lambda clerk: fenced(clerk, is_lost=False),
    lambda clerk: fenced(clerk, is_lost=True),
    job_with_writes,
    equal_values,
    undone,
]


@pytest.mark.costly
@run_with(same_results)
async def test_other_calls_outside_and_inside_a_transaction(world):
    async def inside(clerk, call):
        async with clerk.transaction():
            return await call(clerk)

    await retain(world, b"z/")
    clerk, results = world.clerk(), []
    for call in CALLS:
        for run in (call, lambda clerk, call=call: inside(clerk, call)):
            await clerk.atomic().put(LOW, "1").put(HIGH, "1").commit()
            results.append((await outcome(run(clerk)), await stored(clerk)))
    return results


# ---- The cases in which `commit` and `execute` must imitate one group


def test_execute_leaves_the_transaction_around_it_open():
    async def scenario(world):
        clerk = world.clerk()
        async with clerk.transaction():
            results = await clerk.atomic().add(LOW).add(HIGH).execute()
            return results, await outcome(clerk.pop(LOW))

    assert same_results(scenario) == [[1, 1], TransactionMisused]


def test_a_failed_expectation_takes_precedence_over_an_impossible_write():
    async def scenario(world):
        clerk, results = world.clerk(), []
        await clerk.atomic().put(LOW, "text").put(HIGH, "text").commit()
        for expected in ("other", "text") * 3:
            for condition, counter in ((LOW, HIGH), (HIGH, LOW)):
                atomic = clerk.atomic().expect(condition, expected).add(counter)
                results.append((await outcome(atomic.commit()), atomic.unexpected))
        return results

    assert same_results(scenario)[0] == (False, LOW.encode())


def test_execute_names_the_key_of_an_impossible_write():
    async def scenario(world):
        clerk = world.clerk()
        await clerk.put(HIGH, "text")
        with pytest.raises(ShardKVError) as raised:
            await clerk.atomic().add(LOW).add(HIGH).execute()
        return [repr(raised.value)]

    assert HIGH in same_results(scenario)[0]


def test_a_conflict_takes_precedence_over_an_impossible_write():
    async def block(clerk, read, key, counter):
        async with clerk.transaction() as tx:
            await read(tx, key)
            await clerk.append(key, "x")
            tx.add(counter)

    async def scenario(world):
        clerk, results = world.clerk(), []
        await clerk.atomic().put(LOW, "text").put(HIGH, "text").commit()
        for read in (lambda tx, key: tx.get(key), lambda tx, key: tx.scan(prefix=key)) * 5:
            for key, counter in ((LOW, HIGH), (HIGH, LOW)):
                results.append(await outcome(block(clerk, read, key, counter)))
        return results

    assert set(same_results(scenario)) == {TransactionConflict}


def test_execute_sees_the_earlier_writes_of_its_clerk():
    async def scenario(world):
        clerk, call = world.clerk(), world.network.call

        async def delay_writes(source, address, method, payload, timeout):
            if method == "kv.write":
                await asyncio.sleep(0.5)
            return await call(source, address, method, payload, timeout)

        world.network.call = delay_writes
        atomic = clerk.atomic().expect(LOW, "1").add(LOW).add(HIGH)
        return await asyncio.gather(clerk.put(LOW, "1"), atomic.execute())

    assert same_results(scenario) == [None, [2, 1]]


@in_groups(1, 2)
async def test_execute_raises_no_conflict_however_often_its_keys_change(world):
    clerk, other = world.clerk(), world.clerk()
    clerk._no_reports_until = inf  # Only below `Feature.REPORTS` does it read its keys.
    changes, multi_get = DEFAULT_ATTEMPTS + 1, clerk.multi_get

    async def read_and_change(*arguments, **options):
        values = await multi_get(*arguments, **options)
        if int(await other.get(LOW, b"0")) < changes:
            await other.incr(LOW)
        return values

    with mock.patch.object(clerk, "multi_get", read_and_change):
        assert await clerk.atomic().add(LOW).add(HIGH).execute() == [changes + 1, 1]


def test_a_later_write_can_overtake_only_an_execute_across_groups():
    """The manual states this limit."""

    async def scenario(world):
        clerk = world.clerk()
        await asyncio.gather(
            clerk.atomic().append(LOW, "a").append(HIGH, "a").execute(), clerk.append(LOW, "b")
        )
        await clerk.atomic().append(LOW, "c").append(HIGH, "c").execute()
        await clerk.append(LOW, "d")
        return [await clerk.get(LOW)]

    assert (results_in((1,), scenario), results_in((1, 2), scenario)) == ([b"abcd"], [b"bacd"])
