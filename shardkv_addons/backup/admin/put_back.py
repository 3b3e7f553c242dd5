"""Runs `backup put-back`: chooses a time, rebuilds its data, and puts the missing keys into the cluster."""

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import batched
from pathlib import Path

from shardkv.client import AsyncShardClerk
from shardkv.shardctrler.shard_map import overlap
from shardkv.wire.util.text import format_time
from shardkv_addons.backup.admin.common import CONTROLLER_TIMEOUT_SECONDS, describe_newer_archive
from shardkv_addons.backup.history.last_holders import HeldRange
from shardkv_addons.backup.history.recovery_window import RecoveryWindows, groups_in
from shardkv_addons.backup.manifest import BackupError, Manifest
from shardkv_addons.backup.restoring.incident_advice import (
    explaining_rejection,
    how_to_restore_consistently,
    past_incident_warnings,
)
from shardkv_addons.backup.restoring.incident_times import Timeline, departed_terms, running_terms
from shardkv_addons.backup.restoring.loss_points import points_before
from shardkv_addons.backup.restoring.put_back import (
    BATCH_KEYS,
    PutBackCounts,
    before_loss,
    lost_groups,
    put_back,
)
from shardkv_addons.backup.restoring.restore import Restore
from shardkv_addons.backup.restoring.restore_point import (
    RestorePoint,
    TargetTime,
    choose_restore_point,
    cluster_of,
)
from shardkv_addons.backup.retention import catalog
from shardkv_addons.backup.source import read_cluster_time
from shardkv_addons.backup.stores.clusters import group_by_cluster
from shardkv_addons.backup.stores.store import Store
from shardkv_ops.admin.data.key_sample import KeySample
from shardkv_ops.admin.data.pre_split import make_room
from shardkv_ops.admin.session import Session

PUT_BACK_SECONDS = 60.0  # The timeout for putting back one page of keys.
SAMPLE_READ_KEYS = 64  # A sample favours large values, so few of its keys are read at a time.


@dataclass(frozen=True, slots=True, kw_only=True)
class PutBackRequest:
    """What the operator has asked for."""

    key_range: tuple[bytes, bytes]
    at: TargetTime
    cluster: str
    is_before_loss: bool
    dry_run: bool
    # Warnings advise these two commands, and add a time to them.
    put_back_command: str
    restore_command: str


