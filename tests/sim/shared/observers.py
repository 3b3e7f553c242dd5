"""Watches, mirrors and the change log, whose events must agree with the recorded changes of the keys.

The checker has to explain each of those changes by the model, so this judges the observers by the model too.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing, suppress
from functools import partial
from urllib.parse import quote, urlencode

from shardkv import Change, Reset
from shardkv import shardkv_pb2 as pb
from shardkv.client import AsyncShardClerk, errors
from tests.sim.loop import world_time
from tests.sim.shared import messages
from tests.sim.shared.checker import WrongReply
from tests.sim.shared.clerk_door import FAILURES, ClerkDoor
from tests.sim.shared.door import ROUND_SECONDS, Run
from tests.sim.shared.draws import END, KEYS, PREFIX, START
from tests.sim.shared.grpc_door import Failed, GrpcDoor
from tests.sim.shared.http_door import HttpDoor, Request, bytes_of, raise_error_in
from tests.sim.shared.model import UNSEEN
from tests.sim.shared.past_changes import HistoryListing
from tests.sim.shared.watched_copy import WatchedCopy

RESUME_RATE = 0.04  # After this share of its events, a watch is closed, and resumed from its token.
FRONT_END_RESUME_RATE = 0.1  # This is higher, because those watches take turns at several doors.
HEARTBEAT_MS = 100
RESUME_SECONDS = (0.0, 0.3, 2.0)
FRONT_END_RESUME_SECONDS = (0.0, 0.0, 0.05, 0.5)
CATCH_UP_PAUSE_SECONDS = 0.05  # Once the callers have stopped, a watch resumes after this time.
MAX_AGES = (0.2, 0.3, 0.6)
LOOK_SECONDS = 0.05  # The interval at which a mirror is read.
VIEWS_RATE = 0.2  # This share of those reads also compares the mirror's other views.


class Watcher:
    """A program that keeps a copy of a range, and often resumes its watch from the last token."""

    def __init__(self, run: Run, copy: WatchedCopy, resume_rate: float = RESUME_RATE) -> None:
        self._run, self._copy, self._resume_rate = run, copy, resume_rate
        self._needs_all = False  # Whether the current watch must fail rather than list the keys again.

    async def watch(self, ways: Sequence[Callable[[], Awaitable[None]]], pauses: Sequence[float]) -> None:
        """Resume the watch for ever, each time in one of these ways."""
        run = self._run
        while True:
            self._needs_all = run.has_all_logs and self._copy.is_synced
            try:
                await run.rng.choice(ways)()
            except (Failed, errors.ChangesLost) as error:
                # watches.md: a group "keeps none while its disks have less than twice their reserve free".
                # The soak also stops groups that have left, and wipes their disks.
                # watches.md: "If it stops earlier, its retained changes are unavailable."
                if isinstance(error, errors.ChangesLost) or error.reason == "changes-lost":
                    assert self._needs_all and not run.has_all_logs, (
                        "a watch has lost changes that are retained"
                    )
            except FAILURES:
                pass  # api.md: "The clerk's timeout covers only the servers' first reply."
            await asyncio.sleep(CATCH_UP_PAUSE_SECONDS if run.is_over else run.rng.choice(pauses))

    async def follow_clerk(
        self, clerk: AsyncShardClerk, prefix: bytes = b"", until_synced: bool = False
    ) -> None:
        """With a `prefix`, this watches through a namespace."""
        copy, clerk = self._copy, clerk.namespace(prefix) if prefix else clerk
        bounds = {"start": copy.start.removeprefix(prefix), "end": copy.end.removeprefix(prefix)}
        if copy.is_of_family:
            bounds = {"prefix": bounds["start"]}
        # A front end's token is empty until its first event.
        options = {"after": copy.token or None, "synced": True, "previous": True, "reset": not self._needs_all}
        async with clerk.watch(**bounds, **options) as watch:
            async for event in watch:
                if isinstance(event, Change):
                    previous = event.previous if event.is_previous_known else UNSEEN
                    self._on_change(prefix + event.key, event.value, event.version, previous)
                elif isinstance(event, Reset):
                    self._on_reset(prefix + event.start, prefix + event.end)
                else:
                    copy.on_synced()
                copy.token = event.token
                if self._run.rng.random() < self._resume_rate or (until_synced and copy.is_synced):
                    return

    async def follow_service(self, door: GrpcDoor) -> None:
        """Call the method `Watch`, by gRPC or by the Connect protocol."""
        copy, rng = self._copy, self._run.rng
        request = pb.WatchRequest(start=copy.start, end=copy.end, after=copy.token, previous=True)
        request.no_reset, request.heartbeat_ms = self._needs_all, rng.choice([0, HEARTBEAT_MS])
        async with aclosing(door.stream("Watch", request)) as replies:
            async for reply in replies:
                if reply.HasField("change"):
                    self._on_change(*messages.change_of(reply.change))
                elif reply.HasField("reset"):
                    self._on_reset(reply.reset.start, reply.reset.end)
                copy.token = reply.token
                if rng.random() < FRONT_END_RESUME_RATE:
                    return

    async def follow_route(self, door: HttpDoor) -> None:
        """The range must be that of a family."""
        copy, rng = self._copy, self._run.rng
        limit, events = rng.choice([1, 5, 15]), 0
        query = {"prefix": copy.start, "previous": "", "limit": limit, "no_reset": json.dumps(self._needs_all)}
        query |= {"after": copy.token} if copy.token else {}
        query |= rng.choice([{}, {"heartbeat_ms": HEARTBEAT_MS}])
        request = Request("GET", f"/v1/watch?{urlencode(query, quote_via=quote)}")
        async with door.opening(request) as (socket, _, _):
            async for line in socket.reader:
                raise_error_in(event := json.loads(line))
                if "key" in event:
                    previous = bytes_of(event["previous"]) if "previous" in event else UNSEEN
                    self._on_change(
                        bytes_of(event["key"]), bytes_of(event["value"]), event["version"], previous
                    )
                elif "reset" in event:
                    self._on_reset(bytes_of(event["reset"]["start"]), bytes_of(event["reset"]["end"]))
                copy.token = event["token"]
                events += len(event) > 1  # A heartbeat has only a token.
                assert events <= limit, f"a watch of {limit} events continues"
        assert events == limit, f"a watch of {limit} events has ended after {events}"

    def _on_change(self, key: bytes, value: bytes | None, version: int, previous: object) -> None:
        if self._run.has_all_logs and self._copy.is_synced:
            assert previous is not UNSEEN, (
                f"version {version} of {key!r} is retained, but lacks its previous value"
            )
        self._copy.on_change(key, value, version, previous)

    def _on_reset(self, start: bytes, end: bytes) -> None:
        assert not self._needs_all, "a watch lists its keys again, although it was told not to"
        self._copy.on_reset(start, end)


async def watch_with_clerk(run: Run, copy: WatchedCopy, clerk: AsyncShardClerk, prefix: bytes) -> None:
    watcher = Watcher(run, copy)
    await watcher.watch([partial(watcher.follow_clerk, clerk, prefix)], RESUME_SECONDS)


async def watch_steadily(run: Run, copy: WatchedCopy, clerk: AsyncShardClerk) -> None:
    """This watch never pauses. One that has fallen behind may get a `Reset`, which hides a missed change."""
    watcher = Watcher(run, copy, resume_rate=0.0)
    await watcher.watch([partial(watcher.follow_clerk, clerk)], [CATCH_UP_PAUSE_SECONDS])


async def watch_through_front_ends(
    run: Run, copy: WatchedCopy, clerk: AsyncShardClerk, grpc: GrpcDoor, http: HttpDoor
) -> None:
    """Each door resumes from the tokens of the others. Only a clerk reports the end of a listing."""
    watcher = Watcher(run, copy)
    ways = [partial(watcher.follow_service, door) for door in (grpc, grpc, http)]
    ways += [partial(watcher.follow_route, http)] * 3 if copy.is_of_family else []
    ways.append(partial(watcher.follow_clerk, clerk, until_synced=True))
    await watcher.watch(ways, FRONT_END_RESUME_SECONDS)


class Inspector(ClerkDoor):
    """A caller that reads each key soon after a write, because only a read shows which deadline it has left."""

    async def call_until_over(self) -> None:
        seen = 0
        while not self._run.is_over:
            await asyncio.sleep(-world_time() % ROUND_SECONDS + ROUND_SECONDS * 0.7)
            calls, seen = self.history.calls[seen:], len(self.history.calls)
            written = {each.key for call in calls if call.is_write for each in call.operations}
            await asyncio.gather(*(self.read_entries([key]) for key in KEYS if key in written))


class MirrorDoor(ClerkDoor):
    """A caller that writes through a mirror of all keys, and reads it often."""

    async def call_until_over(self) -> None:
        self._max_age = self.rng.choice(MAX_AGES)
        if self.rng.random() < 0.5:
            self.prefix, self.clerk = PREFIX, self.root.namespace(PREFIX)
        bounds = {"start": self.inner(START), "end": self.inner(END)}
        self._mirror = await self.clerk.mirror(**bounds, max_age=self._max_age, timeout=600)
        # For each key, the position of the last change that the mirror has shown or made.
        self._positions = dict.fromkeys(KEYS, 0)
        with self._mirror:
            await asyncio.gather(super().call_until_over(), self._look_until_over())

    def actions(self):
        return {
            self.write_through_mirror: 2,
            self.list_history: 0.3,
            self.wait_for_change: 0.5,
            self.think: 1.5,
        }

    async def write_through_mirror(self) -> None:
        """api.md: "Writes through its `put_if` and `delete_if` show when they return"."""
        mirror, write = self._mirror, self.draws.operation(("put_if", "put_if", "delete_if"))
        key, position = self.inner(write.key), self.history.position_at(write.key)
        with self.calling(f"mirror.{write.kind}", [write]):
            if write.kind == "delete_if":
                write.result = await mirror.delete_if(key, write.expected)
                position += 1  # The deletion is this change, or a later one.
            else:
                write.result = await mirror.put_if(key, write.argument, write.expected, ttl=write.ttl)
                position = self.history.position_of(write.key, write.result)
            if write.result:
                self._positions[write.key] = max(self._positions[write.key], position)
        with suppress(errors.Stale):  # The watch may not have delivered this write yet.
            self._compare_views(self._look())

    async def wait_for_change(self) -> None:
        mirror, key = self._mirror, self.inner(self.draws.key())
        with suppress(errors.Stale):
            before = mirror.get(key)
            has_changed = await mirror.wait(lambda: mirror.get(key) != before, timeout=ROUND_SECONDS)
            if has_changed != (mirror.get(key) != before):
                raise WrongReply(f"a wait for a change of {key!r} from {before!r} has returned {has_changed}")

    async def _look_until_over(self) -> None:
        while not self._run.is_over:
            try:
                pairs = self._look()
                if self.rng.random() < VIEWS_RATE:
                    self._compare_views(pairs)
                self.history.counts["reads of a mirror"] += 1
            except errors.Stale:
                self.history.counts["reads of a stale mirror"] += 1
            await asyncio.sleep(LOOK_SECONDS)

    def _look(self) -> list[tuple[bytes, bytes]]:
        """Check the mirror's entries, and return its pairs.

        watches.md: "A delayed reply can add up to a third" to `max_age`.

        api.md: "The version that it shows for a key does not fall."
        """
        mirror, due = self._mirror, world_time() - self._max_age * 4 / 3
        pairs = []
        for key in KEYS:
            entry, changes = mirror.get_entry(self.inner(key)), self.history.changes[key]
            first = max(self._positions[key], self.history.position_at(key, due))
            found = (None, None) if entry is None else (entry.value, entry.version)
            shown = (
                n
                for n in range(first, len(changes))
                if found == (changes[n].value, entry and changes[n].version)
            )
            if (position := next(shown, None)) is None:
                text = f"at {world_time():.4f}, a mirror with max_age={self._max_age} shows {found} at {key!r}"
                raise WrongReply(f"{text}, but it must show one of {changes[first:]}")
            self._positions[key] = position
            pairs += [] if entry is None else [(self.inner(key), entry.value)]
        return pairs

    def _compare_views(self, pairs: list[tuple[bytes, bytes]]) -> None:
        """All ways to read a mirror must show the pairs that `get_entry` has just shown."""
        mirror = self._mirror
        views = {
            "items": list(mirror.items()),
            "dict": list(dict(mirror).items()),
            "keys and values": list(zip(mirror.keys(), mirror.values(), strict=True)),
            "in": [(key, mirror[key]) for key in map(self.inner, KEYS) if key in mirror],
        }
        for name, view in views.items():
            if view != pairs or len(mirror) != len(pairs):
                raise WrongReply(
                    f"a mirror of {len(mirror)} keys has the entries {pairs}, but {name} gives {view}"
                )

    async def list_history(self) -> None:
        listing = HistoryListing(self._run, *self.draws.range(4))
        bounds = {"start": self.inner(listing.start), "end": self.inner(listing.end)}
        with suppress(*FAILURES):
            async for past in self.clerk.history(**bounds, since=0, allow_gaps=True):
                previous = past.previous if past.is_previous_known else UNSEEN
                listing.on_change(self.prefix + past.key, past.value, past.version, previous)
            listing.on_end()
