"""Coordinates one run of a restore: it locks every shard, writes the data, and reopens the shards.

The restore locks are in the groups' logs (`shardkv/state/restore_steps.py`). The lock of the first shard in key
order arbitrates between runs: only the run that holds it may take the others. That run sends a heartbeat to it
every second. A new run that finds the lock taken watches the heartbeat counter. If it changes, another restore
is running, and the new run fails. If not, the old run was interrupted, and the new one takes over its locks
shard by shard, and deletes what it has written. A run that has lost its locks detects that at its next step or
chunk, and fails. No clocks are compared.

A run ends in two phases. First it *seals* every shard, the first shard last. That is the commit point: no other
run can take the restore over afterwards. Then it opens every shard, again the first one last. If a run is
interrupted in between, the next one finishes it.
"""

import asyncio
import contextlib
import hashlib
import secrets
from bisect import bisect_right, insort
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain, islice
from operator import attrgetter
from random import Random

from google.protobuf.message import DecodeError

from shardkv import shardkv_pb2 as pb
from shardkv.shardctrler.client import AccessDenied, ControllerClient
from shardkv.shardctrler.shard_map import Config, Gid, inside
from shardkv.state import commands
from shardkv.state.codec import table_to_pb
from shardkv.state.table_sizing import TableSizer
from shardkv.state.values import HEADER_BYTES, has_header
from shardkv.storage.database import RocksOptions, rocks_options
from shardkv.storage.engine import TableWriter
from shardkv.storage.sst import SstWriter
from shardkv.wire.calls import Code
from shardkv.wire.kv import frames
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.retries import ReplicaCaller, Retries
from shardkv.wire.util.address import LeaderTracker
from shardkv.wire.util.polling import Polls
from shardkv.wire.util.tasks import run_each
from shardkv_addons.backup.manifest import BackupError, first_error
from shardkv_addons.backup.source import Throttle


@dataclass(frozen=True)
class RestoreOptions:
    """The timeouts and chunk sizes of a restore."""

    # A run sends its heartbeats at this interval.
    heartbeat_seconds: float = 1.0
    # A run without a heartbeat for this long counts as interrupted.
    heartbeat_timeout_seconds: float = 6.0
    # The timeout of calls to the controller.
    query_timeout_seconds: float = 10.0
    # A run waits this long for a shard that is migrating when the restore begins.
    migration_timeout_seconds: float = 30.0
    # A run waits this long before it checks the shards again.
    retry_seconds: float = 0.2
    # A group that has left the cluster has this long to reply.
    departed_timeout_seconds: float = 10.0
    # This many shards are locked, sealed or opened at once.
    max_steps_in_flight: int = 64
    # This many groups are filled at once, which keeps this process busy. Each takes about 40 MB of its memory.
    max_groups_in_flight: int = 8
    # A page ends once it has this many bytes.
    chunk_bytes: int = 512 << 10
    # A page has at most this many pairs.
    chunk_pairs: int = 4096
    # This many pages may be in flight to one group. It must be less than `restore_steps.CHUNK_WINDOW`.
    max_chunks_in_flight: int = 8
    # A table ends once it has this many bytes or pairs, or earlier if commits are slow (`TableSizer`). For a
    # smaller shard, an ingest would not pay.
    table_bytes: int = 4 << 20
    table_pairs: int = 32768
    # This many tables may be in flight to one group.
    max_tables_in_flight: int = 3
    # The stall timeouts of one attempt. Three times as many bytes are in flight with tables as with pages.
    call_timeout_seconds: float = 10.0
    table_timeout_seconds: float = 30.0
    # A step fails if no leader replies, or its group has no disk space, for this long.
    leader_timeout_seconds: float = 60.0
    # The first and the maximum delay between attempts.
    backoff_seconds: tuple[float, float] = (0.02, 0.5)


OPTIONS = RestoreOptions()

HAS_DATA = "the cluster is not empty: restore into an empty one"
ADD_SPACE = "Add machines or enlarge the disks, and repeat the command"
LAYOUT_RUN_NAME = "laying out the shards"  # A run with this name writes no data (`layout.py`).


