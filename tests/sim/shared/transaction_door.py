"""Adds a clerk's transactions and snapshots to the calls of `clerk_door.py`."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from itertools import takewhile

from shardkv.client import errors
from tests.sim.shared.clerk_door import FAILURES, IMPOSSIBLE_WRITES, WRITES, ClerkDoor, entry_reads, outcome_of
from tests.sim.shared.door import ROUND_SECONDS, each_key, exactly, failed_expectation, listed
from tests.sim.shared.draws import END, KEYS, LOCK, START, end_of
from tests.sim.shared.history import DONE, NO_EFFECT, UNKNOWN, Call, Outcome
from tests.sim.shared.model import COUNTED, DISCARDED, IMPOSSIBLE, READS, Operation
from tests.sim.workloads.lone_clerks import Signal

BLIND_WRITES = ("put", "put", "put keeping the ttl", "append", "delete", "incr", "expire")
SETTLE_ATTEMPTS = 3
LOCK_SECONDS = 2.0


class TransactionDoor(ClerkDoor):
    def actions(self):
        return super().actions() | {
            self.atomic: 4,
            self.atomic_in_pipeline: 1,
            self.write_wide: 2,
            self.pipeline_behind_reader: 3,
            self.transaction: 4,
            self.transact: 2,
            self.fenced: 1,
            self.read_atomic: 2,
            self.snapshot: 1,
        }

    @asynccontextmanager
    async def committing(self, name: str, operations: Sequence[Operation] = ()) -> AsyncIterator[Call]:
        """Like `calling`, for a transaction. If its outcome is unknown, this usually asks for it."""
        call = self.begin(name, operations)
        try:
            yield call
        except errors.OutcomeUnknown as error:
            self.end(call, await self._settle(error) if self.rng.random() < 0.8 else UNKNOWN)
        except IMPOSSIBLE_WRITES:
            if name == "atomic" and (incr := _sole_increment(call.operations)) is not None:
                incr.result = IMPOSSIBLE
                call.has_only_read = len({each.key for each in call.operations}) > 1  # They may span groups.
                call.operations, call.after = [incr], ()
                self.end(call)
            else:
                self.end(call, NO_EFFECT)
        except FAILURES as error:
            self.end(call, outcome_of(error))
        else:
            self.end(call)

    async def _settle(self, error: errors.OutcomeUnknown) -> Outcome:
        """transactions.md: "you can settle either error again"."""
        if isinstance(error.__cause__, Signal):  # A real program gets the handler's error, which has no claim.
            return UNKNOWN
        for _ in range(SETTLE_ATTEMPTS):
            # transactions.md: "A forward step of a group's clock counts toward that hour."
            if isinstance(error, errors.SessionExpired):
                self.history.counts["forgotten transactions"] += 1
                break
            try:
                has_committed = await self.root.settle(error)
            except errors.OutcomeUnknown as later_error:
                error = later_error
            except FAILURES:
                continue
            else:
                self.history.counts["settled transactions"] += 1
                return DONE if has_committed else NO_EFFECT
        return UNKNOWN

    def _buffer(self, tx, write: Operation) -> None:
        """Add a write to a transaction of either kind."""
        key = self.inner(write.key)
        match write.kind:
            case "put":
                tx.put(key, write.argument, ttl=write.ttl)
            case "put keeping the ttl":
                tx.put(key, write.argument, keep_ttl=True)
            case "append":
                tx.append(key, write.argument)
            case "delete":
                tx.delete(key)
            case "incr":
                tx.add(key, write.argument, ttl=write.ttl)
            case "expire":
                tx.expire(key, write.ttl)

    # ---- One-shot transactions

    async def atomic(self, lock=None, expectations: Sequence[Operation] = ()) -> None:
        expectations, writes = expectations or self.draws.expectations(), self.draws.operations(BLIND_WRITES, 4)
        async with self.committing("atomic", [*expectations, *writes]) as call:
            # A transaction has no promised order with the later calls that overlap it.
            self.follow_earlier_writes(call, holds_back_later=False)
            atomic = self.clerk.atomic()
            if lock is not None:
                call.operations.append(_holding(lock))
                atomic.require(lock)
            for expectation in expectations:
                self._expect(atomic, expectation)
            for write in writes:
                self._buffer(atomic, write)
            if self.rng.random() < 0.5:
                is_done = await atomic.commit()
            else:
                results = await atomic.execute()
                is_done = results is not None
                record_results(writes if is_done else (), results or ())
            if not is_done:
                call.operations = [failed_expectation(expectations, atomic.unexpected)]
                call.after = ()

    def _expect(self, atomic, expectation: Operation) -> None:
        key = self.inner(expectation.key)
        if expectation.kind == "version":
            atomic.expect_version(key, expectation.result)
        elif expectation.result is None:
            atomic.expect_absent(key)
        else:
            atomic.expect(key, expectation.result)

    async def write_wide(self) -> None:
        """Write the keys of the wide reads at once, at times that fall into the pauses of those reads."""
        for _ in range(2):
            await asyncio.sleep(self.rng.uniform(0, ROUND_SECONDS / 4))
            puts = [Operation("put", key, self.draws.value()) for key in self.draws.wide_keys]
            async with self.committing("wide atomic", puts) as call:
                self.follow_earlier_writes(call, holds_back_later=False)
                atomic = self.clerk.atomic()
                for put in puts:
                    self._buffer(atomic, put)
                assert await atomic.commit(), "a transaction without expectations has not committed"

    async def atomic_in_pipeline(self) -> None:
        await asyncio.gather(*map(self.write, self.draws.operations(WRITES, 3)), self.atomic())

    async def pipeline_behind_reader(self) -> None:
        """Write a key that a transaction across groups may have locked, which postpones only some writes."""
        key = self.draws.key()
        committing = asyncio.create_task(self.atomic(expectations=[self.draws.expectation("get", key)]))
        await asyncio.sleep(self.rng.uniform(0, 0.003))
        kinds = self.rng.choice([(WRITES, WRITES), (("put",), ("expire",))])
        await asyncio.gather(committing, *(self.write(self.draws.operation(each, key)) for each in kinds))

    async def read_atomic(self) -> None:
        reads = [Operation("get", key) for key in self.draws.keys(6)]
        with self.calling("read_atomic", reads):
            values = await self.clerk.read_atomic([self.inner(read.key) for read in reads])
            for read in reads:
                read.result = values[self.inner(read.key)]

    # ---- Interactive transactions

    async def transaction(self) -> None:
        async with self.committing("transaction") as call, self.root.transaction() as tx:
            await self._work_in(self.view_of(tx), call)
            if self.rng.random() < 0.15:  # transactions.md: "`atomic` is allowed there and commits on its own."
                await self.atomic()

    async def transact(self) -> None:
        async with self.committing("transact") as call:
            if self.rng.random() < 0.5:
                await self.clerk.transact(self._work_in, call)
            else:
                await self.clerk.transactional(attempts=3)(self._work_in)(call)

    async def _work_in(self, tx, call: Call) -> None:
        """One attempt. All its reads must hold at the commit, as if they were made then."""
        call.operations, call.total = [], None
        keys = self.draws.keys(3)
        for _ in range(self.rng.randint(1, 5)):
            choice = self.rng.random()
            if choice < 0.4:
                write = self.draws.operation(BLIND_WRITES, self.rng.choice(keys))
                self._buffer(tx, write)
                _add_buffered_write(call.operations, write)
            elif choice < 0.8 or call.total is not None:
                await self._read_keys_in(tx, call, keys)
            else:
                await self._read_range_in(tx, call)
        await self.think()

    async def _read_keys_in(self, tx, call: Call, keys: list[bytes]) -> None:
        """transactions.md: "a key that was changed and changed back counts as unchanged".

        So the version of an entry need not hold at the commit.
        """
        method = self.rng.choice(["get", "get_many", "multi_get", "get_entry", "get_entries", "incr"])
        keys = keys if method in ("get_many", "multi_get", "get_entries") else [self.rng.choice(keys)]
        names, reads = [self.inner(key) for key in keys], [Operation("get", key) for key in keys]
        call.operations += reads
        match method:
            case "get":
                reads[0].result = await tx.get(names[0])
            case "get_many" | "multi_get":
                values = await (tx.get_many if method == "get_many" else tx.multi_get)(names)
                for read, name in zip(reads, names, strict=True):
                    read.result = values[name]
            case "get_entry":
                call.operations += entry_reads(keys[0], await tx.get_entry(names[0]))[:2]
            case "get_entries":
                entries = await tx.get_entries(names)
                for key, name in zip(keys, names, strict=True):
                    call.operations += entry_reads(key, entries[name])[:2]
            case "incr":
                incr = self.draws.operation(("incr",), keys[0])
                incr.result = await tx.incr(names[0], incr.argument, ttl=incr.ttl)
                call.operations.append(incr)

    async def _read_range_in(self, tx, call: Call) -> None:
        method = self.rng.choice(["scan", "scan", "count", "list_keys"])
        (start, end, arguments), earlier = self.draw_scan(), call.operations
        if method == "list_keys":
            start = self.draws.family()
            end = end_of(start)
        call.operations = earlier + each_key("exists", start, end, result=COUNTED)
        match method:
            case "scan":
                call.operations = earlier + self.scan_reads(start, end, arguments, await tx.scan(**arguments))
            case "count":
                call.total = exactly(await tx.count(self.inner(start), self.inner(end)))
            case "list_keys":
                found = [self.prefix + key for key in await tx.list_keys(self.inner(start))]
                call.operations = earlier + listed(call, start, found)

    # ---- Fenced transactions

    async def fenced(self) -> None:
        """Commit under a lock, which the caller has sometimes lost without noticing."""
        lock = self.root.lock(LOCK, ttl=LOCK_SECONDS, text="holder")
        with suppress(*FAILURES):
            if not await lock.acquire(blocking=False):
                return
            try:
                if self.rng.random() < 0.5:
                    await self.root.delete(LOCK)
                await (self.atomic(lock) if self.rng.random() < 0.3 else self._fenced_transaction(lock))
            finally:
                await lock.release()

    async def _fenced_transaction(self, lock) -> None:
        async with self.committing("fenced transaction") as call, self.root.transaction() as tx:
            tx.require(lock)
            holding = _holding(lock)
            if self.rng.random() < 0.5:
                await self._work_in(self.view_of(tx), call)
            call.operations.append(holding)

    # ---- Snapshots

    async def snapshot(self) -> None:
        """transactions.md: "All reads see one state that existed during the call to `snapshot()`"."""
        start, end, arguments = self.draw_scan()
        with self.calling("snapshot", [Operation("get", key) for key in KEYS]) as call:
            async with self.clerk.snapshot(self.inner(START), self.inner(END)) as snapshot:
                opened_at = self.history.now()
                await self.think()
                found = [pair async for pair in snapshot.scan(**arguments)]
                call.operations = self.scan_reads(start, end, arguments, found)
                await self.think()
                call.operations += await self._read_more_of(snapshot, call)
        if call.outcome is DONE:
            call.ended = opened_at

    async def _read_more_of(self, snapshot, call: Call) -> list[Operation]:
        key, keys = self.draws.key(), self.draws.keys(6)
        values = await snapshot.multi_get([self.inner(each) for each in keys])
        reads = [Operation("get", each, result=values[self.inner(each)]) for each in keys]
        reads.append(Operation("get", key, result=await snapshot.get(self.inner(key))))
        reads += entry_reads(key, await snapshot.get_entry(self.inner(key)))
        if self.rng.random() < 0.5:
            family = self.draws.family()
            found = [self.prefix + each async for each in snapshot.list_keys(self.inner(family))]
            return reads + listed(call, family, found)
        start, end = self.draws.range()
        call.total = exactly(await snapshot.count(self.inner(start), self.inner(end)))
        return reads + each_key("exists", start, end, result=COUNTED)


def record_results(writes: Sequence[Operation], numbers: Sequence[int]) -> None:
    """Record the numbers that `execute` and gRPC's `Txn` return. That of a put is 0."""
    for write, number in zip(writes, numbers, strict=True):
        write.result = (number or None) if write.kind.startswith("put") else number


def _add_buffered_write(operations: list[Operation], write: Operation) -> None:
    """transactions.md: "a `put` or `delete` replaces an earlier `add` to its key, even one that would fail"."""
    if write.kind.startswith(("put", "delete")):
        earlier = [each for each in reversed(operations) if each.key == write.key]
        for replaced in takewhile(lambda each: each.kind not in READS, earlier):
            if replaced.kind == "incr":
                replaced.result = DISCARDED
    operations.append(write)


def _sole_increment(operations: Sequence[Operation]) -> Operation | None:
    """The increment that must have failed on a stored value, if there is no other explanation for the error."""
    increments = [each for each in operations if each.kind == "incr"]
    assert increments, f"a transaction without an increment has found no counter: {operations}"
    first_write = next(each for each in operations if each.key == increments[0].key and each.kind not in READS)
    return first_write if increments == [first_write] else None


def _holding(lock) -> Operation:
    """kv.proto: a lock's value "is the fencing token in decimal, a space, and the text"."""
    return Operation("get", LOCK, result=b"%d holder" % lock.fence)
