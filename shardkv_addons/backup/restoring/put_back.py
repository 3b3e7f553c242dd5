"""Undeletes keys: copies missing keys from an earlier time into a running cluster. Existing keys stay.

Each key is written with put-if-absent, so clients may keep working. A key that was deleted on purpose is
restored too, if it has the requested prefix. A key that would have expired by now is not restored.

Locks, registrations and semaphore slots are never restored. `tx.require` compares a lock's value, so a copy of
an old value would let a former holder write again.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice
from operator import eq

from shardkv.client import AsyncShardClerk
from shardkv.client.core.limits import DEFAULT_LIMITS
from shardkv.shardctrler.client import ControllerClient
from shardkv.shardctrler.shard_map import Gid, overlap
from shardkv.wire.kv.ttl import MAX_TTL_MS, MIN_TTL_MS
from shardkv.wire.util.text import format_time
from shardkv_addons.backup.history.archive import SeriesEnd
from shardkv_addons.backup.history.last_freeze import last_freeze_ms
from shardkv_addons.backup.history.recovery_window import RecoveryWindows
from shardkv_addons.backup.manifest import BackupError, Manifest
from shardkv_addons.backup.restoring.incident_advice import describe
from shardkv_addons.backup.restoring.incident_times import DatedIncident, drained_groups
from shardkv_addons.backup.retention import catalog
from shardkv_addons.backup.stores.store import Store

# These limit one batch of pairs that is compared and written.
BATCH_KEYS = 500
BATCH_BYTES = 4 << 20


@dataclass(slots=True)
class PutBackCounts:
    """Counts how the earlier state compares with the cluster. The field names are keys of the JSON output."""

    keys: int = 0
    missing: int = 0  # These keys are absent now, and are to be restored.
    other: int = 0  # These keys have another value now, and keep it.
    put_back: int = 0
    locks: int = 0  # Locks and registrations, which are skipped. They are not counted in `keys`.


async def put_back(
    clerk: AsyncShardClerk,
    earlier: Iterator[tuple[bytes, bytes]],
    ttls_in: Callable[[bytes, bytes], Iterator[tuple[bytes, int, int]]],
    dry_run: bool,
    on_progress: Callable[[int], None] = lambda size: None,
    decided: set[bytes] | None = None,
) -> PutBackCounts:
    """Compare the `earlier` pairs with the cluster, and write those that are absent, unless `dry_run` is set.

    `ttls_in` yields the expiring keys of a range, each with its TTL in ms that remains now, and its fencing
    token (0 unless the key was a lock).

    `decided` has the absent keys of which an earlier call has seen a newer value. Those are skipped, even if
    that value has expired or was not written, and this call adds its own.
    """
    counts = PutBackCounts()
    while window := _next_batch(earlier):
        size, ttls_ms = sum(len(key) + len(value) for key, value in window.items()), dict[bytes, int]()
        for key, left_ms, fencing_token in ttls_in(min(window), max(window) + b"\0"):
            ttls_ms[key] = left_ms
            if fencing_token and window.pop(key, None) is not None:
                counts.locks += 1
        current = await clerk.multi_get(window) if window else {}
        absent = [key for key, value in current.items() if value is None]
        if decided is not None:
            absent = [key for key in absent if key not in decided]
            decided.update(absent)
        missing = [key for key in absent if ttls_ms.get(key, MIN_TTL_MS) >= MIN_TTL_MS]
        counts.keys += len(window)
        counts.missing += len(missing)
        counts.other += sum(value not in (None, window[key]) for key, value in current.items())
        if missing and not dry_run:
            if any(_exceeds_default_limits(key, window[key]) for key in missing):
                await clerk.limits()  # A batch cannot fetch the servers' limits itself.
            async with clerk.batch() as batch:
                for key in missing:
                    batch.put_if_absent(
                        key, window[key], ttl=min(ttls_ms[key], MAX_TTL_MS) / 1000 if key in ttls_ms else None
                    )
            counts.put_back += sum(result is True for result in batch.results)
        on_progress(size)
    return counts


def _exceeds_default_limits(key: bytes, value: bytes) -> bool:
    return len(key) > DEFAULT_LIMITS.key_bytes or len(value) > DEFAULT_LIMITS.value_bytes


async def lost_groups(
    controller: ControllerClient, manifest: Manifest, timeout: float, windows: RecoveryWindows | None = None
) -> list[Gid]:
    """The groups that have lost all of their data since the backup was made.

    With `windows`, this omits those that had left in good order. Raises BackupError, ControllerUnavailable.
    """
    config = await controller.query(None, timeout)
    backed_up = {gid: int(backup.incarnation, 16) for gid, backup in manifest.groups.items()}
    known = await controller.incarnations(timeout)
    if known.isdisjoint(backed_up.items()):
        return []  # None of the backed-up groups is here, so no transaction can have partly survived.
    # `admin rebuild-map --data-is-lost` forgets a lost group, and `admin leave --data-is-lost` flags its join.
    lost = backed_up.items() - known
    joins = await controller.joins(timeout)
    for join in joins:
        gid = join.gid
        was_replaced_before = gid in backed_up and config.incarnations.get(gid) == backed_up[gid]
        if join.lost and (join.joined > manifest.config_num or (gid in backed_up and not was_replaced_before)):
            lost.add((gid, join.incarnation))
    if lost and windows:
        lost -= {
            (each.gid, int(each.incarnation, 16)) for each in await drained_groups(windows, manifest, joins)
        }
    return sorted({gid for gid, _ in lost})


async def before_loss(
    store: Store,
    controller: ControllerClient,
    timeout: float,
    warn: Callable[[str], None],
    recoveries: Sequence[DatedIncident] = (),
    key_range: tuple[bytes, bytes] = (b"", b""),
) -> tuple[Manifest, int]:
    """Find the last backup before the latest loss or recovery, and the end of what was archived before it.

    If several groups have failed after that backup, the time is the latest of their ends. Without an archive,
    it is that of the backup. A later migration may postpone it (`last_freeze.py`).

    Raises BackupError, ControllerUnavailable.
    """
    backups, windows = await catalog.list_backups(store), RecoveryWindows(store)
    if recoveries and any(key_range):
        # The command that was printed for a lost range must still work after a later recovery.
        backups = await _until_loss_of(key_range, backups, controller, timeout, windows)
        later = [each for each in recoveries if each.backup not in backups]
        if later:
            warn(f"this range comes from before its loss. Later, {describe(later)}: for that, give no range")
    for manifest in reversed(backups):
        lost = await lost_groups(controller, manifest, timeout, windows)
        recovered = [each for each in recoveries if each.backup.id == manifest.id]
        if not lost and not recovered:
            continue
        # A group that has kept everything is dated by its recovery, which may follow that of another group.
        ends = [each.before_ms for each in recovered if not each.has_kept_all]
        if lost:
            end_ms = await archive_end_ms(windows, controller, manifest, lost, timeout, warn)
            ends.append(end_ms or manifest.time_ms)
        if recovered:
            _warn_of_recoveries(recovered, warn)
        failed_ms = max(ends) if ends else min(each.before_ms for each in recovered)
        if any(each.is_behind_backup for each in recovered):
            return manifest, failed_ms
        recovered_ms = [each.after_ms for each in recoveries if each.after_ms and not each.has_kept_all]
        return manifest, await last_freeze_ms(store, manifest, failed_ms, recovered_ms)
    raise BackupError(
        f"{store.url} has no backup from before the loss of a group of this cluster, or before a recovery: run "
        "`shardkv admin leave GID --data-is-lost` or `shardkv recover` first, or leave out --before-loss"
    )


async def _until_loss_of(
    key_range: tuple[bytes, bytes],
    backups: list[Manifest],
    controller: ControllerClient,
    timeout: float,
    windows: RecoveryWindows,
) -> list[Manifest]:
    """The backups up to the last one in which a lost group has keys of this range, or else all of them."""
    for position, manifest in reversed(list(enumerate(backups))):
        lost = await lost_groups(controller, manifest, timeout, windows)
        shards = [
            shard.key_range for gid, part in manifest.all_groups() if gid in lost for shard in part.ranges
        ]
        if any(overlap(shard.start, shard.end, *key_range) for shard in shards):
            return backups[: position + 1]
    return backups


def _warn_of_recoveries(recovered: Sequence[DatedIncident], warn: Callable[[str], None]) -> None:
    warn(
        f"{describe(recovered)}. Only absent keys come back, so lost updates and lost deletes are not "
        "repaired, and transactions may be left half applied"
    )
    for each in recovered:
        if each.is_cut_short:
            warn(
                f"the writes of group {each.incident.group.gid} after {format_time(each.before_ms)} cannot be "
                "recovered: a part of its archive is missing or corrupt"
            )


async def archive_end_ms(
    windows: RecoveryWindows,
    controller: ControllerClient,
    manifest: Manifest,
    lost: list[Gid],
    timeout: float,
    warn: Callable[[str], None],
) -> int | None:
    """The time at which the archives of the lost groups end, if that is after the backup.

    `warn` gets a message for each archive that has later writes, but cannot be read up to them.
    """
    config, of_lost = await controller.query(None, timeout), list[SeriesEnd]()

    def is_lost(series: SeriesEnd) -> bool:
        gid = series.group.gid  # A new group may have this number by now.
        is_current = gid in config.groups and config.incarnations.get(gid) == int(series.group.incarnation, 16)
        if gid not in lost or is_current:
            return False
        of_lost.append(series)
        return True

    end_ms = await windows.last_end_ms(manifest, is_lost)
    for series in of_lost:
        usable_ms = await windows.last_end_ms(manifest, partial(eq, series)) or manifest.time_ms
        if series.corruption or (series.watermark and series.watermark.time_ms > usable_ms):
            warn(
                f"the writes of group {series.group.gid} after {format_time(usable_ms)} cannot be recovered: "
                f"{series.corruption or 'a part of its archive is missing or corrupt'}"
            )
    return end_ms


def _next_batch(pairs: Iterator[tuple[bytes, bytes]]) -> dict[bytes, bytes]:
    """Take the next batch of pairs."""
    window, size = dict[bytes, bytes](), 0
    for key, value in islice(pairs, BATCH_KEYS):
        window[key] = value
        size += len(key) + len(value)
        if size >= BATCH_BYTES:
            break
    return window
