"""The jobs, each written once for all interfaces. A job checks its results, so a wrong reply is no fast one.

The jobs are coroutines for the sake of the async clerk. The other interfaces block the event loop.
"""

import asyncio
import inspect
import json
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, AsyncExitStack, ExitStack, contextmanager
from functools import cache
from itertools import cycle
from pathlib import Path
from typing import Any

from bench.command import ROOT
from bench.pairs import cluster_of
from bench.wide.addresses import Site
from bench.wide.data import TABLE, TEMPORARY, WORK, Data
from bench.wide.via_command import ViaCommand

TTL_SECONDS = 3600  # No key expires during a run.
POOL_KEYS = 20  # A job that overwrites keys takes turns among so many.
WRITES_BETWEEN_COUNTS = 3
FIRST_COUNT_STRIDE = 100  # Nearly all blocks of a replica's cache of counts have more keys than this.
# A waiter gets a random time in this range to begin waiting, so that the job is in step with no timer.
# The watch of etcd's waiter starts at a past revision, and so takes up to 0.1 s to become current.
WAIT_SECONDS = (0.12, 0.15)
# A group spends only a small share of its time in write barriers, so it would delay snapshots without a pause.
SNAPSHOT_PAUSE_SECONDS = 0.1
# The change log's times can lag behind this process's clock, so a period is kept so far from other writes.
CLOCK_MARGIN_SECONDS = 0.25


async def resolved(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result


class Run(AsyncExitStack):
    """One measurement of a job. At its end, it closes what the job has opened."""

    def __init__(self, connect: Callable[[], Any], api: Any, helper: Any, data: Data, seconds: float) -> None:
        super().__init__()
        self.connect = connect  # It creates another adapter like `api`.
        self.api = api
        self.helper = helper  # A second, blocking client of the store, for the work that is not timed.
        self.data, self.sizes = data, data.sizes
        self.samples: list[float] = []
        self._seconds = seconds

    def calls(self) -> Iterator[None]:
        """Yield at least once, and until the measurement's time is over."""
        deadline = time.perf_counter() + self._seconds
        yield
        while time.perf_counter() < deadline:
            yield

    async def time(self, call: Callable[..., Any], *arguments: object) -> Any:
        began = time.perf_counter()
        result = await resolved(call(*arguments))
        self.samples.append(time.perf_counter() - began)
        return result

    async def enter(self, context: Any) -> Any:
        if isinstance(context, AbstractContextManager):
            return self.enter_context(context)
        return await self.enter_async_context(context)

    def filled_pool(self) -> dict[bytes, bytes]:
        pairs = self.data.pairs(POOL_KEYS, WORK, self.sizes.value_bytes)
        self.helper.batch(pairs)
        return dict(pairs)


@contextmanager
def folder() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="shardkv-wide-") as name:
        yield Path(name)


# ---- Reads


async def get(run: Run) -> None:
    stored = run.data.blobs if run.sizes.value_bytes == run.sizes.blob_bytes else run.data.table
    for _ in run.calls():
        key, _ = run.data.rng.choice(stored)
        assert await run.time(run.api.get, key)


async def first_reply(run: Run) -> None:
    """From the creation of a client until it has read a key."""

    async def connect_and_get(key: bytes) -> Any:
        api = run.connect()
        assert await resolved(api.get(key))
        return api

    for _, key in zip(run.calls(), cycle(run.filled_pool())):
        api = await run.time(connect_and_get, key)
        await resolved(api.close())


async def multi_get(run: Run) -> None:
    for _ in run.calls():
        keys = [key for key, _ in run.data.rng.sample(run.data.table, run.sizes.batch_keys)]
        values = await run.time(run.api.multi_get, keys)
        assert len(values) == len(keys) and all(values)


async def _scan(run: Run, keys: int) -> None:
    for _ in run.calls():
        assert await run.time(run.api.scan, *run.data.table_range(keys), keys) == keys


async def scan(run: Run) -> None:
    await _scan(run, run.sizes.batch_keys)


async def long_scan(run: Run) -> None:
    await _scan(run, run.sizes.scan_keys)


async def snapshot_scan(run: Run) -> None:
    keys = run.sizes.scan_keys
    for _ in run.calls():
        await asyncio.sleep(SNAPSHOT_PAUSE_SECONDS)
        assert await run.time(run.api.snapshot_scan, *run.data.table_range(keys), keys) == keys


