"""The calls of a Python clerk outside transactions. They go to the clerk itself, or to a namespace of it."""

import asyncio
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from math import inf

from shardkv import Entry
from shardkv.client import AsyncShardClerk, errors
from tests.sim.shared.access import User
from tests.sim.shared.checker import WrongReply
from tests.sim.shared.door import Door, Run, each_key, exactly, listed, scanned
from tests.sim.shared.draws import KEYS, end_of
from tests.sim.shared.history import DENIED, NO_EFFECT, UNKNOWN, Call, Outcome
from tests.sim.shared.model import COUNTED, IMPOSSIBLE, READS, UNSEEN, Between, Not, Operation
from tests.sim.shared.watched_copy import WatchedCopy

BATCH_WRITES = ("put", "append", "delete", "incr", "expire", "cas", "put_if")
WRITES = (*BATCH_WRITES, "put", "put keeping the ttl", "delete_if")
TRANSACTIONS = ("atomic", "pop", "transact", "transaction", "fenced transaction")  # These may only read.
IMPOSSIBLE_WRITES = (errors.NotANumber, errors.CounterOverflow)
# Faults and conflicts can cause these errors. Any other error fails the seed.
OUTCOMES = {
    errors.OutcomeUnknown: UNKNOWN,
    errors.PermissionDenied: DENIED,
    errors.DeadlineExceeded: NO_EFFECT,
    errors.Unavailable: NO_EFFECT,
    errors.Busy: NO_EFFECT,
    errors.OutOfSpace: NO_EFFECT,
    errors.SnapshotExpired: NO_EFFECT,
    errors.TransactionConflict: NO_EFFECT,
    errors.LockLost: NO_EFFECT,
}
FAILURES = tuple(OUTCOMES)
ANY_TTL = Between(0.0, 1e9)


def outcome_of(error: BaseException) -> Outcome:
    for kind, outcome in OUTCOMES.items():
        if isinstance(error, kind):
            return outcome
    raise error


def entry_reads(key: bytes, entry: Entry | None) -> list[Operation]:
    """The reads of a key's value, TTL and version, in this order."""
    if entry is None:
        return [Operation("get", key, result=None)]
    results = {"get": entry.value, "ttl": inf if entry.ttl is None else entry.ttl, "version": entry.version}
    return [Operation(kind, key, result=result) for kind, result in results.items()]


