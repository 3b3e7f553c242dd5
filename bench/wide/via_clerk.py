"""The adapters for the blocking clerk, the async clerk and a namespace.

All adapters take whole keys and values as bytes. A method that reads a range returns the number of its items.
"""

import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from typing import Any

from bench.wide.addresses import TIMEOUT_SECONDS, Site
from bench.wide.data import ROOT, Pairs
from bench.wide.via_command import ViaCommand
from shardkv import JSON, AsyncShardClerk, ChangesLost, ShardClerk


def length(items: Iterable[object]) -> int:
    return sum(1 for _ in items)


async def async_length(items: AsyncIterator[object]) -> int:
    return sum([1 async for _ in items])


class ViaClerk:
    _connect: Any = ShardClerk

    def __init__(self, site: Site) -> None:
        self._clerk: Any = self._connect(site.controllers.split(","))
        self._keys = self._clerk  # The object with the calls for keys.

    def _key(self, key: bytes) -> Any:
        return key

    def _value(self, value: bytes) -> Any:
        return value

    def close(self) -> Any:
        return self._clerk.close()

    def get(self, key: bytes) -> Any:
        return self._keys.get(self._key(key))

    def multi_get(self, keys: list[bytes]) -> Any:
        return self._keys.multi_get(keys).values()

    def scan(self, start: bytes, end: bytes, keys: int) -> Any:
        return length(self._keys.scan(self._key(start), self._key(end)))

    def list_keys(self, prefix: bytes) -> Any:
        return length(self._keys.list_keys(self._key(prefix)))

    def count(self, prefix: bytes) -> Any:
        return self._keys.count(prefix=self._key(prefix))

    def snapshot_get(self, prefix: bytes, key: bytes) -> Any:
        with self._keys.snapshot(prefix=self._key(prefix)) as snapshot:
            return snapshot.get(self._key(key))

    def snapshot_scan(self, start: bytes, end: bytes, keys: int) -> Any:
        with self._keys.snapshot(self._key(start), self._key(end)) as snapshot:
            return length(snapshot.scan())

    def put(self, key: bytes, value: bytes) -> Any:
        return self._keys.put(self._key(key), self._value(value))

    def put_ttl(self, key: bytes, value: bytes, ttl: int) -> Any:
        return self._keys.put(self._key(key), self._value(value), ttl=ttl)

    def cas(self, key: bytes, expected: bytes, value: bytes) -> Any:
        return self._keys.cas(self._key(key), self._value(expected), self._value(value))

    def delete(self, key: bytes) -> Any:
        return self._keys.delete(self._key(key))

    def incr(self, key: bytes) -> Any:
        return self._keys.incr(self._key(key))

    def read_modify_write(self, key: bytes, value: bytes) -> Any:
        def replace(tx: Any) -> None:
            assert tx.get(self._key(key))
            tx.put(self._key(key), self._value(value))

        self._keys.transact(replace)

    def _add_puts(self, writes: Any, pairs: Pairs) -> Any:
        for key, value in pairs:
            writes.put(key, value)
        return writes

    def atomic(self, pairs: Pairs) -> Any:
        return self._add_puts(self._keys.atomic(), pairs).commit()

    def batch(self, pairs: Pairs) -> Any:
        with self._keys.batch() as batch:
            self._add_puts(batch, pairs)

    def delete_prefix(self, prefix: bytes) -> Any:
        return self._keys.delete_prefix(self._key(prefix))

    @contextmanager
    def watch(self, prefix: bytes) -> Iterator[Callable[[bytes], None]]:
        def wait_for(key: bytes) -> None:
            while getattr(events.next(TIMEOUT_SECONDS), "key", None) != self._key(key):
                pass

        with self._keys.watch(self._key(prefix)) as events:
            yield wait_for

    @contextmanager
    def mirror(self, prefix: bytes) -> Iterator[Callable[[bytes], None]]:
        def wait_for(key: bytes) -> None:
            assert mirror.wait(lambda: self._key(key) in mirror, TIMEOUT_SECONDS)

        with self._keys.mirror(self._key(prefix)) as mirror:
            yield wait_for

    def lock(self, name: bytes) -> Any:
        """Take and release a lock, and return the time at which it was held."""
        with self._clerk.lock(name):
            return time.perf_counter()

    def queue(self, name: bytes) -> Any:
        return closing(self._clerk.queue(name))

    def work(self, queue: Any) -> Any:
        """Take and finish a job, and return the time at which it was taken."""
        (job,) = queue.take(wait=TIMEOUT_SECONDS)
        taken_at = time.perf_counter()
        queue.finish(job)
        return taken_at

    def pass_job(self, queue: Any, payload: bytes) -> Any:
        queue.put(self._value(payload))
        self.work(queue)

    def history(self, prefix: bytes, since: float) -> Any:
        return length(self._keys.history(self._key(prefix), since=since))

    def undo(self, prefix: bytes, since: float) -> Any:
        return self._keys.undo(self._key(prefix), since=since)


