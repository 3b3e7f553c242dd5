"""Watches, mirrors and the change log, whose events must agree with the recorded changes of the keys.

The checker has to explain each of those changes by the model, so this judges the observers by the model too.
"""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from urllib.parse import quote

from shardkv import Change
from shardkv.client import AsyncShardClerk, errors
from tests.sim.loop import world_time
from tests.sim.shared.access import User
from tests.sim.shared.checker import WrongReply
from tests.sim.shared.clerk_door import FAILURES, ClerkDoor
from tests.sim.shared.door import ROUND_SECONDS, Run
from tests.sim.shared.draws import END, KEYS, START, end_of, keys_in
from tests.sim.shared.front_ends import SimHttpProxy
from tests.sim.shared.http_door import Request, bytes_of, send_request
from tests.sim.shared.model import UNSEEN
from tests.sim.shared.watched_copy import WatchedCopy

RESUME_RATE = 0.04  # After this share of its events, a watch is closed, and resumed from its token.
RESUME_SECONDS = (0.0, 0.3, 2.0)
MAX_AGES = (0.2, 0.3, 0.6)
LOOK_SECONDS = 0.05  # The interval at which a mirror is read.


async def watch_with_clerk(run: Run, copy: WatchedCopy, clerk: AsyncShardClerk, prefix: bytes) -> None:
    """With a `prefix`, this watches through a namespace."""
    clerk = clerk.namespace(prefix) if prefix else clerk
    start, end = copy.start.removeprefix(prefix), copy.end.removeprefix(prefix)
    while True:
        needs_all = run.has_all_logs and copy.is_synced
        options = {"after": copy.token, "synced": True, "previous": True, "reset": not needs_all}
        try:
            async with clerk.watch(start=start, end=end, **options) as watch:
                async for event in watch:
                    if isinstance(event, Change) and run.has_all_logs and copy.is_synced:
                        assert event.is_previous_known, f"{event} is retained, but lacks its previous value"
                    copy.on_event(event, prefix)
                    if run.rng.random() < RESUME_RATE:
                        break
        except errors.ChangesLost:
            # watches.md: a group "keeps none while its disks have less than twice their reserve free", and "A
            # group that leaves the cluster discards its log".
            assert needs_all and not run.has_all_logs, "a watch has lost changes that are retained"
        except FAILURES:
            pass  # api.md: "The clerk's timeout covers only the servers' first reply."
        await asyncio.sleep(run.rng.choice(RESUME_SECONDS))


async def watch_over_http(run: Run, copy: WatchedCopy, user: User, proxies: list[SimHttpProxy]) -> None:
    """Watch a family of keys. The route calls the method `Watch` of the gRPC service."""
    assert copy.end == end_of(copy.start)
    while True:
        target = f"/v1/watch?prefix={quote(copy.start)}&previous&limit={run.rng.choice([1, 5, 30])}"
        socket = run.rng.choice(proxies).connect()
        await send_request(
            socket, user, Request("GET", target + (f"&after={copy.token}" if copy.token else ""))
        )
        async for line in socket.reader:
            event = json.loads(line)
            if "key" in event:
                previous = bytes_of(event["previous"]) if "previous" in event else UNSEEN
                copy.on_change(bytes_of(event["key"]), bytes_of(event["value"]), event["version"], previous)
            elif "reset" in event:
                copy.on_reset(bytes_of(event["reset"]["start"]), bytes_of(event["reset"]["end"]))
            copy.token = event.get("token", copy.token)
        await asyncio.sleep(run.rng.choice(RESUME_SECONDS))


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
        self._mirror = await self.clerk.mirror(start=START, end=END, max_age=self._max_age, timeout=600)
        self._own_versions = dict.fromkeys(KEYS, 0)  # The version of the mirror's last `put_if` of each key.
        with self._mirror:
            await asyncio.gather(super().call_until_over(), self._look_until_over())

    def actions(self):
        return {self.write_through_mirror: 2, self.list_history: 0.3, self.think: 2}

    async def write_through_mirror(self) -> None:
        mirror, write = self._mirror, self.draws.operation(("put_if", "put_if", "delete_if"))
        with self.calling(f"mirror.{write.kind}", [write]):
            if write.kind == "delete_if":
                write.result = await mirror.delete_if(write.key, write.expected)
            else:
                write.result = await mirror.put_if(write.key, write.argument, write.expected, ttl=write.ttl)
                self._own_versions[write.key] = write.result or self._own_versions[write.key]

    async def _look_until_over(self) -> None:
        while not self._run.is_over:
            try:
                self._look()
                self.history.counts["reads of a mirror"] += 1
            except errors.Stale:
                self.history.counts["reads of a stale mirror"] += 1
            await asyncio.sleep(LOOK_SECONDS)

    def _look(self) -> None:
        """watches.md: "A delayed reply can add up to a third" to `max_age`.

        api.md: once `put_if` has returned a version, "the mirror shows this write or a later one".
        """
        mirror, due = self._mirror, world_time() - self._max_age * 4 / 3
        for key in KEYS:
            entry = mirror.get_entry(key)
            own_position = self.history.position_of(key, self._own_versions[key]) or 0
            allowed = self.history.changes[key][max(own_position, self.history.position_at(key, due)) :]
            found = (None, None) if entry is None else (entry.value, entry.version)
            if all(found != (each.value, entry and each.version) for each in allowed):
                text = f"at {world_time():.4f}, a mirror with max_age={self._max_age} shows {found} at {key!r}"
                raise WrongReply(f"{text}, but it must show one of {allowed}")

    async def list_history(self) -> None:
        """A log with gaps may lack any change, but those that it has are true, and in order."""
        start, end = self.draws.range(4)
        last_positions = dict.fromkeys(keys_in(start, end), 0)
        with suppress(*FAILURES):
            async for past in self.clerk.history(start=start, end=end, since=0, allow_gaps=True):
                position = self.history.position_of(past.key, past.version) or 0
                if position <= last_positions[past.key]:
                    raise WrongReply(f"the history has {past}, which is unknown or out of order")
                before, change = self.history.changes[past.key][position - 1 : position + 1]
                if past.value != change.value or (past.is_previous_known and past.previous != before.value):
                    raise WrongReply(f"the history has {past} for the change from {before} to {change}")
                last_positions[past.key] = position
                self.history.counts["changes in the history"] += 1
