"""Moves a shard while writers of different kinds outrun its copy, and measures what the clients see.

The simulator's processes need no time, so a narrow link between the two groups limits the copy. That link and
the sizes of the migration are a hundredth of those on a local network, which keeps the times and saves CPU.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from itertools import count
from random import Random

from shardkv.client import AsyncShardClerk
from shardkv.client.core.requests import DEFAULT_TIMEOUT
from shardkv.server.migration.options import MigrationOptions
from shardkv.state.ownership import State
from shardkv.wire.calls import Code
from tests.helpers.waiting import eventually
from tests.sim.loop import world_time
from tests.sim.world import World

LINK_BYTES_PER_SECOND = 200_000
SCALED = MigrationOptions(
    chunk_bytes=15_000,
    chunk_items=120,
    freeze_items=60,
    freeze_bytes=20_000,
    freeze_at_once_bytes=1300,
    min_bytes_per_second=60_000,
)
SMALL_VALUE, LARGE_VALUE = bytes(250), bytes(10_000)
ORIGINAL_KEYS = 200
PREFIX = b"a/"  # The moving shard has all keys below b"m".


@dataclass
class Writer:
    """A kind of load: each of `callers` repeats `write` with its own clerk, at most once per `interval`."""

    write: Callable[[AsyncShardClerk, int, int], Awaitable[object]]  # The numbers of the caller and the call.
    callers: int
    interval: float


def random_key(*numbers: int) -> bytes:
    return PREFIX + b"%08d" % Random(hash(numbers)).randrange(10**8)


async def put_batch(clerk, keys, ttl=None):
    async with clerk.batch() as batch:
        for key in keys:
            batch.put(key, SMALL_VALUE, ttl=ttl)


async def random_batch(clerk, caller, call):
    await put_batch(clerk, [random_key(caller, call, n) for n in range(100)])


async def sorted_batch(clerk, caller, call):
    """One caller writes after all other keys, and one in their midst."""
    stream = (b"a/z", b"a/5/")[caller]
    await put_batch(clerk, [stream + b"%06d.%02d" % (call, n) for n in range(50)])


async def batch_with_ttls(clerk, caller, call):
    await put_batch(clerk, [random_key(caller, call, n) for n in range(100)], ttl=3)


async def small_put(clerk, caller, call):
    await clerk.put(random_key(caller, call), bytes(1000))


async def large_put(clerk, caller, call):
    await clerk.put(random_key(caller, call), LARGE_VALUE)


async def append(clerk, caller, call):
    await clerk.append(b"a/log/%d" % caller, b"x" if call else LARGE_VALUE)


async def expire(clerk, caller, call):
    key = b"a/session/%d/%d" % (caller, call % 10)
    await (clerk.put(key, LARGE_VALUE) if call < 10 else clerk.expire(key, 600))


async def transact(clerk, keys):
    transaction = clerk.atomic()
    for key in keys:
        transaction.put(key, bytes(2000))
    await transaction.commit()


async def transaction(clerk, caller, call):
    """Its primary key is in a shard that stays in the source."""
    await transact(clerk, [b"0/%d" % caller, *(random_key(caller, call, n) for n in range(4))])


async def cross_group_transaction(clerk, caller, call):
    await transact(clerk, [b"z/%d" % caller, *(random_key(caller, call, n) for n in range(4))])


async def markers(clerk, caller, call):
    """These look like the renewals of claims, but add keys."""
    transaction = clerk.atomic()
    for n in range(10):
        key = random_key(caller, call, n) + bytes(600)
        transaction.expect_absent(key).put(key, "", ttl=600)
    await transaction.commit()


async def job(clerk, caller, call):
    queue = clerk.queue("a/jobs", ttl=2)
    await queue.put(LARGE_VALUE)
    if call % 2:
        await queue.finish(*await queue.take())


async def put_and_delete_range(clerk, caller, call):
    prefix = b"a/range/%d/" % caller
    await put_batch(clerk, [prefix + b"%d.%d" % (call, n) for n in range(100)])
    if call % 4 == 3:
        await clerk.delete_prefix(prefix)


# Each of these writes two to four times as fast as the link can copy.
WRITERS = {
    "batches": Writer(random_batch, callers=2, interval=0.1),
    "sorted keys": Writer(sorted_batch, callers=2, interval=0.05),
    "TTLs": Writer(batch_with_ttls, callers=2, interval=0.1),
    "small callers": Writer(small_put, callers=40, interval=0.1),
    "large values": Writer(large_put, callers=16, interval=0.25),
    "appends": Writer(append, callers=16, interval=0.25),
    "extended TTLs": Writer(expire, callers=4, interval=0.07),
    "transactions": Writer(transaction, callers=6, interval=0.1),
    "cross-group transactions": Writer(cross_group_transaction, callers=6, interval=0.1),
    "markers": Writer(markers, callers=7, interval=0.1),
    "queues": Writer(job, callers=8, interval=0.1),
    "range deletes": Writer(put_and_delete_range, callers=2, interval=0.1),
}


@dataclass
class Load:
    """Runs callers, and records when each call began and how long it took. A failed call fails the test."""

    world: World
    calls: list[tuple[float, float]] = field(default_factory=list)
    _tasks: list[asyncio.Task] = field(default_factory=list)
    _is_stopping: bool = False

    def start(self, writer: Writer) -> Load:
        self._tasks += [asyncio.ensure_future(self._call(writer, caller)) for caller in range(writer.callers)]
        return self

    async def _call(self, writer: Writer, caller: int) -> None:
        clerk = self.world.clerk(DEFAULT_TIMEOUT)
        for call in count():
            began = world_time()
            await writer.write(clerk, caller, call)
            self.calls.append((began, world_time() - began))
            await asyncio.sleep(began + writer.interval - world_time())
            if self._is_stopping:
                return

    async def stop(self) -> None:
        self._is_stopping = True
        await asyncio.gather(*self._tasks)

    def longest_call(self, since: float = 0.0) -> float:
        return max(seconds for began, seconds in self.calls if began >= since)


def probe(world: World, call: Callable[[AsyncShardClerk], Awaitable[object]]) -> Load:
    return Load(world).start(Writer(lambda clerk, *_: call(clerk), callers=1, interval=0.1))


@dataclass
class Move:
    """The move of the shard [b"a", b"m") from group 1 to group 2. Group 1 keeps the keys below it."""

    world: World
    shard: int
    copied_bytes: int = 0

    @classmethod
    async def prepare(cls, world: World, link_bytes_per_second: float = LINK_BYTES_PER_SECOND) -> Move:
        """`world` must have one shard, in group 1, and a group 2 that has joined."""
        await world.wait_for_levels()
        for key in b"a", b"m":
            await world.split((await world.config()).lookup(key).id, key)
            await world.settle()
        config = await world.config()
        await world.move(config.lookup(b"m").id, 2)
        await world.settle()
        await put_batch(world.clerk(), [random_key(n) for n in range(ORIGINAL_KEYS)])
        move = cls(world, config.lookup(b"a").id)
        for source in world.of(1):
            move._count_replies(source.group.handlers)
            for target in world.of(2):
                world.network.bytes_per_second[source.address, target.address] = link_bytes_per_second
        return move

    def _count_replies(self, handlers) -> None:
        serve = handlers["shard.pull"]

        async def pull(payload: bytes) -> bytes:
            reply = await serve(payload)
            self.copied_bytes += len(reply) if reply[0] == Code.OK else 0
            return reply

        handlers["shard.pull"] = pull

    async def begin(self) -> None:
        await self.world.move(self.shard, 2)

    def has_ended(self) -> bool:
        machines = [process.group.machine for process in self.world.of(2) if process.server is not None]
        descriptors = [machine.ownership.find(self.shard) for machine in machines]
        return any(descriptor and descriptor.state is State.SERVING for descriptor in descriptors)

    def is_slowing(self) -> bool:
        running = [process.group for process in self.world.of(1) if process.server is not None]
        return any(group._writes._catch_ups.slowed for group in running)

    async def end(self, timeout: float) -> None:
        await eventually(self.has_ended, timeout, poll_seconds=0.01)
