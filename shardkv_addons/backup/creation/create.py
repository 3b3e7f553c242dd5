"""Creates an online, incremental backup: a snapshot of all groups at one time, whatever the shard map is doing.

The backup first opens a *view* (a storage snapshot) of every group (`copy_set.py`). It then chooses a *cut*:
the backup's time, and the end of each group's log at that time (`backup_point.py`). Only then does it copy the
views, which may be slow (`group_copy.py`). A restore replays the logs on the views, and takes each key from its
last holder, so the groups need not agree on a configuration.

If all replicas of a group lose its view, that group gets a new one, and the backup a later cut. The other
groups keep their copies, and only add the log up to that cut (`log_tail.py`).

Chunks are content-addressed. So an interrupted backup resumes where it stopped, and the next backup writes only
the chunks that changed.
"""

import asyncio
import secrets
from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from random import Random

from shardkv.shardctrler.client import AccessDenied, BadQuery, ControllerClient, ControllerUnavailable
from shardkv.shardctrler.shard_map import NO_GROUP, Config, Gid
from shardkv.wire.kv.features import Feature
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.security.auth import Login, Operator
from shardkv.wire.util.tasks import cancel_and_wait
from shardkv_addons.backup.complete_map import check_complete_map, query_complete_map
from shardkv_addons.backup.creation.backup_point import Cut, NoCut, choose_cut
from shardkv_addons.backup.creation.chunk_writer import ChunkWriter
from shardkv_addons.backup.creation.confirmation import Confirmation, SourceDiffers, describe_unconfirmed
from shardkv_addons.backup.creation.copy_set import CopySet, group_name
from shardkv_addons.backup.creation.group_copy import CopyContext, GroupCopy
from shardkv_addons.backup.history.archive import ArchivedGroup
from shardkv_addons.backup.manifest import (
    FORMAT_WITH_PREDECESSORS,
    FORMAT_WITH_TTLS,
    FORMAT_WITH_VERSIONS,
    FORMAT_WITH_ZSTD,
    MAX_CHUNK_BYTES,
    BackupError,
    Manifest,
    manifest_name,
)
from shardkv_addons.backup.retention import gc_lock
from shardkv_addons.backup.retention.location_owner import check_own_location
from shardkv_addons.backup.retention.reserve import write_reserve
from shardkv_addons.backup.source import SourceLost, Throttle
from shardkv_addons.backup.stores.clusters import GroupIdentity, groups_of
from shardkv_addons.backup.stores.encryption import check_store_key
from shardkv_addons.backup.stores.store import Store
from shardkv_ops.observe.collecting.overview import fetch_overview

