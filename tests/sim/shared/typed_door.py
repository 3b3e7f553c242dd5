"""The calls of a nested namespace with text keys and a codec, which go up to the bounds of that namespace.

Each call is in the namespace of one family. Its neighbours have keys too, and so does the family's prefix.
api.md: "A key that equals the prefix is not in the namespace."
"""

from contextlib import suppress

from shardkv import Change, Reset, Synced
from shardkv.client import errors
from tests.sim.shared.checker import WrongReply
from tests.sim.shared.clerk_door import ClerkDoor
from tests.sim.shared.door import each_key, exactly, scanned
from tests.sim.shared.draws import PREFIX, end_of, keys_in
from tests.sim.shared.model import COUNTED, Operation, Satisfying
from tests.sim.shared.watched_copy import WatchedCopy

PADDING = "."  # `draws.py` fills up its large values with this.


class PaddedText:
    """A codec in which a value has several encodings, because its padding does not count."""

    def encode(self, value: str) -> str:
        return value

    def decode(self, data: bytes) -> str:
        return data.decode().rstrip(PADDING)


def unpadded(data: bytes | None) -> str | None:
    return None if data is None else PaddedText().decode(data)


def decoded_as(value: str | None) -> Satisfying:
    return Satisfying(f"decoded as {value!r}", lambda data: unpadded(data) == value)