class RunLost(BackupError, kind="RunLost"):
    """Another run has taken over the restore locks of this one."""


@dataclass
class LockedShard:
    """A shard on which this run holds the restore lock."""

    shard: int
    target: GroupClient
    start: bytes
    end: bytes
    accepts_tables: bool
    chunks: int = 0  # This counts the chunks that were sent.
    is_out_of_order: bool = False  # Whether a table has overtaken an earlier one, and must be resent.

    @classmethod
    def from_reply(cls, shard: int, target: GroupClient, reply: Reply) -> LockedShard:
        return cls(shard, target, reply.start, reply.end, reply.has_tables and bool(reply.fence.cursor))


ShardPlace = tuple[int, "GroupClient"]  # A shard's id, and the group at which it is expected.


class RestoreRun:
    """One run of a restore. `locked_cluster` creates it."""

    def __init__(self, controller: ControllerClient, dialer: Dialer, name: str) -> None:
        self._controller, self._dialer = controller, dialer
        self._name = name  # Other runs show this in their errors.
        self._run = secrets.token_hex(8)  # This identifies the run in its locks and chunks.
        self._generation = 1  # A run can take over only the locks of a lower generation.
        self._generation_lock = asyncio.Lock()
        self._targets: dict[int, GroupClient] = {}  # There is one client for each group, by its number.
        self.shards: list[LockedShard] = []  # The locked shards, in key order.
        # This bounds the fencing tokens of the original cluster. It is 0 if its feature level allowed none.
        self.max_fencing_token = 0

    @property
    def id(self) -> str:
        return self._run

    def check(self, locked: LockedShard, reply: Reply) -> None:
        """Raises BackupError if a step or chunk had no effect."""
        match reply.outcome:
            case Reply.DONE:
                return
            case Reply.OTHER_RUN:
                raise RunLost(
                    f"another restore{_name_suffix(reply.fence)} has taken over shard {locked.shard}, "
                    "so this one has stopped"
                )
            case outcome:
                raise BackupError(
                    f"{locked.target} does not accept the restore of shard {locked.shard}: "
                    f"{Reply.Outcome.Name(outcome)}"
                )

    # ---- Taking the locks

    async def begin(self) -> None:
        """Lock every shard. Raises BackupError, AccessDenied, ControllerUnavailable."""
        try:
            await self._lock_below(b"\0")  # Only the first shard begins below the smallest key.
            async with self.sending_heartbeats():
                await self._lock_below(b"")
        except _HasData:
            # Nothing was written yet, so reopen the locked shards.
            await self._end()
            raise BackupError(HAS_DATA) from None

    async def _lock_below(self, end: bytes) -> None:
        """Lock all shards that begin below `end`, each at the group that serves it. An empty end is open.

        One round is enough unless shards are migrating. Raises BackupError, _HasData.
        """
        polls = Polls(OPTIONS.migration_timeout_seconds, OPTIONS.retry_seconds)

        def is_wanted(start: bytes) -> bool:
            return inside(start, b"", end) and not self._is_locked(start)

        async for _ in polls:
            locked_before = len(self.shards)
            config = await self._controller.query(None, OPTIONS.query_timeout_seconds)
            targets = {target.gid: target for target in self._targets_in(config)}
            mapped = [shard for shard in config.in_order if shard.gid in targets and is_wanted(shard.start)]
            await self._lock_shards([(shard.id, targets[shard.gid]) for shard in mapped])
            if self._first_unlocked_key(end) is not None:
                # A shard that an interrupted run has locked stays at its group, regardless of the current map.
                locks = await self._list_locks(config)
                await self._lock_shards([(found.shard, at) for at, found in locks if is_wanted(found.start)])

            unlocked_key = self._first_unlocked_key(end)
            if unlocked_key is None:
                return
            if len(self.shards) > locked_before:
                polls.restart_timeout()
        assert unlocked_key is not None
        shard = config.lookup(unlocked_key)
        owner = targets.get(shard.gid, "no group")
        raise BackupError(
            f"shard {shard.id} is not served by {owner}, its group in the map: `shardkv admin status` shows why"
        )

    def _is_locked(self, key: bytes) -> bool:
        position = bisect_right(self.shards, key, key=attrgetter("start")) - 1
        return position >= 0 and inside(key, self.shards[position].start, self.shards[position].end)

    def _first_unlocked_key(self, end: bytes) -> bytes | None:
        """Where the first gap between the locked shards begins, or None if there is none below `end`."""
        key = b""
        for locked in self.shards:
            if locked.start != key:
                break
            if not locked.end:
                return None
            key = locked.end
        return key if inside(key, b"", end) else None

    async def _lock_shards(self, places: Sequence[ShardPlace]) -> None:
        """Lock shards in parallel, and skip those that are not served there. Raises BackupError, _HasData."""
        has_data = False

        async def lock(place: ShardPlace) -> None:
            nonlocal has_data
            if has_data:
                return
            shard, target = place
            reply = await self._lock_shard(shard, target)
            if reply.outcome == Reply.HAS_DATA:
                # Raising here would cancel the steps in flight, whose locks would then never be released.
                has_data = True
            elif reply.outcome == Reply.DONE and not self._is_locked(reply.start):
                insort(self.shards, LockedShard.from_reply(shard, target, reply), key=attrgetter("start"))

        try:
            await run_each(places, lock, OPTIONS.max_steps_in_flight)
        except BackupError:
            if not has_data:  # A cluster with data must be reopened even if one of its groups is down.
                raise
        if has_data:
            raise _HasData

    async def _lock_shard(self, shard: int, target: GroupClient) -> Reply:
        """Lock one shard, or take over the lock of an interrupted run. Raises BackupError."""
        previous_lock = pb.RestoreFence()
        watched = False
        while True:
            reply = await target.step(
                Step(
                    kind=Step.BEGIN,
                    shard=shard,
                    run=self._run,
                    name=self._name,
                    generation=self._generation,
                    over_run=previous_lock.run,
                    over_beat=previous_lock.beat,
                )
            )
            if reply.outcome != Reply.OTHER_RUN:
                return reply
            if reply.fence.run and not self.shards:
                # Another run holds the first shard's lock, which arbitrates between runs.
                if watched:
                    raise BackupError(
                        f"another restore{_name_suffix(reply.fence)} is running, or has just ended: "
                        "only one may run at a time"
                    )
                if reply.fence.sealed:
                    await self._finish_other_run(reply.fence.run, shard, target)
                    if reply.fence.name != LAYOUT_RUN_NAME:
                        raise BackupError(HAS_DATA)
                    continue
                await asyncio.sleep(OPTIONS.heartbeat_timeout_seconds)
                watched = True
            previous_lock = reply.fence
            await self._raise_generation(reply.fence.generation)

    async def _raise_generation(self, generation: int) -> None:
        """Raise this run's generation above `generation`. Only the holder of the first shard's lock may."""
        async with self._generation_lock:
            if generation < self._generation:
                return
            if self.shards:
                first = self.shards[0]
                step = Step(
                    kind=Step.BEGIN,
                    shard=first.shard,
                    run=self._run,
                    name=self._name,
                    generation=generation + 1,
                )
                self.check(first, await first.target.step(step))
            # Concurrent steps may use the new generation only now. Otherwise a run that was replaced could take
            # a lock from its successor.
            self._generation = generation + 1

    def _targets_in(self, config: Config) -> list[GroupClient]:
        return [self._target(gid, group.addresses) for gid, group in sorted(config.groups.items())]

    def _target(self, gid: int, addresses: Sequence[str]) -> GroupClient:
        if gid not in self._targets:
            self._targets[gid] = GroupClient(self._dialer, gid, addresses)
        return self._targets[gid]

    async def _list_locks(self, config: Config) -> list[tuple[GroupClient, pb.FencedShard]]:
        """List all restore locks, including those that keep a shard at a departed group."""
        present = self._targets_in(config)
        present_replies = await asyncio.gather(*(target.list_locks() for target in present))
        replies = dict(zip(present, present_replies, strict=True))
        while True:  # A shard may be migrating through several groups.
            sources = {source.gid: source.addresses for reply in replies.values() for source in reply.givers}
            unlisted = sources.keys() - {target.gid for target in replies}
            if not unlisted:
                break
            located = await self._controller.locate(sorted(unlisted))
            addresses = {**sources, **{gid: group.addresses for gid, group in located.items()}}
            departed = [self._target(gid, addresses[gid]) for gid in sorted(unlisted)]
            departed_replies = await asyncio.gather(*map(_list_locks_if_reachable, departed))
            replies.update(zip(departed, departed_replies, strict=True))
        return [(target, found) for target, reply in replies.items() for found in reply.fenced]

    # ---- Holding the locks

    @contextlib.asynccontextmanager
    async def sending_heartbeats(self) -> AsyncIterator[None]:
        """Send heartbeats during the block, and interrupt it if one fails. Raises BackupError, RunLost."""
        try:
            async with asyncio.TaskGroup() as tasks:
                heartbeats = tasks.create_task(self.send_heartbeats())
                yield
                heartbeats.cancel()
        except ExceptionGroup as failed:
            raise first_error(failed) from None

    async def send_heartbeats(self) -> None:
        """Send heartbeats until this task is cancelled. Raises BackupError, RunLost."""
        first = self.shards[0]
        while True:
            await asyncio.sleep(OPTIONS.heartbeat_seconds)
            step = Step(kind=Step.BEAT, shard=first.shard, run=self._run)
            self.check(first, await first.target.step(step))

    # ---- Releasing the locks

    async def seal(self) -> None:
        """Seal every shard, once everything is written. Raises BackupError, RunLost."""
        await run_each(self.shards[1:], self._seal, OPTIONS.max_steps_in_flight)
        await self._seal(self.shards[0])

    async def _seal(self, locked: LockedShard) -> None:
        step = Step(
            kind=Step.SEAL,
            shard=locked.shard,
            run=self._run,
            chunks=locked.chunks,
            last_fence=self.max_fencing_token,
        )
        self.check(locked, await locked.target.step(step))

    async def open(self) -> None:
        """Open the sealed shards to clients. Raises BackupError."""
        await run_each(self.shards[1:], self._open, OPTIONS.max_steps_in_flight)
        await self._open(self.shards[0])

    async def _open(self, locked: LockedShard) -> None:
        step = Step(kind=Step.END, shard=locked.shard, run=self._run)
        self.check(locked, await locked.target.step(step))

    async def _end(self) -> None:
        if self.shards:
            await self.seal()
            await self.open()

    async def _finish_other_run(self, run: str, first: int, target: GroupClient) -> None:
        """Finish a run that was interrupted after everything was written: open its remaining shards."""
        config = await self._controller.query(None, OPTIONS.query_timeout_seconds)
        locks = await self._list_locks(config)
        places = [(found.shard, holder) for holder, found in locks if found.fence.run == run]
        others = [place for place in places if place != (first, target)]

        async def open_shard(place: ShardPlace) -> None:
            shard, holder = place
            await holder.step(Step(kind=Step.END, shard=shard, run=run))

        await run_each(others, open_shard, OPTIONS.max_steps_in_flight)
        await open_shard((first, target))


