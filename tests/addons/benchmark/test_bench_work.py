"""`bench` spares an application's keys, and reports the work that it has really done."""

import asyncio
import tracemalloc
from dataclasses import replace
from random import Random
from types import SimpleNamespace

import pytest

from shardkv_addons.benchmark.driver import LoadPlan, Recorder, clear, drive, find_lookalike, preload
from shardkv_addons.benchmark.leftovers import remove_leftovers
from shardkv_addons.benchmark.results import Interval
from shardkv_addons.benchmark.work import Work, explain_work
from shardkv_addons.benchmark.workload import KINDS, SHAPES, OperationGenerator, Workload, bench_key, parse_mix
from tests.sim.world import in_world

KEYS, VALUE_BYTES = 8, 10
ALL_KINDS = ",".join(f"{kind}=1" for kind in KINDS)
small_world = in_world(groups=(1,), replicas=1, controllers=1, shards=1)


def workload_of(mix, **fields):
    defaults = {"distribution": "uniform", "keys": KEYS, "value_bytes": VALUE_BYTES, "name": "mine"}
    return Workload(parse_mix(mix), **defaults | fields)


async def run(clerk, workload, operations, load, callers=4):
    """Do what one worker does, and return its work."""
    source, total = OperationGenerator(workload, 0, 1, Random(1)), Interval()
    if load:
        await preload(clerk, source, map(workload.key_function(), range(workload.keys)), 4)
    recorder = Recorder(dict, lambda _, interval: total.merge(Interval.decode(interval.encode())))
    await drive(clerk, source, LoadPlan(callers, operations, None, None, 0, "leader"), recorder)
    assert (total.operations, total.errors) == (operations, 0)
    return total.work


async def dump(clerk):
    return {key: value async for key, value in clerk.scan()}


async def put_all(clerk, keys):
    async with clerk.batch() as batch:
        for key in keys:
            batch.put(key, "precious")


@pytest.mark.costly
@small_world
async def test_every_shape_leaves_the_keys_of_that_shape_as_they_were(world):
    clerk = world.clerk()
    endings = (b"", b"/n", b"/a", b"/b", b"/x", b"/y")
    for shape, key_of in SHAPES.items():
        await put_all(clerk, (key_of(number) + ending for number in range(2 * KEYS) for ending in endings))
        before = await dump(clerk)
        # With inserts, the cleanup tries thousands of keys. The shapes do not differ in that.
        mix = ALL_KINDS if shape == "decimal" else f"{ALL_KINDS},insert=0"
        workload = workload_of(mix, shape=shape, distribution="latest")
        await run(clerk, workload, 80, load=True)
        assert await clear(clerk, workload, {workload.insert_offset: 0}) > 0
        assert await dump(clerk) == before, shape


@pytest.mark.costly
@small_world
async def test_clean_deletes_the_keys_of_one_run_and_no_others(world):
    clerk = world.clerk()
    for prefix in (b"", b"app/"):
        for shape in SHAPES:
            workload = workload_of(ALL_KINDS, shape=shape, prefix=prefix, name="m.ne", is_kept=True)
            key = workload.key_function()(1)
            others = [replace(workload, name="mine"), replace(workload, prefix=b"other/")]
            await put_all(clerk, [other.key_function()(1) for other in others])
            await put_all(clerk, [key + b"/mine", key + b"\n", key[:-1], prefix + b"notes/m.ne/shardkv-bench"])
            before = await dump(clerk)
            await run(clerk, workload, 60, load=True)
            written = len(await dump(clerk)) - len(before)
            cleanup = await remove_leftovers(clerk, "m.ne", prefix, print)
            assert cleanup.deleted == written > 0 and not cleanup.ambiguous
            assert await dump(clerk) == before, (prefix, shape)


@pytest.mark.parametrize("batch_keys", [1, 1000])
def test_clean_leaves_a_row_that_has_the_form_of_a_key_if_its_table_is_foreign(monkeypatch, batch_keys):
    monkeypatch.setattr("shardkv_addons.benchmark.leftovers.BATCH_KEYS", batch_keys)
    table = {bench_key(3, "orders")[:-12] + b"%012d" % number for number in (3, 4)}
    stored = table | {bench_key(number, "orders") for number in range(KEYS)}

    async def scan(prefix, keys_only):
        for key in sorted(stored):
            yield key

    async def delete(key):
        stored.remove(key)
        return True

    cleanup = asyncio.run(remove_leftovers(SimpleNamespace(scan=scan, delete=delete), "orders", b"", print))
    assert stored == table
    assert (cleanup.deleted, cleanup.ambiguous, cleanup.first_ambiguous) == (KEYS - 1, 1, min(table))


