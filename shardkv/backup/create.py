"""Creates an online, incremental backup: a snapshot of all groups at one time and under one configuration.

The backup first opens a *view* (a storage snapshot) at one replica of every group. It then chooses the backup's
time, and stores each group's log from its view up to that time. Only then does it copy the views, which may
be slow. A restore replays the logs on the views, which gives the state at one time by the groups' clocks.
That time comes from the majority of the groups' wall clocks. A clock that is wrong by more than `TOLERANCE_MS`
influences neither the time nor which entries belong to it.

Chunks are content-addressed. So an interrupted backup resumes where it stopped, and the next backup writes only
the chunks that changed.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from random import Random

from shardkv import shardkv_pb2 as pb
from shardkv.backup import gc_lock
from shardkv.backup.archive import wall_ms_of
from shardkv.backup.chunk_writer import MAX_CONCURRENT_UPLOADS, ChunkWriter
from shardkv.backup.consistent_cut import consistent_cut, events_in
from shardkv.backup.encryption import check_store_key
from shardkv.backup.entry_times import TOLERANCE_MS
from shardkv.backup.manifest import (
    FORMAT_WITH_TTLS,
    FORMAT_WITH_VERSIONS,
    BackupError,
    Chunker,
    GroupBackup,
    Manifest,
    ShardDigest,
    manifest_name,
    pairs_of,
)
from shardkv.backup.source import Compacted, GroupView, SourceLost, Throttle, open_view, read_log, wall_clocks
from shardkv.backup.store import Store
from shardkv.observe import consistency_check
from shardkv.observe.consistency_check import GroupCheck
from shardkv.observe.diagnosis import unwritable_groups
from shardkv.observe.overview import Overview, fetch_overview
from shardkv.raft.machine import unstamp
from shardkv.raft.protocol.messages import Entry, EntryKind
from shardkv.shardctrler.client import AccessDenied, BadQuery, ControllerClient
from shardkv.shardctrler.shard_map import Config, Group
from shardkv.state import commands, layout
from shardkv.state.digests import Digest, Digester, ShardRange
from shardkv.wire.calls import Dialer
from shardkv.wire.kv.features import Feature
from shardkv.wire.security.auth import Login, Operator
from shardkv.wire.util.tasks import cancel_and_wait

# A backup starts again after a lost replica or a map change, up to this many attempts in all.
MAX_ATTEMPTS = 5
# A backup waits this long for all shards to be served and all groups to accept writes.
READY_TIMEOUT_SECONDS = 60.0
# The timeout of calls to the controller.
QUERY_TIMEOUT_SECONDS = 10.0
LOG_CHUNK_BYTES = 4 << 20  # A chunk of log entries ends once their data reaches this size.


class _ConfigChanged(BackupError):
    """The configuration has changed during the backup."""


class _ClusterClock:
    """The median wall clock of the groups during a backup, extrapolated with this process's monotonic clock."""

    def __init__(self) -> None:
        """Create this before the first view is opened."""
        self._started_at = asyncio.get_running_loop().time()
        # The groups' clocks showed `_read_ms` when the event loop's clock showed `_read_at`.
        self._read_at = self._started_at
        self._read_ms = 0

    def set(self, wall_ms: int) -> None:
        self._read_at = asyncio.get_running_loop().time()
        self._read_ms = wall_ms

    def now_ms(self) -> int:
        elapsed_seconds = asyncio.get_running_loop().time() - self._read_at
        return self._read_ms + int(elapsed_seconds * 1000)

    def is_plausible(self, wall_ms: int) -> bool:
        """Whether a correct clock may have shown this time since the first view was opened."""
        first_ms = self._read_ms - int((self._read_at - self._started_at) * 1000)
        return first_ms - TOLERANCE_MS <= wall_ms <= self.now_ms() + TOLERANCE_MS

    def count_until(self, entries: Sequence[pb.LoggedEntry], time_ms: int) -> tuple[int, bool]:
        """Count the entries after a view that belong to `time_ms`, and return whether a later one follows.

        All of them were written during the backup. A timestamp outside that period comes from a wrong clock,
        and its entry is treated like the previous one.
        """
        count, is_past = 0, False
        for position, entry in enumerate(entries, 1):
            wall_ms = wall_ms_of(entry)
            if wall_ms and self.is_plausible(wall_ms):
                is_past = wall_ms > time_ms
            if not is_past:
                count = position
        return count, is_past