# A backup waits this long for each group that prevents a cut.
READY_TIMEOUT_SECONDS = 60.0
# The timeout of calls to the controller.
QUERY_TIMEOUT_SECONDS = 10.0
# The interval between two attempts at a cut, and between two reads of a log that is being followed.
POLL_SECONDS = 1.0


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
        on_progress: Callable[[int], None] = lambda size: None,
        on_note: Callable[[str], None] = lambda note: None,
        login: Login | Operator | None = None,
    ) -> None:
        """`rate` limits the bytes per second that are read from the cluster; 0 means no limit.

        `login` is the dialer's login, unless it uses TLS. The controllers encrypt their state for it.

        `on_progress` is called with each change of `progress.read`. `on_note` is called with a message for the
        user if the backup has to wait or to start again.
        """
        self._controller, self._dialer, self._store, self._rng = controller, dialer, store, rng
        self._throttle = Throttle(rate)
        self._chunks = ChunkWriter(store)
        self._on_progress, self._on_note, self._login = on_progress, on_note, login
        self._users_warning = ""  # This explains why the backup has no users.
        self._replica_warnings: list[str] = []
        self.confirmed: dict[int, Confirmation] = {}  # The confirmation of each group.
        self.progress = BackupProgress()

    async def create(self, rewrite: bool = False) -> Manifest:
        """Make the backup, and return its manifest. Raises BackupError, ControllerUnavailable, AccessDenied.

        With `rewrite`, existing chunks are written again instead of being reused, which repairs corrupt ones.
        """
        # Any controller's word suffices for refusing before the first write. The cut asks the leader again.
        await self._controller.changes(0, 0.0, QUERY_TIMEOUT_SECONDS, limit=1)
        await check_complete_map(self._controller.last_address, self._dialer, QUERY_TIMEOUT_SECONDS)
        await check_store_key(self._store, writing=True)
        incarnations = await self._controller.incarnations(QUERY_TIMEOUT_SECONDS)
        await check_own_location(self._store, self._controller.cluster, incarnations)
        await write_reserve(self._store)
        id = f"{datetime.now(UTC):%Y%m%dT%H%M%SZ}-{secrets.token_hex(3)}"
        async with gc_lock.pending_backup(self._store, id, self._on_note):
            await self._chunks.find_removals()
            if not rewrite:
                await self._chunks.find_existing()
            return await self._create(id, incarnations)

    async def _create(self, id: str, incarnations: set[GroupIdentity]) -> Manifest:
        # This comes first, so that no work is lost if the controllers are unreachable.
        controllers = await self._store_users()
        context = CopyContext(self._dialer, self._store_chunk, self._on_read, self._on_note)
        copy_set = CopySet(context, self._store, self._rng, self._on_discarded)
        try:
            config, cut = await self._copy_groups(copy_set)
        finally:
            await copy_set.close()
        manifest = await self._describe(id, config, cut, copy_set.copies)
        manifest.controllers = controllers
        self._record_confirmations(copy_set)
        # Another cluster may have made its first backup meanwhile. The manifest's groups identify this one.
        await check_own_location(self._store, manifest.cluster, incarnations | groups_of(manifest))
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
        warnings = list(self._replica_warnings)
        if self._users_warning:
            warnings.append(self._users_warning)
        return warnings

    def _record_confirmations(self, copy_set: CopySet) -> None:
        diverged = dict(copy_set.diverged)
        for name, copy in sorted(copy_set.copies.items()):
            self.confirmed[name.gid] = copy.confirmation
            diverged |= copy.confirmation.differing
        self._replica_warnings = [*diverged.values(), *describe_unconfirmed(self.confirmed)]

    async def _copy_groups(self, copy_set: CopySet) -> tuple[Config, Cut]:
        """Copy the groups until all views of a cut are stored. Returns that cut, and the map before it."""
        while True:  # The copy set limits the attempts of each group.
            config, cut = await self._wait_for_cut(copy_set)
            self._chunks.uses_zstd |= cut.level >= Feature.FAST_BACKUPS.level
            await copy_set.keep_only(cut.last)
            copies = copy_set.copies.values()
            following = [asyncio.create_task(self._follow(copy, len(copies))) for copy in copies]
            try:
                await asyncio.gather(*(copy.start() for copy in copies))
                return config, cut
            except SourceLost, SourceDiffers:
                continue  # The other copies keep running.
            finally:
                await cancel_and_wait(*following)

    async def _follow(self, copy: GroupCopy, groups: int) -> None:
        """Store a group's log before it is compacted, in case a lost view calls for a later cut.

        This ends once the log has outgrown the group's data, which is then cheaper to read again. An error is
        left for that cut to report.
        """
        tail = copy.tail
        is_at_end = True
        while True:
            if is_at_end:
                await asyncio.sleep(POLL_SECONDS)
            # The average stands in for the size of a group that is still waiting for its turn.
            data_bytes = max(copy.part.bytes, self.progress.read // groups)
            log_bytes = tail.size_bytes
            if log_bytes > data_bytes + MAX_CHUNK_BYTES:
                return
            try:
                reply = await tail.read()
                is_at_end = tail.last >= reply.applied_index
            except SourceLost:
                is_at_end = True
            await self._throttle.take(tail.size_bytes - log_bytes)

    async def _wait_for_cut(self, copy_set: CopySet) -> tuple[Config, Cut]:
        """Try to choose a cut until that succeeds. Raises BackupError, ControllerUnavailable, AccessDenied."""
        loop = asyncio.get_running_loop()
        # Each group has its own timeout, because a rolling restart may stop one after the other.
        waited_seconds = defaultdict[Gid, float](float)
        began = loop.time()
        while True:
            try:
                return await self._try_cut(copy_set)
            except (NoCut, ControllerUnavailable) as error:
                gid = error.gid if isinstance(error, NoCut) else NO_GROUP
                is_new = gid not in waited_seconds
                # A long attempt was mostly storing logs. The limit leaves each cause several attempts.
                waited_seconds[gid] += min(loop.time() - began, READY_TIMEOUT_SECONDS / 3)
                began = loop.time()
                if waited_seconds[gid] > READY_TIMEOUT_SECONDS:
                    if isinstance(error, ControllerUnavailable):
                        raise
                    reason = await self._explain(error, copy_set)
                    raise BackupError(
                        f"a backup cannot begin: {reason}. `shardkv admin status` shows all problems"
                    ) from None
                if is_new:
                    reason = await self._explain(error, copy_set)
                    self._on_note(f"waiting, because a backup cannot begin yet: {reason}")
            await asyncio.sleep(POLL_SECONDS)

    async def _try_cut(self, copy_set: CopySet) -> tuple[Config, Cut]:
        """Raises NoCut, BackupError, ControllerUnavailable, AccessDenied."""
        config = await query_complete_map(self._controller, self._dialer, QUERY_TIMEOUT_SECONDS)
        if not config.groups:
            raise BackupError("the cluster has no group, so there is nothing to back up")
        # This call fetches the cluster's id.
        await self._controller.changes(config.num, 0.0, QUERY_TIMEOUT_SECONDS)
        joins = await self._controller.joins(QUERY_TIMEOUT_SECONDS)
        tails = await copy_set.gather(config, joins, self._controller)
        return config, await choose_cut(self._dialer, tails)

    async def _explain(self, error: NoCut | ControllerUnavailable, copy_set: CopySet) -> str:
        """Describe why there is no cut, with the causes that the replicas report."""
        from shardkv_ops.observe.diagnosing.diagnosis import unwritable_groups  # It is slow to import.

        if isinstance(error, ControllerUnavailable):
            return str(error)
        reasons = {error.gid: str(error)}
        reasons |= {name.gid: f"group {name.gid}: {reason}" for name, reason in copy_set.unreachable.items()}
        with suppress(ControllerUnavailable):
            overview = await fetch_overview(
                self._controller, self._dialer, [], QUERY_TIMEOUT_SECONDS, with_sizes=False
            )
            reasons |= unwritable_groups(overview)  # A view begins with an entry in the log.
        return "; ".join(reasons.values())

    async def _describe(
        self, id: str, config: Config, cut: Cut, copies: Mapping[ArchivedGroup, GroupCopy]
    ) -> Manifest:
        """Store the ends of the logs, and return the manifest."""
        # Readers take a group that the backup lacks to have joined after its configuration.
        included = {name.gid for name in copies}
        before_joins = [group.joined - 1 for gid, group in config.groups.items() if gid not in included]
        config_num = min([config.num, *before_joins])
        manifest = Manifest(id, self._controller.cluster, config_num, cut.time_ms, len(config.by_id))
        in_map = {group_name(gid, incarnation) for gid, incarnation in config.incarnations.items()}
        # Of the groups with one number, that of the map comes last, and displaces the others.
        for name in sorted(copies, key=lambda name: (name.gid, name in in_map)):
            log = await copies[name].tail.chunks_until(cut.last[name])
            part = replace(copies[name].part, log=log, last=cut.last[name], clock_ms=cut.clock_ms[name])
            if name.gid in manifest.groups:
                manifest.predecessors.append((name.gid, manifest.groups[name.gid]))
            manifest.groups[name.gid] = part
        if self._chunks.uses_zstd:  # This holds too if any view has the level for digests of columns.
            manifest.format = FORMAT_WITH_ZSTD
        elif manifest.predecessors:
            manifest.format = FORMAT_WITH_PREDECESSORS
        elif cut.level >= Feature.VERSIONS.level:
            manifest.format = FORMAT_WITH_VERSIONS
        elif any(copy.has_ttls for copy in copies.values()):
            manifest.format = FORMAT_WITH_TTLS
        return manifest

    async def _on_read(self, size: int) -> None:
        self.progress.read += size
        self._on_progress(size)
        await self._throttle.take(size)

    def _on_discarded(self, size: int) -> None:
        self.progress.read -= size
        self._on_progress(-size)

    async def _store_chunk(self, content: bytes) -> str:
        digest, written_bytes = await self._chunks.write(content)
        if written_bytes:
            self.progress.written += 1
            self.progress.stored += written_bytes
        else:
            self.progress.reused += 1
        return digest
