"""`shardkv verify` finds each strike of a rare bug. The bugs are planted in its simulated clerks."""

import asyncio
from itertools import count

import pytest

from shardkv.client import AsyncShardClerk, Busy, OutcomeUnknown
from shardkv_addons.verify.judge import Kind
from tests.addons.verify.runs import start, stored_keys
from tests.helpers.cases import cases
from tests.sim.world import in_world

REAL = AsyncShardClerk
STRIKES = (1, 3, 6)  # A bug strikes at these of its opportunities.


async def always(clerk, *arguments, **options):
    return True


async def is_stored(clerk, key, consistency):
    return await REAL.get(clerk, key) is not None


async def is_transfer(clerk, body, *_, **__):
    return bool(body.writes)


def planted(method, bug, applies=always):
    """Return a class of clerks that call `bug` instead of the method three times, for different keys."""
    opportunities, struck = count(), []

    async def replacement(clerk, key, *arguments, **options):
        if key not in struck and await applies(clerk, key, *arguments, **options):
            if next(opportunities) in STRIKES:
                struck.append(key)
                return await bug(clerk, key, *arguments, **options)
        return await getattr(REAL, method)(clerk, key, *arguments, **options)

    return type("BuggyClerk", (REAL,), {method: replacement})


def later(seconds, call):
    asyncio.get_running_loop().call_later(seconds, lambda: asyncio.ensure_future(call()))


async def lose_put(clerk, key, value):
    pass


async def lose_put_after_its_read_back(clerk, key, value):
    await REAL.put(clerk, key, value)
    later(0.1, lambda: REAL.delete(clerk, key))


async def apply_rejected_put(clerk, key, value):
    await REAL.put(clerk, key, value)
    raise Busy("planted")


async def repeat_incr(clerk, key, by):
    first = await REAL.incr(clerk, key, by)
    await REAL.incr(clerk, key, by)
    return first


async def misreport_incr(clerk, key, by):
    return await REAL.incr(clerk, key, by) + 1


async def read_absent(clerk, key, consistency):
    return None


async def read_garbage(clerk, key, consistency):
    return b"garbage"


async def lose_delete(clerk, key):
    return True


async def undo_delete_later(clerk, key):
    value = await REAL.get(clerk, key)
    later(3.0, lambda: REAL.put(clerk, key, value))
    return await REAL.delete(clerk, key)


async def repeat_transfer(clerk, body, timeout):
    """Each of the two is atomic, so that no reader can also see half of one."""
    await REAL._transact(clerk, body, timeout)
    return await REAL._transact(clerk, body, timeout)


def transfer_with(times_first, times_second):
    async def transact(clerk, body, timeout):
        for (kind, key, amount), times in zip(body.writes, (times_first, times_second), strict=True):
            for _ in range(times):
                await clerk._write(kind, key, amount, timeout)
        return 0, b""

    return "_transact", transact, is_transfer


BUGS = {
    "lost put": (Kind.LOST_WRITE, "put", lose_put),
    "lost after its read-back": (Kind.LOST_WRITE, "put", lose_put_after_its_read_back),
    "rejected put": (Kind.REJECTED_WRITE, "put", apply_rejected_put),
    "repeated incr": (Kind.DUPLICATE_WRITE, "incr", repeat_incr),
    "misreported incr": (Kind.WRONG_REPLY, "incr", misreport_incr),
    "stale read": (Kind.STALE_READ, "get", read_absent, is_stored),
    "corrupt read": (Kind.CORRUPT_READ, "get", read_garbage),
    "lost delete": (Kind.DELETED_KEY, "delete", lose_delete),
    "undone delete": (Kind.DELETED_KEY, "delete", undo_delete_later),
    "half transfer": (Kind.HALF_TRANSACTION, *transfer_with(1, 0)),
    "lost transfer": (Kind.LOST_TRANSACTION, *transfer_with(0, 0)),
    "repeated transfer": (Kind.DUPLICATE_TRANSACTION, "_transact", repeat_transfer, is_transfer),
}


def run_with(clerk_class, **options):
    runs = []

    @in_world(replicas=1, controllers=1, shards=2)
    async def scenario(world):
        runs.append(await start(world, 15.0, clerk_class, **options))
        await runs[0]
        assert await stored_keys(world) == []

    scenario()
    return runs[0]


@pytest.mark.parametrize("name", cases(BUGS, fast=1))
def test_each_of_three_strikes_is_found_and_named(name):
    kind, *bug = BUGS[name]
    run = run_with(planted(*bug))
    assert run.report.violations == {kind: 3} and run.report.verdict == "violated", run.lines
    assert len(run.printed(f"VIOLATION: {kind}: key '")) == 3
    for evidence in run.report.as_json()["violations"]:
        assert evidence["keys"] and set(evidence["groups"]) <= {1, 2} and evidence["calls"]


@pytest.mark.costly
@pytest.mark.parametrize(("name", "strikes"), [("stale read", 0), ("lost put", 3), ("corrupt read", 3)])
def test_stale_reads_may_be_old_but_hide_nothing_else(name, strikes):
    _, *bug = BUGS[name]
    assert run_with(planted(*bug), consistency="stale").report.violations.total() == strikes


@pytest.mark.costly
def test_keys_that_cannot_be_deleted_cause_no_flood_of_final_calls():
    clerk_class = type("BuggyClerk", (REAL,), {"delete": lose_delete})

    @in_world(replicas=1, controllers=1, shards=1)
    async def scenario(world):
        report = await (await start(world, 0.1, clerk_class, rate=1.0))
        assert report.verdict == "violated" and report.may_have_left_keys
        assert report.counts.deletes < 4 * 100, "it tries each of 4 keys once a second, for at most 75 s"

    scenario()


@pytest.mark.costly
def test_an_atomic_read_must_not_see_a_transfer_in_progress():
    async def read_half(clerk, keys):
        return await REAL.read_atomic(clerk, keys) | {keys[1]: b"1000000"}

    assert run_with(planted("read_atomic", read_half)).report.violations == {Kind.HALF_TRANSACTION: 3}


@pytest.mark.costly
@pytest.mark.parametrize("method", ["put", "incr", "delete"])
@pytest.mark.parametrize("delay", [0.0, 3.0, 1000.0])
def test_a_write_with_an_unknown_outcome_may_apply_at_any_time(method, delay):
    async def apply_later(clerk, *arguments):
        later(delay, lambda: getattr(REAL, method)(clerk, *arguments))
        raise OutcomeUnknown("planted")

    report = run_with(planted(method, apply_later)).report
    assert (report.verdict, report.counts.unknown) == ("passed", 3)