class Helper(ViaClerk):
    """A clerk for the work that is not timed."""

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self.site = site
        self._retains = False

    def holding(self, name: bytes) -> Any:
        return self._clerk.lock(name)

    def retain(self, prefix: bytes) -> None:
        """Turn the change log on, and wait until every group keeps it."""
        if not self._retains:
            ViaCommand(self.site).run("admin", "retain", prefix)
        while not self._retains:
            with suppress(ChangesLost):
                self.history(prefix, time.time())
                self._retains = True
            time.sleep(0.05)


class ViaNamespace(ViaClerk):
    """Its times include the decoding of each argument to an object, which an application would already have."""

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self._keys = self._clerk.namespace(ROOT.decode(), codec=JSON)

    def _key(self, key: bytes) -> str:
        return key[len(ROOT) :].decode()

    def _value(self, value: bytes) -> object:
        return {"text": value[len(b'{"text":"') : -len(b'"}')].decode()}

    def queue(self, name: bytes) -> Any:
        return closing(self._clerk.queue(name, codec=JSON))

    def multi_get(self, keys: list[bytes]) -> Any:
        return self._keys.multi_get(list(map(self._key, keys))).values()

    def _add_puts(self, writes: Any, pairs: Pairs) -> Any:
        for key, value in pairs:
            writes.put(self._key(key), self._value(value))
        return writes


class ViaAsyncClerk(ViaClerk):
    """The methods that it inherits return the clerk's coroutines."""

    _connect = AsyncShardClerk

    async def multi_get(self, keys: list[bytes]) -> Any:
        return (await self._clerk.multi_get(keys)).values()

    async def scan(self, start: bytes, end: bytes, keys: int) -> int:
        return await async_length(self._clerk.scan(start, end))

    async def list_keys(self, prefix: bytes) -> int:
        return await async_length(self._clerk.list_keys(prefix))

    async def snapshot_get(self, prefix: bytes, key: bytes) -> Any:
        async with self._clerk.snapshot(prefix=prefix) as snapshot:
            return await snapshot.get(key)

    async def snapshot_scan(self, start: bytes, end: bytes, keys: int) -> int:
        async with self._clerk.snapshot(start, end) as snapshot:
            return await async_length(snapshot.scan())

    async def read_modify_write(self, key: bytes, value: bytes) -> None:
        async def replace(tx: Any) -> None:
            assert await tx.get(key)
            tx.put(key, value)

        await self._clerk.transact(replace)

    async def batch(self, pairs: Pairs) -> None:
        async with self._clerk.batch() as batch:
            self._add_puts(batch, pairs)

    @asynccontextmanager
    async def watch(self, prefix: bytes) -> AsyncIterator[Callable[[bytes], Awaitable[None]]]:
        async def wait_for(key: bytes) -> None:
            while getattr(await events.next(TIMEOUT_SECONDS), "key", None) != key:
                pass

        async with self._clerk.watch(prefix) as events:
            yield wait_for

    @asynccontextmanager
    async def mirror(self, prefix: bytes) -> AsyncIterator[Callable[[bytes], Awaitable[None]]]:
        async def wait_for(key: bytes) -> None:
            assert await mirror.wait(lambda: key in mirror, TIMEOUT_SECONDS)

        with closing(await self._clerk.mirror(prefix)) as mirror:
            yield wait_for

    async def lock(self, name: bytes) -> float:
        async with self._clerk.lock(name):
            return time.perf_counter()

    def queue(self, name: bytes) -> Any:
        return self._clerk.queue(name)

    async def work(self, queue: Any) -> float:
        (job,) = await queue.take(wait=TIMEOUT_SECONDS)
        taken_at = time.perf_counter()
        await queue.finish(job)
        return taken_at

    async def pass_job(self, queue: Any, payload: bytes) -> None:
        await queue.put(payload)
        await self.work(queue)

    async def history(self, prefix: bytes, since: float) -> int:
        return await async_length(self._clerk.history(prefix, since=since))
