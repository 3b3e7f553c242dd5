"""Scheduled backups with retention by count.

The *store* is where backups are kept (`stores/store.py`). A backup is a *manifest* that lists *chunks* of data,
which several backups may share (`manifest.py`). So pruning has two steps: it deletes the manifests of the
*surplus* backups, and then collects the *garbage*, the chunks that no manifest lists. Each running backup has a
*flag* in the store, which postpones that collection (`retention/gc_lock.py`).

The *archiver* copies the groups' Raft logs to the same store, so that times after a backup can be restored
(`archiving/archiver.py`). A *break* is a gap or a fork in such a log. The archive then no longer *continues*
the earlier backups, so a new one is due at once. So it is if the schedule finds a corrupt segment when it
reads the archive back, which it does at least hourly.

`backups/archive_job.py` creates the schedule, whose `run_once` and `wait` are called in turn.

The schedule decides by what the store contains, so a restart or a second copy continues the same schedule. A
restart verifies the current backup again. An older one that has failed its verification never counts towards
`keep` (`retention/corrupt_backups.py`).

These rules keep a restorable backup:

- Only this cluster's backups count and are deleted. Its groups' random incarnations identify them, because a
  cluster that was founded again may have the same name.
- The *current* backup is the latest one that is not dated in the future, by the groups' clocks, which also date
  the backups. This machine's wall clock is never used.
- No backup is deleted before the current one has been read and verified, and then only those that precede it
  in the groups' logs (`_in_log_order`). That order needs no clock, so of the backups that several
  copies have verified, the last one survives. If a wrong clock makes an earlier backup the current one, those
  that follow it in the logs are neither deleted nor counted.
- The last intact backup before a recovery or the loss of a group is held (`retention/incident_holds.py`), and
  does not count.

If a backup fails, the schedule still prunes by these rules, because the store may be full. Collecting garbage
needs no verification, because it deletes nothing that a remaining backup needs.
"""

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from statistics import median_high

from shardkv.raft import Term
from shardkv.shardctrler.client import ControllerClient
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.util.text import format_time
from shardkv_addons.backup.archiving.archiver import QUERY_TIMEOUT_SECONDS, Archiver
from shardkv_addons.backup.creation.create import Backup
from shardkv_addons.backup.history.archive import ArchivedGroup, segments_of
from shardkv_addons.backup.history.archive_check import ArchiveCheck
from shardkv_addons.backup.history.entry_times import TOLERANCE_MS
from shardkv_addons.backup.history.incidents import count_recoveries, find_incidents, has_replaced_entries
from shardkv_addons.backup.manifest import BackupError, Damaged, Manifest, manifest_name
from shardkv_addons.backup.retention import catalog
from shardkv_addons.backup.retention.corrupt_backups import CorruptBackups
from shardkv_addons.backup.retention.gc_lock import remove_abandoned_flags, schedule_lock
from shardkv_addons.backup.retention.incident_holds import RetentionHolds
from shardkv_addons.backup.source import wall_clocks
from shardkv_addons.backup.stores.clusters import GroupIdentity, groups_of
from shardkv_addons.backup.stores.store import Store, StoreFull, chunk_name
from shardkv_ops.observe.collecting.backup_times import report_backup

# The store is read at least this often, because others may delete backups, and the clocks may be set.
MAX_WAIT_SECONDS = 3600.0
GARBAGE_WAIT_SECONDS = 30.0  # A collection that another backup has postponed is repeated after this time.
GAP_POLL_SECONDS = 0.2  # While the schedule waits, it asks the archiver for gaps at this interval.