async def list_keys(run: Run) -> None:
    prefix = TABLE + b"%x" % run.data.rng.randrange(16)
    expected = sum(key.startswith(prefix) for key, _ in run.data.table)
    for _ in run.calls():
        assert await run.time(run.api.list_keys, prefix) == expected


async def count(run: Run) -> None:
    """Count the table again, after a few of its keys were written."""
    await resolved(run.api.count(TABLE))
    for _ in run.calls():
        run.helper.batch(run.data.rng.sample(run.data.table, WRITES_BETWEEN_COUNTS))
        assert await run.time(run.api.count, TABLE) == run.sizes.table_keys


async def first_count(run: Run) -> None:
    """Count the table while no earlier count helps, because a key was written in each cached block."""
    for _ in run.calls():
        run.helper.batch(run.data.table[::FIRST_COUNT_STRIDE])
        assert await run.time(run.api.count, TABLE) == run.sizes.table_keys


async def snapshot(run: Run) -> None:
    """Take a snapshot of the table, read one key in it, and close it."""
    for _ in run.calls():
        key, _ = run.data.rng.choice(run.data.table)
        await asyncio.sleep(SNAPSHOT_PAUSE_SECONDS)
        assert await run.time(run.api.snapshot_get, TABLE, key)


# ---- Writes


async def put(run: Run) -> None:
    for _, key in zip(run.calls(), cycle(run.filled_pool())):
        await run.time(run.api.put, key, run.data.value())


async def put_ttl(run: Run) -> None:
    for _, key in zip(run.calls(), cycle(run.filled_pool())):
        await run.time(run.api.put_ttl, key, run.data.value(), TTL_SECONDS)


async def cas(run: Run) -> None:
    pool = run.filled_pool()
    for _, key in zip(run.calls(), cycle(pool)):
        expected, pool[key] = pool[key], run.data.value()
        assert await run.time(run.api.cas, key, expected, pool[key])


async def delete(run: Run) -> None:
    pool: dict[bytes, bytes] = {}
    for _ in run.calls():
        pool = pool or run.filled_pool()
        await run.time(run.api.delete, key := pool.popitem()[0])
    assert not run.helper.get(key)


async def incr(run: Run) -> None:
    key = run.data.key()
    for number, _ in enumerate(run.calls(), 1):
        assert await run.time(run.api.incr, key) == number


async def transaction(run: Run) -> None:
    """Read a key, and write it unless it has changed."""
    for _, key in zip(run.calls(), cycle(run.filled_pool())):
        await run.time(run.api.read_modify_write, key, value := run.data.value())
    assert run.helper.get(key) == value


async def _write_many(run: Run, call: Callable[..., Any], count: int) -> None:
    keys = [run.data.key() for _ in range(count)]
    for _ in run.calls():
        pairs = [(key, run.data.value(run.sizes.small_value_bytes)) for key in keys]
        await run.time(call, pairs)
    assert run.helper.get(keys[-1]) == pairs[-1][1]


async def atomic(run: Run) -> None:
    await _write_many(run, run.api.atomic, run.sizes.atomic_keys)


async def batch(run: Run) -> None:
    await _write_many(run, run.api.batch, run.sizes.batch_keys)


async def delete_range(run: Run) -> None:
    run.data.reseed("range")  # With new keys, each measurement would pass the tombstones of all earlier ones.
    pairs = run.data.pairs(run.sizes.range_keys, TEMPORARY)
    for _ in run.calls():
        run.helper.batch(pairs)
        assert await run.time(run.api.delete_prefix, TEMPORARY) == len(pairs)


# ---- Coordination


async def _deliver(run: Run, follow: Callable[[bytes], Any]) -> None:
    """From the start of a put until the same caller has seen it."""
    run.callback(run.helper.delete_prefix, TEMPORARY)
    wait_for = await run.enter(follow(TEMPORARY))

    async def put_and_wait(key: bytes, value: bytes) -> None:
        await resolved(write(key, value))
        await resolved(wait_for(key))

    # A command that watches is a process of its own, so the start of another command would hide its delay.
    write = run.helper.put if isinstance(run.api, ViaCommand) else run.api.put
    await put_and_wait(run.data.key(TEMPORARY), run.data.value())  # This waits until the watch has begun.
    for _ in run.calls():
        await run.time(put_and_wait, run.data.key(TEMPORARY), run.data.value())


