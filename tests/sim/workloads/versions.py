"""A workload of conditional writes and resumed watches, which checks three rules from the clients' side.

1. The versions of a key only rise, and one version never has two values.
2. Of the conditional writes on one version, at most one succeeds.
3. A watch of a retained prefix delivers each change exactly once, however often it is stopped and resumed.

Every written value is unique. So a value identifies its write, even if the writer never got a reply.
"""

import asyncio
import contextlib
import contextvars
import itertools
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from math import inf
from random import Random

from shardkv import Change, ChangesLost, Synced
from shardkv.client import AsyncShardClerk
from shardkv.client.errors import BadRequest, DeadlineExceeded, ShardKVError, Unavailable
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.client import AdminRefused
from tests.sim.loop import Host, world_time
from tests.sim.world import World

LATE_SECONDS = 30.0  # In a healthy cluster, all consumers must be up to date within this time.


class VersionFell(AssertionError):
    """Rule 1 is violated."""


class ConditionIgnored(AssertionError):
    """Rule 2 is violated."""


class NotExactlyOnce(AssertionError):
    """Rule 3 is violated."""


def require(holds: bool, error: type[AssertionError], text: str) -> None:
    if not holds:
        raise error(text)


@dataclass
class Consumer:
    """One program's copy of a prefix, from one listing until its watch ends with `ChangesLost`."""

    prefix: bytes
    began: float = field(default_factory=world_time)
    synced: float = inf  # When the listing was complete.
    token: str | None = None
    known: dict[bytes, tuple[int, bytes | None]] = field(default_factory=dict)  # Versions and values.
    # Each change after the listing, as (key, value) and as (key, version).
    delivered: set[tuple[bytes, bytes | int | None]] = field(default_factory=set)

    def take(self, change: Change) -> None:
        key, (version, value) = change.key, self.known.get(change.key, (0, None))
        if self.synced < inf:
            text = f"{key!r} had {value!r} at {version}, and then {change.value!r} at {change.version}"
            require(change.version > version, NotExactlyOnce, f"a change is repeated: {text}")
            follows = change.is_previous_known and change.previous == value
            require(follows, NotExactlyOnce, f"a change to {change.previous!r} is missing: {text}")
            self.delivered |= {(key, change.value), (key, change.version)}
        self.known[key] = change.version, change.value