class ClerkDoor(Door):
    def __init__(self, run: Run, name: str, user: User, clerk: AsyncShardClerk, prefix: bytes = b"") -> None:
        """With a `prefix`, the calls go through a namespace."""
        super().__init__(run, name, user)
        self.root, self.prefix = clerk, prefix
        self.clerk = clerk.namespace(prefix) if prefix else clerk
        self._unfinished = defaultdict[bytes, list[Call]](list)  # The writes that later ones must follow.

    def actions(self):
        return {
            self.read: 3,
            self.write: 4,
            self.pipeline: 4,
            self.batch: 2,
            self.pop: 0.5,
            self.read_stale: 0.3,
            self.read_many: 1,
            self.read_entries: 2,
            self.scan: 2,
            self.scan_entries: 0.7,
            self.scan_ttls: 0.7,
            self.list_keys: 0.5,
            self.list_by_watch: 0.5,
            self.count: 0.7,
            self.delete_range: 0.5,
        }

    def inner(self, key: bytes) -> bytes:
        """The name of a key in the namespace."""
        return key.removeprefix(self.prefix)

    def view_of(self, target):
        """The namespace's view of a batch or a transaction."""
        return self.clerk.within(target) if self.prefix else target

    @contextmanager
    def calling(self, name: str, operations: Sequence[Operation], **properties: object) -> Iterator[Call]:
        """Record the call in the block, with the outcome that its error gives, and suppress that error."""
        call = self.begin(name, operations, **properties)
        try:
            yield call
        except FAILURES as error:
            self.end(call, outcome_of(error))
        else:
            self.end(call)

    def must_follow(self, call: Call, in_doubt_since: float) -> bool:
        """The writes of a call that has ended precede each later write, range delete and transaction."""
        return in_doubt_since < call.began and (call.is_write or call.name in TRANSACTIONS)

    def follow_earlier_writes(self, call: Call, holds_back_later: bool = True) -> None:
        """guarantees.md: a clerk's writes to one key "take effect in the order of the calls"."""
        earlier: list[Call] = []
        for key in dict.fromkeys(each.key for each in call.operations if each.kind not in READS):
            unfinished = self._unfinished[key] = [each for each in self._unfinished[key] if each.ended == inf]
            earlier += unfinished
            if holds_back_later:
                unfinished.append(call)
        call.after = list(dict.fromkeys(earlier))

    # ---- Single keys

    async def read(self) -> None:
        read = self.draws.operation(("get", "get", "exists", "ttl"))
        key = self.inner(read.key)
        with self.calling(read.kind, [read]):
            match read.kind:
                case "get":
                    read.result = await self.clerk.get(key, consistency=self._consistency())
                case "exists":
                    read.result = await self.clerk.exists(key)
                case "ttl":
                    read.result = await self.clerk.ttl(key)

    async def read_stale(self) -> None:
        """guarantees.md: such reads "can return old values, and can go back in time"."""
        key = self.draws.key()
        with suppress(*FAILURES):
            value = await self.clerk.get(self.inner(key), consistency="stale")
            if all(change.value != value for change in self.history.changes[key]):
                raise WrongReply(f"a stale read has found {value!r}, which {key!r} has never had")

    async def write(self, write: Operation | None = None) -> None:
        write = write or self.draws.operation(WRITES)
        with self.calling(write.kind, [write]) as call:
            self.follow_earlier_writes(call)
            try:
                write.result = await self._send(write)
            except IMPOSSIBLE_WRITES:
                write.result = IMPOSSIBLE

    async def _send(self, write: Operation) -> object:
        clerk, key, argument, ttl = self.clerk, self.inner(write.key), write.argument, write.ttl
        match write.kind:
            case "put":
                return await clerk.put(key, argument, ttl=ttl)
            case "put keeping the ttl":
                return await clerk.put(key, argument, keep_ttl=True)
            case "append":
                await clerk.append(key, argument)
                return UNSEEN
            case "delete":
                return await clerk.delete(key)
            case "incr":
                return await clerk.incr(key, argument, ttl=ttl)
            case "expire":
                return await clerk.expire(key, ttl)
            case "cas" if write.expected is None:
                return await clerk.put_if_absent(key, argument, ttl=ttl)
            case "cas":
                return await clerk.cas(key, write.expected, argument, ttl=ttl)
            case "put_if":
                return await clerk.put_if(key, argument, write.expected, ttl=ttl)
            case "delete_if":
                return await clerk.delete_if(key, write.expected)

    async def pipeline(self) -> None:
        await asyncio.gather(*map(self.write, self.draws.operations((*WRITES, "expire", "expire"), 5)))

    async def pop(self) -> None:
        read = Operation("get", self.draws.key())
        with self.calling("pop", [read, Operation("delete", read.key)]) as call:
            read.result = await self.clerk.pop(self.inner(read.key))
            if read.result is None:
                call.operations = [read]

    # ---- Batches

    async def batch(self) -> None:
        writes, root_batch = self.draws.operations(BATCH_WRITES, 6), self.root.batch()
        calls = [self.begin("batch", [write]) for write in writes]
        for call, write in zip(calls, writes, strict=True):
            self.follow_earlier_writes(call)
            self._add_to_batch(self.view_of(root_batch), write)
        try:
            outcomes = await root_batch.execute()
        except errors.BatchError as error:
            outcomes = error.outcomes
        for call, write, outcome in zip(calls, writes, outcomes, strict=True):
            if isinstance(outcome, IMPOSSIBLE_WRITES):
                outcome = IMPOSSIBLE
            if isinstance(outcome, Exception):
                self.end(call, outcome_of(outcome))
            else:
                write.result = UNSEEN if write.kind == "append" and outcome is not IMPOSSIBLE else outcome
                self.end(call)

    def _add_to_batch(self, batch, write: Operation) -> None:
        key, argument, ttl = self.inner(write.key), write.argument, write.ttl
        match write.kind:
            case "put":
                batch.put(key, argument, ttl=ttl)
            case "append":
                batch.append(key, argument)
            case "delete":
                batch.delete(key)
            case "incr":
                batch.incr(key, argument, ttl=ttl)
            case "expire":
                batch.expire(key, ttl)
            case "cas" if write.expected is None:
                batch.put_if_absent(key, argument, ttl=ttl)
            case "cas":
                batch.cas(key, write.expected, argument, ttl=ttl)
            case "put_if":
                batch.put_if(key, argument, write.expected, ttl=ttl)

    # ---- Several keys. api.md: "Each read is linearizable on its own".

    async def read_many(self) -> None:
        reads = [Operation("get", key) for key in self.draws.keys(10)]
        with self.calling("multi_get", reads, is_atomic=False):
            keys = [self.inner(read.key) for read in reads]
            values = await self.clerk.multi_get(keys, consistency=self._consistency())
            for read, key in zip(reads, keys, strict=True):
                read.result = values[key]

    async def read_entries(self, keys: Sequence[bytes] = ()) -> None:
        keys = keys or self.draws.keys(4)
        with self.calling("get_entries", [Operation("get", key) for key in keys], is_atomic=False) as call:
            if len(keys) == 1:
                call.operations = entry_reads(keys[0], await self.clerk.get_entry(self.inner(keys[0])))
            else:
                entries = await self.clerk.get_entries([self.inner(key) for key in keys])
                call.operations = [read for key in keys for read in entry_reads(key, entries[self.inner(key)])]

    # ---- Ranges. client.md: "Each page is atomic, but the whole call is not." A clerk hides its pages.

    def draw_scan(self) -> tuple[bytes, bytes, dict[str, object]]:
        """The bounds of the keys that a scan may find, and its arguments."""
        (start, end), reverse = self.draws.range(), self.rng.random() < 0.5
        arguments = {"start": self.inner(start), "end": self.inner(end)}
        if self.rng.random() < 0.25:
            start = self.draws.family()
            end, arguments = end_of(start), {"prefix": self.inner(start)}
        keys = [key for key in KEYS if start <= key < end]
        if len(keys) > 1 and self.rng.random() < 0.3:
            after = self.rng.choice(keys[1:] if reverse else keys[:-1])
            start, end = (start, after) if reverse else (after + b"\0", end)
            arguments["after"] = self.inner(after)
        return start, end, arguments | {"reverse": reverse, "limit": self.rng.choice([None, None, 1, 3, 5])}

    def scan_reads(self, start: bytes, end: bytes, arguments, found, kind: str = "get") -> list[Operation]:
        found = [(self.prefix + key, result) for key, result in found]
        return scanned(start, end, found, arguments["limit"], arguments["reverse"], kind)

    async def scan(self) -> None:
        start, end, arguments = self.draw_scan()
        with self.calling("scan", each_key("get", start, end), is_atomic=False) as call:
            if self.rng.random() < 0.3:
                found = [(key, True) async for key in self.clerk.scan(**arguments, keys_only=True)]
                call.operations = self.scan_reads(start, end, arguments, found, "exists")
            else:
                found = [pair async for pair in self.clerk.scan(**arguments, consistency=self._consistency())]
                call.operations = self.scan_reads(start, end, arguments, found)

    async def scan_entries(self) -> None:
        start, end, arguments = self.draw_scan()
        with self.calling("scan_entries", each_key("get", start, end), is_atomic=False) as call:
            found = [pair async for pair in self.clerk.scan_entries(**arguments)]
            covered = self.scan_reads(start, end, arguments, found)
            call.operations = [read for each in covered for read in entry_reads(each.key, each.result)]

    async def scan_ttls(self) -> None:
        start, end = self.draws.range()
        with self.calling("ttls", each_key("ttl", start, end), is_atomic=False) as call:
            found = [pair async for pair in self.clerk.ttls(self.inner(start), self.inner(end))]
            covered = self.scan_reads(start, end, {"limit": None, "reverse": False}, found)
            for read, each in zip(call.operations, covered, strict=True):
                read.result = Not(ANY_TTL) if each.result is None else each.result

    async def list_keys(self) -> None:
        family = self.draws.family()
        with self.calling("list_keys", each_key("exists", family, end_of(family)), is_atomic=False) as call:
            found = [self.prefix + key async for key in self.clerk.list_keys(self.inner(family))]
            call.operations = listed(call, family, found)

    async def list_by_watch(self) -> None:
        """guarantees.md: "the events of one transaction can arrive apart".

        So a listing is not linearizable, and must only have what the replicas had applied when it began.
        """
        start, end = self.draws.range()
        with self.calling("watch", each_key("get", start, end), is_atomic=False):
            copy = WatchedCopy(self.history, f"the listing of {self.name}", start, end)
            async with self.clerk.watch(start=self.inner(start), end=self.inner(end), synced=True) as watch:
                while not copy.is_synced:
                    copy.on_event(await watch.next(self.root.timeout), self.prefix)

    async def count(self) -> None:
        start, end = self.draws.range()
        with self.calling("count", each_key("exists", start, end, result=COUNTED), is_atomic=False) as call:
            call.total = exactly(await self.clerk.count(self.inner(start), self.inner(end)))

    async def delete_range(self) -> None:
        family = self.draws.family() if self.rng.random() < 0.3 else None
        start, end = (family, end_of(family)) if family else self.draws.range(6)
        deletes = each_key("delete", start, end, result=COUNTED)
        with self.calling("delete_range", deletes, is_atomic=False) as call:
            if family:
                call.total = exactly(await self.clerk.delete_prefix(self.inner(family)))
            else:
                call.total = exactly(await self.clerk.delete_range(self.inner(start), self.inner(end)))

    def _consistency(self) -> str:
        return self.rng.choice(["leader", "leader", "any"])