class _HasData(Exception):
    """A shard is not empty."""


async def _list_locks_if_reachable(departed: GroupClient) -> Reply:
    """List the restore locks of a departed group. An unreachable one may be gone, and counts as having none."""
    try:
        async with asyncio.timeout(OPTIONS.departed_timeout_seconds):
            return await departed.list_locks()
    except TimeoutError, BackupError:
        return Reply()


def _name_suffix(lock: pb.RestoreFence) -> str:
    return f" ({lock.name})" if lock.name else ""


@contextlib.asynccontextmanager
async def locked_cluster(controller: ControllerClient, dialer: Dialer, name: str) -> AsyncIterator[RestoreRun]:
    """Hold the restore locks of all shards, and open the cluster if the block succeeds. Raises BackupError.

    If the block fails, the locks stay, because the data is incomplete.
    """
    run = RestoreRun(controller, dialer, name)
    await run.begin()
    async with run.sending_heartbeats():
        yield run
        await run.seal()
    await run.open()


async def list_all_locks(
    controller: ControllerClient, dialer: Dialer, config: Config
) -> list[tuple[Gid, pb.FencedShard]]:
    """All restore locks, each with the group that has its shard. Raises BackupError, AccessDenied."""
    locks = await RestoreRun(controller, dialer, "")._list_locks(config)
    return [(target.gid, lock) for target, lock in locks]