@small_world
async def test_a_kept_run_deletes_no_range_with_keys_of_an_application(world):
    clerk = world.clerk()
    neighbours = {bench_key(number, "mine")[:-1] + b"~" for number in range(KEYS)}
    await put_all(clerk, neighbours)
    await run(clerk, workload_of("delete-range=1", is_kept=True), 60, load=True)
    assert set(await dump(clerk)) == neighbours


@small_world
async def test_a_table_with_the_form_of_kept_keys_is_found_but_an_earlier_run_is_not(world):
    clerk, workload = world.clerk(), workload_of(f"{ALL_KINDS},insert=0,delete-range=0", is_kept=True)
    prefix = bench_key(3, "mine")[:-12]
    await run(clerk, workload, 40, load=True)
    await put_all(clerk, [prefix + b"17", prefix + b"settings"])
    assert await find_lookalike(clerk, workload) is None
    await clerk.put(prefix + b"000000000004", "precious")
    assert await find_lookalike(clerk, workload) == prefix + b"000000000004"


@small_world
async def test_each_kind_of_operation_counts_its_misses_and_bytes(world):
    clerk = world.clerk()
    await run(clerk, workload_of("transaction=1", keys=1), 1, load=True)
    for kind, found, missed in [
        ("read", Work(bytes_read=10), Work(misses=1)),
        ("count", Work(), Work(misses=1)),
        ("transaction", Work(bytes_written=20), Work(misses=1)),
        ("transaction-across", Work(bytes_written=20), Work(misses=1)),
        ("reverse-scan", Work(bytes_read=10), Work(misses=1)),
        ("scan", Work(bytes_read=50), Work(misses=1, bytes_read=50)),  # It reads the keys of the other run.
        ("read-modify-write", Work(bytes_read=10, bytes_written=10), Work(misses=1, bytes_written=10)),
        ("put-if-absent", Work(), Work(bytes_written=10)),
        ("update", Work(bytes_written=10), Work(bytes_written=10)),
        ("incr", Work(bytes_written=1), Work(bytes_written=1)),
        ("transfer", Work(bytes_read=1, bytes_written=1), Work(bytes_written=1)),
        ("delete-range", Work(), Work(misses=1)),
    ]:
        mistyped = workload_of(f"{kind}=1", keys=1, name="mien")
        assert await run(clerk, mistyped, 1, load=False) == missed, kind
        await clear(clerk, mistyped, {})
        assert await run(clerk, workload_of(f"{kind}=1", keys=1), 1, load=False) == found, kind


@small_world
async def test_values_of_another_size_are_counted(world):
    await run(world.clerk(), workload_of("read=1"), 1, load=True)
    work = await run(world.clerk(), workload_of("read=1", value_bytes=11), 3, load=False)
    assert work == Work(other_sizes=3, bytes_read=30)
    work = await run(world.clerk(), workload_of("scan=1", value_bytes=11), 3, load=False)
    assert work.other_sizes == 3


@pytest.mark.parametrize("kind", ["scan", "reverse-scan"])
def test_a_scan_does_not_keep_its_values_in_memory(kind):
    async def scan(*_, **__):
        for _ in range(100):
            yield b"key", bytes(1 << 20)

    tracemalloc.start()
    try:
        work = asyncio.run(run(SimpleNamespace(scan=scan), workload_of(f"{kind}=1"), 1, load=False))
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert work.bytes_read == 100 << 20 and peak_bytes < 20 << 20


@small_world
async def test_the_latest_keys_are_read_only_once_they_exist(world):
    workload = workload_of("read=1,insert=1", distribution="latest")
    assert (await run(world.clerk(), workload, 100, load=True, callers=20)).misses == 0


@pytest.mark.parametrize(
    ("work", "workload", "has_loaded", "advice"),
    [
        (Work(bytes_read=1), workload_of("read=1"), False, None),
        (Work(misses=1), workload_of("read=1"), False, "without --keep"),
        (Work(misses=1), workload_of("read=1", is_kept=True), False, "check the name in --keep mine"),
        (Work(misses=1), workload_of("read=1", is_kept=True, ttl=1.0), False, "check the name"),
        (Work(misses=1), workload_of("read=1"), True, "another program has removed"),
        (Work(misses=1), workload_of("read=1", ttl=1.0), True, None),
        (Work(misses=1), workload_of("read=1,delete-range=1"), True, None),
        (Work(other_sizes=1), workload_of("read=1"), False, "is not --value-size 10"),
    ],
)
def test_only_work_that_the_options_do_not_imply_gets_a_warning(work, workload, has_loaded, advice):
    assert [advice in line for line in explain_work(work, workload, has_loaded)] == [True] * bool(advice)