@dataclass
class BackupProgress:
    """The progress of a backup."""

    read: int = 0  # This counts the bytes of pairs.
    stored: int = 0  # The compressed size of the new chunks.
    reused: int = 0  # This counts the chunks that already existed.
    # This counts the new chunks.
    written: int = 0


class Backup:
    """One run of `shardkv backup create`."""

    def __init__(
        self,
        controller: ControllerClient,
        dialer: Dialer,
        store: Store,
        rng: Random,
        rate: float = 0.0,
        on_progress: Callable[[BackupProgress], None] = lambda progress: None,
        on_note: Callable[[str], None] = lambda note: None,
        login: Login | Operator | None = None,
    ) -> None:
        """`rate` limits the bytes per second that are read from the cluster; 0 means no limit.

        `login` is the dialer's login, unless it uses TLS. The controllers encrypt their state for it.

        `on_note` is called with a message for the user if the backup has to wait or to start again.
        """
        self._controller, self._dialer, self._store, self._rng = controller, dialer, store, rng
        self._throttle = Throttle(rate)
        self._chunks = ChunkWriter(store)
        self._on_progress, self._on_note, self._login = on_progress, on_note, login
        self._users_warning = ""  # This explains why the backup has no users.
        self._has_ttls = False  # Whether any key has a TTL.
        self._level = 0  # The highest feature level of any group.
        # This describes each replica that differs from its group's majority.
        self._diverged: dict[str, str] = {}
        self.confirmed: dict[int, Confirmation] = {}  # The confirmation of each group.
        self.progress = BackupProgress()

    async def create(self, rewrite: bool = False) -> Manifest:
        """Make the backup, and return its manifest. Raises BackupError, ControllerUnavailable, AccessDenied.

        With `rewrite`, existing chunks are written again instead of being reused, which repairs corrupt ones.
        """
        await check_store_key(self._store, writing=True)
        id = f"{datetime.now(UTC):%Y%m%dT%H%M%SZ}-{secrets.token_hex(3)}"
        async with gc_lock.pending_backup(self._store, id):
            if not rewrite:
                await self._chunks.find_existing()
            return await self._create(id)

    async def _create(self, id: str) -> Manifest:
        # This comes first, so that no work is lost if the controllers are unreachable.
        controllers = await self._store_users()
        for attempt in range(1, MAX_ATTEMPTS + 1):
            try:
                manifest = await self._attempt(id)
                break
            except (SourceLost, Compacted, SourceDiffers, _ConfigChanged) as error:
                if isinstance(error, SourceDiffers):
                    self._diverged[error.address] = str(error)
                if attempt == MAX_ATTEMPTS:
                    raise BackupError(f"the backup failed after {MAX_ATTEMPTS} attempts: {error}") from None
                self._on_note(f"starting again, attempt {attempt + 1} of {MAX_ATTEMPTS}: {error}")
                self.progress = BackupProgress()
        manifest.controllers = controllers
        if self._level >= Feature.VERSIONS.level:
            manifest.format = FORMAT_WITH_VERSIONS
        elif self._has_ttls:
            manifest.format = FORMAT_WITH_TTLS
        for confirmed in self.confirmed.values():
            self._diverged.update(confirmed.differing)
        await self._commit(manifest)
        return manifest

    async def _commit(self, manifest: Manifest) -> None:
        """Write the manifest, which makes the backup exist, unless a deletion may have removed its chunks."""
        manifest.stored_bytes = await self._chunks.finish(manifest.digests())
        await self._store.put(manifest_name(manifest.id), manifest.encode())
        if not await gc_lock.is_pending(self._store, manifest.id):
            await self._store.delete(manifest_name(manifest.id))
            raise BackupError(
                f"{self._store.url}: backup aborted: a concurrent `backup delete` considered it abandoned and "
                "may have removed its chunks. Run the backup again"
            )

    async def _store_users(self) -> str:
        """Store the controller's state, and return its digest, or "" if it is omitted.

        Raises BackupError, ControllerUnavailable.
        """
        try:
            state = await self._controller.export_state(self._login, QUERY_TIMEOUT_SECONDS)
            return await self._store_chunk(state)
        except (BadQuery, AccessDenied) as error:
            # The controller is too old, or this user lacks the permission.
            self._users_warning = f"users, quotas and access control are not in this backup: {error}"
            return ""

    @property
    def warnings(self) -> list[str]:
        """Warnings for the operator about a finished backup."""
        warnings = list(self._diverged.values())
        for gid, confirmation in sorted(self.confirmed.items()):
            if confirmation.unconfirmed_reason:
                warnings.append(f"group {gid}: {confirmation.unconfirmed_reason}")
        if self._users_warning:
            warnings.append(self._users_warning)
        return warnings

    async def _attempt(self, id: str) -> Manifest:
        """Open the views, store the logs up to the backup's time, and then copy the views."""
        config = await self._wait_until_ready()
        views: dict[int, GroupView] = {}
        clock = _ClusterClock()
        try:
            await self._open_views(config, views)
            time_ms = await self._choose_time(config, clock)
            manifest = Manifest(id, self._controller.cluster, config.num, time_ms, len(config.by_id))
            for gid, view in sorted(views.items()):
                manifest.groups[gid] = GroupBackup(view.index, view.term, f"{view.incarnation:016x}")
            logs = await self._read_logs(manifest, config, clock)
            await self._store_logs(manifest, logs, config)
            async with asyncio.TaskGroup() as copies:
                for gid, view in views.items():
                    copies.create_task(self._copy_and_confirm(gid, view, manifest.groups[gid]))
        except ExceptionGroup as failed:
            raise failed.exceptions[0] from None  # This error caused the other tasks to be cancelled.
        finally:
            await asyncio.gather(*map(self._release, views.values()))
        return manifest

    async def _open_views(self, config: Config, views: dict[int, GroupView]) -> None:
        """Open a view of each group. They go into `views`, so that they are released after an error too."""

        async def open_at(group: Group) -> None:
            views[group.gid] = await open_view(self._dialer, group.addresses, self._rng, self._diverged)

        async with asyncio.TaskGroup() as opening:
            for group in config.groups.values():
                opening.create_task(open_at(group))
        if any(view.config_num != config.num for view in views.values()):
            raise _ConfigChanged("the configuration has changed")

    async def _read_logs(
        self, manifest: Manifest, config: Config, clock: _ClusterClock
    ) -> dict[int, list[pb.LoggedEntry]]:
        """Read the logs of all groups in parallel, from their views up to the backup's time."""
        logs: dict[int, list[pb.LoggedEntry]] = {}

        async def read(gid: int, group_backup: GroupBackup) -> None:
            addresses = config.groups[gid].addresses
            logs[gid] = await self._read_log_until(group_backup, addresses, manifest.time_ms, clock)

        async with asyncio.TaskGroup() as reading:
            for gid, group_backup in manifest.groups.items():
                reading.create_task(read(gid, group_backup))
        return logs

    async def _release(self, view: GroupView) -> None:
        await view.close()
        await consistency_check.release_check(self._dialer, view.check.members, view.check.id)

    async def _wait_until_ready(self) -> Config:
        """Wait until a backup can begin, and return the latest configuration. Raises BackupError.

        Every shard must be served, and every group must accept entries, because a view begins with an entry in
        the log. Every group must also have the latest configuration, even if it has no shard, because all views
        must be of that configuration.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + READY_TIMEOUT_SECONDS
        has_notified = False
        while True:
            overview = await fetch_overview(self._controller, self._dialer, [], QUERY_TIMEOUT_SECONDS)
            if not overview.config.groups:
                raise BackupError("the cluster has no group, so there is nothing to back up")
            reasons = _reasons_to_wait(overview)
            if not reasons:
                # This call fetches the cluster's id.
                await self._controller.changes(overview.config.num, 0.0, QUERY_TIMEOUT_SECONDS)
                return overview.config
            if loop.time() > deadline:
                raise BackupError(
                    f"a backup cannot begin: {'; '.join(reasons)}. `shardkv admin status` shows all problems"
                )
            if not has_notified:
                self._on_note(f"waiting, because a backup cannot begin yet: {'; '.join(reasons)}")
                has_notified = True
            await asyncio.sleep(0.1)

    async def _choose_time(self, config: Config, clock: _ClusterClock) -> int:
        """Choose the backup's time: the latest that a correct clock of the groups shows. Raises SourceLost."""
        requests = [wall_clocks(self._dialer, group.addresses) for group in config.groups.values()]
        clocks = sorted(now_ms for of_group in await asyncio.gather(*requests) for now_ms in of_group)
        if not clocks:
            raise SourceLost("no replica has replied with its time")
        median_ms = clocks[len(clocks) // 2]
        clock.set(median_ms)
        return max(now_ms for now_ms in clocks if now_ms <= median_ms + TOLERANCE_MS)

    async def _read_log_until(
        self, group_backup: GroupBackup, addresses: tuple[str, ...], time_ms: int, clock: _ClusterClock
    ) -> list[pb.LoggedEntry]:
        """Read the entries after a view, at least up to `time_ms`. Raises SourceLost, Compacted.

        This also records the last entry at that time in `group_backup`.
        """
        entries: list[pb.LoggedEntry] = []
        while True:
            after = _last_index(entries, group_backup)
            reply = await read_log(self._dialer, addresses, after, 0.0, barrier=True)
            if f"{reply.incarnation:016x}" != group_backup.incarnation:
                raise SourceLost("another group has this number now than when the view was opened")
            entries.extend(reply.entries)
            count, is_past = clock.count_until(entries, time_ms)
            now_ms = reply.now_ms if clock.is_plausible(reply.now_ms) else clock.now_ms()
            at_end = _last_index(entries, group_backup) == reply.applied_index
            if is_past or (at_end and now_ms > time_ms):
                break  # All further entries are later.
            if at_end:
                await asyncio.sleep(0.01)  # This group's clock is behind another group's.
        group_backup.last = _last_index(entries[:count], group_backup)
        # The reply has the group's time at `now_ms`. Going back by the time since gives it at `time_ms`.
        group_backup.clock_ms = max(0, reply.clock_ms - (now_ms - time_ms))
        return entries

    async def _store_logs(
        self, manifest: Manifest, logs: dict[int, list[pb.LoggedEntry]], config: Config
    ) -> None:
        """Store each log up to the backup's time, extended so that no transaction is partly committed.

        Raises SourceLost, Compacted, _ConfigChanged.
        """

        async def read_to_end(gid: int, entries: list[pb.LoggedEntry]) -> None:
            # If another group's log depends on an entry of this log, that entry existed before the other log's
            # end was read. So reading up to the current end finds it.
            group_backup = manifest.groups[gid]
            addresses = config.groups[gid].addresses
            end = 0  # The first reply sets this, because a busy log would never be read to its latest end.
            while not end or _last_index(entries, group_backup) < end:
                after = _last_index(entries, group_backup)
                reply = await read_log(self._dialer, addresses, after, 0.0, barrier=True)
                entries += reply.entries
                end = end or reply.applied_index

        async with asyncio.TaskGroup() as reading:
            for gid, entries in logs.items():
                reading.create_task(read_to_end(gid, entries))
        cutoffs = consistent_cut(
            {gid: group_backup.last for gid, group_backup in manifest.groups.items()},
            {gid: events_in(entries) for gid, entries in logs.items()},
        )
        for gid, group_backup in manifest.groups.items():
            group_backup.last = cutoffs[gid]
            included = [entry for entry in logs[gid] if entry.index <= group_backup.last]
            for batch in _batches(included):
                self._inspect_commands(batch)
                content = pb.LogChunk(entries=batch).SerializeToString()
                group_backup.log.append(await self._store_chunk(content))

    def _inspect_commands(self, entries: Sequence[pb.LoggedEntry]) -> None:
        """Note a raise of the feature level. Raises _ConfigChanged if an entry changes the configuration."""
        for entry in entries:
            command = _command(entry)
            if not command:
                continue
            kind = command[0]
            if kind == commands.LEARN:
                raise _ConfigChanged("the configuration changed during the backup")
            if kind == commands.RAISE_LEVEL:
                new_level = command[1]
                self._level = max(self._level, new_level)

    async def _copy_and_confirm(self, gid: int, view: GroupView, group_backup: GroupBackup) -> None:
        """Copy a view, and compare it with the members' digests at the same entry. Raises BackupError."""
        polls = consistency_check.DigestPolls(self._dialer, view.check)

        def may_skip(address: str) -> bool:
            if address == view.address:
                # The source's digest is required. Its replies may be queued behind the pages, or its stream may
                # have just broken.
                return polls.is_silent(address) and polls.is_absent(address)
            return polls.is_silent(address) or polls.is_absent(address)

        try:
            digester = Digester(view.check.ranges)
            await self._copy(view, group_backup, digester)
            if not polls.is_done:
                self._on_note(f"group {gid}: all data is read; waiting until the replicas confirm it")
            replies = await polls.results(may_skip)
        finally:
            await polls.close()
        by_shard = list(zip(view.check.ranges, digester.shard_digests(), strict=True))
        metadata = digester.remainder()  # This covers the group's own records, which belong to no shard.
        group_backup.ranges = [ShardDigest.of(key_range, digest) for key_range, digest in by_shard]
        group_backup.rest_pairs = metadata.pairs
        group_backup.rest_digest = metadata.value.hex()
        written: dict[ShardRange | None, Digest] = dict(by_shard)
        written[None] = metadata
        confirmation = confirm(gid, view.address, written, GroupCheck(gid, view.check, replies))
        self.confirmed[gid] = confirmation
        group_backup.replicas = confirmation.replicas

    async def _copy(self, view: GroupView, group_backup: GroupBackup, digester: Digester) -> None:
        """Copy a view into chunks. The digest covers the written chunks, not the pairs that were read."""
        chunker = Chunker()
        # Upload a few chunks at a time, in order, to limit memory.
        waiting: list[asyncio.Task[str]] = []

        async def store(content: bytes) -> None:
            digester.add(pairs_of(content))
            if len(waiting) >= MAX_CONCURRENT_UPLOADS:
                group_backup.chunks.append(await waiting.pop(0))
            waiting.append(asyncio.create_task(self._store_chunk(content)))

        try:
            async for pairs in view.pages():
                size = sum(len(key) + len(value) for key, value in pairs)
                self._inspect_page(pairs)
                group_backup.pairs += len(pairs)
                group_backup.bytes += size
                await self._throttle.take(size)
                for content in chunker.add(pairs):
                    await store(content)
                self.progress.read += size
                self._on_progress(self.progress)
            for content in chunker.flush():
                await store(content)
            while waiting:
                group_backup.chunks.append(await waiting.pop(0))
        finally:
            await cancel_and_wait(*waiting)

    def _inspect_page(self, pairs: list[tuple[bytes, bytes]]) -> None:
        """Note whether a page has TTLs or the group's feature level. These decide the manifest's format."""
        if not pairs:
            return
        first_key, _ = pairs[0]
        last_key, _ = pairs[-1]
        # The TTL records sort after all other keys, so it is enough to look at the last one.
        if last_key >= layout.expiry_key(b""):
            self._has_ttls = True
        if first_key <= layout.LEVEL <= last_key:
            stored_level = dict(pairs).get(layout.LEVEL, b"")
            self._level = max(self._level, int.from_bytes(stored_level, "big"))

    async def _store_chunk(self, content: bytes) -> str:
        digest, written_bytes = await self._chunks.write(content)
        if written_bytes:
            self.progress.written += 1
            self.progress.stored += written_bytes
        else:
            self.progress.reused += 1
        return digest


def _reasons_to_wait(overview: Overview) -> list[str]:
    """Why a backup cannot begin yet. The list is empty if it can."""
    reasons = []
    serving, total = overview.served_counts()
    if serving < total:
        reasons.append(f"{total - serving} of {total} shards do not serve")
    reasons += unwritable_groups(overview).values()
    for gid in sorted(overview.config.groups):
        leader = overview.leader(gid)
        if leader and leader.config_num < overview.config.num:
            reasons.append(f"group {gid} has not learned configuration {overview.config.num}")
    return reasons


def _command(logged: pb.LoggedEntry) -> bytes:
    _, command = unstamp(Entry(logged.index, logged.term, EntryKind(logged.kind), logged.data))
    return command


def _last_index(entries: Sequence[pb.LoggedEntry], group_backup: GroupBackup) -> int:
    """The index of the last of these entries after a view, or that of the view if there are none."""
    return entries[-1].index if entries else group_backup.index


def _batches(entries: Sequence[pb.LoggedEntry]) -> Iterator[list[pb.LoggedEntry]]:
    """Divide the entries into batches, each for one chunk."""
    batch: list[pb.LoggedEntry] = []
    size = 0
    for entry in entries:
        batch.append(entry)
        size += len(entry.data)
        if size >= LOG_CHUNK_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


# ---- Confirming the data with other replicas
#
# The replica that was read may have undetected corruption, such as a scan that ends too early. So if there are
# other replicas, they must confirm the data: the backup must match the majority of those that replied. If the
# source differs from the majority, another replica is read. If no majority agrees, no backup is made.


Digests = Mapping[ShardRange | None, Digest]


class SourceDiffers(BackupError):
    """The replica at `address` was read, but its data differs from the majority's: read another replica."""

    def __init__(self, address: str, text: str) -> None:
        super().__init__(text)
        self.address = address


@dataclass
class Confirmation:
    """The replicas that have the same data as the backup, and those that differ."""

    replicas: list[str]
    differing: dict[str, str] = field(default_factory=dict)  # This describes each difference, by address.
    unconfirmed_reason: str = ""  # This explains why no second replica confirmed the data.


def confirm(gid: int, source: str, written: Digests, check: GroupCheck) -> Confirmation:
    """Compare the written data with the members' digests, by the count and digest of each shard.

    Raises SourceLost, SourceDiffers, BackupError.
    """
    by_replica = {address: reply.digests for address, reply in check.replicas.items() if not reply.failure}
    if source not in by_replica:
        reason = check.not_compared.get(source, "the replica is not a member")
        raise SourceLost(f"group {gid}: {source} was read, but has no digest to compare: {reason}")
    same = sorted(address for address, digests in by_replica.items() if digests == written)
    others = {address: digests for address, digests in by_replica.items() if digests != written}
    if not others:
        is_alone = len(same) == 1
        return Confirmation(same, unconfirmed_reason=_unconfirmed_reason(check) if is_alone else "")
    if 2 * len(same) > len(by_replica):
        differing = {at: _describe_difference(gid, at, digests, written) for at, digests in others.items()}
        return Confirmation(same, differing)

    # The written data has no majority. If other data has one, another replica can give a correct backup.
    votes = Counter(tuple(digests.values()) for digests in by_replica.values())
    ((most_common, count),) = votes.most_common(1)
    if 2 * count > len(by_replica) and count > 1:
        agreed = next(digests for digests in by_replica.values() if tuple(digests.values()) == most_common)
        raise SourceDiffers(source, _describe_difference(gid, source, written, agreed))
    address, digests = next(iter(others.items()))
    raise BackupError(
        f"{_describe_difference(gid, address, digests, written)}: no majority of "
        f"{', '.join(sorted(by_replica))} agrees, so no backup was made; `shardkv admin check` shows more"
    )


def _unconfirmed_reason(check: GroupCheck) -> str:
    if len(check.started.members) == 1:
        return "no second replica confirmed the data, because the group has only one"
    unreachable = "; ".join(f"{address}: {reason}" for address, reason in sorted(check.not_compared.items()))
    return f"no second replica confirmed the data ({unreachable})"


def _describe_difference(gid: int, address: str, own: Digests, others: Digests) -> str:
    """Describe the first difference between one replica and the others."""
    key_range = next(key_range for key_range in own if own[key_range] != others[key_range])
    where = "the group's own records" if key_range is None else f"shard {key_range.shard}"
    one, other = own[key_range], others[key_range]
    return (
        f"group {gid}: the replica at {address} differs from the others in {where}: {one.pairs:,} pairs with "
        f"digest {one.value.hex()}, the others have {other.pairs:,} with {other.value.hex()}"
    )