async def abort(controller: ControllerClient, dialer: Dialer) -> int:
    """Delete the data of an interrupted restore, and open the shards. Returns how many were locked.

    Raises BackupError if that restore is still running.
    """
    run = RestoreRun(controller, dialer, "aborted")
    config = await controller.query(None, OPTIONS.query_timeout_seconds)
    found = sorted(await run._list_locks(config), key=lambda item: item[1].start)
    places = [(locked.shard, target) for target, locked in found]

    async def take_over(place: ShardPlace) -> None:
        shard, target = place
        reply = await run._lock_shard(shard, target)
        if reply.outcome != Reply.DONE:
            raise BackupError(f"shard {shard} of {target} has changed meanwhile: abort the restore again")
        insort(run.shards, LockedShard.from_reply(shard, target, reply), key=attrgetter("start"))

    first_lock = found[0][1].fence if found else pb.RestoreFence()
    if first_lock.sealed and first_lock.name == LAYOUT_RUN_NAME:
        # There is no data to delete, and the shards begin to move as soon as they are open.
        await run._finish_other_run(first_lock.run, *places[0])
    elif places:
        await take_over(places[0])  # This lock arbitrates between runs.
        await run_each(places[1:], take_over, OPTIONS.max_steps_in_flight)
    await run._end()
    return len(found)