class PutBackRun:
    """One run. `warn` gets each warning at once, while the operator can still interrupt."""

    def __init__(
        self, session: Session, store: Store, request: PutBackRequest, warn: Callable[[str], None]
    ) -> None:
        self._session = session
        self._store = store
        self._request = request
        self._warn = warn
        self._oldest_ms = 0  # The time of the last point that `choose_points` has returned.
        self._decided: set[bytes] | None = None  # See `put_back`. It is only needed for several points.

    async def choose_points(self) -> list[RestorePoint]:
        """The points from which to put keys back, in this order. Raises BackupError, ControllerUnavailable."""
        request = self._request
        if request.is_before_loss:
            points = await self._points_before_loss()
        else:
            own = await self._session.controller.incarnations(CONTROLLER_TIMEOUT_SECONDS)
            points = [await choose_restore_point(self._store, "", request.at, request.cluster, own, self._warn)]
            if request.at is None:
                await self._reject_outdated_backup(points[0].manifest)
        self._oldest_ms = points[-1].time_ms
        self._decided = set() if len(points) > 1 else None
        return points

    async def put_back(
        self, point: RestorePoint, scratch: Path, on_compared: Callable[[int], None]
    ) -> PutBackCounts:
        """Rebuild the data of `point` in the directory `scratch`, and put back the keys that are missing."""
        session, request = self._session, self._request
        joins = await session.controller.joins(CONTROLLER_TIMEOUT_SECONDS)
        timeline = Timeline(self._store, point.cluster, joins)
        work = Restore(self._store, scratch)
        clerk = AsyncShardClerk(session.addresses, PUT_BACK_SECONDS, dialer=session.dialer)
        try:
            lost = await lost_groups(
                session.controller, point.manifest, CONTROLLER_TIMEOUT_SECONDS, timeline.windows
            )
            try:
                ranges = await self._rebuild(work, timeline, point)
            except BackupError as error:
                if not point.is_optional:
                    raise
                self._warn(f"skipped {format_time(point.time_ms)}, as nothing archived was lost then: {error}")
                return PutBackCounts()
            if point.time_ms <= self._oldest_ms:  # Otherwise the next points cover the earlier incidents.
                await self._warn_of_incidents(work, timeline, point, ranges, lost)
            if not request.dry_run:
                sample = await _sample_missing(clerk, work.pairs(ranges, *request.key_range))
                await make_room(session, sample, self._warn)

            cluster_ms = await read_cluster_time(session.controller, session.dialer)
            now = asyncio.get_running_loop().time
            read_at = now()

            def ttls_in(start: bytes, end: bytes) -> Iterator[tuple[bytes, int, int]]:
                # A key that is put back expires when it would have, had it never been deleted.
                passed_ms = cluster_ms + int(1000 * (now() - read_at)) - point.time_ms
                ttls = work.ttls(ranges, start, end)
                return ((key, left_ms - passed_ms, fence) for key, left_ms, fence in ttls)

            pairs = work.pairs(ranges, *request.key_range)
            return await put_back(clerk, pairs, ttls_in, request.dry_run, on_compared, self._decided)
        finally:
            work.close()
            await clerk.close()

    async def _points_before_loss(self) -> list[RestorePoint]:
        controller, store = self._session.controller, self._store
        joins = await controller.joins(CONTROLLER_TIMEOUT_SECONDS)
        config = await controller.query(None, CONTROLLER_TIMEOUT_SECONDS)
        terms = await running_terms(self._session.dialer, config)
        terms |= await departed_terms(controller, self._session.dialer)
        incidents = []
        for cluster in await group_by_cluster(store, await catalog.list_backups(store)):
            timeline = Timeline(store, cluster, joins)
            if timeline.is_running:
                incidents += await timeline.incidents(terms=terms)
        recoveries = [each for each in incidents if each.incident.recovery]
        manifest, end_ms = await before_loss(
            store, controller, CONTROLLER_TIMEOUT_SECONDS, self._warn, recoveries, self._request.key_range
        )
        after_backup = [each for each in incidents if each.backup.id == manifest.id]
        return await points_before(store, await cluster_of(store, manifest), manifest, after_backup, end_ms)

    async def _rebuild(self, work: Restore, timeline: Timeline, point: RestorePoint) -> list[HeldRange]:
        async with catalog.reading(self._store, point.manifest):
            if self._request.is_before_loss:
                key_range = self._request.key_range
                return await work.rebuild(point.manifest, point.time_ms, key_range, point.failures_ms)
            async with explaining_rejection(timeline, point, work.is_drained):
                return await work.rebuild(point.manifest, point.time_ms)

    async def _reject_outdated_backup(self, manifest: Manifest) -> None:
        """Raise BackupError if the archive may have newer values. Its end would lack the deleted keys."""
        windows = RecoveryWindows(self._store)
        groups = await windows.groups_after(manifest)
        watermarks = [end.watermark for ends in groups.values() for end in ends]
        is_continued = any(each is None or each.time_ms > manifest.time_ms for each in watermarks)
        if not is_continued or groups_in(manifest).isdisjoint(groups):
            return
        until_ms = await windows.end_ms(manifest)
        end = f", and ends at {format_time(until_ms)}" if until_ms else ""
        raise BackupError(
            f"{describe_newer_archive(manifest)}{end}. So that backup may have outdated values, and nothing "
            "was put back. Give --at with a time just before the keys were deleted. After the loss of a group "
            "or a recovery, use --before-loss. For the backup's own values, run "
            f"`{self._request.put_back_command} --at {format_time(manifest.time_ms)}`"
        )

    async def _warn_of_incidents(
        self, work: Restore, timeline: Timeline, point: RestorePoint, ranges: list[HeldRange], lost: list[int]
    ) -> None:
        """Warn of the losses before the chosen time, and of those after it that affect the chosen keys."""
        request = self._request
        holders = {each.group for each in ranges}
        hint = (
            ". That also brings back keys that were deleted on purpose since then, so skip it if the incident "
            "affected only groups that never held your keys"
        )
        if not request.is_before_loss:
            hint += ". For the latest incident, --before-loss finds the time"
        past = await past_incident_warnings(
            timeline, point, holders, work.is_drained, request.put_back_command, hint
        )
        for warning in past:
            self._warn(warning)
        sources = {each.group.gid for each in ranges if overlap(each.start, each.end, *request.key_range)}
        lost_sources = sorted(sources.intersection(lost))
        if lost_sources:
            self._warn(_describe_lost_writes(lost_sources, point.time_ms))
        if lost_sources or request.is_before_loss:
            self._warn(await how_to_restore_consistently(timeline, point, request.restore_command))


async def _sample_missing(clerk: AsyncShardClerk, pairs: Iterator[tuple[bytes, bytes]]) -> KeySample:
    """A sample of those pairs that the cluster lacks."""
    sample = KeySample()
    for position, (key, value) in enumerate(pairs):
        sample.add(key, len(key) + len(value))
        if position % BATCH_KEYS == 0:
            await asyncio.sleep(0)  # The command must stay interruptible.
    missing = set[bytes]()
    for keys in batched(sorted(set(sample.keys)), SAMPLE_READ_KEYS, strict=False):
        missing.update(key for key, value in (await clerk.multi_get(keys)).items() if value is None)
    sample.keys = [key for key in sample.keys if key in missing]
    return sample


def _describe_lost_writes(lost: list[int], at_ms: int) -> str:
    """Say that some groups have lost writes that the others have kept, which `put-back` cannot repair."""
    return (
        f"the data of group {', '.join(map(str, lost))} was lost after this backup. Its keys come back as they "
        f"were at {format_time(at_ms)}, while other groups keep their newer values, so transactions across "
        "groups may be left half applied"
    )
