"""A workload that watches counters. Each increment happens exactly once, so a watcher must see every value in
order.

It checks that no change is missed or delivered twice and that a reset never goes back, also after a restart
with a saved token. In the end all watchers must have the current values.
"""

import asyncio
import contextlib
import contextvars
from random import Random
from unittest import mock

from shardkv.client import AsyncShardClerk
from shardkv.client.errors import (
    Busy,
    DeadlineExceeded,
    OutcomeUnknown,
    OutOfSpace,
    SessionExpired,
    Unavailable,
)
from shardkv.client.watches.manager import Change, Reset
from shardkv.shardctrler.client import AdminRefused
from shardkv.state import change_buffer
from tests.sim.loop import Host
from tests.sim.processes import Settings
from tests.sim.workloads.refusals import raise_unexpected_busy
from tests.sim.world import World

MARK = b"/a-watch/"
LATE_SECONDS = 30.0  # After all faults have ended, all watchers must be up to date within this time.


class Watcher:
    """One program's view of the counters, and its resume token."""

    def __init__(self, prefix: bytes) -> None:
        self.prefix = prefix
        self.known: dict[bytes, int] = {}
        self.token: str | None = None
        self.resets = self.changes = 0
        self._again: dict[bytes, int] = {}  # The values from before a reset.

    def take(self, event: Change | Reset) -> None:
        self.token = event.token
        if isinstance(event, Reset):
            self.resets += 1
            gone = [key for key in self.known if event.start <= key and (not event.end or key < event.end)]
            self._again |= {key: self.known.pop(key) for key in gone}
        elif MARK in event.key:
            assert event.value is not None, "the workload never deletes a counter"
            number, before = int(event.value), self.known.get(event.key)
            if before is None:
                before = self._again.pop(event.key, None)
                assert before is None or number >= before, f"a reset goes back from {before} to {number}"
                assert before is not None or number == 1 or self.resets, f"{event.key!r} begins with {number}"
            else:
                assert number == before + 1, f"{event.key!r} is {number} after {before}"
            self.known[event.key] = number
            self.changes += 1


class Watching:
    def __init__(self, seed: int, letters: int = 6) -> None:
        self._rng = Random(seed)
        self._letters = [bytes([0x21 + 90 * n // letters]) for n in range(letters)]
        self._keys: list[bytes] = []
        self.pause_factor = 1.0  # This factor scales the pauses between writes.
        self.watchers: list[Watcher] = []
        self._stop = False
        self._writers: list[asyncio.Task[None]] = []
        self._tasks: list[asyncio.Task[None]] = []

    def start(self, clerk: AsyncShardClerk, host: Host | None = None) -> None:
        context, loop = contextvars.copy_context() if host is None else host.context, asyncio.get_running_loop()
        keys = [letter + MARK + b"%d" % len(self._writers) for letter in self._rng.sample(self._letters, 3)]
        self._keys += keys
        self._writers.append(loop.create_task(self._count(clerk, keys), context=context))
        watcher = Watcher(self._rng.choice([b"", self._rng.choice(self._letters)]))
        self.watchers.append(watcher)
        self._tasks.append(loop.create_task(self._watch(clerk, watcher), context=context))

    async def stop(self) -> None:
        self._stop = True
        await asyncio.gather(*self._writers)

    async def verify(self, clerk: AsyncShardClerk) -> int:
        """Wait until all watchers are up to date. Returns how many changes they have received."""
        found = {key: int(value) for key in self._keys if (value := await clerk.get(key)) is not None}
        for watcher in self.watchers:
            wanted = {key: number for key, number in found.items() if key.startswith(watcher.prefix)}
            try:
                async with asyncio.timeout(LATE_SECONDS):
                    while watcher.known != wanted and not any(task.done() for task in self._tasks):
                        await asyncio.sleep(0.1)
            except TimeoutError:
                raise AssertionError(f"a watcher knows {watcher.known}, and not {wanted}") from None
        for task in self._tasks:
            if not task.done():
                task.cancel()
        for ended in await asyncio.gather(*self._tasks, return_exceptions=True):
            if not isinstance(ended, asyncio.CancelledError):
                raise AssertionError(f"a watcher has ended: {ended!r}") from ended
        return sum(watcher.changes for watcher in self.watchers)

    async def _count(self, clerk: AsyncShardClerk, keys: list[bytes]) -> None:
        while not self._stop:
            try:
                await clerk.incr(self._rng.choice(keys))
            except (OutcomeUnknown, SessionExpired, Busy, DeadlineExceeded, Unavailable, OutOfSpace) as error:
                # If the increment took effect, the watchers will see it.
                raise_unexpected_busy(error)
            await asyncio.sleep(self._rng.uniform(0, 0.3) * self.pause_factor)

    async def _watch(self, clerk: AsyncShardClerk, watcher: Watcher) -> None:
        while True:
            # After this many events, the program restarts with its token.
            left = self._rng.choice([5, 20, 100])
            try:
                changes = clerk.watch(watcher.prefix, after=watcher.token)
                async for event in changes:
                    watcher.take(event)
                    left -= 1
                    if left <= 0 and not self._stop:  # At the end it only has to catch up.
                        break
                await changes.aclose()
                await asyncio.sleep(self._rng.choice([0, 0, 1, 3]))
            except DeadlineExceeded, Unavailable:
                await asyncio.sleep(0.1)  # The watch restarts once the cluster replies.


async def scenario(seed: int, steps: int = 12) -> None:
    """Watch a few keys while they migrate and replicas restart. Change buffers are small, so some tokens are
    too old.
    """
    rng = Random(seed)
    world, work = World(seed, Settings(shards=4, compact_bytes=5000)), Watching(seed)
    await world.start_all()
    await world.join(1, 2)
    await world.settle()
    with mock.patch.object(
        change_buffer, "MAX_BUFFER_BYTES", rng.choice([3000, change_buffer.MAX_BUFFER_BYTES])
    ):
        for _ in range(3):
            work.start(world.clerk())
        for _ in range(steps):
            await asyncio.sleep(rng.uniform(0, 1.0))
            shard = rng.choice(sorted((await world.config()).by_id.values(), key=lambda each: each.id))
            with contextlib.suppress(AdminRefused):  # Another change of the shard may be in progress.
                match rng.choice(["move", "move", "move", "split", "merge", "restart", "cut", "cut"]):
                    case "move":
                        await world.move(shard.id, 3 - shard.gid)
                    case "split":
                        await world.split(shard.id, shard.start + b"/b%d" % rng.randrange(9), 1.0)
                    case "merge":
                        await world.merge(shard.id, 1.0)
                    case "cut":  # One replica falls behind.
                        behind = rng.choice(world.of(shard.gid)).address
                        world.network.blocked_links |= {(each.address, behind) for each in world.of(shard.gid)}
                        await asyncio.sleep(0.5)
                        world.network.blocked_links.clear()
                    case _:
                        await world.restart(rng.choice(world.of(shard.gid)))
        await work.stop()
        await world.settle()
        await work.verify(world.clerk())
    world.check_failures()
    await world.close()