# ---- Writing the data
#
# The data goes to the groups in chunks, several at a time. Each chunk becomes one entry of a group's log, which
# works for any number of groups and replicas. If the reply to a chunk is lost, the chunk is resent, and the
# group deduplicates it by its number.
#
# A chunk is a page, which is limited in pairs and in bytes, so that a group needs only a few milliseconds for
# it. If a shard has enough data to fill a table (an SST file), and its group accepts tables, then its pages are
# joined into tables. The replicas ingest those without any work per key.


Pair = tuple[bytes, bytes]
Page = tuple[list[Pair], int]  # The pairs, and their size in bytes.


def chunks_of(pairs: Iterable[Pair]) -> Iterator[Page]:  # Hot path: runs per pair.
    """Divide the pairs into pages. A pair that is larger than a page ends its page."""
    page: list[Pair] = []
    size, max_bytes, max_pairs = 0, OPTIONS.chunk_bytes, OPTIONS.chunk_pairs
    rest = iter(pairs)
    while True:
        for pair in islice(rest, max_pairs):
            page.append(pair)
            size += len(pair[0]) + len(pair[1])
            if size >= max_bytes:
                break
        if not page:
            return
        yield page, size
        page, size = [], 0


def _take_table(pages: Iterator[Page]) -> tuple[list[Page], bool]:
    """Take the pages for one table. Also returns whether they fill it."""
    taken: list[Page] = []
    pairs = size = 0
    for page in pages:
        page_pairs, page_size = page
        taken.append(page)
        pairs += len(page_pairs)
        size += page_size
        if size >= OPTIONS.table_bytes or pairs >= OPTIONS.table_pairs:
            return taken, True
    return taken, False


def table_writer() -> TableWriter:
    return SstWriter(rocks_options(RocksOptions(), None))


@dataclass(frozen=True, slots=True)
class Chunk:
    """A chunk that is ready to be sent."""

    message: pb.RestoreChunk
    pairs: int
    size: int
    headers: int  # The number of values with a header (`state/values.py`).
    table_data: bytes | memoryview = b""
    pages: int = 1


def _count_headers(pairs: list[Pair]) -> int:
    return sum([has_header(stored) for _, stored in pairs])