async def watch(run: Run) -> None:
    await _deliver(run, run.api.watch)


async def mirror(run: Run) -> None:
    await _deliver(run, run.api.mirror)


async def lock(run: Run) -> None:
    """Take and release a free lock."""
    name = run.data.key()
    for _ in run.calls():
        await run.time(run.api.lock, name)


async def _time_wake_up(run: Run, wait: Callable[[], Any], wake: Callable[[], object]) -> None:
    """Time from the start of `wake` in another thread until the instant that `wait` returns as its result."""

    def wake_later(delay: float) -> float:
        time.sleep(delay)
        began = time.perf_counter()
        wake()
        return began

    with ThreadPoolExecutor(1) as thread:
        began = thread.submit(wake_later, run.data.rng.uniform(*WAIT_SECONDS))
        run.samples.append(await resolved(wait()) - began.result())


async def waiting_lock(run: Run) -> None:
    """From the start of a release until the waiter has the lock."""
    name = run.data.key()
    for _ in run.calls():
        with ExitStack() as held:
            held.enter_context(run.helper.holding(name))
            await _time_wake_up(run, lambda: run.api.lock(name), held.close)


async def queue(run: Run) -> None:
    """Put a job, take it, and finish it."""
    jobs = await run.enter(run.api.queue(run.data.key()))
    for _ in run.calls():
        await run.time(run.api.pass_job, jobs, run.data.value())


async def waiting_take(run: Run) -> None:
    """From the start of a job's put until an idle worker has it."""
    name, payload = run.data.key(), run.data.value()
    worker, producer = await run.enter(run.api.queue(name)), await run.enter(run.helper.queue(name))
    for _ in run.calls():
        await _time_wake_up(run, lambda: run.api.work(worker), lambda: producer.put(payload))


# ---- The change log


def _start_of_period() -> float:
    time.sleep(CLOCK_MARGIN_SECONDS)
    since = time.time()
    time.sleep(CLOCK_MARGIN_SECONDS)
    return since


@cache
def _write_history(helper: Any, data: Data) -> float:
    helper.retain(TEMPORARY)
    since = _start_of_period()
    helper.batch(data.pairs(data.sizes.range_keys, TEMPORARY))
    return since


async def history(run: Run) -> None:
    since = _write_history(run.helper, run.data)
    for _ in run.calls():
        assert await run.time(run.api.history, TEMPORARY, since) == run.sizes.range_keys


async def undo(run: Run) -> None:
    run.helper.retain(TEMPORARY)
    for _ in run.calls():
        since, pairs = _start_of_period(), run.data.pairs(run.sizes.batch_keys, TEMPORARY)
        run.helper.batch(pairs)
        await run.time(run.api.undo, TEMPORARY, since)
        assert not run.helper.get(pairs[-1][0])


# ---- Files


async def backup(run: Run) -> None:
    for _ in run.calls():
        with folder() as target:
            await run.time(run.api.backup, target)


async def restore(run: Run) -> None:
    source, groups = run.enter_context(folder()), run.helper.site.groups
    run.api.backup(source)
    for _ in run.calls():
        with cluster_of(ROOT, groups=groups, shards=groups) as target:
            await run.time(ViaCommand(Site.of_cluster(target)).restore, source)


async def dump(run: Run) -> None:
    file = run.enter_context(folder()) / "dump.jsonl"
    for _ in run.calls():
        await run.time(run.api.dump, TABLE, file)
        assert file.read_bytes().count(b"\n") == run.sizes.table_keys
        file.unlink()


async def load(run: Run) -> None:
    file = run.enter_context(folder()) / "load.jsonl"
    run.data.reseed("load")  # Each measurement writes the same keys, so that the cluster does not keep growing.
    pairs = run.data.pairs(run.sizes.table_keys)
    with file.open("w") as lines:
        lines.writelines(
            json.dumps({"key": key.decode(), "value": value.decode()}) + "\n" for key, value in pairs
        )
    for _ in run.calls():
        await run.time(run.api.load, file)
    assert run.helper.get(pairs[-1][0]) == pairs[-1][1]
