"""One use of each public call that waits, for the tests that interrupt them.

The module is written for the async clerk, and `blocking()` derives the version for the blocking one. Every
write that could be applied twice adds 1 to LOW, or to both LOW and HIGH.
"""

from collections.abc import AsyncIterator
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

from scripts.unasync import as_blocking
from shardkv import ANY_VERSION
from shardkv.client import JSON, Claim
from tests.helpers.clerk_methods import END, KEY, KEYS, METHODS, PREFIX, START, VALUE, WRITE

LOW, HIGH = b"\x01", b"\xfe"  # With two groups, each has one of these keys.
BOTH = [LOW, HIGH]
NOTE, LOCK, QUEUE = b"\x01note", b"\x01lock", b"\x01queue"
FOR_READS = {KEY: LOW, KEYS: BOTH, VALUE: "0", START: LOCK, END: LOCK + b"\xff", PREFIX: LOW}
FOR_WRITES = FOR_READS | {KEY: NOTE, KEYS: [NOTE], START: NOTE, END: NOTE + b"\1", PREFIX: NOTE}


class Calls:
    """Each public method is one use. `other` is a second clerk, whose calls run inside `uninterrupted`."""

    def __init__(self, clerk, other, uninterrupted=nullcontext):
        self._clerk, self._other, self._uninterrupted = clerk, other, uninterrupted
        self._runs = 0

    # ---- Writes

    async def put(self):
        await self._clerk.put(NOTE, "1", ttl=60)

    async def pop(self):
        await self._clerk.put(NOTE, "1", keep_ttl=True)
        await self._clerk.pop(NOTE)

    async def put_if(self):
        await self._clerk.put_if(LOW, "1", ANY_VERSION)

    async def delete_if(self):
        await self._clerk.delete_if(NOTE, ANY_VERSION)

    async def batch(self):
        async with self._clerk.batch() as batch:
            batch.incr(LOW)
            batch.put(NOTE, "1")

    # ---- Transactions

    async def atomic(self):
        await self._clerk.atomic().add(LOW).add(HIGH).commit()

    async def atomic_execute(self):
        await self._clerk.atomic().add(LOW).add(HIGH).execute()

    async def transaction(self):
        async with self._clerk.transaction() as self._tx:  # The variable outlives the block.
            await self._add(self._tx)

    async def transact(self):
        await self._clerk.transact(self._add)

    async def transactional(self):
        """The first attempt has inconsistent reads, and loses a conflict. The second one runs in its turn."""

        @self._clerk.transactional()
        async def contend(tx):
            self._runs += 1
            await tx.get(NOTE)
            await self._add(tx)
            if self._runs == 1:
                with self._uninterrupted():
                    await self._other.incr(NOTE)
                await tx.get(LOW + b"a")
                await tx.get_entry(LOW + b"b")
                await tx.list_keys(LOW + b"c")

        await contend()

    async def namespace(self):
        async def add(tx):
            await tx.incr(LOW)
            await tx.incr(HIGH)

        await self._clerk.namespace(b"", codec=JSON).transact(add)

    async def settle(self):
        await self._clerk.settle(Claim(bytes(range(16)), 1, LOW, self._clerk._core.clocks.highest_ms))

    async def _add(self, tx):
        for key, value in (await tx.get_many(BOTH)).items():
            tx[key] = str(int(value) + 1)

    # ---- Snapshots, locks and watches

    async def snapshot(self):
        async with self._clerk.snapshot(prefix=LOW) as self._snapshot:
            await self._snapshot.get(LOW)
            await self._snapshot.count()
            return [pair async for pair in self._snapshot.scan(limit=1)]

    async def lock(self):
        self._lock = self._clerk.lock(LOCK)
        async with self._lock:
            pass

    async def semaphore(self):
        self._lock = self._clerk.semaphore(LOCK, 2)
        async with self._lock:
            pass

    async def register(self):
        self._lock = self._clerk.register(LOCK, "here")
        async with self._lock:
            await self._lock.update("there")

    async def queue(self):
        async with self._clerk.queue(QUEUE, max_attempts=1_000_000) as queue:
            await queue.put("job")
            await queue.release(*await queue.take())
            await queue.finish(*await queue.take(16), atomic=self._clerk.atomic().add(LOW))

    async def holder(self):
        await self._clerk.holder(NOTE + b"!")

    async def watch(self):
        with self._clerk.watch(LOW) as events:
            await events.next(timeout=60)

    async def mirror(self):
        with await self._clerk.mirror(LOW) as mirror:
            return mirror[LOW]


def use_of(method):
    samples = FOR_WRITES if method.permission is WRITE and not method.adds_one else FOR_READS
    options = {"limit": 1} if method.name in ("scan", "scan_entries", "list_keys") else {}

    async def use(self):
        call = method.call(self._clerk, samples, **options)
        return [each async for each in call] if isinstance(call, AsyncIterator) else await call

    return use


for method in METHODS:
    if method.name not in (*vars(Calls), "get_entries"):  # `get_entry` calls `get_entries`.
        setattr(Calls, method.name, use_of(method))

NAMES = [name for name in vars(Calls) if not name.startswith("_")]
AT_MOST_ONCE = ({0}, {1})  # The results of `take_counters` that are right.
ADD_TO_LOW = {"batch", "put_if", "queue", *(method.name for method in METHODS if method.adds_one)}
ADD_TO_BOTH = {"atomic", "atomic_execute", "transaction", "transact", "transactional", "namespace"}


async def take_counters(tx, name):
    """Return what the call has added, and reset that. The clerk orders this behind its earlier writes."""
    values = await tx.get_many(BOTH if name in ADD_TO_BOTH else [LOW])
    if name in ADD_TO_BOTH | ADD_TO_LOW:
        for key in values:
            tx[key] = "0"
    return {int(value) for value in values.values()}


def blocking():
    source = Path(__file__).read_text().partition("\ndef blocking")[0]
    exec(compile(as_blocking(source), __file__, "exec"), names := {})
    return SimpleNamespace(**names)