def _page_chunk(pairs: list[Pair], size: int, is_ttls: bool = False) -> Chunk:
    page = frames.pack_page(True, b"", pairs)
    digest = hashlib.sha256(page).digest()
    return Chunk(
        pb.RestoreChunk(page=page, digest=digest, ttls=is_ttls), len(pairs), size, _count_headers(pairs)
    )


async def _table_chunk(pages: list[Page]) -> Chunk:
    with contextlib.closing(table_writer()) as writer:
        for pairs, _ in pages:
            await asyncio.sleep(0)  # Earlier chunks are being sent meanwhile.
            writer.add(dict(pairs))
        table = writer.finish()
    assert table is not None, "no page is empty"
    count = sum(len(pairs) for pairs, _ in pages)
    size = sum(size for _, size in pages)
    headers = sum(_count_headers(pairs) for pairs, _ in pages)
    return Chunk(pb.RestoreChunk(table=table_to_pb(table)), count, size, headers, table.data, len(pages))


PairsIn = Callable[[bytes, bytes], Iterable[Pair]]


class Installer:
    """Sends the restored pairs to the locked shards: to several groups at once, and pipelined within each."""

    def __init__(self, run: RestoreRun, throttle: Throttle, on_installed: Callable[[int], None]) -> None:
        """`on_installed` is called with the size in bytes of each installed chunk."""
        self._run, self._throttle, self._on_installed = run, throttle, on_installed
        self.keys = self.size = 0

    async def install(self, data_in: PairsIn, ttls_in: PairsIn) -> None:
        """Fill every shard with `data_in(start, end)`, by engine keys. Raises BackupError, AccessDenied.

        The TTL records of `ttls_in` follow the data (`state/layout.py::expiry_key`, `wire/kv/ttl.py`).
        """
        by_group: dict[int, list[LockedShard]] = {}
        for locked in self._run.shards:
            by_group.setdefault(locked.target.gid, []).append(locked)
        fill = partial(self._fill, data_in=data_in, ttls_in=ttls_in)
        try:
            await run_each(by_group.values(), fill, OPTIONS.max_groups_in_flight)
        except ExceptionGroup as failed:
            raise first_error(failed) from None

    async def _fill(self, shards: Sequence[LockedShard], data_in: PairsIn, ttls_in: PairsIn) -> None:
        """Fill the shards of one group, one after the other."""
        page_slots = asyncio.Semaphore(OPTIONS.max_chunks_in_flight)
        table_slots = asyncio.Semaphore(OPTIONS.max_tables_in_flight)
        async with asyncio.TaskGroup() as sending:
            for locked in shards:
                await asyncio.sleep(0)  # Thousands of empty shards must not delay the heartbeats.
                previous: asyncio.Task[None] | None = None
                follows_table = False
                async for chunk in _chunks(locked, data_in, ttls_in):
                    await self._throttle.take(chunk.size)
                    slots = table_slots if chunk.table_data else page_slots
                    await slots.acquire()
                    is_first_page_after_tables = follows_table and not chunk.table_data
                    if previous is not None and (locked.is_out_of_order or is_first_page_after_tables):
                        # This chunk would be too far ahead of the tables that have yet to be installed.
                        await previous
                        locked.is_out_of_order = False
                    follows_table = bool(chunk.table_data)
                    chunk.message.MergeFrom(
                        pb.RestoreChunk(shard=locked.shard, run=self._run.id, number=locked.chunks)
                    )
                    locked.chunks += 1
                    previous = sending.create_task(self._send(locked, chunk, previous, slots))

    async def _send(
        self, locked: LockedShard, chunk: Chunk, previous: asyncio.Task[None] | None, slots: asyncio.Semaphore
    ) -> None:
        """Send a chunk, and then release its slot. `previous` sends the chunk before it."""
        payload = commands.with_table(chunk.table_data, chunk.message.SerializeToString())
        timeout = OPTIONS.table_timeout_seconds if chunk.table_data else OPTIONS.call_timeout_seconds
        send = partial(locked.target.chunk, payload, timeout)
        if chunk.table_data:
            reply = await locked.target.table_sizer.measure(chunk.pages, send)
        else:
            reply = await send()
        if reply.outcome == Reply.TOO_FAR and chunk.table_data and previous is not None:
            locked.is_out_of_order = True
            await previous
            reply = await send()
        self._run.check(locked, reply)
        slots.release()
        if not chunk.message.ttls:
            # The size excludes the one-byte prefix of engine keys, and the headers of values.
            self.keys += chunk.pairs
            self.size += chunk.size - chunk.pairs - HEADER_BYTES * chunk.headers
            self._on_installed(chunk.size)