class TypedDoor(ClerkDoor):
    def actions(self):
        return {
            self.swap: 4,
            self.scan_all: 3,
            self.count_all: 1,
            self.list_all: 1,
            self.read_in_transaction: 1.5,
            self.read_in_snapshot: 0.7,
            self.list_by_watch: 0.5,
            self.delete_all: 0.3,
            self.think: 4,
        }

    def _enter(self) -> tuple[bytes, bytes]:
        """Choose the namespace for the next call, and return the bounds of its keys."""
        self.prefix = self.draws.family()
        outer = self.root.namespace(PREFIX.decode(), codec=PaddedText())
        self.clerk = outer.namespace(self.prefix.removeprefix(PREFIX).decode())
        return self.prefix + b"\0", end_of(self.prefix)

    def inner(self, key: bytes) -> str:
        return super().inner(key).decode(errors="surrogateescape")

    def _outer(self, name: str) -> bytes:
        return self.prefix + name.encode(errors="surrogateescape")

    async def swap(self) -> None:
        """api.md: it sets the key "if its decoded value equals `expected`"."""
        write = self.draws.operation(("cas",), self.rng.choice(keys_in(*self._enter())))
        name, expected, value = self.inner(write.key), unpadded(write.expected), write.argument.decode()
        way = self.rng.choice(["cas", "batch", "atomic"])
        with self.calling(way, [write]):
            if way == "cas":
                write.result = await self.clerk.cas(name, expected, value, ttl=write.ttl)
            elif way == "batch":
                write.result = await self._swap_in_batch(name, expected, value, write.ttl)
            else:
                atomic = self.clerk.atomic()
                atomic = atomic.expect_absent(name) if expected is None else atomic.expect(name, expected)
                write.result = await atomic.put(name, value, ttl=write.ttl).commit()

    async def _swap_in_batch(self, name: str, expected: str | None, value: str, ttl: float | None) -> bool:
        try:
            async with self.clerk.batch() as batch:
                batch.cas(name, expected, value, ttl=ttl)
        except errors.BatchError as error:
            raise error.outcomes[0] from None
        return batch.results[0]

    def _draw_open_scan(self, start: bytes, end: bytes) -> tuple[bytes, bytes, dict[str, object]]:
        """The bounds of the keys that a scan may find, and its arguments, which have at most one bound."""
        arguments = {"reverse": self.rng.random() < 0.5, "limit": self.rng.choice([None, None, 1, 2])}
        bound, key = (
            self.rng.choice([None, None, "start", "end", "after"]),
            self.rng.choice(keys_in(start, end)),
        )
        if bound is None:
            return start, end, arguments
        if bound == "end" or (bound == "after" and arguments["reverse"]):
            end = key
        else:
            start = key if bound == "start" else key + b"\0"
        return start, end, arguments | {bound: self.inner(key)}

    def scan_reads(self, start: bytes, end: bytes, arguments, found, kind: str = "get") -> list[Operation]:
        found = [(self._outer(name), decoded_as(value)) for name, value in found]
        return scanned(start, end, found, arguments["limit"], arguments["reverse"], kind)

    async def scan_all(self) -> None:
        start, end, arguments = self._draw_open_scan(*self._enter())
        with self.calling("scan", each_key("get", start, end), is_atomic=False) as call:
            if self.rng.random() < 0.5:
                found = [pair async for pair in self.clerk.scan(**arguments)]
            else:
                found = [(name, entry.value) async for name, entry in self.clerk.scan_entries(**arguments)]
            call.operations = self.scan_reads(start, end, arguments, found)

    async def count_all(self) -> None:
        with self.calling("count", each_key("exists", *self._enter(), result=COUNTED), is_atomic=False) as call:
            call.total = exactly(await self.clerk.count())

    async def list_all(self) -> None:
        start, end = self._enter()
        after, limit = self.rng.choice([None, *keys_in(start, end)]), self.rng.choice([None, 1, 2])
        with self.calling("list_keys", each_key("exists", start, end), is_atomic=False) as call:
            names = self.clerk.list_keys(delimiter="1", after=after and self.inner(after), limit=limit)
            found = [(self._outer(name), True) async for name in names]
            call.operations = scanned(after + b"\0" if after else start, end, found, limit, False, "exists")

    async def delete_all(self) -> None:
        deletes = each_key("delete", *self._enter(), result=COUNTED)
        with self.calling("delete_range", deletes, is_atomic=False) as call:
            call.total = exactly(await self.clerk.delete_range(None, None))

    async def read_in_transaction(self) -> None:
        bounds = self._enter()
        start, end, arguments = self._draw_open_scan(*bounds)
        with self.calling("transaction", each_key("get", *bounds)) as call:
            async with self.root.transaction() as tx:
                view = self.clerk.within(tx)
                reads = self.scan_reads(start, end, arguments, await view.scan(**arguments))
                call.total = exactly(await view.count())
            call.operations = reads + each_key("exists", *bounds, result=COUNTED)

    async def read_in_snapshot(self) -> None:
        bounds = self._enter()
        start, end, arguments = self._draw_open_scan(*bounds)
        with self.calling("snapshot", each_key("get", *bounds)) as call:
            # A view of a wider snapshot must keep to its namespace too.
            is_wider = self.rng.random() < 0.5
            async with self.root.snapshot(prefix=PREFIX) if is_wider else self.clerk.snapshot() as snapshot:
                view = self.clerk.within(snapshot) if is_wider else snapshot
                reads = self.scan_reads(start, end, arguments, [pair async for pair in view.scan(**arguments)])
                call.total = exactly(await view.count())
            call.operations = reads + each_key("exists", *bounds, result=COUNTED)

    async def list_by_watch(self) -> None:
        """A listing must have only keys of the namespace, each with a value that it has had."""
        start, end = self._enter()
        # The last key is not UTF-8, so the watch fails if it meets that one.
        with self.calling("watch", each_key("get", start, end), is_atomic=False), suppress(errors.DecodeError):
            copy = WatchedCopy(self.history, f"the listing of {self.name}", start, self.prefix + b"\xff")
            async with self.clerk.watch(synced=True) as watch:
                while not isinstance(event := await watch.next(self.root.timeout), Synced):
                    if isinstance(event, Reset):
                        self._reset(copy, event)
                        continue
                    key, stored = self._outer(event.key), self._stored(event)
                    if key != copy.end:
                        copy.on_change(key, stored, event.version)
            copy.on_synced()

    def _reset(self, copy: WatchedCopy, event: Reset) -> None:
        """A program compares the bounds as text. They may be rounded, so their bytes would mean other keys."""
        for key in keys_in(copy.start, copy.end):
            name = self.inner(key)
            if event.start <= name and (not event.end or name < event.end):
                copy.on_reset(key, key + b"\0")

    def _stored(self, event: Change) -> bytes | None:
        """The value that an event has decoded."""
        key = self._outer(event.key)
        stored = self.history.changes[key][self.history.position_of(key, event.version) or 0].value
        if unpadded(stored) != event.value:
            raise WrongReply(f"{self.name} has got {event} for {stored!r}")
        return stored