class Versioning:
    def __init__(self, seed: int, letters: int = 4) -> None:
        self._rng = Random(seed)
        # The keys sort before those of `Workload` with the same letter, since it deletes what lies after them.
        self._letters = [bytes([0x21 + 90 * n // 6]) for n in sorted(self._rng.sample(range(6), letters))]
        self.keys = [letter + b"/a-version/%d" % n for letter in self._letters for n in range(2)]
        self._locks = [letter + b"/a-version/lock" for letter in self._letters]
        self._retained = self._letters[1:] if seed % 5 == 0 else [b""]
        self.pause_factor = 1.0  # This factor scales the pauses between calls.
        self.counts = Counter[str]()
        # `ChangesLost` is correct only for a consumer that began before this time.
        self.logs_lost_until = -inf
        self._numbers = itertools.count()
        self._highest = Counter[bytes]()  # The highest version of each key that any caller has seen.
        self._values = defaultdict[bytes, dict[int, bytes | None]](dict)  # By key and version.
        self._conditions: dict[tuple[bytes, bytes], int] = {}  # The expected version, by key and new value.
        self._winners: dict[tuple[bytes, int], bytes] = {}  # The write that succeeded, by key and condition.
        self._steps: list[tuple[bytes, int, int]] = []  # The key and both versions of each successful `put_if`.
        # The time of each acknowledged write's call, its key, and its value or its fencing token.
        self._acknowledged: list[tuple[float, bytes, bytes | int]] = []
        self._consumers: list[Consumer] = []
        self._is_stopped = self._is_catching_up = False
        self._writers: list[asyncio.Task[None]] = []
        self._watchers: list[asyncio.Task[None]] = []

    async def retain(self, world: World) -> None:
        """Set the retention rule, and wait until every group has learned it."""
        rule = ctl.Retention(prefixes=self._retained, minutes=24 * 60, max_bytes=1 << 30)
        async with asyncio.timeout(LATE_SECONDS):
            while not (config := await world.config()).retention:
                with contextlib.suppress(AdminRefused):  # With short-lived sessions, a request may be too old.
                    await world.controller.admin(ctl.AdminRequest(retain=rule), LATE_SECONDS)
            for gid in config.groups:
                while (await world.leader(gid)).group.machine.ownership.config_num < config.num:
                    await asyncio.sleep(0.05)

    def start(self, clerk: AsyncShardClerk, host: Host | None = None) -> None:
        self._is_stopped = False
        self._writers.append(self._spawn(self._write(clerk), host))

    def start_consumer(self, clerk: AsyncShardClerk, host: Host | None = None) -> None:
        """Call `retain` first. A consumer also checks the changes that other workloads make in its prefix."""
        self._consumers.append(
            Consumer(self._rng.choice(self._letters[1:] if self._consumers else self._retained))
        )
        self.resume_consumer(len(self._consumers) - 1, clerk, host)

    def resume_consumer(self, number: int, clerk: AsyncShardClerk, host: Host | None = None) -> None:
        self._watchers.append(self._spawn(self._consume(clerk, number), host))

    def _spawn(self, work, host: Host | None) -> asyncio.Task[None]:
        context = contextvars.copy_context() if host is None else host.context
        return asyncio.get_running_loop().create_task(work, context=context)

    def lose_logs(self) -> None:
        """Allow `ChangesLost` from now on, because a group may leave, or trim its log for lack of space."""
        self.logs_lost_until = inf

    def check_failures(self) -> None:
        for task in self._writers + self._watchers:
            if task.done():
                task.result()

    async def stop(self) -> None:
        self._is_stopped = True
        await asyncio.gather(*self._writers)
        self._writers.clear()

    async def stop_consumers(self) -> int:
        """Returns their number. They keep their tokens."""
        self.check_failures()
        for task in self._watchers:
            task.cancel()
        await asyncio.gather(*self._watchers, return_exceptions=True)
        self._watchers.clear()
        return len(self._consumers)

    async def catch_up(self) -> None:
        """Wait until each consumer has every write that was acknowledged since its listing."""
        writes, deadline = list(self._acknowledged), world_time() + LATE_SECONDS
        self._is_catching_up = True
        while True:
            self.check_failures()
            due = [
                (consumer, (key, mark))
                for consumer in self._consumers
                for called, key, mark in writes
                if called > consumer.synced and key.startswith(consumer.prefix)
            ]
            if not (missing := [write for consumer, write in due if write not in consumer.delivered]):
                break
            require(world_time() < deadline, NotExactlyOnce, f"changes never arrive: {missing[:5]}")
            await asyncio.sleep(0.2)
        self._is_catching_up = False
        self.counts["acknowledged writes found in watches"] += len(due)

    async def verify(self, clerk: AsyncShardClerk) -> Counter[str]:
        """Make the final checks, after `stop`. Returns the counts of what was checked."""
        await self.catch_up()
        self._is_catching_up, deadline = True, world_time() + LATE_SECONDS
        while True:  # Keys may still be expiring.
            self.check_failures()
            current = {key: await self._read(clerk, key) for key in self.keys}
            wrong = [
                (key, found, known)
                for consumer in self._consumers
                for key, found in current.items()
                if key.startswith(consumer.prefix)
                and (known := consumer.known.get(key, (0, None))) != found
                and (known[1] or found[1])
            ]
            if not wrong:
                break
            require(world_time() < deadline, NotExactlyOnce, f"a consumer stays out of date: {wrong}")
            await asyncio.sleep(0.2)
        await self.stop_consumers()
        for key, expected, new in self._steps:
            between = [version for version in self._values[key] if expected < version < new]
            require(not between, ConditionIgnored, f"{key!r} had {between} between {expected} and {new}")
        self.counts["conditional writes that succeeded"] = len(self._winners)
        return self.counts

    # ---- Rules 1 and 2

    def _observe(self, key: bytes, version: int | None, value: bytes | None, at_least: int = 0) -> None:
        assert version is not None, f"{key!r} has no version"
        require(version >= at_least, VersionFell, f"{key!r} has version {version}, not {at_least} or more")
        first = self._values[key].setdefault(version, value)
        require(first == value, VersionFell, f"{key!r} has {first!r} and {value!r} at version {version}")
        self._highest[key] = max(self._highest[key], version)
        self.counts["versions compared with earlier ones"] += at_least > 1
        self._succeeded(key, value)

    def _succeeded(self, key: bytes, value: bytes | None) -> None:
        # A key can be absent many times, so several writes may succeed on version 0.
        if expected := self._conditions.get((key, value)):
            first = self._winners.setdefault((key, expected), value)
            text = f"{first!r} and {value!r} both replaced version {expected} of {key!r}"
            require(first == value, ConditionIgnored, text)

    async def _read(self, clerk: AsyncShardClerk, key: bytes) -> tuple[int, bytes | None]:
        highest = self._highest[key]
        if (entry := await clerk.get_entry(key)) is None:
            return 0, None
        self._observe(key, entry.version, entry.value, highest)
        return entry.version or highest, entry.value

    async def _write(self, clerk: AsyncShardClerk) -> None:
        rng = self._rng
        while not self._is_stopped:
            key = rng.choice(self.keys)
            try:
                version, _ = await self._read(clerk, key)
                if rng.random() < 0.2:  # Such a version may be from before a deletion, a move or a disaster.
                    version = rng.choice([version, *sorted(self._values[key])[-3:]])
                calls = [self._call(clerk, key, version) for _ in range(rng.choice([1, 2, 2]))]
                await asyncio.gather(*calls)
            except DeadlineExceeded, Unavailable:
                pass
            await asyncio.sleep(rng.uniform(0, 0.4) * self.pause_factor)

    async def _call(self, clerk: AsyncShardClerk, key: bytes, version: int) -> None:
        """Make one random write, which may depend on this version of the key."""
        rng, value, called = self._rng, b"v%d" % next(self._numbers), world_time()
        kind = rng.choice(["put_if", "put_if", "put_if", "delete_if", "atomic", "atomic", "put", "lock"])
        ttl, highest, written = rng.choice([None, None, 1.0]), self._highest[key], [key]
        if kind not in ("put", "lock"):
            self._conditions[key, value] = version
        try:
            if kind == "put_if":
                new = await clerk.put_if(key, value, version, ttl=ttl)
                if is_done := new is not None:
                    self._observe(key, new, value, highest + 1)
                    self._steps += [(key, version, new)] * bool(version)
            elif kind == "delete_if":
                is_done, written = await clerk.delete_if(key, version), []
            elif kind == "atomic":
                written.append(other := rng.choice([each for each in self.keys if each != key]))
                atomic = clerk.atomic().expect_version(key, version).put(key, value, ttl=ttl).put(other, value)
                is_done = await atomic.commit()
            elif kind == "put":
                await clerk.put(key, value, ttl=ttl)
                is_done = True
            else:
                await self._lock(clerk, rng.choice(self._locks))
                return
        except BadRequest:
            raise
        except ShardKVError:
            pass  # If the write took effect, a read or a watch may reveal that.
        else:
            self.counts["conditional writes that failed"] += not is_done
            if is_done:
                self._succeeded(key, value)
                self._acknowledged += [(called, each, value) for each in written]

    async def _lock(self, clerk: AsyncShardClerk, key: bytes) -> None:
        called = world_time()
        async with clerk.lock(key, ttl=2, wait=0) as lock:
            self._acknowledged.append((called, key, lock.fence))
            await self._read(clerk, key)
            self.counts["locks with versions"] += 1

    # ---- Rule 3

    async def _consume(self, clerk: AsyncShardClerk, number: int) -> None:
        while True:
            consumer = self._consumers[number]
            try:
                await self._follow(clerk, consumer, self._rng.choice([1, 5, 20, 100]))
            except ChangesLost as error:
                require(consumer.began < self.logs_lost_until, NotExactlyOnce, f"no log was lost: {error}")
                self.counts["watches that ended with ChangesLost"] += 1
                self._consumers[number] = Consumer(consumer.prefix)
            except DeadlineExceeded, Unavailable:
                pass  # The watch resumes once the cluster replies.
            await asyncio.sleep(0.1 if self._is_catching_up else self._rng.choice([0, 0, 1, 4]))

    async def _follow(self, clerk: AsyncShardClerk, consumer: Consumer, changes: int) -> None:
        """Resume from the consumer's token, or else list the keys, and then take this many changes."""
        if consumer.token is None:
            consumer.known.clear()
        else:
            self.counts["resumed watches"] += 1
        watch = clerk.watch(consumer.prefix, after=consumer.token, previous=True, reset=False, synced=True)
        async with watch:
            async for event in watch:
                if isinstance(event, Change):
                    consumer.take(event)
                    self._observe(event.key, event.version, event.value)
                    self.counts["changes delivered exactly once"] += consumer.synced < inf
                elif isinstance(event, Synced):
                    consumer.synced = min(consumer.synced, world_time())
                else:
                    require(consumer.synced == inf, NotExactlyOnce, f"a resumed watch delivers {event}")
                if consumer.synced < inf:
                    consumer.token, changes = event.token, changes - 1
                    if changes < 0 and not self._is_catching_up:
                        return