@dataclass
class Schedule:
    """Makes a backup after `every` seconds or a gap, and keeps `keep` of them, or all if that is None."""

    controller: ControllerClient
    dialer: Dialer
    store: Store
    archiver: Archiver
    new_backup: Callable[[], Backup]
    every: float
    keep: int | None
    on_note: Callable[[str], None]
    spared: Collection[str] = ()  # The backups with these ids are never deleted.

    def __post_init__(self) -> None:
        self._own: list[Manifest] = []  # This cluster's backups, as of the last read of the store.
        self._current: Manifest | None = None
        self._current_at = 0.0  # The time of the current backup, by the event loop's clock.
        self._has_lost_writes = False  # Whether the current backup has entries that a recovery has replaced.
        # The archived terms when this process began its last backup. Their recoveries call for no further one.
        self._earlier_terms: dict[ArchivedGroup, Term] = {}
        self._verified = ""  # The last backup that was verified. It is read again only before a deletion.
        self._archive_check = ArchiveCheck(self.store)
        self._archive_error = ""  # The last corruption that it has found.
        self._unarchived_after = ""  # The archive is corrupt after the backup with this id.
        self._corrupt = CorruptBackups(self.store)
        # The current backup was corrupt, so the next one must write its chunks again instead of reusing them.
        self._must_rewrite = False
        self._has_garbage = self.keep is not None  # An earlier run may have ended before its collection.
        self._blocking_flags: list[str] = []  # These pending backups have postponed the last collection.
        self._holds = RetentionHolds(self.store, self._is_intact, self.on_note)
        self._seen_groups: object = None  # The result of `_group_summary` at the start of the last run.

    async def run_once(self) -> None:
        """Make a backup if one is due, and prune. After any error, call it again."""
        self._seen_groups = self._group_summary()
        await self._read_store()
        await self._verify_archive()
        try:
            await self._create_if_due()
        except BackupError as error:
            await self._prune_after(error)
            raise
        current = self._current
        assert current is not None
        surplus = await self._find_surplus(current)
        if surplus or current.id != self._verified:
            await self._verify(current)
        age = asyncio.get_running_loop().time() - self._current_at
        await report_backup(self.dialer, self.controller.addresses, "backup", current.time_ms, age)
        await self._delete(surplus)
        await self._collect_garbage()

    async def wait(self) -> None:
        """Wait until `run_once` may have work."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + (GARBAGE_WAIT_SECONDS if self._blocking_flags else MAX_WAIT_SECONDS)
        while not self._is_due() and loop.time() < deadline and self._group_summary() == self._seen_groups:
            await asyncio.sleep(GAP_POLL_SECONDS)

    def _group_summary(self) -> object:
        """A value that changes when a group is recovered or lost, so that its hold begins at once."""
        recoveries = {group: count_recoveries(term) for group, term in self.archiver.last_terms.items()}
        return recoveries, self.archiver.departed

    async def _create_if_due(self) -> None:
        if self._is_due():
            async with schedule_lock(self.store):
                await self._read_store()  # Another copy may have made the backup meanwhile.
                if self._is_due():
                    await self._create()

    async def _prune_after(self, failure: BackupError) -> None:
        """Free what can be freed without a new backup. An error is only noted, so as not to hide `failure`."""
        try:
            current = self._current
            surplus = await self._find_surplus(current) if current else []
            if current and surplus:
                await self._verify(current)
                await self._delete(surplus)
            # The next attempt could reuse the failed backup's chunks, but the archive needs the space now.
            if surplus or isinstance(failure, StoreFull):
                self._has_garbage = True
                await self._collect_garbage()
        except BackupError as error:
            self.on_note(f"no space was freed: {error}")

    async def _delete(self, surplus: list[Manifest]) -> None:
        for manifest in surplus:
            self._has_garbage = True
            await self.store.delete(manifest_name(manifest.id))
            self.on_note(f"deleted {manifest.id}, because --keep is {self.keep}")

    async def _collect_garbage(self) -> None:
        if not self._has_garbage:
            return
        flags = await remove_abandoned_flags(self.store)
        collected = await catalog.collect_garbage(self.store)
        self._has_garbage = collected is None  # A running backup or a corrupt manifest has postponed it.
        blocking = flags if self._has_garbage else []
        if blocking and blocking != self._blocking_flags:
            self.on_note(
                f"no space is freed while another backup is running. If none is, delete {', '.join(blocking)} "
                f"in {self.store.url}, or wait a day"
            )
        self._blocking_flags = blocking

    def _is_due(self) -> bool:
        # A corrupt backup is replaced at once, because the archive may not continue the one before it.
        if self._current is None or self._must_rewrite or self._has_lost_writes:
            return True
        if self._current.id == self._unarchived_after:
            return True
        age = asyncio.get_running_loop().time() - self._current_at
        return age >= self.every or not self.archiver.continues(self._current)

    async def _read_store(self) -> None:
        """Find this cluster's backups, and the current one among them."""
        manifests, errors = await catalog.scan(self.store)
        for error in errors:
            self.on_note(f"{error}. No space is freed until you remove it with `shardkv backup delete`")
        await self._corrupt.sync()
        ours = await self.controller.incarnations(QUERY_TIMEOUT_SECONDS)
        self._own = [manifest for manifest in manifests if not groups_of(manifest).isdisjoint(ours)]
        now_ms = await self._cluster_time_ms()
        self._current = None
        for manifest in self._own:  # The oldest comes first, so the latest suitable one wins.
            is_from_future = manifest.time_ms > now_ms + TOLERANCE_MS
            # What another process has found corrupt is verified again, and so either replaced or cleared.
            if not is_from_future and manifest.id not in self._corrupt.found:
                age_seconds = (now_ms - manifest.time_ms) / 1000
                self._current = manifest
                self._current_at = asyncio.get_running_loop().time() - age_seconds
        self._has_lost_writes = self._current is not None and await self._is_ahead_of_survivor(self._current)

    async def _is_ahead_of_survivor(self, backup: Manifest) -> bool:
        """Whether a recovery has replaced entries of this backup. The archiver sees only those that it has."""
        for series, term in self.archiver.last_terms.items():
            part = backup.find_group(series.gid, series.incarnation)
            if part is None:
                continue
            known_term = max(part.term, self._earlier_terms.get(series, 0))
            if count_recoveries(term) > count_recoveries(known_term):
                log = await segments_of(self.store, backup.cluster, series)
                with suppress(Damaged):  # A corrupt segment must not stop the schedule.
                    if await has_replaced_entries(self.store, log, part):
                        return True
        return False

    async def _cluster_time_ms(self) -> int:
        """The median of the replicas' wall clocks. Raises BackupError."""
        config = await self.controller.query(None, QUERY_TIMEOUT_SECONDS)
        requests = [wall_clocks(self.dialer, group.addresses) for group in config.groups.values()]
        clocks = list(chain.from_iterable(await asyncio.gather(*requests)))
        if not clocks:
            raise BackupError("no replica of any group replies: `shardkv status` shows why")
        return median_high(clocks)

    async def _create(self) -> None:
        began_at = asyncio.get_running_loop().time()
        earlier_breaks = dict(self.archiver.breaks)
        earlier_terms = self.archiver.last_terms
        work = self.new_backup()
        self._current = await work.create(self._must_rewrite)
        self._own.append(self._current)
        self._current_at = began_at
        self._must_rewrite = self._has_lost_writes = False
        self._earlier_terms = earlier_terms
        # Forget the breaks that were known before this backup began, and keep those found since. Normally the
        # backup lies beyond the old ones anyway. But if a recovery has shortened a log to before its gap, no
        # backup does, and that break would make one backup after another due.
        self.archiver.breaks = {
            group: found for group, found in self.archiver.breaks.items() if found != earlier_breaks.get(group)
        }
        for line in (f"{self._current.id} shows {format_time(self._current.time_ms)}", *work.warnings):
            self.on_note(line)

    async def _verify_archive(self) -> None:
        """Read what was archived since the last call. If that is corrupt, a new backup becomes due."""
        if self._current is None or self._is_due():
            return
        try:
            await self._archive_check.verify(self._current)
        except Damaged as error:
            # If a new backup has not helped, further ones would only displace the older backups.
            if str(error) != self._archive_error:
                self._unarchived_after = self._current.id
            self._archive_error = str(error)
            self.on_note(f"the times after backup {self._current.id} may not be restorable: {error}")

    async def _verify(self, manifest: Manifest) -> None:
        """Read the whole backup back. If it is corrupt, remember that, and raise Damaged."""
        try:
            async with catalog.reading(self.store, manifest):
                await catalog.verify(self.store, manifest)
        except Damaged as error:
            if manifest is self._current:
                self._must_rewrite = True
            await self._corrupt.add(manifest.id)
            raise Damaged(f"backup {manifest.id} cannot be restored, and does not count: {error}") from None
        await self._corrupt.discard(manifest.id)
        if manifest is self._current:
            self._verified = manifest.id

    async def _is_intact(self, manifest: Manifest) -> bool:
        try:
            await self._verify(manifest)
        except Damaged as error:
            self.on_note(str(error))
            return False
        return True

    async def _find_surplus(self, current: Manifest) -> list[Manifest]:
        """Update the holds, and return the other backups before the last `keep` complete ones, oldest first.

        For example, with backups A to E, of which E is current and B is held, `keep` = 2 gives A and C. If D
        lacks a chunk, it stays without counting, so C stays too.
        """
        backups = _in_log_order(self._own)
        # A *join* is the controllers' record that a group has entered the cluster. A lost group's join is
        # flagged or missing (`history/incidents.py`). The joins are read after `current` was made, so they show
        # every loss that precedes it.
        joins = await self.controller.joins(QUERY_TIMEOUT_SECONDS)
        incidents = await find_incidents(self.store, backups, joins, self.archiver.last_terms)
        held = await self._holds.update(incidents, backups)
        exempt = {*held, *self.spared}
        earlier = [each for each in backups[: backups.index(current)] if each.id not in exempt]
        if self.keep is None or len(earlier) < self.keep:
            return []
        stored_chunks = {item.name async for item in self.store.list("chunks/")}
        kept = 1  # The current backup counts too.
        while earlier and kept < self.keep:
            # The newest one stays. If it is unusable, it does not count, so that an older one stays as well.
            manifest = earlier.pop()
            has_all_chunks = stored_chunks.issuperset(map(chunk_name, manifest.digests()))
            if has_all_chunks and manifest.id not in self._corrupt:
                kept += 1
        return earlier


def _in_log_order(backups: Collection[Manifest]) -> list[Manifest]:
    """Sort the backups of one cluster in the order of the groups' logs.

    Backups of one configuration (version of the shard map) are compared by the groups that all of them have,
    because a departed group is in a backup only while it has shards. If one backup began after another had
    ended, none of its terms is lower, so neither is their sum. If the sums are equal, so is each term. Then no
    `shardkv recover` came between, which may lower an index but raises the term, so the indexes have only
    grown. Backups that ran at the same time may each be ahead in some group. Their order is arbitrary, but the
    same for every copy of the schedule that sees the same backups.
    """
    common: dict[int, set[GroupIdentity]] = {}
    for manifest in backups:
        groups = groups_of(manifest)
        common[manifest.config_num] = common.get(manifest.config_num, groups) & groups

    def position(manifest: Manifest) -> tuple[int, int, int, str]:
        compared = common[manifest.config_num]
        parts = [part for gid, part in manifest.all_groups() if (gid, int(part.incarnation, 16)) in compared]
        terms = sum(part.term for part in parts)
        indexes = sum(part.index for part in parts)
        return manifest.config_num, terms, indexes, manifest.id

    return sorted(backups, key=position)