async def _chunks(locked: LockedShard, data_in: PairsIn, ttls_in: PairsIn) -> AsyncIterator[Chunk]:
    """The chunks of a shard: its data, either all as tables or all as pages, and then its TTL records."""
    pages = chunks_of(data_in(locked.start, locked.end))
    is_large = False
    if locked.accepts_tables:
        # Look ahead to see whether the data fills a table, and put those pages back.
        first_pages, is_large = _take_table(pages)
        pages = chain(first_pages, pages)
    while is_large:
        max_pages = locked.target.table_sizer.pages  # This adapts to the speed of the group's commits.
        taken, _ = _take_table(islice(pages, max_pages))
        if not taken:
            break
        yield await _table_chunk(taken)
    for page in pages:
        yield _page_chunk(*page)
    for page in chunks_of(ttls_in(locked.start, locked.end)):
        yield _page_chunk(*page, is_ttls=True)


# ---- Sending steps to a group
#
# Every step goes to the group's leader, and is retried until it replies. All steps are idempotent.


Step = pb.RestoreStep
Reply = pb.RestoreReply


class GroupClient:
    """The client for one group that is being restored. It finds the leader and retries."""

    def __init__(self, dialer: Dialer, gid: Gid, addresses: Sequence[str]) -> None:
        assert addresses, "a group must have an address"
        self.gid = gid
        self.table_sizer = TableSizer()
        self._caller = ReplicaCaller(dialer)
        self._addresses = tuple(addresses)
        self._rng = Random(gid)
        self._leader = LeaderTracker(addresses[0], self._rng)

    def __str__(self) -> str:
        return f"group {self.gid}"

    async def step(self, step: Step) -> Reply:
        """Send a step. Raises BackupError, AccessDenied."""
        return await self._call_leader("kv.restore", step.SerializeToString(), OPTIONS.call_timeout_seconds)

    async def list_locks(self) -> Reply:
        """List the shards that have a restore lock. Raises BackupError, AccessDenied."""
        return await self.step(Step(kind=Step.LOOK))

    async def chunk(self, chunk: bytes, timeout: float) -> Reply:
        """Send an encoded RestoreChunk. Raises BackupError, AccessDenied."""
        return await self._call_leader("kv.restore_chunk", chunk, timeout)

    async def _call_leader(self, method: str, payload: bytes, timeout: float) -> Reply:
        deadline = asyncio.get_running_loop().time() + OPTIONS.leader_timeout_seconds
        retries = Retries(deadline, OPTIONS.backoff_seconds, self._rng)
        while True:
            result = await self._caller.call_leader(self._leader, self._addresses, method, payload, timeout)
            match result.code:
                case Code.OK:
                    try:
                        return Reply.FromString(result.body)
                    except DecodeError as error:
                        self._leader.on_failure(result.address, self._addresses)
                        reason = f"{result.address}: {error}"
                case Code.DENIED:
                    raise AccessDenied(result.text)
                case Code.BAD_REQUEST:
                    raise BackupError(f"{self} rejects the restore: {result.reason}")
                case Code.OUT_OF_SPACE:
                    # The group may still be compacting what an interrupted restore has written.
                    if await retries.pause():
                        continue
                    raise BackupError(f"{self} rejects the restore: {result.reason}. {ADD_SPACE}")
                case _:
                    reason = result.reason
            if not await retries.pause():
                raise BackupError(
                    f"{self} has not replied for {OPTIONS.leader_timeout_seconds:.0f} s: {reason}"
                )
